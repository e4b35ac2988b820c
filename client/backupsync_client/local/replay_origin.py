"""Where a replay begins whose trace has no longer every gradient: at a checkpoint that the run has left."""

import json
from pathlib import Path
from typing import Any

from msgspec import Struct

from backupsync.checkpoint_names import DOCUMENT, CheckpointKey
from backupsync.errors import BackupSyncError
from backupsync.report.history import History
from backupsync.report.standing import applied_in


class ReplayError(BackupSyncError):
    """A trace that cannot be recomputed here to the same bits."""


class ReplayOrigin(Struct, frozen=True):
    """A checkpoint, from which on a trace has every gradient."""

    iteration: int
    checkpoint: Path
    summed_up: int
    """Iterations that the trace has no more one by one."""


def origin_of(trace: Path, history: History, checkpoints: Path) -> ReplayOrigin:
    """Return the earliest checkpoint that the rest of the trace can be recomputed from, and cut the history
    to what came after it. Raises ReplayError where there is none.
    """
    first, last = history.iterations[0].iteration, history.iterations[-1].iteration
    found = sorted(
        (key.iteration, -key.epoch, folder)
        for folder in (checkpoints.iterdir() if checkpoints.is_dir() else ())
        if (key := CheckpointKey.of(folder.name)) and first <= key.iteration <= last
    )
    for iteration, _, folder in found:
        if _digest_of(folder) == history.header.initial_digest and _has_all(history, iteration):
            history.iterations = [line for line in history.iterations if line.iteration >= iteration]
            history.gradients = [line for line in history.gradients if applied_in(line) >= iteration]
            return ReplayOrigin(iteration, folder, first)
    raise ReplayError(
        f"{trace}: its first {first} iterations are summed up, and {checkpoints} has no checkpoint of this "
        f"run between iteration {first} and {last} to begin at; for the next run, raise "
        "spec.trace.limitMebibytes to keep every gradient, or spec.checkpoint.keep"
    )


def _digest_of(checkpoint: Path) -> str | None:
    """What the run that wrote it began with: another run of the same name began with something else."""
    try:
        said: dict[str, Any] = json.loads((checkpoint / DOCUMENT).read_bytes())
        return str(said["progress"]["initial_digest"])
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _has_all(history: History, iteration: int) -> bool:
    """Whether nothing applied from there on was computed on earlier parameters, as in Async."""
    return all(line.iteration >= iteration for line in history.gradients if applied_in(line) >= iteration)
