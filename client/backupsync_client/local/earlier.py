"""What a new job begins with, as a path of this machine: `checkpoint.from` may name another job of it."""

from pathlib import Path
from typing import Final

from backupsync.checkpoint_names import MODEL
from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob
from backupsync.spec.job import EarlierSpec
from backupsync_client.local.home import JobDirectory, has_checkpoint

_FIELD: Final = "spec.checkpoint.from"


def with_earlier(job: BackupSyncJob, directory: JobDirectory, checkpoints: Path) -> BackupSyncJob:
    """Return `job` with the place of the earlier one as an absolute path.

    `checkpoints` is where the new job writes its own, and may delete what is there. Raises BackupSyncError
    where there is nothing to begin with.
    """
    wanted = job.spec.checkpoint.from_
    if wanted is None:
        return job
    if wanted.claim is not None:
        raise BackupSyncError(
            f"{_FIELD}.claim = {wanted.claim}: there are no claims on this machine; name a job or a path"
        )
    place = Path(wanted.path or "").expanduser().absolute()
    if wanted.job is not None:
        place = _place_of(wanted.job, directory)
    elif not place.exists():
        raise BackupSyncError(f"{_FIELD}.path = {wanted.path!r}: {place} does not exist")
    if place.resolve().is_relative_to(checkpoints.resolve()):
        raise BackupSyncError(
            f"{_FIELD}: {place} is where this job writes its own checkpoints; give it another metadata.name, "
            "or another spec.checkpoint.path"
        )
    return begun_at(job, EarlierSpec(path=str(place)))


def begun_at(job: BackupSyncJob, earlier: EarlierSpec | None) -> BackupSyncJob:
    """Return `job` with another `checkpoint.from`."""
    checkpoint = job.spec.checkpoint.model_copy(update={"from_": earlier})
    return job.model_copy(update={"spec": job.spec.model_copy(update={"checkpoint": checkpoint})})


def _place_of(name: str, directory: JobDirectory) -> Path:
    earlier = JobDirectory(directory.path.parent.parent, name)
    try:
        earlier.require()
    except BackupSyncError as error:
        raise BackupSyncError(f"{_FIELD}.job = {name}: {error}") from error
    place, pid = Path(earlier.read_facts().checkpoint_directory), earlier.lock.holder()
    if pid is not None and name != directory.name:
        raise BackupSyncError(
            f"{_FIELD}.job = {name}: it still trains (pid {pid}); begin when it has ended, or with its "
            f"newest checkpoint: {_FIELD}.path = {place}"
        )
    if not has_checkpoint(str(place)) and not (place / MODEL).exists():
        raise BackupSyncError(f"{_FIELD}.job = {name}: it has left no checkpoint in {place}")
    return place
