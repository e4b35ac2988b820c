"""Aggregates trace lines into windows, using only the lines' own timestamps.

The work per line does not depend on the number of workers or iterations: how often a worker was late is found
by subtraction when the window closes.
"""

from typing import Final

from msgspec import structs

from backupsync.analysis.busy_threads import count_extra_threads, typical_threads
from backupsync.analysis.metrics.window_stats import (
    ITERATION_QUANTILES,
    BoundedSample,
    MemberWindow,
    Window,
    WorkerTally,
    quantiles,
    sample_of,
)
from backupsync.protocol.control_api import MemberId
from backupsync.protocol.wire.messages import Outcome, Reason
from backupsync.trace import Evaluation, Gradient, Iteration, Line, Membership

LOOK_BACK: Final = 64
"""By how many iterations a gradient may be late and still count in the arrival times."""
_AWAY: Final = frozenset({"lost", "fenced", "released", "restart", "exhausted"})
"""The `membership` events after which a worker computes nothing until it rejoins."""
_CLOSE_ENOUGH: Final = 1e-6
"""Tolerance for rounding errors in timestamps, in seconds."""


class WindowBuilder:
    """Groups trace lines into windows of at least `iterations` and `seconds`, and computes statistics."""

    def __init__(self, iterations: int, seconds: float, *, is_async: bool) -> None:
        self._iterations = iterations
        self._seconds = seconds
        self._is_async = is_async
        self._number = 0
        self._done = 0
        """The number of iterations that have completed since this aggregator process started."""
        self._opened = 0
        """The value of `_done` when the current window began."""
        self._began: float | None = None
        """When the current window began; None until the first iteration completes."""
        self._tallies: dict[MemberId, WorkerTally] = {}
        self._waiting: dict[MemberId, float] = {}
        """When each worker joined, to tell who was present for all of the first iteration."""
        self._accepted: dict[MemberId, float] = {}
        """This iteration's accepted workers in order of arrival, each with its share of a full batch."""
        self._arrived: dict[int, int] = {}
        """The arrivals so far by recent iteration, until an abandoned gradient makes their order unknown."""
        self._times: BoundedSample[float] = BoundedSample()
        self._arrivals: dict[int, BoundedSample[float]] = {}

    def on(self, line: Line) -> Window | None:
        """Process one trace line. Return the statistics of the metrics window that it completes, if any."""
        if isinstance(line, Gradient):
            self._gradient(line)
        elif isinstance(line, Iteration):
            return self._iteration(line)
        elif isinstance(line, Membership):
            self._membership(line)
        elif isinstance(line, Evaluation):
            self._evaluated(line.rank)
        return None

    def resize(self, iterations: int, seconds: float) -> None:
        """Change the minimum iterations and seconds of the current metrics window and of all later ones."""
        self._iterations = iterations
        self._seconds = seconds

    def evaluates(self, member: MemberId) -> None:
        """Leave a worker that starts to evaluate out of the lateness statistics until it has finished."""
        tally = self._tallies.get(member)
        if tally is not None and tally.first is not None:
            tally.leave(self._done, self._opened)
            tally.evaluating = True
            self._waiting.pop(member, None)

    @property
    def members(self) -> set[MemberId]:
        """The workers for which statistics are being collected."""
        return set(self._tallies)

    def forget(self, member: MemberId) -> None:
        """Forget a worker that is gone."""
        self._tallies.pop(member, None)
        self._waiting.pop(member, None)

    def _gradient(self, line: Gradient) -> None:
        member = MemberId(line.rank, line.attempt)
        if line.outcome == Outcome.ACCEPTED:
            self._accepted.setdefault(member, line.share or 1)
        if not self._is_async:
            self._arrival(line)
        tally = self._tallies.get(member)
        if tally is not None and tally.evaluating:  # it had nothing to evaluate, so no line marked the end
            self._mark_present(tally)
        sample = sample_of(line)
        if sample is not None:
            if tally is None:
                tally = WorkerTally()
                self._tallies[member] = tally
            tally.add(sample, line)

    def _arrival(self, line: Gradient) -> None:
        if line.outcome == Outcome.ACCEPTED and line.place is not None:
            self._add_arrival(line.place + 1, line.arrival_seconds)
        elif line.reason == Reason.LATE and line.iteration in self._arrived:
            self._arrived[line.iteration] += 1
            self._add_arrival(self._arrived[line.iteration], line.arrival_seconds)
        elif line.reason == Reason.ABANDONED:
            self._arrived.pop(line.iteration, None)

    def _add_arrival(self, place: int, seconds: float | None) -> None:
        if seconds is not None:
            self._arrivals.setdefault(place, BoundedSample()).add(seconds)

    def _iteration(self, line: Iteration) -> Window | None:
        if self._began is None:
            self._begin(line.at - line.seconds)
        needed = min(line.accepted, line.required)  # a DDP job also accepts gradients after the N-th
        for place, (member, share) in enumerate(self._accepted.items()):
            tally = self._tallies.get(member)
            if tally is not None and tally.first is not None and tally.first <= self._done:
                tally.accepted += 1
                if place < needed - 1 and share >= 1:
                    tally.early += 1
        self._accepted.clear()
        self._arrived[line.iteration] = line.accepted
        self._arrived.pop(line.iteration - LOOK_BACK, None)
        self._times.add(max(0.0, line.seconds))
        self._done += 1
        return self._close(line.at)

    def _begin(self, at: float) -> None:
        """Start the first window. Workers that had joined by `at` are present for its first iteration."""
        self._began = at
        for member, since in self._waiting.items():
            if since <= at + _CLOSE_ENOUGH:
                self._tallies[member].first = self._done
        self._waiting.clear()

    def _membership(self, line: Membership) -> None:
        member = MemberId(line.rank, line.attempt)
        if line.event == "joined":
            tally = self._tallies.setdefault(member, WorkerTally())
            tally.leave(self._done, self._opened)
            if line.start != tally.start:
                tally.clear()
                tally.start = line.start
            self._mark_present(tally)
            if self._began is None:
                self._waiting[member] = line.at
        elif line.event in _AWAY and member in self._tallies:
            self._tallies[member].leave(self._done, self._opened)
            self._waiting.pop(member, None)

    def _mark_present(self, tally: WorkerTally) -> None:
        tally.first = self._done + 1
        tally.evaluating = False

    def _evaluated(self, rank: int) -> None:
        for member, tally in self._tallies.items():
            if member.rank == rank and tally.evaluating:
                self._mark_present(tally)

    def _close(self, at: float) -> Window | None:
        """End the current window and return its statistics; None if it is still too short."""
        began = at if self._began is None else self._began
        iterations = self._done - self._opened
        seconds = at - began
        if iterations < self._iterations or seconds < self._seconds:
            return None
        self._number += 1
        window = Window(
            number=self._number,
            iterations=iterations,
            seconds=seconds,
            iteration_seconds=quantiles(self._times.kept, ITERATION_QUANTILES),
            arrivals=tuple(
                (place, quantiles(times.kept, (0.5,))[0]) for place, times in sorted(self._arrivals.items())
            ),
            members=self._members(iterations),
        )
        self._opened = self._done
        self._began = at
        self._times = BoundedSample()
        self._arrivals = {}
        for tally in self._tallies.values():
            tally.clear()
        return window

    def _members(self, iterations: int) -> dict[MemberId, MemberWindow]:
        stats = {}
        for member, tally in self._tallies.items():
            present = tally.iterations_present(self._done, self._opened)
            if present or tally.samples.count:
                stats[member] = tally.statistics(
                    self._number, present, iterations, with_order=not self._is_async
                )
        for member, count in self._extra_busy_threads().items():
            if count:
                stats[member] = structs.replace(stats[member], extra_busy_threads=count)
        return stats

    def _extra_busy_threads(self) -> dict[MemberId, int]:
        threads = {
            member: typical_threads(tally.threads.kept)
            for member, tally in self._tallies.items()
            if tally.threads.count
        }
        usual = typical_threads(threads.values())
        return {member: count_extra_threads(own, usual) for member, own in threads.items()}
