"""Reads what an aggregator starts from: a checkpoint, an earlier aggregator's trace, or a trace to replay."""

import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch

from backupsync import reasons
from backupsync.checkpoints.resume_iteration import no_checkpoints_error
from backupsync.errors import BackupSyncError
from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import NO_CHECKPOINT
from backupsync.spec import JobSpec
from backupsync.spec.resume import FixedSettings, describe_source
from backupsync.trace import Header, read_trace
from backupsync.trace.files import TraceError, decode
from backupsync_aggregator.checkpoints.branch import NewRun, copy_source
from backupsync_aggregator.checkpoints.directory import LoadedCheckpoint
from backupsync_aggregator.checkpoints.evaluated_model import EvaluatedModelFile
from backupsync_aggregator.checkpoints.migration import migrate_progress
from backupsync_aggregator.checkpoints.ownership import nothing_to_resume
from backupsync_aggregator.checkpoints.rollback import Rollback
from backupsync_aggregator.checkpoints.saver import Checkpoints
from backupsync_aggregator.memory_reporter import MemoryReporter
from backupsync_aggregator.round import Origin

_log = logging.getLogger(__name__)


class Claim(NamedTuple):
    """The checkpoint directory that this aggregator has taken over as its only writer, if the job has one."""

    directory: Checkpoints | None
    has_predecessor: bool
    number: int = 0
    """0 without a directory."""


def load_checkpoint(
    launch: AggregatorLaunch, spec: JobSpec, claim: Claim, memory: MemoryReporter, rollback: Rollback | None
) -> LoadedCheckpoint | None:
    """Load the newest checkpoint, or that of a due `rollback`; a new branch first copies its source's.

    Returns None if the job starts from iteration 0. Raises BackupSyncError if that would lose progress.
    """
    path = launch.checkpoint_directory
    must_resume = _must_resume(launch, has_predecessor=claim.has_predecessor)
    if claim.directory is None:
        if must_resume:
            raise BackupSyncError(
                f"the restarted aggregator (attempt {launch.epoch}) cannot resume without "
                "spec.checkpoint.path, so the training progress is lost; set that field, or start the job "
                "again"
            )
        if spec.checkpoint.is_branch:
            raise BackupSyncError(
                "spec.checkpoint.from.continue = true: a branch needs a place for its own checkpoints; set "
                "spec.checkpoint.path"
            )
        return None
    # With shards, the tensors are only mapped here, and the estimate waits until their nodes are known.
    on_schema = None if spec.aggregation.shard_replicas else memory.on_schema
    if rollback is not None and rollback.is_due:
        return _migrated(rollback.load(spec, on_schema), launch, spec, claim.directory)
    warnings = []
    is_new = not (must_resume or launch.resumed_by)
    if spec.checkpoint.is_branch and is_new and not claim.directory.listing().current:
        warnings = copy_source(spec, NewRun(launch.uid, fixed_settings(launch, spec, {})), claim.directory)
    if (loaded := claim.directory.load_newest(spec, on_schema)) is not None:
        for skipped in loaded.skipped:
            _log.warning("skipped a damaged checkpoint: %s", skipped)
        return _migrated(replace(loaded, warnings=tuple(warnings)), launch, spec, claim.directory)
    if launch.resumed_by:
        raise nothing_to_resume(launch.uid, str(path))
    if must_resume:
        raise BackupSyncError(
            f"after a restart, aggregator attempt {launch.epoch} {NO_CHECKPOINT} {path}, so it stops "
            "instead of training again from iteration 0. Use the directory that the previous aggregator "
            "wrote to, or start a new job. For checkpoints that are stored elsewhere, "
            "spec.checkpoint.resumeFrom continues the training on a cluster, and spec.checkpoint.from starts "
            "a new job from them"
        )
    if launch.epoch > 1:
        _log.warning(
            "the restarted aggregator (attempt %d) starts from iteration 0, because no checkpoint was "
            "written yet",
            launch.epoch,
        )
    return None


def _migrated(
    loaded: LoadedCheckpoint, launch: AggregatorLaunch, spec: JobSpec, directory: Checkpoints
) -> LoadedCheckpoint:
    progress, warnings = migrate_progress(loaded.progress, spec, earlier_header(launch), directory.head)
    return replace(loaded, progress=progress, warnings=(*loaded.warnings, *warnings))


def fixed_settings(launch: AggregatorLaunch, spec: JobSpec, progress: Mapping[str, Any]) -> FixedSettings:
    """Return the settings that the job has started with, from its checkpoint's `progress` if it has one."""
    if settings := progress.get("settings"):
        return msgspec.convert(settings, FixedSettings)
    if "iteration" in progress:  # a checkpoint from before they were recorded
        return FixedSettings.of(spec)
    return FixedSettings.of(spec, launch.checkpoint_from or describe_source(spec))


def _must_resume(launch: AggregatorLaunch, *, has_predecessor: bool) -> bool:
    """Whether this aggregator needs a checkpoint, because an earlier one may have made progress."""
    if launch.epoch <= 1:
        return False
    # Unless the backend knows, an earlier claim on an empty directory shows that not even checkpoint 0 was
    # written.
    return not has_predecessor if launch.begun is None else launch.begun


def rollback_of(launch: AggregatorLaunch, spec: JobSpec, claim: Claim) -> Rollback | None:
    """Prepare the rollback to `checkpoint.resumeIteration`, if that is set. Raises BackupSyncError."""
    iteration = spec.checkpoint.resume_iteration
    if iteration is None:
        return None
    if claim.directory is None:
        raise no_checkpoints_error(iteration)
    return Rollback(claim.directory, iteration, launch.resumed_by or launch.uid)


def skipped_warning(loaded: LoadedCheckpoint) -> Remark:
    """Return the warning that the job has resumed from a checkpoint before its newest."""
    fact = f"training resumed from iteration {loaded.iteration}, because {'; '.join(loaded.skipped)}"
    remedy = "the later iterations are trained again; check the checkpoint volume"
    return Remark(reasons.CHECKPOINT_SKIPPED, fact, remedy)


def load_earlier_model(
    iteration: int | None, loaded: LoadedCheckpoint | None, spec: JobSpec, claim: Claim
) -> dict[str, torch.Tensor] | None:
    """Load the `state_dict` whose evaluation was running at checkpoint `loaded`, if it was kept."""
    if iteration is None or loaded is None or claim.directory is None or not spec.watched_metrics:
        return None
    return EvaluatedModelFile(claim.directory).load(iteration, loaded.model_state.schema)


def origin_from_progress(progress: dict[str, Any], attempt: int) -> Origin:
    """Return where to start, from a checkpoint's `progress`, which is empty for a new job."""
    return msgspec.convert(progress | {"epoch": attempt}, Origin, str_keys=True)


def earlier_header(launch: AggregatorLaunch) -> Header | None:
    """Return the header of the trace file that an earlier aggregator of this job has begun, or None."""
    if launch.epoch == 1 or launch.trace_file is None:
        return None
    try:
        with Path(launch.trace_file).open("rb") as file:
            header = decode(file.readline())
    except (OSError, UnicodeDecodeError, msgspec.MsgspecError, TraceError):
        return None
    return header if isinstance(header, Header) and header.uid == launch.uid else None


def replayed_header(launch: AggregatorLaunch) -> Header | None:
    """Return the header of the trace that this aggregator replays, if it does."""
    if launch.replay_file is None:
        return None
    header = next(read_trace(Path(launch.replay_file)), None)
    return header if isinstance(header, Header) else None
