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
    """Return `changes` if all of them together are compatible with the job's features, else an empty dict."""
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
    """Return the change that turns on `adaptiveWait` for a job whose slower workers get smaller batches.

    Such workers finish together, so the job would otherwise drop the gradients of fast workers too. It
    applies even if the field is false. It is empty if `backups`, the number of backup workers, is 0, or if
    the field is on or not allowed.
    """
    if not backups or is_on(spec, features.ADAPTIVE_WAIT):
        return {}
    return if_accepted(spec, _ADAPTIVE_WAIT)


def adaptive_wait_for_costly_batches(spec: Spec) -> dict[str, Any]:
    """Return the manifest changes that turn on `adaptiveWait`, so that slow mini-batches are not dropped.

    They also remove `droppedBatches`, whose default with `adaptiveWait` is Requeue. They are empty if the job
    cannot use `adaptiveWait`.
    """
    return if_accepted(spec, _ADAPTIVE_WAIT | {"aggregation.droppedBatches": None})


def overlap_forward(spec: Spec) -> dict[str, Any]:
    """Return the manifest change that turns on `overlapForward`.

    It is empty if the job has set the field, cannot use it, or has several processes per worker.
    """
    if value_of(spec, features.OVERLAP_FORWARD.path) is not None or _process_count(spec) > 1:
        return {}
    return if_accepted(spec, {features.OVERLAP_FORWARD.path: True})


def balancing(spec: Spec, min_batch_size: int, backups: int) -> dict[str, Any]:
    """Return the manifest changes that give slower workers smaller batches, down to `min_batch_size`.

    That size must be a multiple of `micro_batches(spec)`. If `backups`, the number of backup workers, is not
    0, they also turn on `adaptiveWait` where it is allowed. The result is empty if the job already has
    `minBatchSize`, or cannot use it.
    """
    if is_on(spec, features.MIN_BATCH_SIZE):
        return {}
    changes = {features.MIN_BATCH_SIZE.path: min_batch_size} | adaptive_wait_for_balancing(spec, backups)
    return if_accepted(spec, changes)


def micro_batches(spec: Spec) -> int:
    """Return into how many equal parts a worker's processes and accumulation steps split a mini-batch."""
    accumulate: int = value_of(spec, "training.accumulate") or 1
    return accumulate * _process_count(spec)


def process_per_gpu(spec: Spec) -> dict[str, Any]:
    """Return the manifest changes that give each GPU of a worker its own process.

    They also round the batch sizes if needed, so that the processes can share a mini-batch evenly.
    """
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
    """Return the manifest change that turns on Int8 compression; empty if the job compresses or cannot."""
    if is_on(spec, features.COMPRESSION):
        return {}
    return if_accepted(spec, {features.COMPRESSION.path: "Int8"})


def redistribution(spec: Spec) -> dict[str, Any]:
    """Return the manifest change with which live workers compute the mini-batches of missing ones.

    It sets `belowQuorum.policy: Redistribute`, and is empty unless the job allows that and now has the
    default policy, Wait.
    """
    if value_of(spec, features.REDISTRIBUTE.path) not in (None, BelowQuorum.WAIT):
        return {}
    return if_accepted(spec, _REDISTRIBUTE)


def full_updates(spec: Spec) -> dict[str, Any]:
    """Return the change of `belowQuorum.policy` that keeps updates at full size while workers are missing.

    That is Redistribute (live workers compute the missing mini-batches) if the job allows it, and else Wait.
    """
    return if_accepted(spec, _REDISTRIBUTE) or {features.REDISTRIBUTE.path: BelowQuorum.WAIT.value}


def backup_worker(spec: Spec) -> dict[str, Any]:
    """Return the manifest change that adds a backup worker; empty if the job has one or cannot use one."""
    has_other_mode = value_of(spec, "aggregation.mode") not in (None, Mode.BACKUP_SYNC)
    if has_other_mode or value_of(spec, "aggregation.backupWorkers"):
        return {}
    return if_accepted(spec, {"aggregation.backupWorkers": 1})


def allows_shards(spec: Spec) -> bool:
    """Return whether a number of shards may be recommended."""
    return bool(if_accepted(spec, {features.SHARDS.path: 2}))


def allows_local_steps(spec: Spec) -> bool:
    """Whether the job could use `localSteps` if it dropped conflicting settings such as `adaptiveWait`."""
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
    """Return a hint for an error message, which says that in DDP mode a script can keep its own `what`.

    With `or_chief`, it adds that the same holds with `program.chief`, where an extra copy of the script runs
    the script's own optimizer.
    """
    sentence = f"DDP mode (spec.program.ddp) keeps a script's own {what}"
    return f"{sentence}, and so does a chief (spec.program.chief)" if or_chief else sentence
