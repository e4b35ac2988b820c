"""The settings that warnings, reports and `backupsync plan` recommend, with one function for each.

The caller decides from its measurements whether a setting would help. The function here decides whether this
job can use it. It returns the changes to make, which are empty if there is nothing to recommend. All changes
pass through `if_accepted`, so no advice leads to a manifest that the table of features refuses.
"""

from typing import Any, Final

from backupsync.spec import features
from backupsync.spec.aggregation import BelowQuorum, Mode
from backupsync.spec.features import Changes, Spec, is_on, value_of
from backupsync.spec.pods import resolve_process_count

_ADAPTIVE_WAIT: Final = {features.ADAPTIVE_WAIT.path: True}
_REDISTRIBUTE: Final = {features.REDISTRIBUTE.path: features.REDISTRIBUTE.operand}


def if_accepted(spec: Spec, changes: Changes) -> dict[str, Any]:
    """Return the changes if the job accepts all of them together, and otherwise none."""
    return dict(changes) if features.accepts(spec, changes) else {}


def instruction(changes: Changes) -> str:
    """Return changes in words, such as "set aggregation.shards: 4 and remove aggregation.localSteps"."""
    settings = [f"{path}: {as_yaml(value)}" for path, value in changes.items() if value is not None]
    removals = [path for path, value in changes.items() if value is None]
    clauses = []
    if settings:
        clauses.append(f"set {' and '.join(settings)}")
    if removals:
        clauses.append(f"remove {' and '.join(removals)}")
    return " and ".join(clauses)


def as_yaml(value: object) -> str:
    """Return a value as a user writes it in a manifest or after `--set`."""
    if value is None:
        return "null"
    return str(value).lower() if isinstance(value, bool) else str(value)


def adaptive_wait(spec: Spec) -> dict[str, Any]:
    """Recommend `adaptiveWait` as a speedup. A job declines this advice by setting the field to false."""
    if value_of(spec, features.ADAPTIVE_WAIT.path) is not None:
        return {}
    return if_accepted(spec, _ADAPTIVE_WAIT)


def allows_adaptive_wait(spec: Spec) -> bool:
    """Return whether `adaptiveWait` may be mentioned as an alternative, even if the job has declined it."""
    return bool(if_accepted(spec, _ADAPTIVE_WAIT))


def adaptive_wait_for_balancing(spec: Spec, backups: int) -> dict[str, Any]:
    """Recommend `adaptiveWait` to a job with balanced batches and backup workers, even if it is false.

    Balanced workers finish together, so the job would otherwise drop the gradients of fast workers too.
    """
    if not backups or is_on(spec, features.ADAPTIVE_WAIT):
        return {}
    return if_accepted(spec, _ADAPTIVE_WAIT)


def adaptive_wait_for_costly_batches(spec: Spec) -> dict[str, Any]:
    """Recommend waiting for costly mini-batches, and requeuing the late ones, which is then the default."""
    return if_accepted(spec, _ADAPTIVE_WAIT | {"aggregation.droppedBatches": None})


def overlap_forward(spec: Spec) -> dict[str, Any]:
    """Recommend `overlapForward`, unless the job has set it, or its workers have several processes."""
    if value_of(spec, features.OVERLAP_FORWARD.path) is not None or _process_count(spec) > 1:
        return {}
    return if_accepted(spec, {features.OVERLAP_FORWARD.path: True})


def balancing(spec: Spec, min_batch_size: int, backups: int) -> dict[str, Any]:
    """Recommend balanced batches down to `min_batch_size`, which is a multiple of `micro_batches`."""
    if is_on(spec, features.MIN_BATCH_SIZE):
        return {}
    changes = {features.MIN_BATCH_SIZE.path: min_batch_size} | adaptive_wait_for_balancing(spec, backups)
    return if_accepted(spec, changes)


def micro_batches(spec: Spec) -> int:
    """Return into how many equal parts a worker's processes and accumulation steps split a mini-batch."""
    accumulate: int = value_of(spec, "training.accumulate") or 1
    return accumulate * _process_count(spec)


def process_per_gpu(spec: Spec) -> dict[str, Any]:
    """Recommend one process per GPU, with the changes that let the processes share a mini-batch evenly."""
    changes: dict[str, Any] = {features.SEVERAL_PROCESSES.path: "Auto"}
    if is_on(spec, features.CHIEF) or is_on(spec, features.DDP):
        return if_accepted(spec, changes)  # the script chooses its device and its batch size
    if ":" in (value_of(spec, "training.device") or ""):
        changes["training.device"] = "auto"
    processes = resolve_process_count("Auto", value_of(spec, "worker.template"))
    parts = processes * (value_of(spec, "training.accumulate") or 1)
    for path in ("training.batchSize", features.MIN_BATCH_SIZE.path):
        size = value_of(spec, path)
        if size is not None and size % parts:
            changes[path] = max(parts, size - size % parts)
    return if_accepted(spec, changes)


def idle_gpus_remedy(spec: Spec) -> str:
    """Return the advice for a job whose workers have several GPUs but one process."""
    return (
        f"{instruction(process_per_gpu(spec))} for one process per GPU, or set worker.processes: 1 if the "
        "program uses the other GPUs itself"
    )


def int8_compression(spec: Spec) -> dict[str, Any]:
    """Recommend Int8 to a job that does not compress yet."""
    if is_on(spec, features.COMPRESSION):
        return {}
    return if_accepted(spec, {features.COMPRESSION.path: "Int8"})


def redistribution(spec: Spec) -> dict[str, Any]:
    """Recommend the policy Redistribute to a job that waits for missing workers, as it does by default."""
    if value_of(spec, features.REDISTRIBUTE.path) not in (None, BelowQuorum.WAIT):
        return {}
    return if_accepted(spec, _REDISTRIBUTE)


def full_updates(spec: Spec) -> dict[str, Any]:
    """Recommend the policy with which a job that has shrunk keeps N mini-batches in every update."""
    return if_accepted(spec, _REDISTRIBUTE) or {features.REDISTRIBUTE.path: BelowQuorum.WAIT.value}


def backup_worker(spec: Spec) -> dict[str, Any]:
    """Recommend a backup worker to a job that has none, unless its mode has no use for one."""
    has_other_mode = value_of(spec, "aggregation.mode") not in (None, Mode.BACKUP_SYNC)
    if has_other_mode or value_of(spec, "aggregation.backupWorkers"):
        return {}
    return if_accepted(spec, {"aggregation.backupWorkers": 1})


def allows_shards(spec: Spec) -> bool:
    """Return whether a number of shards may be recommended."""
    return bool(if_accepted(spec, {features.SHARDS.path: 2}))


def allows_local_steps(spec: Spec) -> bool:
    """Return whether local steps may be recommended, together with the removal of what they exclude."""
    excluded = (
        features.ADAPTIVE_WAIT,
        features.OVERLAP_FORWARD,
        features.REDISTRIBUTE,
        features.MIN_BATCH_SIZE,
        features.SCALING,
    )
    removals = dict.fromkeys(feature.path for feature in excluded)
    return bool(if_accepted(spec, {features.LOCAL_STEPS.path: 2} | removals))


def _process_count(spec: Spec) -> int:
    return resolve_process_count(value_of(spec, "worker.processes"), value_of(spec, "worker.template"))


def kept_by_ddp_mode(what: str, *, or_chief: bool = False) -> str:
    """Return the sentence that ends the refusal of something that a training script can keep."""
    sentence = f"DDP mode (spec.program.ddp) keeps a script's own {what}"
    return f"{sentence}, and so does a chief (spec.program.chief)" if or_chief else sentence
