"""Decides when to write checkpoints, including after a preemption notice, and handles failed writes."""

import json
import logging
import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from backupsync.checkpoints.layout import BEST, EVALUATING, NOT_WRITTEN, ORDER, PROGRESS
from backupsync.errors import CheckpointError
from backupsync.spec.storage import BestSpec
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory, NoSpace
from backupsync_aggregator.checkpoints.evaluated_model import EvaluatedModelFile, write_evaluated_model
from backupsync_aggregator.checkpoints.grace_period import CheckpointTime
from backupsync_aggregator.checkpoints.interval import CheckpointInterval
from backupsync_aggregator.checkpoints.model_files import HEAD_BYTES, BestModelTracker, write_models
from backupsync_aggregator.checkpoints.object_store import CheckpointStore
from backupsync_aggregator.checkpoints.serialization import State
from backupsync_aggregator.checkpoints.volume import Volume, Write
from backupsync_aggregator.telemetry.metrics import Metrics

PAUSE_SECONDS: Final = 10.0
"""Minimum time between two extra checkpoints."""
PAUSE_FACTOR: Final = 4.0
"""Training runs at least this many times as long as the last checkpoint took."""
PREEMPTION_WINDOW_SECONDS: Final = 600.0
Progress = dict[str, Any]
Checkpoints = CheckpointDirectory | CheckpointStore
_SLOW_SECONDS: Final = 10.0
_SLOW_SHARE: Final = 0.25
"""The job warns once checkpoints have taken both this many seconds in total and this share of its time."""
_FINAL_RETRY_SECONDS: Final = 300.0
_PROGRESS_BYTES: Final = 1 << 24
_KEYED_PROGRESS: Final = {"format": 2, "batching": "keyed"}
"""The entries added to the progress file of a job that shuffles its data with a keyed permutation. Older
versions do not know that order. They ignore `format` but fail on this `batching`, which keeps them from
resuming the job in another order."""

_log = logging.getLogger(__name__)


class PreemptionSchedule:
    """Schedules a checkpoint at each new preemption notice, and more in the following minutes.

    A spot node may vanish without a SIGTERM within minutes. A cordoned node may stay for weeks, so the extra
    checkpoints stop after a while.
    """

    def __init__(self) -> None:
        self._notice = ""
        self._next = math.inf
        self._until = 0.0

    def due(self, notice: str, now: float) -> bool:
        """Whether to write a checkpoint now, given the current notice (empty for none)."""
        if notice != self._notice:
            self._notice = notice
            self._until = now + PREEMPTION_WINDOW_SECONDS
            self._next = now if notice else math.inf
        return now >= self._next

    def record_attempt(self, begin: float, end: float) -> None:
        """Schedule the next checkpoint after an attempt that ran between these times."""
        following = end + max(PAUSE_SECONDS, PAUSE_FACTOR * (end - begin))
        self._next = following if following <= self._until else math.inf


class SaveHooks(NamedTuple):
    """Callbacks and files that accompany every checkpoint."""

    progress: Callable[[], Progress] = dict
    """Returns the checkpoint's non-tensor content."""
    flush_trace: Callable[[], None] = lambda: None
    """The trace must never be shorter than the newest checkpoint."""
    writing: Callable[[], AbstractContextManager[None]] = nullcontext
    """Entered while a checkpoint or the model is written, which may take minutes."""
    trace: Path | None = None
    keep_alive: Callable[[], AbstractContextManager[None]] = nullcontext
    """Like `writing`, but the iteration is still measured as an ordinary one."""


def read_progress(directory: Checkpoints | None) -> Progress:
    """Return the aggregator's saved state, such as its counters, from the progress file in `directory`.

    That file is for a job whose script writes the checkpoints itself. Returns {} if it is missing or is not
    valid JSON.
    """
    try:
        progress: Progress = json.loads(directory.head(PROGRESS, _PROGRESS_BYTES)) if directory else {}
    except ValueError:
        return {}
    return {key: value for key, value in progress.items() if key not in _KEYED_PROGRESS}


class Saver:
    """Writes checkpoints and models, if the job has a location for them.

    The service creates it, and only the event loop calls it. A periodic checkpoint is written from a copy of
    the state on a second thread, if the job has the memory for that. One write runs at a time, so every other
    write first waits for that thread. Its checkpoint counts as saved once the event loop has seen it succeed.
    """

    def __init__(
        self,
        directory: Checkpoints | None,
        every: int | None,
        metrics: Metrics,
        hooks: SaveHooks = SaveHooks(),  # noqa: B008 -- it never changes
        best: BestSpec | None = None,
        *,
        every_seconds: float | None = None,
    ) -> None:
        self.interval = CheckpointInterval(every, every_seconds)
        self.best = BestModelTracker(best, directory.head(BEST, HEAD_BYTES) if directory and best else b"")
        self._evaluated = EvaluatedModelFile(directory) if directory and best else None
        self.slow = ""
        """Describes the time that training loses to checkpoints; empty if it is small."""
        self.checkpoint_time: CheckpointTime | None = None
        """That of the latest checkpoint; None until this process has written one."""
        self.growth_after_first = 1.0
        """The size of later checkpoints over that of checkpoint 0."""
        self._since: float | None = None
        self._spent = 0.0
        self.newest: int | None = None
        """The iteration of the job's newest checkpoint, or None if it has none."""
        self.problem = ""
        """Why the last write of a checkpoint or model file failed. Empty if none has failed since the last
        checkpoint that succeeded."""
        self.lacked_space = False
        """Whether the last checkpoint failed because the volume had no room for it."""
        self.volume: Volume | None = None
        """Frees space on the checkpoint volume before each write. None if the checkpoints go to an object
        store, or if the user's script writes them itself."""
        self._hooks = hooks
        self._directory = directory
        self._metrics = metrics
        self._is_outdated = False
        self._last_warning = ""

    def resumed_from(self, iteration: int) -> None:
        """Record the iteration at which the job resumed."""
        self.newest = iteration
        self.interval.restart(iteration)

    def mark_outdated(self) -> None:
        """Make the next checkpoint be written even if its iteration already has one."""
        self._is_outdated = True

    def busy(self) -> AbstractContextManager[None]:
        """Return a context for a long copy of the job's state, which blocks the event loop.

        As during a checkpoint write, the aggregator counts as alive, and the iteration is not timed as an
        ordinary one.
        """
        return self._hooks.writing()

    def keep_alive(self) -> AbstractContextManager[None]:
        """Return a context in which the aggregator passes its health check although its loop is blocked.

        It is for work that every iteration does, so the iteration is still timed as an ordinary one.
        """
        return self._hooks.keep_alive()

    def verify(self) -> None:
        """Raise Fenced if a newer aggregator has locked the checkpoint directory."""
        if self._directory is not None:
            try:
                self._directory.verify_claim()
            except CheckpointError as error:
                if str(error) != self._last_warning:  # called before every update, so log only once
                    self._last_warning = str(error)
                    _log.warning(
                        "cannot check that this aggregator still owns the checkpoint directory: %s", error
                    )

    def is_due(self, iteration: int) -> bool:
        """Whether the interval calls for a write, which the caller must then attempt."""
        return self._directory is not None and self.interval.poll(iteration, time.monotonic())

    def save_progress(self, iteration: int) -> None:
        """Save the aggregator's own state, such as its counters, to a file in the checkpoint directory.

        This is for a job whose script runs its own optimizer, and writes the checkpoints itself. A failure is
        only logged.
        """

        def write(folder: Path) -> list[str]:
            progress = self._hooks.progress()
            if progress.get(ORDER) == "keyed":
                progress |= _KEYED_PROGRESS
            (folder / PROGRESS).write_text(json.dumps(progress), encoding="utf-8")
            return [PROGRESS]

        self.interval.restart(iteration)
        try:
            if self._directory is not None:
                with self._hooks.writing():
                    self._directory.save_files(write)
        except CheckpointError as error:
            _log.warning("%s could not be written: %s", PROGRESS, error)

    def save_when_due(self, iteration: int, model: State) -> None:
        """Write a checkpoint if one is due. A failure is recorded, and training continues."""
        if self.is_due(iteration):
            self.interval.restart(iteration)  # also if the write fails
            begin = time.perf_counter()
            if self.save(iteration, model):
                self.save_best()
            self._record_duration(begin, time.perf_counter())

    def _record_duration(self, begin: float, end: float) -> None:
        if self._since is None or self._directory is None:
            self._since = end
            return
        self._spent += end - begin
        share = self._spent / (end - self._since)
        if self._spent > _SLOW_SECONDS and share > _SLOW_SHARE:
            self.slow = (
                f"spec.checkpoint.path {self._directory.path}: a checkpoint takes {end - begin:.2g} s, and "
                f"training waits for checkpoints {share:.0%} of the time"
            )

    def save(self, iteration: int, model: State) -> bool:
        """Write a checkpoint now. On failure, set `problem` and return False. Raises Fenced."""
        try:
            self.save_or_raise(iteration, model)
        except CheckpointError as error:
            self.problem = f"checkpoint at iteration {iteration} {NOT_WRITTEN}{error}"
            self.lacked_space = isinstance(error, NoSpace)
            self._metrics.checkpoint_failures.inc()
            _log.error("%s", self.problem)
            return self.newest == iteration
        return True

    def save_or_raise(self, iteration: int, model: State) -> None:
        """Write a checkpoint now. Raises CheckpointError, Fenced."""
        if self._directory is None or (self.newest == iteration and not self._is_outdated):
            return
        begin = time.perf_counter()
        self._hooks.flush_trace()
        write = partial(self._directory.save, iteration, model, self._hooks.progress())
        with self._hooks.writing():
            if self.volume is None:
                write()
            else:
                self._on_volume(partial(self.volume.write_checkpoint, write, model.schema, iteration))
        self.newest = iteration
        self.interval.restart(iteration)
        self._is_outdated = False
        self.problem = ""
        self.lacked_space = False
        self._save_evaluated(iteration)
        seconds = time.perf_counter() - begin
        if iteration == 0:
            self.checkpoint_time = CheckpointTime(seconds * self.growth_after_first, is_estimate=True)
        else:
            self.checkpoint_time = CheckpointTime(seconds)
        self._metrics.checkpoint_seconds.observe(seconds)
        self._metrics.checkpoint_success.set_to_current_time()

    def _save_evaluated(self, iteration: int) -> None:
        """Keep the parameters of a running evaluation, if they are older than this new checkpoint's."""
        held = self.best.held
        if self._evaluated is None:
            return
        if held is None or held.iteration == iteration:
            self._evaluated.delete()
        elif not self._evaluated.holds(held.iteration):
            self._evaluated.delete()  # first, so that the volume needs no room for both
            try:
                self._write_files(partial(write_evaluated_model, held), Volume.write_best)
            except CheckpointError as error:
                _log.warning("%s could not be written: %s", EVALUATING, error)

    def prepare_final_writes(self) -> None:
        """Prepare to write the final checkpoint and model of a job that has succeeded.

        An unreachable object store is retried for longer, because no later write can make up for these. Any
        saved parameters of an unfinished evaluation are deleted.
        """
        if isinstance(self._directory, CheckpointStore):
            self._directory.store.retries.extend(_FINAL_RETRY_SECONDS)
        if self._evaluated is not None and self._evaluated.delete():
            self.mark_outdated()  # the newest checkpoint still waits for that evaluation

    def give_up_model(self) -> None:
        """Stop reserving volume space for the final model, so a failed job's checkpoint can use it."""
        if self.volume is not None:
            self.volume.expects_model = False

    def delete_untrained_checkpoint(self) -> None:
        """Delete the checkpoint of iteration 0 from the volume if no later one was written.

        This is for a finished job whose last checkpoint has failed. A job that starts from this directory
        would otherwise load the untrained checkpoint instead of the trained model.
        """
        if self.volume is not None and self.newest == 0:
            with suppress(CheckpointError):
                self._on_volume(self.volume.delete_checkpoints)

    def save_model(self, model: State, iteration: int | None = None) -> bool:
        """Write the model files. On failure, set `problem` and return False. Raises Fenced."""
        return self._save_files(partial(write_models, model, iteration=iteration), Volume.write_model)

    def save_best(self) -> bool:
        """Write the best model if it is new. After a failure, the next call tries again."""
        unwritten = self.best.unwritten
        if unwritten is not None and self._save_files(unwritten.write, Volume.write_best):
            self.best.written = unwritten.best
            self.best.unwritten = None
        return self.best.unwritten is None

    def save_trace(self) -> None:
        """Upload the trace to the object store, because a pod's local files are lost with the pod."""
        trace = self._hooks.trace
        if isinstance(self._directory, CheckpointStore) and trace is not None and trace.exists():
            try:
                with self._hooks.writing():
                    self._directory.store.upload(trace, trace.name)
            except CheckpointError as error:
                _log.error("%s", error)

    def _on_volume(self, write: Write) -> None:
        """Call `write`, which may delete checkpoints to make room on the checkpoint volume.

        If none is left afterwards, record that the job has no checkpoint (`newest` is None).
        """
        assert self.volume is not None
        try:
            write()
        finally:
            if not self.volume.has_checkpoint:
                self.newest = None

    def _save_files(
        self, write_files: Callable[[Path], list[str]], with_room: Callable[[Volume, Write], None]
    ) -> bool:
        try:
            self._write_files(write_files, with_room)
        except CheckpointError as error:
            self.problem = f"the model {NOT_WRITTEN}{error}"
            _log.error("%s", self.problem)
            return False
        return True

    def _write_files(
        self, write_files: Callable[[Path], list[str]], with_room: Callable[[Volume, Write], None]
    ) -> None:
        if self._directory is None:
            return
        write = partial(self._directory.save_files, write_files)
        with self._hooks.writing():
            if self.volume is None:
                write()
            else:
                self._on_volume(partial(with_room, self.volume, write))
