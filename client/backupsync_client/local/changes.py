"""In what two manifests of one job differ, and whether a running one can take that up."""

from collections.abc import Iterator
from typing import Any

from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob


def changes(before: BackupSyncJob, after: BackupSyncJob) -> str:
    """Return every field of the spec that differs, with both values; nothing where they are the same."""
    return ", ".join(_changes("spec", _spec_of(before), _spec_of(after)))


def changeable(before: BackupSyncJob, after: BackupSyncJob) -> BackupSyncJob:
    """Return `after` if it changes only what may change while a job runs. Raises BackupSyncError."""
    old, new = _spec_of(before), _spec_of(after)
    for spec in (old, new):
        del spec["aggregation"]["workers"], spec["aggregation"]["backupWorkers"], spec["runPolicy"]
    if after.metadata.name != before.metadata.name:
        raise BackupSyncError(f"metadata.name: {after.metadata.name} is another job's")
    if difference := ", ".join(_changes("spec", old, new)):
        raise BackupSyncError(
            f"{difference}: only workers, backupWorkers and runPolicy change while a job runs; "
            "stop it, change its manifest and start it again"
        )
    return after


def _spec_of(job: BackupSyncJob) -> dict[str, Any]:
    return job.spec.model_dump(mode="json", by_alias=True)


def _changes(path: str, before: object, after: object) -> Iterator[str]:
    if isinstance(before, dict) and isinstance(after, dict):
        for key in sorted(before.keys() | after.keys()):
            yield from _changes(f"{path}.{key}", before.get(key), after.get(key))
    elif before != after:
        yield f"{path}: {before} → {after}"
