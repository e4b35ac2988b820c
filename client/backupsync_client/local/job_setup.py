"""Admits a local job: runs every check, then writes the state for a new or resumed run."""

import time
import uuid
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET, Struct, UnsetType

from backupsync import reasons
from backupsync.checkpoints.layout import MODEL
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.checkpoints.resume_iteration import CheckpointListing, no_checkpoints_error, record_file
from backupsync.errors import BackupSyncError
from backupsync.inject import Profile
from backupsync.planner.lifecycle import allow_other_program, reopen
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.launch_config import hash_seed
from backupsync.runtime.file_status import exists, is_dir
from backupsync.runtime.import_path import program_directory_of, require_utf8_paths
from backupsync.spec import BackupSyncJob, JobSpec, ManifestError
from backupsync.spec.defaults import Backend, resolved_job
from backupsync.spec.resume import FixedSettings, check_fixed_settings, check_same_kind
from backupsync.spec.store_urls import is_store_url
from backupsync_client.local import checkpoint_ownership
from backupsync_client.local.engine import Engine
from backupsync_client.local.events import Observer, append_event, event
from backupsync_client.local.forkserver import start_forkserver
from backupsync_client.local.launch_config import choose_port, worker_threads
from backupsync_client.local.state_directory import FINISHED, JobDirectory, RunSettings, has_checkpoint
from backupsync_client.local.validation import (
    can_resume,
    changes,
    require_capacity,
    require_training_packages,
    torch_problems_in_fork,
)
from backupsync_client.local.virtual_time import processes_for, require_times
from backupsync_client.local.warm_start import (
    check_same_warm_start,
    resolve_warm_start,
    source_job_of,
    with_warm_start,
)


class RunOptions(Struct, frozen=True, kw_only=True):
    """Options of a run that are not in the manifest."""

    replace: bool = False
    resume: bool = False
    """Continue from the latest checkpoint even if the job has finished."""
    log_format: str = "text"
    injection: dict[str, Any] | None = None
    virtual: bool = False
    """Whether to train on a simulated clock, which advances by the step times in `injection`."""
    processes: int | None = None
    """With `virtual`, how many processes compute the gradients; None chooses that from the cores."""
    standalone: bool = False
    """Present the workers of a DDP job to its script as one torchrun node, instead of one node each."""
    shows_output: bool = True
    resolves_defaults: bool = True
    """False for a replay, which must not get settings that the recorded run lacked."""
    command_line: str = ""
    """The manifest or script and its options as given, for the suggested command that resumes the job."""


class PreparedJob(Struct, frozen=True, kw_only=True):
    """A job that is ready to start."""

    directory: JobDirectory
    settings: RunSettings
    resumed_from: JobStatus | None
    """Status of the run that is resumed; None for a new run."""
    changes: str = ""
    """For a resumed job, a description of how the manifest differs from the earlier run's; else empty."""


@contextmanager
def admitted(
    job: BackupSyncJob,
    manifest: Path,
    directory: JobDirectory,
    options: RunOptions,
    waiting: AbstractContextManager[object] | None = None,
) -> Iterator[PreparedJob]:
    """Check that a job can start, prepare it, and lock it and its checkpoints until the block ends.

    `waiting`, such as a spinner, is entered during the checks that have to import torch.
    """
    if options.replace and options.resume:
        raise BackupSyncError("--replace deletes the checkpoints that --resume needs; use only one of them")
    require_training_packages()
    require_utf8_paths(manifest, directory.path, checkpoint_path(job, directory))
    with directory.lock.held(job.metadata.name):
        check_can_start(job, directory, options)
        with waiting or nullcontext():
            if problems := torch_problems_in_fork(job):
                raise ManifestError(str(manifest), problems)
        with checkpoint_ownership.locked(checkpoint_path(job, directory)):
            yield prepare(job, manifest, directory, options)


def check_can_start(job: BackupSyncJob, directory: JobDirectory, options: RunOptions) -> None:
    """Raise BackupSyncError if a job cannot start or resume. The caller holds `directory.lock`."""
    if not options.replace:
        directory.require_supported()
    choose_port(job.spec)
    if _resumes(directory, options):
        _check_resume(job, directory, options)
    elif (iteration := job.spec.checkpoint.resume_iteration) is not None:
        raise no_checkpoints_error(iteration)
    else:
        checkpoint_ownership.check(
            checkpoint_path(job, directory), job.metadata.name, replace=options.replace
        )
        resolve_warm_start(job, directory, directory.path, checkpoint_path(job, directory))
        if is_store_url(address := job.spec.checkpoint.path):
            checkpoint_ownership.check_store(address, job.metadata.name, replace=options.replace)
    require_capacity(job.spec, _virtual_processes(job, directory, options))


def _virtual_processes(job: BackupSyncJob, directory: JobDirectory, options: RunOptions) -> int:
    if options.virtual:
        return processes_for(job.spec, options.processes)
    before = directory.read_settings().virtual_processes if _resumes(directory, options) else 0
    return processes_for(job.spec, before) if before else 0


def prepare(job: BackupSyncJob, manifest: Path, directory: JobDirectory, options: RunOptions) -> PreparedJob:
    """Write the state of a job that has passed `check_can_start`, deleting any run that it replaces.

    The caller holds the job's lock and, if another job could use it, the checkpoint directory's.
    """
    if options.resolves_defaults:
        job = resolved_job(job, Backend(is_virtual=_virtual_processes(job, directory, options) > 0))
    if _resumes(directory, options):
        return _resume(job, manifest, directory, options)
    return _create(job, manifest, directory, options)


def start(prepared: PreparedJob, observer: Observer, options: RunOptions) -> Engine:
    """Start the forkserver, and return the engine that runs the prepared job."""
    start_forkserver(prepared.settings.hash_seed)
    return Engine(
        prepared.directory, prepared.settings, observer, options.log_format, shows_output=options.shows_output
    )


def checkpoint_path(job: BackupSyncJob, directory: JobDirectory) -> Path:
    """Return `checkpoint.path` if it is local, or else a directory in the job's state directory."""
    path = job.spec.checkpoint.path
    return directory.checkpoints if path is None or is_store_url(path) else Path(path).expanduser().absolute()


def _checkpoint_location(job: BackupSyncJob, directory: JobDirectory) -> str:
    path = job.spec.checkpoint.path
    return path.rstrip("/") if is_store_url(path) else str(checkpoint_path(job, directory))


def _working_directory(job: BackupSyncJob) -> str | UnsetType:
    return str(Path.cwd()) if job.spec.is_ddp else UNSET


def _resumes(directory: JobDirectory, options: RunOptions) -> bool:
    if options.replace or not directory.exists:
        return False
    return options.resume or not _failed_untrained(directory)


def _failed_untrained(directory: JobDirectory) -> bool:
    """Whether a job's stored run failed before its first update, so that replacing it loses nothing."""
    status = directory.read_status()
    if status.phase != "Failed" or status.begun:
        return False
    return not has_checkpoint(directory.read_settings().checkpoint_directory)


def _create(job: BackupSyncJob, manifest: Path, directory: JobDirectory, options: RunOptions) -> PreparedJob:
    name = job.metadata.name
    checkpoints = checkpoint_path(job, directory)
    settings = RunSettings(
        uid=str(uuid.uuid4()),
        manifest_source=options.command_line or str(manifest),
        program_directory=str(program_directory_of(manifest)),
        checkpoint_directory=_checkpoint_location(job, directory),
        endpoint_port=choose_port(job.spec),
        threads=(job.spec.training.threads or 1) if options.virtual else worker_threads(job.spec),
        virtual_processes=processes_for(job.spec, options.processes) if options.virtual else 0,
        injection=options.injection,
        hash_seed=hash_seed(),
        started=time.time(),
        home=str(directory.path),
        working_directory=_working_directory(job),
        standalone=options.standalone,
        source_job=source_job_of(job.spec),
    )
    # Check again, since the directory was not locked during the first check.
    checkpoint_ownership.check(checkpoints, name, replace=options.replace)
    job = resolve_warm_start(job, directory, directory.path, checkpoints)
    if is_store_url(settings.checkpoint_directory):
        checkpoint_ownership.claim_store(settings.checkpoint_directory, name, settings.uid)
    checkpoint_ownership.claim(checkpoints, name, settings.uid)
    directory.clear(keep=checkpoints)
    directory.create()
    # Delete last, after every check has passed, because a model cannot be recovered.
    checkpoint_ownership.clear(checkpoints)
    directory.write_job(_with_checkpoint_path(job, checkpoints))
    directory.write_settings(settings)
    return PreparedJob(directory=directory, settings=settings, resumed_from=None)


def _check_resume(job: BackupSyncJob, directory: JobDirectory, options: RunOptions) -> None:
    status = directory.read_status()
    settings = directory.read_settings()
    name = job.metadata.name
    stopped = directory.read_job().spec
    _check_program(job, stopped, status, settings)
    # Only a script knows whether it has a checkpoint.
    has_saved = status.begun if job.spec.is_ddp else has_checkpoint(settings.checkpoint_directory)
    if status.phase in FINISHED and not (options.resume and has_saved):
        model = Path(settings.checkpoint_directory) / MODEL
        how = "and left no checkpoint;"
        if has_saved:
            how = "already; continue from its latest checkpoint with --resume,"
        elif exists(model):
            how += f" start a new job from its weights with --set training.initFrom={model},"
        raise BackupSyncError(
            f"job {name} has {status.phase.lower()} {how} delete its results and start over with --replace, "
            "or run it under another --name"
        )
    if _checkpoint_location(job, directory) != settings.checkpoint_directory:
        path = job.spec.checkpoint.path
        is_relative = (
            path is not None and not is_store_url(path) and not Path(path).expanduser().is_absolute()
        )
        hint = " or run from the same working directory as before" if is_relative else ""
        raise BackupSyncError(
            f"spec.checkpoint.path = {path!r}: job {name} was stopped with its checkpoints in "
            f"{settings.checkpoint_directory}; to resume, set that path{hint}, or start over with --replace"
        )
    original = directory.original()
    if original is not None and settings.checkpoint_directory != str(directory.checkpoints):
        raise BackupSyncError(
            f"spec.checkpoint.path = {job.spec.checkpoint.path!r}: the state directory of job {name} is a "
            f"copy of {original}, and both jobs would write checkpoints to this path; resume the original, "
            "or start a new job from the checkpoints with spec.checkpoint.from.path"
        )
    _check_clock(job, settings, options)
    if has_saved:
        best = status.progress.best if status.progress else None
        check_fixed_settings(name, job.spec, FixedSettings.of(stopped), best)
    check_same_warm_start(job, stopped, directory, has_checkpoints=has_saved)
    location = settings.checkpoint_directory
    if (iteration := due_resume_iteration(job.spec, location)) is not None:
        CheckpointListing.of_files(ObjectStore(location).names()).require(iteration, location)


def due_resume_iteration(spec: JobSpec, location: str) -> int | None:
    """Return `checkpoint.resumeIteration`, unless a file at `location` records that it was used."""
    iteration = spec.checkpoint.resume_iteration
    if iteration is None or ObjectStore(location).read(record_file(iteration)):
        return None
    return iteration


def _check_program(job: BackupSyncJob, stopped: JobSpec, status: JobStatus, settings: RunSettings) -> None:
    name = job.metadata.name
    before = settings.working_directory
    # The checkpoints of a script and those of the aggregator are not interchangeable.
    check_same_kind(name, job.spec, stopped)
    if status.begun and not can_resume(job.spec):
        raise BackupSyncError(
            f"spec.program.resumes: is not set, so job {name} cannot continue its earlier run; start over "
            "with --replace, or set the field (--script-resumes) if the script loads its own checkpoints"
        )
    # A script's paths may be relative to its working directory.
    resumable = status.begun and status.phase not in FINISHED
    if resumable and before is not UNSET and is_dir(Path(before)) and not Path(before).samefile("."):
        raise BackupSyncError(
            f"job {name} was stopped in {before}, where its script looks for its checkpoints; run the "
            "command there to resume, or start a new job here with another --name or with --replace"
        )


def _check_clock(job: BackupSyncJob, settings: RunSettings, options: RunOptions) -> None:
    """Refuse a resume that switches between real and virtual time, which a trace cannot mix."""
    virtual = settings.virtual_processes > 0
    if options.injection is not None and options.virtual != virtual:
        option = "--inject" if virtual else "--virtual"
        clock = "virtual" if virtual else "real"
        raise BackupSyncError(
            f"{option}: job {job.metadata.name} was started in {clock} time and cannot switch between a "
            "real and a simulated clock; resume without this option, or start over with --replace"
        )
    if virtual and options.injection is None:
        require_times(
            Profile.model_validate(settings.injection), "the job's original --virtual profile", job.spec
        )


def _resume(job: BackupSyncJob, manifest: Path, directory: JobDirectory, options: RunOptions) -> PreparedJob:
    status = directory.read_status()
    settings = directory.read_settings()
    checkpoint_ownership.check_same_run(Path(settings.checkpoint_directory), settings.uid)
    changed: dict[str, Any] = {
        "manifest_source": options.command_line or str(manifest),
        "program_directory": str(program_directory_of(manifest)),
        "endpoint_port": choose_port(job.spec),
        "injection": options.injection if options.injection is not None else settings.injection,
        "hash_seed": settings.hash_seed or hash_seed(),
        "home": str(directory.path),
        "working_directory": _working_directory(job),
        "standalone": options.standalone or settings.standalone,
    }
    if settings.virtual_processes:
        requested = options.processes if options.virtual else settings.virtual_processes
        changed["virtual_processes"] = processes_for(job.spec, requested)
    settings = msgspec.structs.replace(settings, **changed)
    directory.create()
    before = directory.read_job()
    # Keep the original warm-start source, even if it no longer exists.
    job = with_warm_start(job, before.spec.checkpoint.from_, before.spec.training.init_from)
    job = _with_checkpoint_path(job, Path(settings.checkpoint_directory))
    directory.write_job(job)
    directory.write_settings(settings)
    if changed_fields := changes(before, job):
        append_event(directory.events_file, event("Normal", reasons.SPEC_CHANGED, changed_fields))
    # `status.scripts` is set if the engine was killed while it waited for the scripts after their loop.
    if status.phase in FINISHED or status.scripts is not None:
        status = reopen(status)
        directory.write_status(status)
    elif status.active:  # the engine was killed, so the planner sees no resume
        status = allow_other_program(status)
        directory.write_status(status)
    return PreparedJob(directory=directory, settings=settings, resumed_from=status, changes=changed_fields)


def _with_checkpoint_path(job: BackupSyncJob, path: Path) -> BackupSyncJob:
    """Default `checkpoint.path` to `path`, so that a restarted aggregator can always recover."""
    if job.spec.checkpoint.path is not None:
        return job
    checkpoint = job.spec.checkpoint.model_copy(update={"path": str(path)})
    return job.model_copy(update={"spec": job.spec.model_copy(update={"checkpoint": checkpoint})})
