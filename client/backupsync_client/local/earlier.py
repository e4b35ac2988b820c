"""What a new job begins with, as a path of this machine: `checkpoint.from` may name another job of it."""

from pathlib import Path
from typing import Final

from backupsync.checkpoint_names import MODEL
from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob
from backupsync.spec.job import EarlierSpec
from backupsync.stores import ObjectStore, is_address
from backupsync_client.local.home import JobDirectory, has_checkpoint

_FIELD: Final = "spec.checkpoint.from"


def with_earlier(job: BackupSyncJob, directory: JobDirectory, *emptied: Path) -> BackupSyncJob:
    """Return `job` with the place of the earlier one as an absolute path.

    `emptied` are the folders in which the new job may delete what is there: its state, and its checkpoints.
    Raises BackupSyncError where there is nothing to begin with.
    """
    wanted, weights = job.spec.checkpoint.from_, job.spec.training.init_from
    if weights is not None:
        field = "spec.training.initFrom"
        return begun_at(job, None, _apart(field, _existing(field, weights), job, emptied))
    if wanted is None:
        return job
    if wanted.claim is not None:
        raise BackupSyncError(
            f"{_FIELD}.claim = {wanted.claim}: there are no claims on this machine; name a job or a path"
        )
    place = _place_of(wanted.job, directory) if wanted.job else _existing(f"{_FIELD}.path", wanted.path or "")
    return begun_at(job, EarlierSpec(path=_apart(_FIELD, place, job, emptied)))


def begun_at(job: BackupSyncJob, earlier: EarlierSpec | None, weights: str | None = None) -> BackupSyncJob:
    """Return `job` with another `checkpoint.from` and `training.initFrom`."""
    parts = {
        "checkpoint": job.spec.checkpoint.model_copy(update={"from_": earlier}),
        "training": job.spec.training.model_copy(update={"init_from": weights}),
    }
    return job.model_copy(update={"spec": job.spec.model_copy(update=parts)})


def _existing(field: str, said: str) -> str:
    place = said if is_address(said) else str(Path(said).expanduser().absolute())
    if not (ObjectStore(place, field).names() if is_address(place) else Path(place).exists()):
        raise BackupSyncError(f"{field} = {said!r}: {place} does not exist")
    return place


def _apart(field: str, place: str, job: BackupSyncJob, emptied: tuple[Path, ...]) -> str:
    own = job.spec.checkpoint.path
    in_store = is_address(own) and f"{place}/".startswith(f"{own.rstrip('/')}/")
    within = not is_address(place) and any(Path(place).resolve().is_relative_to(f.resolve()) for f in emptied)
    if in_store or within:
        raise BackupSyncError(
            f"{field}: {place} is where this job writes its own checkpoints or state, and would be deleted; "
            "give the job another name (--name), or copy it elsewhere first"
        )
    return place


def _place_of(name: str, directory: JobDirectory) -> str:
    earlier = JobDirectory(directory.path.parent.parent, name)
    try:
        earlier.require()
    except BackupSyncError as error:
        raise BackupSyncError(f"{_FIELD}.job = {name}: {error}") from error
    place, pid = earlier.read_facts().checkpoint_directory, earlier.lock.holder()
    if pid is not None and name != directory.name:
        raise BackupSyncError(
            f"{_FIELD}.job = {name}: it still trains (pid {pid}); begin when it has ended, or with its "
            f"newest checkpoint: {_FIELD}.path = {place}"
        )
    if not has_checkpoint(place) and not Path(place, MODEL).exists():
        raise BackupSyncError(f"{_FIELD}.job = {name}: it has left no checkpoint in {place}")
    return place
