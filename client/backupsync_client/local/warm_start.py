"""Resolves the warm start of a local job (`checkpoint.from`, `training.initFrom`) to a path."""

from pathlib import Path
from typing import Final

from msgspec import UNSET

from backupsync.checkpoints.layout import MODEL
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.checkpoints.resume_iteration import CheckpointListing
from backupsync.errors import BackupSyncError
from backupsync.runtime.file_status import exists
from backupsync.spec import BackupSyncJob, JobSpec
from backupsync.spec.resume import WITH_REPLACE, describe_source
from backupsync.spec.storage import WarmStartSpec
from backupsync.spec.store_urls import is_store_url
from backupsync_client.local.checkpoint_ownership import check_not_taken_over
from backupsync_client.local.state_directory import JobDirectory, has_checkpoint

_FIELD: Final = "spec.checkpoint.from"


def resolve_warm_start(job: BackupSyncJob, directory: JobDirectory, *emptied: Path) -> BackupSyncJob:
    """Return `job` with the source of its starting weights, if any, as an absolute path or a URL.

    Raises BackupSyncError if that is unusable, or is inside the directories that may be `emptied`.
    """
    source = job.spec.checkpoint.from_
    weights = job.spec.training.init_from
    if weights is not None:
        field = "spec.training.initFrom"
        return with_warm_start(job, None, _require_separate(field, _existing(field, weights), job, emptied))
    if source is None:
        return job
    if source.claim is not None:
        raise BackupSyncError(
            f"{_FIELD}.claim = {source.claim}: a local job cannot use a PersistentVolumeClaim; set "
            f"{_FIELD}.job or {_FIELD}.path instead"
        )
    if source.job:
        location = _checkpoints_of(source.job, source.iteration, directory)
    else:
        location = _existing(f"{_FIELD}.path", source.path or "")
    path = _require_separate(_FIELD, location, job, emptied)
    return with_warm_start(job, source.model_copy(update={"job": None, "path": path}))


def without_continuing(job: BackupSyncJob) -> BackupSyncJob:
    """Return a branch as a job that takes only its source's weights, for a run that starts at iteration 0."""
    source = job.spec.checkpoint.from_
    return job if source is None else with_warm_start(job, source.model_copy(update={"continue_": None}))


def with_warm_start(
    job: BackupSyncJob, earlier: WarmStartSpec | None, weights: str | None = None
) -> BackupSyncJob:
    """Return a copy of `job` with `earlier` as `checkpoint.from`, and `weights` as `training.initFrom`."""
    parts = {
        "checkpoint": job.spec.checkpoint.model_copy(update={"from_": earlier}),
        "training": job.spec.training.model_copy(update={"init_from": weights}),
    }
    return job.model_copy(update={"spec": job.spec.model_copy(update=parts)})


def check_same_warm_start(
    job: BackupSyncJob, stopped: JobSpec, directory: JobDirectory, *, has_checkpoints: bool
) -> None:
    """Raise BackupSyncError if `job` names other starting weights, which a resume would ignore."""
    earlier_field, earlier = _source_of(stopped)
    field, value = _source_of(job.spec)
    _check_same_checkpoint(job.spec, stopped, directory.name)
    # The weights are no longer needed, so they may be left out of the manifest, or have been deleted.
    if has_checkpoints and (value is None or _names_same_source(job.spec, earlier, directory)):
        return
    try:
        _, wanted = _source_of(resolve_warm_start(job, directory).spec)
    except BackupSyncError:
        if not has_checkpoints or earlier is None:
            raise
    else:
        if _canonical(wanted) == _canonical(earlier):
            return
    setting = f"{field} = {value!r}:" if value else f"{earlier_field}: is not set, but"
    remedy = "remove the field" if has_checkpoints or earlier is None else "restore that setting"
    raise BackupSyncError(
        f"{setting} job {directory.name} started from {earlier or 'its own initial weights'}; {remedy} to "
        f"resume, or {WITH_REPLACE}"
    )


def _check_same_checkpoint(spec: JobSpec, stopped: JobSpec, name: str) -> None:
    source = spec.checkpoint.from_
    earlier = stopped.checkpoint.from_
    if source is None or earlier is None:
        return
    if source.iteration != earlier.iteration or spec.checkpoint.is_branch != stopped.checkpoint.is_branch:
        raise BackupSyncError(
            f"{_FIELD} = {describe_source(spec)}: job {name} started from {describe_source(stopped)}; "
            f"restore that setting to resume, or {WITH_REPLACE}"
        )


def source_job_of(spec: JobSpec) -> str:
    """Return the value of `checkpoint.from.job`, or an empty string."""
    source = spec.checkpoint.from_
    return "" if source is None else source.job or ""


def _names_same_source(spec: JobSpec, earlier: str | None, directory: JobDirectory) -> bool:
    """Whether `spec` names the location `earlier` of the job's starting weights, which may be gone by now."""
    source = spec.checkpoint.from_
    if earlier is None or (source is not None and source.claim is not None):
        return False
    name = source_job_of(spec)
    if not name:
        _, value = _source_of(spec)
        return _canonical(value) == _canonical(earlier)
    recorded_name = directory.read_settings().source_job
    if recorded_name is not UNSET:
        return name == recorded_name
    # Older versions kept only the location, which tells the job's name unless that had a `checkpoint.path`.
    location = Path(earlier)
    owner = JobDirectory(directory.root, location.parent.name)
    if location == owner.checkpoints:
        return name == owner.name
    return not exists(JobDirectory(directory.root, name).path)


def _source_of(spec: JobSpec) -> tuple[str, str | None]:
    """Return the field of `spec` that names its starting weights, and its value, which may be None."""
    source = spec.checkpoint.from_
    if source is None:
        return "spec.training.initFrom", spec.training.init_from
    if source.job:
        return f"{_FIELD}.job", source.job
    if source.claim:
        return f"{_FIELD}.claim", source.claim
    return f"{_FIELD}.path", source.path


def _canonical(location: str | None) -> Path | str | None:
    if location is None:
        return None
    return location.rstrip("/") if is_store_url(location) else Path(location).expanduser().resolve()


def _existing(field: str, value: str) -> str:
    location = value if is_store_url(value) else str(Path(value).expanduser().absolute())
    found = bool(ObjectStore(location, field).names()) if is_store_url(location) else exists(Path(location))
    if not found:
        raise BackupSyncError(f"{field} = {value!r}: {location} does not exist")
    return location


def _require_separate(field: str, location: str, job: BackupSyncJob, emptied: tuple[Path, ...]) -> str:
    checkpoint_path = job.spec.checkpoint.path
    in_store = is_store_url(checkpoint_path) and f"{location}/".startswith(f"{checkpoint_path.rstrip('/')}/")
    within = not is_store_url(location) and any(
        Path(location).resolve().is_relative_to(f.resolve()) for f in emptied
    )
    if in_store or within:
        raise BackupSyncError(
            f"{field}: {location} would be deleted, because this job writes its own checkpoints or state "
            "there; give the job another name (--name), or copy the source elsewhere first"
        )
    return location


def _checkpoints_of(name: str, iteration: int | None, directory: JobDirectory) -> str:
    earlier = JobDirectory(directory.root, name)
    try:
        earlier.require()
    except BackupSyncError as error:
        raise BackupSyncError(f"{_FIELD}.job = {name}: {error}") from error
    settings = earlier.read_settings()
    location = settings.checkpoint_directory
    check_not_taken_over(location, settings.uid, f"{_FIELD}.job = {name}")
    if iteration is not None:
        listing = CheckpointListing.of_files(ObjectStore(location).names())
        listing.choose(iteration, f"{_FIELD}.iteration = {iteration}: job {name}")
        return location
    pid = earlier.lock.holder()
    if pid is not None and name != directory.name:
        raise BackupSyncError(
            f"{_FIELD}.job = {name}: that job is still running (pid {pid}); wait for it to finish, choose "
            f"a checkpoint with {_FIELD}.iteration, or take its latest one with {_FIELD}.path = {location}"
        )
    if not has_checkpoint(location) and not ObjectStore(location).read(MODEL, 1):
        raise BackupSyncError(f"{_FIELD}.job = {name}: that job has no checkpoint in {location}")
    return location
