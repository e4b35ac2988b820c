"""Decides whether a job may write to a checkpoint directory, and which number its aggregator claims there.

A directory belongs to one job at a time. A job with `checkpoint.resumeFrom` takes it over from the job that
it continues, which can never get it back. Its aggregators count their attempts from 1 again, so their claims
in the directory follow those of the earlier jobs.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from backupsync.checkpoints.layout import CheckpointKey, ClaimOwner
from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.runtime.exit_codes import NO_CHECKPOINT
from backupsync_aggregator.checkpoints.saver import Checkpoints

_MAX_LISTED_RUNS: Final = 10
"""The most UIDs that an error suggests, since it must fit into a termination message of 4 kB."""


def number_to_claim(directory: Checkpoints, claimant: ClaimOwner, attempt: int) -> int:
    """Return `attempt` plus the claims of earlier jobs. Raises CheckpointError for another's directory."""
    if claimant.job == claimant.run:
        if (latest := directory.owner()) is not None:
            _require_same_job(directory, claimant, ClaimOwner.of(latest))
        return attempt
    owners = {number: ClaimOwner.of(text) for number, text in directory.owners().items() if text is not None}
    if owners:
        latest_owner = owners[max(owners)]
        may_take_over = latest_owner.run == claimant.run and claimant not in owners.values()
        if not may_take_over:
            _require_same_job(directory, claimant, latest_owner)
    earlier_numbers = (number for number, owner in owners.items() if owner != claimant)
    return max(earlier_numbers, default=0) + attempt


def _require_same_job(directory: Checkpoints, claimant: ClaimOwner, owner: ClaimOwner) -> None:
    if owner.job == claimant.job:
        return
    if owner.run == claimant.run:
        raise CheckpointError(
            f"{directory.path}: the job with uid {owner.job} has taken over these checkpoints with "
            "spec.checkpoint.resumeFrom, and two jobs never write to one directory; delete this job"
        )
    raise CheckpointError(
        f"{directory.path}: holds the checkpoints of another job, or of an earlier job with this name (uid "
        f"{owner.run}); to continue that job on a cluster, set spec.checkpoint.resumeFrom to {owner.run}, "
        "and otherwise set spec.checkpoint.path to another directory, or move the checkpoints away"
    )


def nothing_to_resume(run: str, location: str) -> BackupSyncError:
    """Build the error for a `checkpoint.resumeFrom` whose job UID, `run`, has no checkpoint in `location`."""
    remedy = "check the UID and spec.checkpoint.path"
    if Path(location).name == run and (others := _describe_runs(Path(location).parent)):
        remedy = f"use one of the UIDs on this volume: {', '.join(others[:_MAX_LISTED_RUNS])}"
    return BackupSyncError(
        f"spec.checkpoint.resumeFrom = {run}: the aggregator {NO_CHECKPOINT} {location}; {remedy}; or remove "
        "the field to start at iteration 0"
    )


def _describe_runs(volume: Path) -> list[str]:
    """List the runs on a volume that have a checkpoint, newest first, as "UID (iteration 120)"."""
    runs = []
    for directory in volume.glob("*/"):
        with suppress(OSError):  # lost+found is not readable
            keys = [key for entry in directory.iterdir() if (key := CheckpointKey.of(entry.name))]
            if keys:
                runs.append(
                    (directory.stat().st_mtime, f"{directory.name} (iteration {max(keys).iteration})")
                )
    return [description for _, description in sorted(runs, reverse=True)]
