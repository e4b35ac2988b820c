"""The job's clock, and the timers for workers' busy time and for updates."""

import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec import UNSET

from backupsync.analysis.gradient_noise import NoiseSample
from backupsync.analysis.metrics.window_stats import duration_or_zero
from backupsync.protocol.wire.messages import Timing
from backupsync.trace import Gradient, Iteration
from backupsync_aggregator.round.events import MemberId

_LOOK_BACK: Final = 128
"""The updates whose duration is remembered. The arrival times of older gradients are not corrected."""


class Clock:
    """Seconds since the job's first start. It is monotonic, so the system time moves no deadline."""

    def __init__(self, started: float | None = None) -> None:
        wall = time.time()
        self.started = wall if started is None else min(started, wall)
        self._offset = (wall - self.started) - time.monotonic()

    def now(self) -> float:
        """Return seconds since the job's first start."""
        return time.monotonic() + self._offset


class VirtualClock(Clock):
    """The clock of the trace in virtual time. Timeouts use the real clock."""

    def __init__(self, read: Callable[[], float]) -> None:
        super().__init__()
        self._read = read

    def now(self) -> float:
        """Return the simulated seconds since the job's first start."""
        return self._read()


class BusyClock:
    """Measures each worker's step time, from sending it a mini-batch to the arrival of its gradient.

    The aggregator's own work is excluded. The time starts once the parameters are sent. The gradient arrived
    at some point since the socket was last seen empty, and the worker's own timing picks the point within
    that span.
    """

    def __init__(self) -> None:
        self._sent: dict[MemberId, tuple[int, float]] = {}
        """Each worker's current ticket, and when that was sent."""
        self._busy: dict[MemberId, tuple[int, float]] = {}
        """Each worker's last finished or abandoned ticket, and the seconds that it took."""

    def sent(self, member: MemberId, ticket: int, now: float) -> None:
        """Start timing a worker, which has just been sent the mini-batch `ticket` and its parameters."""
        self._sent[member] = (ticket, now)

    def answered(self, member: MemberId, ticket: int, timing: Timing, since: float, now: float) -> None:
        """Stop timing `ticket`, whose result arrived between `since` and `now`."""
        sent_ticket, sent_at = self._sent.get(member, (-1, 0.0))
        if sent_ticket != ticket:
            return
        spent_seconds = duration_or_zero(timing.compute + timing.data + timing.push)
        arrived_at = min(max(since, sent_at + spent_seconds), now)
        self._busy[member] = (ticket, arrived_at - sent_at)

    def completed(self, line: Gradient) -> Gradient:
        """Return a gradient's trace line with the busy time that this clock has measured, if any."""
        ticket, busy = self._busy.get(MemberId(line.rank, line.attempt), (-1, 0.0))
        if ticket != line.ticket or line.busy_seconds is None:
            return line
        return msgspec.structs.replace(line, busy_seconds=busy)

    def forget(self, member: MemberId) -> None:
        """Forget a worker that is gone."""
        self._sent.pop(member, None)
        self._busy.pop(member, None)


class UpdateStats(NamedTuple):
    """The statistics of one optimizer step, such as its learning rate and gradient norm, for the trace."""

    learning_rate: float
    scale: float = 1.0
    """The factor by which clipping scaled the mean gradient; 1 if it was not clipped."""
    noise: NoiseSample | None = None
    normalized: bool = False
    gradient_norm: float | None = None
    logged: Sequence[tuple[dict[str, float], dict[str, float]]] = ()
    """For each gradient, the metrics that the program logged, and each one's weight in the mean."""


class UpdateClock:
    """Adds the duration and the results of recent updates to trace lines.

    The round starts the next iteration at the N-th gradient, before the optimizer step has run. So the step's
    time is moved to the iteration that it ends, and is subtracted from the next gradients' arrival times.
    """

    def __init__(self) -> None:
        self._updates: dict[int, tuple[float, UpdateStats, dict[str, float]]] = {}

    def applied(self, iteration: int, seconds: float, stats: UpdateStats, logged: dict[str, float]) -> None:
        """Remember an optimizer step for its trace line; `logged` is the mean of the program's metrics."""
        self._updates[iteration] = seconds, stats._replace(logged=()), logged
        self._updates.pop(iteration - _LOOK_BACK, None)

    def update(self, line: Iteration) -> Iteration:
        """Return an iteration's trace line, with the duration and statistics of its optimizer step added."""
        update = self._updates.get(line.iteration)
        if update is None or line.apply_seconds:
            return line
        seconds, stats, logged = update
        return msgspec.structs.replace(
            line,
            apply_seconds=seconds,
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
        """Return a gradient's trace line, with its arrival timed from the previous optimizer step's end."""
        before = self._previous_update_seconds(line.iteration)
        if not before or line.arrival_seconds is None:
            return line
        return msgspec.structs.replace(line, arrival_seconds=max(0.0, line.arrival_seconds - before))

    def _previous_update_seconds(self, iteration: int) -> float:
        update = self._updates.get(iteration - 1)
        return 0.0 if update is None else update[0]
