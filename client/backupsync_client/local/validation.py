"""Checks a manifest before a local job starts or changes: packages, limits, mutable fields, optimizer."""

from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final

from backupsync.errors import BackupSyncError
from backupsync.runtime.operating_system import require_linux
from backupsync.runtime.process import require_open_files
from backupsync.spec import BackupSyncJob, JobSpec, Problem
from backupsync.spec.ddp import FIXED_SIZE
from backupsync_client.local.forkserver import call_in_fork

_FILES_IN_ENGINE: Final = 2
"""The file descriptors that `backupsync run` keeps open per worker: the pipes to its process."""
_FILES_WITH_SHARED_MEMORY: Final = 3
"""The aggregator's per worker: the connection, the memory and its mapping. It inherits the hard limit."""


def require_training_packages() -> None:
    """Raise unless this is Linux with the training packages, without which every process would crash."""
    require_linux()
    for name in ("torch", "numpy", "zmq", "safetensors", "psutil"):
        if find_spec(name) is None:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


def require_capacity(spec: JobSpec, processes: int = 0) -> None:
    """Raise TooFewFiles if the limit on open files is too low for the workers, or virtual `processes`."""
    files_per_worker = _FILES_WITH_SHARED_MEMORY if spec.may_share_memory else _FILES_IN_ENGINE
    require_open_files(
        processes or spec.aggregation.total,
        per_worker=files_per_worker,
        others=_FILES_IN_ENGINE * spec.aggregation.shard_replicas,
    )


def changes(before: BackupSyncJob, after: BackupSyncJob) -> str:
    """Describe every spec field that differs, with both values; empty if there is none."""
    return _describe_changes(_spec_of(before), _spec_of(after))


def validate_update(before: BackupSyncJob, after: BackupSyncJob, *, is_suspended: bool) -> BackupSyncJob:
    """Return `after` if a running job can apply its changes, or else raise BackupSyncError."""
    old = _spec_of(before)
    new = _spec_of(after)
    for spec in (old, new):
        del spec["aggregation"]["workers"], spec["aggregation"]["backupWorkers"], spec["runPolicy"]
        del spec["checkpoint"]["everySeconds"], spec["checkpoint"]["everyIterations"]
    if after.metadata.name != before.metadata.name:
        raise BackupSyncError(f"metadata.name = {after.metadata.name}: a job cannot be renamed")
    if difference := _describe_changes(old, new):
        raise BackupSyncError(
            f"{difference}: only workers, backupWorkers, runPolicy, checkpoint.everySeconds and "
            "checkpoint.everyIterations can change while a job runs; stop the job, edit its manifest and "
            "start it again"
        )
    # A job that cannot resume may refuse its suspension, and train on.
    is_stopping = before.spec.run_policy.suspend and (is_suspended or can_resume(before.spec))
    size = before.spec.aggregation.total
    total = after.spec.aggregation.total
    if before.spec.is_ddp and total != size and not is_stopping:
        how = "suspend or stop the job first" if can_resume(before.spec) else "stop the job and start over"
        raise BackupSyncError(
            f"spec.aggregation: workers + backupWorkers = {total}: {FIXED_SIZE}; keep the sum at {size}, "
            f"or {how}"
        )
    return after


def can_resume(spec: JobSpec) -> bool:
    """Whether a stopped job continues from a checkpoint, which in DDP mode is up to its script."""
    return not spec.is_ddp or bool(spec.program.resumes)


def _spec_of(job: BackupSyncJob) -> dict[str, Any]:
    return job.spec.model_dump(mode="json", by_alias=True)


def differences(path: str, before: object, after: object) -> Iterator[tuple[str, object, object]]:
    """Yield the dotted path below `path` and both values of each difference. Missing counts as None."""
    if isinstance(before, dict) and isinstance(after, dict):
        for key in sorted(before.keys() | after.keys()):
            yield from differences(f"{path}.{key}", before.get(key), after.get(key))
    elif before != after:
        yield path, before, after


def _describe_changes(before: object, after: object) -> str:
    return ", ".join(f"{path}: {old} → {new}" for path, old, new in differences("spec", before, after))


def torch_problems(job: BackupSyncJob) -> list[Problem]:
    """Return the problems with the manifest's optimizer and schedule; none if torch is not installed."""
    if (checks := _training_checks(job)) is None:
        return []
    problems = checks.validate_training(job.spec.training, job.spec.aggregation.outer_optimizer)
    return [Problem(*problem) for problem in problems]


def torch_warnings(job: BackupSyncJob) -> list[str]:
    """Return warnings about valid but suspicious settings, such as a schedule longer than the job."""
    checks = _training_checks(job)
    return [] if checks is None else list(checks.training_warnings(job.spec))


def _training_checks(job: BackupSyncJob) -> ModuleType | None:
    if job.spec.is_ddp:
        return None
    try:
        # Imported by name, because the aggregator is a separate package.
        return import_module("backupsync_aggregator.tensors.training_spec_checks")
    except ImportError:
        return None


def torch_problems_in_fork(job: BackupSyncJob) -> list[Problem]:
    """Like `torch_problems`, without importing torch here. After a crash, the aggregator validates."""
    if job.spec.is_ddp:
        return []
    return call_in_fork("preflight", torch_problems, job) or []
