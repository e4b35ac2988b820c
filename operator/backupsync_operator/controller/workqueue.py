"""The workqueue of jobs, modelled on client-go's, and the pool of tasks that reconcile them.

A key is queued at most once and never processed concurrently; one that is added while it is being processed
is queued again afterwards. Failures back off exponentially, with jitter.
"""

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Final

from backupsync.planner.moves import Backoff
from backupsync_operator.clock import loop_time
from backupsync_operator.k8s.api import ApiError
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.telemetry.metrics import OperatorMetrics

MIN_BACKOFF_SECONDS: Final = 0.5
MAX_BACKOFF_SECONDS: Final = 60.0
RECONCILE_SECONDS: Final = 300.0
"""Timeout of one reconcile; each request in it also has its own timeout."""
Reconcile = Callable[[Key], Awaitable[float | None]]
"""Reconciles a job and returns the seconds after which to requeue it, if any."""

_log = logging.getLogger(__name__)


class WorkQueue:
    """A deduplicating queue of the jobs to reconcile, with delays and backoff. Not thread-safe."""

    def __init__(
        self,
        *,
        first_pause: float = MIN_BACKOFF_SECONDS,
        longest_pause: float = MAX_BACKOFF_SECONDS,
        draw: Callable[[], float] = random.random,
    ) -> None:
        self._backoff = Backoff(first_pause, longest_pause)
        self._draw = draw
        self._ready: dict[Key, float] = {}
        """The keys that are due, in order, with the loop time at which each became due."""
        self._timers: dict[Key, asyncio.TimerHandle] = {}
        self._processing: dict[Key, float] = {}
        self._dirty: set[Key] = set()
        self._failures: Counter[Key] = Counter()
        self._wakeup: asyncio.Event = asyncio.Event()

    def add(self, key: Key) -> None:
        """Enqueue `key` now."""
        self._cancel(key)
        if key in self._processing:
            self._dirty.add(key)
        elif key not in self._ready:
            self._ready[key] = loop_time()
            self._wakeup.set()

    def add_later(self, key: Key, seconds: float) -> None:
        """Enqueue `key` in `seconds`, unless it is already due earlier."""
        if seconds <= 0:
            self.add(key)
            return
        if key in self._ready or key in self._dirty:
            return
        due = loop_time() + seconds
        pending = self._timers.get(key)
        if pending is not None and pending.when() <= due:
            return
        self._cancel(key)
        self._timers[key] = asyncio.get_running_loop().call_at(due, self.add, key)

    async def take(self) -> Key:
        """Wait for the next key; the caller must then call `done` or `failed`."""
        while not self._ready:
            self._wakeup.clear()
            await self._wakeup.wait()
        key = next(iter(self._ready))
        del self._ready[key]
        self._processing[key] = loop_time()
        return key

    def done(self, key: Key, again_after: float | None = None) -> None:
        """Mark `key` as processed, and requeue it after `again_after` seconds if given."""
        self._failures.pop(key, None)
        self._release(key, again_after)

    def failed(self, key: Key) -> float:
        """Requeue `key` after a failure, and return the backoff in seconds."""
        self._failures[key] += 1
        jitter = 0.75 + 0.5 * self._draw()  # so that jobs that failed together do not retry together
        pause = self._backoff.after_tries(self._failures[key]) * jitter
        if key in self._dirty:
            # A change in the meantime may fix the failure: retry soon, but do not spin on a burst of events.
            self._dirty.discard(key)
            pause = min(pause, self._backoff.first_seconds)
        self._release(key, pause)
        return pause

    def close(self) -> None:
        """Cancel the timers of all jobs that were to be enqueued after a delay."""
        for key in list(self._timers):
            self._cancel(key)

    @property
    def depth(self) -> int:
        """The number of jobs that are due and wait to be reconciled."""
        return len(self._ready)

    @property
    def oldest_seconds(self) -> float:
        """The longest time that any key has been waiting or in processing."""
        started = [*self._ready.values(), *self._processing.values()]
        return loop_time() - min(started) if started else 0.0

    def _release(self, key: Key, after: float | None) -> None:
        del self._processing[key]
        if key in self._dirty:
            self._dirty.discard(key)
            self.add(key)
        elif after is not None:
            self.add_later(key, after)

    def _cancel(self, key: Key) -> None:
        timer = self._timers.pop(key, None)
        if timer is not None:
            timer.cancel()


async def cancel_all(tasks: Collection[asyncio.Task[Any]]) -> None:
    """Cancel the tasks and wait until they have ended."""
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


class ReconcileWorkers:
    """Runs up to `count` reconciles concurrently; a failed reconcile is requeued with backoff."""

    def __init__(self, queue: WorkQueue, reconcile: Reconcile, metrics: OperatorMetrics, count: int) -> None:
        self._queue = queue
        self._reconcile = reconcile
        self._metrics = metrics
        self._count = count
        self._busy: set[Key] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._draining = False

    async def run(self) -> None:
        """Reconcile queued jobs until drained or cancelled. Raises the exception of a task that died."""
        self._tasks = [
            asyncio.create_task(self._work(), name=f"worker {number}") for number in range(self._count)
        ]
        try:
            await asyncio.gather(*self._tasks)
        finally:
            await cancel_all(self._tasks)

    async def drain(self, seconds: float) -> None:
        """Make each task stop after its reconcile, and wait up to `seconds` for the running ones."""
        # A task that is already waiting for a key can still take one.
        self._draining = True
        try:
            async with asyncio.timeout(seconds):
                while self._busy:  # noqa: ASYNC110 -- at the end of the process, at most once
                    await asyncio.sleep(0.02)
        except TimeoutError:
            _log.warning("%s reconciles did not finish before the shutdown", len(self._busy))

    @property
    def problem(self) -> str:
        """A message for the liveness check if any asyncio task that runs reconciles has ended, else ""."""
        dead = sum(task.done() for task in self._tasks)
        return f"{dead} of {self._count} reconcile workers have died" if dead else ""

    async def _work(self) -> None:
        while not self._draining:
            key = await self._queue.take()
            if key in self._busy:
                self._metrics.overlaps.inc()
            self._busy.add(key)
            try:
                await self._process(key)
            finally:
                self._busy.discard(key)

    async def _process(self, key: Key) -> None:
        started = loop_time()
        outcome = "bug"
        try:
            async with asyncio.timeout(RECONCILE_SECONDS):
                requeue_after = await self._reconcile(key)
        except ApiError as error:
            pause = self._queue.failed(key)
            outcome = "error"
            _log.warning("job %s: %s; retrying in %.1f s", key, error, pause)
        except Exception:
            pause = self._queue.failed(key)
            _log.exception("job %s: internal error; retrying in %.1f s", key, pause)
        else:
            outcome = "ok"
            self._queue.done(key, requeue_after)
        finally:
            self._metrics.reconciles.labels(outcome).observe(loop_time() - started)
