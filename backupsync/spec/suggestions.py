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

MORE_SHARDS: Final = "raise spec.aggregation.shards (a number needs mirrorShards: true for mirrors)"
"""It mentions `mirrorShards`, because replacing `shards: Auto` by a number would turn mirrors off."""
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
    if len(settings) > 2:
        settings = [", ".join(settings[:-1]), settings[-1]]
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


def auto_shards(spec: Spec) -> dict[str, Any]:
    """Recommend `shards: Auto`, unless the job has set the field. It declines with `shards: 1`."""
    workers = value_of(spec, "aggregation.workers") or 1
    backups = value_of(spec, features.BACKUP_WORKERS.path) or 0
    if value_of(spec, features.SHARDS.path) is not None or workers + backups == 1 or not allows_shards(spec):
        return {}
    changes: dict[str, Any] = {features.SHARDS.path: features.AUTO_SHARDS.operand}
    if needs_mirrors(spec) and value_of(spec, features.MIRRORS.path) is False:
        changes[features.MIRRORS.path] = None
    return if_accepted(spec, changes)


def needs_mirrors(spec: Spec) -> bool:
    """Whether advice to add shards must also recommend mirrors, which the job has not turned off."""
    has_declined = is_on(spec, features.SHARDS_OR_AUTO) and value_of(spec, features.MIRRORS.path) is False
    return not has_declined


def adaptive_wait(spec: Spec) -> dict[str, Any]:
    """Recommend `adaptiveWait` as a speedup, unless the job has set the field, even to false."""
    if value_of(spec, features.ADAPTIVE_WAIT.path) is not None:
        return {}
    return if_accepted(spec, _ADAPTIVE_WAIT)


def allows_adaptive_wait(spec: Spec) -> bool:
    """Return whether `adaptiveWait` may be mentioned as an alternative, even if the job has declined it."""
    return bool(if_accepted(spec, _ADAPTIVE_WAIT))


def adaptive_wait_for_balancing(spec: Spec, backups: int) -> dict[str, Any]:
    """Recommend `adaptiveWait` for balanced batches with backup workers, even if the field is false.

    The workers finish together, so the job would otherwise drop the gradients of fast workers too.
    """
    if not backups or is_on(spec, features.ADAPTIVE_WAIT):
        return {}
    return if_accepted(spec, _ADAPTIVE_WAIT)


def balancing(spec: Spec, min_batch_size: int, backups: int) -> dict[str, Any]:
    """Recommend `min_batch_size`, which must be a multiple of `micro_batches(spec)`."""
    if is_on(spec, features.MIN_BATCH_SIZE):
        return {}
    changes = {features.MIN_BATCH_SIZE.path: min_batch_size} | adaptive_wait_for_balancing(spec, backups)
    return if_accepted(spec, changes)


def grouping_by_length(spec: Spec) -> dict[str, Any]:
    """Recommend `groupByLength`, and remove `droppedBatches: Discard`, which it excludes."""
    if is_on(spec, features.GROUP_BY_LENGTH):
        return {}
    requeuing = {features.DISCARD.path: None} if is_on(spec, features.DISCARD) else {}
    return if_accepted(spec, {features.GROUP_BY_LENGTH.path: True} | requeuing)


def micro_batches(spec: Spec) -> int:
    """Return into how many equal parts a worker's processes and accumulation steps split a mini-batch."""
    accumulate: int = value_of(spec, "training.accumulate") or 1
    return accumulate * _process_count(spec)


def process_per_gpu(spec: Spec) -> dict[str, Any]:
    """Recommend a process for each GPU, with batch sizes that the processes can share evenly."""
    changes: dict[str, Any] = {features.SEVERAL_PROCESSES.path: "Auto"}
    if is_on(spec, features.DDP):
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


def full_updates(spec: Spec) -> dict[str, Any]:
    """Recommend the `belowQuorum.policy` that keeps updates full: Redistribute if allowed, or else Wait."""
    return if_accepted(spec, _REDISTRIBUTE) or {features.REDISTRIBUTE.path: BelowQuorum.WAIT.value}


def backup_worker(spec: Spec) -> dict[str, Any]:
    """Return the manifest change that adds a backup worker; empty if the job has one or cannot use one."""
    has_other_mode = value_of(spec, "aggregation.mode") not in (None, Mode.BACKUP_SYNC)
    if has_other_mode or value_of(spec, "aggregation.backupWorkers"):
        return {}
    return if_accepted(spec, {"aggregation.backupWorkers": 1})


def allows_shards(spec: Spec) -> bool:
    """Return whether shards may be recommended: the job would be valid with two, and has not set one."""
    has_declined = value_of(spec, features.SHARDS.path) == 1
    return not has_declined and bool(if_accepted(spec, {features.SHARDS.path: 2}))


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


def kept_by_ddp_mode(what: str) -> str:
    """Return a hint for an error message, which says that in DDP mode a script can keep its own `what`."""
    return f"DDP mode (spec.program.ddp) keeps a script's own {what}"


def in_program_or_ddp_mode(what: str) -> str:
    """Return a hint for an error message, which says where an optimizer or a schedule can be Python code."""
    return (
        "Without spec.training.optimizer, a Program defines the methods optimizer(self, model) and "
        f"schedule(self, optimizer, step). {kept_by_ddp_mode(what)}"
    )
