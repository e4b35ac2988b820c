"""The job's clock, and the timers for workers' busy time and for updates."""

import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec import UNSET

from backupsync.gradient_noise import NoiseSample
from backupsync.metrics.window_stats import is_duration
from backupsync.trace import Gradient, Iteration
from backupsync.wire.messages import Timing
from backupsync_aggregator.round.events import MemberId

_LOOK_BACK: Final = 128
"""Updates remembered; the arrival times of older gradients are not corrected."""


class Clock:
    """A monotonic clock with a wall-clock origin, so that system time changes do not move deadlines."""

    def __init__(self, started: float | None = None) -> None:
        wall = time.time()
        self.started = wall if started is None else min(started, wall)
        """Unix time of the job's first start."""
        self._offset = (wall - self.started) - time.monotonic()

    def now(self) -> float:
        """Return seconds since the job's first start."""
        return time.monotonic() + self._offset


class VirtualClock(Clock):
    """The clock for trace timestamps in virtual time; timeouts still use the real clock."""

    def __init__(self, read: Callable[[], float]) -> None:
        super().__init__()
        self._read = read

    def now(self) -> float:
        """Return virtual seconds since the job's first start."""
        return self._read()


class BusyClock:
    """Measures each worker's busy time at the socket, excluding the aggregator's own work.

    The time starts once the parameters are sent. The COMMIT arrived at some point since the socket was last
    seen empty, and the worker's own timing picks the point within that span.
    """

    def __init__(self) -> None:
        self._sent: dict[MemberId, tuple[int, float]] = {}
        """The current ticket, and when it was sent."""
        self._busy: dict[MemberId, tuple[int, float]] = {}
        """The last answered ticket, and its busy seconds."""

    def sent(self, member: MemberId, ticket: int, now: float) -> None:
        """Record that a ticket and its parameters were sent."""
        self._sent[member] = (ticket, now)

    def answered(self, member: MemberId, ticket: int, timing: Timing, since: float, now: float) -> None:
        """Record an answer that arrived between `since` and `now`."""
        sent_ticket, sent_at = self._sent.get(member, (-1, 0.0))
        if sent_ticket != ticket:
            return
        spent_seconds = timing.compute + timing.data + timing.push
        arrived_at = min(max(since, sent_at + (spent_seconds if is_duration(spent_seconds) else 0.0)), now)
        self._busy[member] = (ticket, arrived_at - sent_at)

    def completed(self, line: Gradient) -> Gradient:
        """Return the line with the measured busy time, if there is one."""
        ticket, busy = self._busy.get(MemberId(line.rank, line.attempt), (-1, 0.0))
        if ticket != line.ticket or line.busy_seconds is None:
            return line
        return msgspec.structs.replace(line, busy_seconds=busy)

    def forget(self, member: MemberId) -> None:
        """Forget a worker that is gone."""
        self._sent.pop(member, None)
        self._busy.pop(member, None)


class UpdateStats(NamedTuple):
    """The statistics of one update."""

    learning_rate: float | None
    scale: float = 1.0
    """The factor by which the mean gradient was clipped."""
    noise: NoiseSample | None = None
    normalized: bool = False
    gradient_norm: float | None = None
    logged: Sequence[tuple[dict[str, float], dict[str, float]]] = ()
    """For each gradient, the metrics that the program logged with it and their weights."""


class UpdateClock:
    """Adds the duration and the results of recent updates to trace lines.

    The round starts the next iteration at the N-th gradient, before the optimizer step. The step's time
    belongs to the iteration that it ends, so it is subtracted from the next one and from its arrival times.
    """

    def __init__(self) -> None:
        self._updates: dict[int, tuple[float, UpdateStats, dict[str, float]]] = {}
        self._chief: dict[int, float] = {}

    def published(self, iteration: int, seconds: float) -> None:
        """Record how long the workers waited for the chief's parameters of this iteration."""
        self._chief[iteration] = seconds
        self._chief.pop(iteration - _LOOK_BACK, None)

    def applied(self, iteration: int, seconds: float, stats: UpdateStats, logged: dict[str, float]) -> None:
        """Record an update, and the mean of the metrics that were `logged` with its gradients."""
        self._updates[iteration] = seconds, stats._replace(logged=()), logged
        self._updates.pop(iteration - _LOOK_BACK, None)

    def update(self, line: Iteration) -> Iteration:
        """Return the line with the update's duration and results."""
        update = self._updates.get(line.iteration)
        if update is None or line.apply_seconds:
            return line
        seconds, stats, logged = update
        return msgspec.structs.replace(
            line,
            apply_seconds=seconds,
            chief_seconds=self._chief.get(line.iteration, UNSET),
            seconds=max(0.0, line.seconds - self._previous_update_seconds(line.iteration)) + seconds,
            at=line.at + seconds,
            learning_rate=stats.learning_rate if line.learning_rate is None else line.learning_rate,
            scale=stats.scale if stats.scale < 1.0 else UNSET,
            logged=logged or UNSET,
            noise=stats.noise or UNSET,
            gradient_norm=UNSET if stats.gradient_norm is None else stats.gradient_norm,
            normalized=stats.normalized or UNSET,
        )

    def gradient(self, line: Gradient) -> Gradient:
        """Return the line with its arrival time measured from the end of the previous update."""
        before = self._previous_update_seconds(line.iteration) + self._chief.get(line.iteration, 0.0)
        if not before or line.arrival_seconds is None:
            return line
        return msgspec.structs.replace(line, arrival_seconds=max(0.0, line.arrival_seconds - before))

    def _previous_update_seconds(self, iteration: int) -> float:
        update = self._updates.get(iteration - 1)
        return 0.0 if update is None else update[0]
