"""Decides when to write checkpoints, and whether in the background, and handles failed writes."""

import copy
import logging
import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from backupsync.checkpoints.background_write import LONGEST_DELAY_SECONDS, BackgroundWrite, WriteCancelled
from backupsync.checkpoints.layout import BEST, EVALUATING, NOT_WRITTEN
from backupsync.checkpoints.model_metadata import origin_metadata
from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.runtime.file_status import exists
from backupsync.spec.storage import BestSpec
from backupsync.trace import Evaluation
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory, NoSpace
from backupsync_aggregator.checkpoints.evaluated_model import EvaluatedModelFile, write_evaluated_model
from backupsync_aggregator.checkpoints.grace_period import CheckpointTime
from backupsync_aggregator.checkpoints.interval import CheckpointInterval
from backupsync_aggregator.checkpoints.model_files import (
    HEAD_BYTES,
    BestModelTracker,
    HeldModel,
    write_models,
)
from backupsync_aggregator.checkpoints.object_store import CheckpointStore
from backupsync_aggregator.checkpoints.serialization import State, StateCopy, copy_of
from backupsync_aggregator.checkpoints.volume import Volume, Write
from backupsync_aggregator.telemetry.metrics import Metrics

MOST_CANCELLED_WRITES: Final = 3
"""After this many in a row, training waits for the next write, which survives a shard's failover."""
SUSPENSION_RETRY_SECONDS: Final = 30.0
"""The pause after a suspension's checkpoint has failed, so that the job stops soon after the fix."""
Progress = dict[str, Any]
Checkpoints = CheckpointDirectory | CheckpointStore
_SLOW_SECONDS: Final = 10.0
_SLOW_SHARE: Final = 0.05
"""The share of a job's time, and at least `_SLOW_SECONDS`, above which checkpoints count as slow."""
_FINAL_RETRY_SECONDS: Final = 300.0

_log = logging.getLogger(__name__)


class SaveHooks(NamedTuple):
    """The callbacks through which the writer of checkpoints reaches the rest of the aggregator."""

    progress: Callable[[], Progress] = dict
    flush_trace: Callable[[], None] = lambda: None
    """Called before a checkpoint, so that the trace never ends before the newest one."""
    writing: Callable[[], AbstractContextManager[None]] = nullcontext
    """The context of a write, which may take minutes, during which the aggregator counts as alive."""
    trace: Path | None = None
    keep_alive: Callable[[], AbstractContextManager[None]] = nullcontext
    """Like `writing`, but the time still counts as part of an ordinary iteration."""
    copy_obstacle: Callable[[], str] = lambda: "the job's memory is unknown"
    """Returns why the job lacks the memory to copy its state for a background write, or ""."""
    in_background: Callable[[], AbstractContextManager[None]] = nullcontext
    """Returns a context to enter for as long as a checkpoint is written in the background."""
    wake: Callable[[], None] = lambda: None
    """Wakes the event loop; any thread may call it."""
    save_lasting_files: Callable[[], None] = lambda: None
    """Writes again what later aggregators need, such as starting weights, if the directory was emptied."""


class _RunningWrite(NamedTuple):
    iteration: int
    began: float
    write: BackgroundWrite[float]
    """The write on the second thread, whose result is the time at which it ended."""
    state: StateCopy
    evaluated: HeldModel | None
    """The earlier parameters that were still being evaluated, and that are saved beside the checkpoint."""
    cleanup: ExitStack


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
        stops_early: bool = False,
    ) -> None:
        self.interval = CheckpointInterval(every, every_seconds)
        head = directory.head(BEST, HEAD_BYTES) if directory and best else b""
        needs_evaluations = stops_early or best is not None
        self.best = BestModelTracker(best, head, holds=needs_evaluations)
        self._evaluated = EvaluatedModelFile(directory) if directory and needs_evaluations else None
        self.slow = ""
        """The text of the warning that training loses much time to checkpoints; empty if it loses little."""
        self.wait_cause = ""
        """Why the latest periodic checkpoint was not written in the background; empty if it was."""
        self.checkpoint_time: CheckpointTime | None = None
        """How long this process's latest checkpoint took; after checkpoint 0, an estimate for later ones."""
        self.growth_after_first = 1.0
        """How many times larger later checkpoints are than checkpoint 0, which lacks most optimizer state."""
        self._since: float | None = None
        self._spent = 0.0
        self.newest: int | None = None
        """The iteration of the job's newest checkpoint, or None if it has none."""
        self.problem = ""
        """Why the last write failed; empty if none has since the last checkpoint that succeeded."""
        self.lacked_space = False
        self.blocks_suspension = False
        """Whether the checkpoint of a suspension has failed, and none has succeeded since."""
        self._failed_at = 0.0
        self.volume: Volume | None = None
        """Frees space before each write. None if the checkpoints go to an object store."""
        self._hooks = hooks
        self._directory = directory
        self._metrics = metrics
        self._is_outdated = False
        self._last_warning = ""
        self._running: _RunningWrite | None = None
        self._due_since: float | None = None
        """The monotonic time since which a postponed or cancelled periodic checkpoint has been due."""
        self._cancelled_writes = 0
        self._times_emptied = 0

    def forget_slowness(self) -> None:
        """Reset the measurement of the time lost to checkpoints, after their interval has changed."""
        self.slow = ""
        self._since = None
        self._spent = 0.0

    def resumed_from(self, iteration: int) -> None:
        """Record the checkpoint that the job resumed from, at which the next interval starts."""
        self.newest = iteration
        self.interval.restart(iteration)

    def mark_outdated(self) -> None:
        """Make the next checkpoint be written even if its iteration already has one."""
        self._is_outdated = True

    def busy(self) -> AbstractContextManager[None]:
        """Return the context for a long copy of the state, which is treated like a checkpoint write."""
        return self._hooks.writing()

    def keep_alive(self) -> AbstractContextManager[None]:
        """Return the context for work that blocks the loop in every iteration, and is timed as usual."""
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

    def _recover_if_emptied(self) -> bool:
        """If the directory was emptied since the last call, make a checkpoint due, and return True."""
        directory = self._directory
        if directory is None or directory.times_emptied == self._times_emptied:
            return False
        self._times_emptied = directory.times_emptied
        _log.warning("%s was emptied, so the job has locked it again and saves now", directory.path)
        self.mark_outdated()
        self._due_since = time.monotonic()
        try:
            if not directory.head(BEST, 1):
                self.best.note_lost(self.best.written)
                self.best.written = None
            if not directory.listing().current:
                self.newest = None
            with self._hooks.writing():
                self._hooks.save_lasting_files()
        except CheckpointError as error:
            _log.error("%s", error)
        return True

    def _retry_if_emptied(self, write: Write) -> None:
        """Call `write`, and once more if it fails because the directory was emptied meanwhile."""
        try:
            write()
        except CheckpointError:
            self.verify()
            if not self._recover_if_emptied():
                raise
            write()
        self._recover_if_emptied()

    def save_when_due(self, iteration: int, model: State) -> None:
        """Write or begin a checkpoint if one is due. A failure is recorded, and training continues."""
        if self._running is not None and self._running.write.has_ended:
            self.finish_write()
        if self._running is None:
            self._recover_if_emptied()
        is_due = self._directory is not None and self.interval.poll(iteration, time.monotonic())
        is_multiple = is_due and self.interval.has_passed_multiple(iteration)
        if self._running is not None and not is_multiple:
            return
        must_retry = self.blocks_suspension and time.monotonic() - self._failed_at >= SUSPENSION_RETRY_SECONDS
        if (is_due or must_retry) and self._due_since is None:
            self._due_since = time.monotonic()
        if self._due_since is not None:
            self._save_periodic(iteration, model, may_postpone=not is_multiple)

    def _save_periodic(self, iteration: int, model: State, *, may_postpone: bool) -> None:
        begin = time.perf_counter()
        self.finish_write()
        obstacle = self._hooks.copy_obstacle()
        if not obstacle and self._cancelled_writes >= MOST_CANCELLED_WRITES:
            obstacle = f"moving shards have cancelled {self._cancelled_writes} writes in a row"
        state = None if obstacle else copy_of(model, self._hooks.wake)
        if state is None and not obstacle:
            if may_postpone and not self._is_overdue():
                return
            obstacle = "the shards need their spare memory until a lost one is replaced"
        self._due_since = None
        self.interval.restart(iteration)  # also if the write fails
        if state is not None:
            self._begin_write(iteration, state)
        elif self.save(iteration, model):
            self.save_best()
        self._record_wait(begin, time.perf_counter(), obstacle)

    def _is_overdue(self) -> bool:
        assert self._due_since is not None
        longest_seconds = min(LONGEST_DELAY_SECONDS, self.interval.seconds or math.inf)
        return time.monotonic() - self._due_since >= longest_seconds

    def _begin_write(self, iteration: int, state: StateCopy) -> None:
        began = time.perf_counter()
        self._hooks.flush_trace()
        progress = copy.deepcopy(self._hooks.progress())

        def write() -> float:
            self._write_checkpoint(iteration, state, progress)
            return time.perf_counter()

        cleanup = ExitStack()
        cleanup.callback(state.release)
        cleanup.enter_context(self._hooks.in_background())
        evaluated = self._older_evaluated(iteration)
        self._running = _RunningWrite(iteration, began, BackgroundWrite(write), state, evaluated, cleanup)

    def finish_write(self) -> None:
        """Wait for any background write, and record its result. Raises Fenced or ShardLost."""
        running = self._running
        if running is None:
            return
        if not running.write.has_ended:
            with self._hooks.writing():
                while not running.write.has_ended and running.state.serve():
                    pass
                running.write.wait()
        self._running = None
        running.cleanup.close()
        iteration = running.iteration
        try:
            ended = running.write.result()
        except WriteCancelled:
            _log.info(
                "the write of the checkpoint at iteration %d is cancelled, and another follows", iteration
            )
            self._cancelled_writes += 1
            self._due_since = time.monotonic()
        except CheckpointError as error:
            self.interval.restart(iteration)
            self.save_best()  # first, so that its own failure does not hide this one
            self._record_failure(iteration, error)
            return
        else:
            self._record_success(iteration, ended - running.began)
            self._save_evaluated(running.evaluated)
        self.save_best()

    def prepare_to_stop(self, iteration: int, grace_seconds: float) -> None:
        """Cancel an older background write, if one of `iteration` is expected to fit in `grace_seconds`."""
        running = self._running
        if running is None or running.iteration == iteration:
            return
        previous_seconds = 0.0 if self.checkpoint_time is None else self.checkpoint_time.seconds
        elapsed_seconds = time.perf_counter() - running.began
        if max(previous_seconds, elapsed_seconds) <= grace_seconds:
            running.write.cancel()
            running.state.release()

    def abandon_write(self) -> None:
        """Cancel any background write without waiting for the shards. If it succeeds anyway, it counts."""
        running = self._running
        if running is None:
            return
        self._running = None
        running.write.cancel()
        running.cleanup.close()
        with self._hooks.keep_alive(), suppress(WriteCancelled, BackupSyncError):
            self._record_success(running.iteration, running.write.result() - running.began)

    def _record_wait(self, begin: float, end: float, obstacle: str) -> None:
        """Record a wait for a checkpoint; `obstacle` is why it was not written in the background."""
        self.wait_cause = obstacle and f"checkpoints are not written in the background, because {obstacle}"
        if self._since is None or self._directory is None:
            self._since = end
            return
        self._spent += end - begin
        share = self._spent / (end - self._since)
        if self._spent <= _SLOW_SECONDS or share <= _SLOW_SHARE:
            self.slow = ""
            return
        seconds = end - begin if obstacle or self.checkpoint_time is None else self.checkpoint_time.seconds
        self.slow = (
            f"spec.checkpoint.path {self._directory.path}: a checkpoint takes {seconds:.2g} s, and training "
            f"waits for checkpoints {share:.0%} of the time"
        )

    def save(self, iteration: int, model: State) -> bool:
        """Write a checkpoint now, and return whether `iteration` has one. A failure sets `problem`."""
        try:
            self.save_or_raise(iteration, model)
        except CheckpointError as error:
            self._record_failure(iteration, error)
            return self.newest == iteration
        return True

    def save_or_raise(self, iteration: int, model: State) -> None:
        """Write a checkpoint now, unless `iteration` already has an up-to-date one."""
        self.finish_write()
        self.verify()
        self._recover_if_emptied()
        if self._directory is None or (self.newest == iteration and not self._is_outdated):
            return
        begin = time.perf_counter()
        self._hooks.flush_trace()
        progress = self._hooks.progress()
        with self._hooks.writing():
            self._retry_if_emptied(partial(self._write_checkpoint, iteration, model, progress))
        self._record_success(iteration, time.perf_counter() - begin)
        self._save_evaluated(self._older_evaluated(iteration))

    def _write_checkpoint(self, iteration: int, state: State | StateCopy, progress: Progress) -> None:
        """Make room for a checkpoint and write it. For a background write, this runs on its thread."""
        assert self._directory is not None
        write = partial(self._directory.save, iteration, state, progress)
        if self.volume is None:
            write()
        else:
            self._on_volume(partial(self.volume.write_checkpoint, write, state.schema, iteration))

    def _record_failure(self, iteration: int, error: CheckpointError) -> None:
        self.problem = f"checkpoint at iteration {iteration} {NOT_WRITTEN}{error}"
        self.lacked_space = isinstance(error, NoSpace)
        self._failed_at = time.monotonic()
        self._metrics.checkpoint_failures.inc()
        _log.error("%s", self.problem)

    def _record_success(self, iteration: int, seconds: float) -> None:
        self.newest = iteration
        self._due_since = None
        self._cancelled_writes = 0
        self.interval.restart(iteration)
        self._is_outdated = False
        self.problem = ""
        self.lacked_space = False
        self.blocks_suspension = False
        if iteration == 0:
            self.checkpoint_time = CheckpointTime(seconds * self.growth_after_first, is_estimate=True)
        else:
            self.checkpoint_time = CheckpointTime(seconds)
        self._metrics.checkpoint_seconds.observe(seconds)
        self._metrics.checkpoint_success.set_to_current_time()

    def _older_evaluated(self, iteration: int) -> HeldModel | None:
        """Return the parameters that a worker is still evaluating, if they are from before `iteration`."""
        held = self.best.held
        return None if held is None or held.iteration == iteration else held

    def _save_evaluated(self, held: HeldModel | None) -> None:
        """Save the parameters of an unfinished evaluation, or for None delete any such file."""
        if self._evaluated is None:
            return
        if held is None:
            self._evaluated.delete()
        elif not self._evaluated.holds(held.iteration):
            self._evaluated.delete()  # first, so that the volume needs no room for both
            try:
                self._write_files(partial(write_evaluated_model, held), Volume.write_best)
            except CheckpointError as error:
                _log.warning("%s could not be written: %s", EVALUATING, error)

    def prepare_final_writes(self) -> None:
        """Prepare to write the final checkpoint and model of a job that has succeeded."""
        if isinstance(self._directory, CheckpointStore):
            # No later write can make up for these.
            self._directory.store.retries.extend(_FINAL_RETRY_SECONDS)
        self.best.held = None
        if self._evaluated is not None and self._evaluated.delete():
            self.mark_outdated()  # the newest checkpoint still waits for that evaluation

    def give_up_model(self) -> None:
        """Stop reserving volume space for the final model, so a failed job's checkpoint can use it."""
        if self.volume is not None:
            self.volume.expects_model = False

    def delete_untrained_checkpoint(self) -> None:
        """Delete a finished job's only checkpoint if it is 0, from which a resume would train anew."""
        if self.volume is not None and self.newest == 0:
            with suppress(CheckpointError):
                self._on_volume(self.volume.delete_checkpoints)

    def save_model(self, model: State, iteration: int | None = None) -> bool:
        """Write the final model's files. A failure returns False, and sets `problem`."""
        write = partial(write_models, model, iteration=iteration, origin=self._origin())
        return self._save_files(write, Volume.write_model)

    def save_best(self) -> bool:
        """Write the best model unless it is written. After a failure, the next call tries again."""
        self.finish_write()
        unwritten = self.best.unwritten
        if unwritten is None:
            return True
        if self._save_files(partial(unwritten.write, origin=self._origin()), Volume.write_best):
            self.best.written = unwritten.best
            self.best.unwritten = None
        return self.best.unwritten is None

    def _origin(self) -> dict[str, str]:
        return origin_metadata(self._hooks.progress())

    def record_evaluation(self, line: Evaluation) -> None:
        """Note a result, and save the best parameters, but only after a running background write."""
        self.best.record_evaluation(line)
        if self._running is None:
            self.save_best()

    def prepare_evaluation(self) -> None:
        """Finish writing the previous evaluation's parameters, as the job has memory for only one."""
        running = self._running
        if running is not None and (running.evaluated is not None or self.best.unwritten is not None):
            self.finish_write()

    def save_trace(self) -> None:
        """Upload the trace if the checkpoints are in an object store, since a pod's files are lost."""
        trace = self._hooks.trace
        if isinstance(self._directory, CheckpointStore) and trace is not None and exists(trace):
            try:
                with self._hooks.writing():
                    self._directory.store.upload(trace, trace.name)
            except CheckpointError as error:
                _log.error("%s", error)

    def _on_volume(self, write: Write) -> None:
        """Call `write`, and note if it has deleted the last checkpoint to make room."""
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
        write: Write = partial(self._directory.save_files, write_files)
        if self.volume is not None:
            write = partial(self._on_volume, partial(with_room, self.volume, write))
        with self._hooks.writing():
            self._retry_if_emptied(write)
