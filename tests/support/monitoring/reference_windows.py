"""A slow, simple reference implementation of the window statistics.

It shares only the result structs with the real implementation.
"""

import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from backupsync.analysis.metrics.window_stats import MemberWindow, Window
from backupsync.trace import Evaluation, Gradient, Iteration, Line, Membership
from backupsync_aggregator.round.events import MemberId

AWAY = ("lost", "fenced", "released", "restart", "exhausted")
LOOK_BACK = 64


@dataclass(frozen=True)
class Evaluates:
    """The worker was asked to evaluate, which the trace does not record."""

    member: MemberId


Happened = Line | Evaluates


def recompute(
    lines: Sequence[Happened], iterations: int, seconds: float, *, is_async: bool = False
) -> list[Window]:
    """Every window that the lines close."""
    updates = [index for index, line in enumerate(lines) if isinstance(line, Iteration)]
    windows: list[Window] = []
    first, began = 0, None
    for last, index in enumerate(updates):
        line = lines[index]
        assert isinstance(line, Iteration)
        began = line.at - line.seconds if began is None else began
        if last + 1 - first < iterations or line.at - began < seconds:
            continue
        after = updates[first - 1] if first else -1
        naive = _Naive(lines, updates, range(first, last + 1), range(after + 1, index + 1), is_async)
        windows.append(naive.window(len(windows) + 1, line.at - began))
        first, began = last + 1, line.at
    return windows


def from_trace(lines: Sequence[Line]) -> list[Happened]:
    """Insert the evaluation requests, each in its iteration after the worker's last result."""
    happened: list[Happened] = list(lines)
    for evaluation in [line for line in lines if isinstance(line, Evaluation)]:
        end = happened.index(evaluation)
        joined = [
            (i, line) for i, line in enumerate(happened[:end])
            if isinstance(line, Membership) and line.event == "joined" and line.rank == evaluation.rank
        ]  # fmt: skip
        member = MemberId(evaluation.rank, joined[-1][1].attempt)
        answers = [i for i, line in enumerate(happened[:end]) if _is_of(line, member)]
        before = [
            i for i, line in enumerate(happened[:end])
            if isinstance(line, Iteration) and line.iteration < evaluation.iteration
        ]  # fmt: skip
        happened.insert(max([joined[-1][0], *answers, *before]) + 1, Evaluates(member))
    return happened


@dataclass(frozen=True)
class _Naive:
    lines: Sequence[Happened]
    updates: list[int]
    covered: range
    segment: range
    is_async: bool

    def window(self, number: int, seconds: float) -> Window:
        took = [self._update(k).seconds for k in self.covered]
        members = {member: self._member(number, member) for member in self._everyone()}
        return Window(
            number=number,
            iterations=len(self.covered),
            seconds=seconds,
            iteration_seconds=(at(took, 50), at(took, 90), at(took, 99)),
            arrivals=() if self.is_async else self._arrivals(),
            members={member: figures for member, figures in members.items() if figures is not None},
        )

    def _update(self, k: int) -> Iteration:
        line = self.lines[self.updates[k]]
        assert isinstance(line, Iteration)
        return line

    def _everyone(self) -> list[MemberId]:
        seen = {MemberId(g.rank, g.attempt) for g in self.lines if isinstance(g, Gradient | Membership)}
        return sorted(seen)

    def _member(self, number: int, member: MemberId) -> MemberWindow | None:
        start, since = self._process(member)
        ours = [
            line
            for i in self.segment
            if i > since and _is_of(line := self.lines[i], member) and _is_sample(line)
        ]
        there = [k for k in self.covered if self._all_along(member, k) and self.updates[k] > since]
        if not ours and not there:
            return None
        places = [self._place(member, k) for k in there]
        accepted = [place for place in places if place is not None]
        early = [
            p
            for k, p in zip(there, places, strict=True)
            if p is not None and p < self._update(k).accepted - 1
        ]
        known = 2 * len(there) >= len(self.covered)
        busy = sum(g.busy_seconds for g in ours)
        return MemberWindow(
            window=number,
            start=start,
            samples=len(ours),
            times=self._times(ours),
            late_ratio=1 - len(early) / len(there) if known and not self.is_async else None,
            accepted_ratio=len(accepted) / len(there) if known else None,
            cpu_ratio=sum(_sound(g.cpu_seconds) for g in ours) / busy if busy else None,
            run_queue_ratio=sum(_sound(g.run_queue_seconds) for g in ours) / busy if busy else None,
            throttled_ratio=sum(_sound(g.throttled_seconds) for g in ours) / busy if busy else None,
        )

    def _process(self, member: MemberId) -> tuple[int, int]:
        """The worker's start counter at the end of the window, and the line that began that start."""
        start, since = 0, -1
        for i, line in enumerate(self.lines[: self.segment.stop]):
            if _is_of(line, member) and isinstance(line, Membership) and line.event == "joined":
                if line.start != start:
                    since = i
                start = line.start
        return start, since

    def _all_along(self, member: MemberId, k: int) -> bool:
        """Whether the worker was present from before iteration k until its update."""
        end = self.updates[k]
        begin = self.updates[k - 1] if k else None
        there: int | None = None
        joined, evaluating = 0.0, False
        for i, line in enumerate(self.lines[:end]):
            if isinstance(line, Membership) and _is_of(line, member) and line.event == "joined":
                there, joined, evaluating = i, line.at, False
            elif isinstance(line, Membership) and _is_of(line, member) and line.event in AWAY:
                there, evaluating = None, False
            elif isinstance(line, Evaluates) and line.member == member and there is not None:
                there, evaluating = None, True
            elif evaluating and (
                _is_of(line, member) if isinstance(line, Gradient)
                else isinstance(line, Evaluation) and line.rank == member.rank
            ):  # fmt: skip
                there, joined, evaluating = i, math.inf, False
        if there is None:
            return False
        if begin is not None:
            return there < begin
        first = self._update(0)
        return joined <= first.at - first.seconds + 1e-6

    def _place(self, member: MemberId, k: int) -> int | None:
        """Its position among the accepted gradients of update k."""
        begin = self.updates[k - 1] if k else -1
        within = self.lines[begin + 1 : self.updates[k]]
        accepted = [g for g in within if isinstance(g, Gradient) and g.outcome == "accepted"]
        return next((i for i, g in enumerate(accepted) if _is_of(g, member)), None)

    def _arrivals(self) -> tuple[tuple[int, float], ...]:
        by_place: dict[int, list[float]] = {}
        for i in self.segment:
            line = self.lines[i]
            if isinstance(line, Gradient) and (k := self._arrival(i, line)) is not None:
                assert line.arrival_seconds is not None
                by_place.setdefault(k, []).append(line.arrival_seconds)
        return tuple((k, statistics.median(v)) for k, v in sorted(by_place.items()))

    def _arrival(self, index: int, line: Gradient) -> int | None:
        """Its position among the arrivals of its iteration, from 1; None if unknown."""
        if line.outcome == "accepted" and line.place is not None:
            return line.place + 1
        if line.reason != "late":
            return None
        found = [
            i for i, u in enumerate(self.lines[:index])
            if isinstance(u, Iteration) and u.iteration == line.iteration
        ]  # fmt: skip
        newest = max((u.iteration for u in self.lines[:index] if isinstance(u, Iteration)), default=-1)
        if not found or newest - line.iteration >= LOOK_BACK:
            return None
        update = self.lines[found[0]]
        assert isinstance(update, Iteration)
        late = [
            g for g in self.lines[found[0] : index]
            if isinstance(g, Gradient) and g.iteration == line.iteration and g.outcome == "dropped"
        ]  # fmt: skip
        if any(g.reason == "abandoned" for g in late):
            return None
        return update.accepted + sum(g.reason == "late" for g in late) + 1

    @staticmethod
    def _on_the_way(gradient: Gradient) -> float | None:
        parts = [gradient.busy_seconds, gradient.compute_seconds, gradient.data_seconds]
        sound = [v for v in parts if v is not None and 0 <= v < math.inf]
        return max(0.0, sound[0] - (sound[1] + sound[2])) if len(sound) == len(parts) else None

    def _times(self, ours: list[Gradient]) -> dict[str, tuple[float, ...]]:
        columns = {
            "busy": [g.busy_seconds for g in ours],
            "compute": [g.compute_seconds for g in ours],
            "data": [g.data_seconds for g in ours],
            "push": [self._on_the_way(g) for g in ours],
            "arrival_lag": [g.arrival_seconds for g in ours],
        }
        sound = {
            part: [v for v in values if v is not None and 0 <= v < math.inf]
            for part, values in columns.items()
        }
        return {part: (at(values, 50), at(values, 90)) for part, values in sound.items() if values}


def flat(windows: list[Window]) -> dict[str, Any]:
    """Flatten the statistics into uniquely named values."""
    figures: dict[str, Any] = {}
    for w in windows:
        figures |= {f"{w.number}.{name}": getattr(w, name) for name in ("iterations", "seconds")}
        figures |= {f"{w.number}.iteration.{i}": v for i, v in enumerate(w.iteration_seconds)}
        figures |= {f"{w.number}.arrival.{k}": v for k, v in w.arrivals}
        for (rank, attempt), member in w.members.items():
            plain = msgspec.structs.asdict(member)
            of = f"{w.number}.{rank}-{attempt}"
            for part, both in plain.pop("times").items():
                figures |= {f"{of}.{part}.{i}": v for i, v in enumerate(both)}
            figures |= {f"{of}.{name}": value for name, value in plain.items() if value is not None}
    return figures


def at(values: Sequence[float], percent: int) -> float:
    """A percentile, as the standard library computes it."""
    if len(values) == 1:
        return values[0]
    return statistics.quantiles(values, n=100, method="inclusive")[percent - 1]


def _is_of(line: Happened, member: MemberId) -> bool:
    return isinstance(line, Gradient | Membership) and (line.rank, line.attempt) == member


def _is_sample(line: Happened) -> bool:
    if not isinstance(line, Gradient) or not line.to_the_end or line.busy_seconds is None:
        return False
    return line.outcome == "accepted" or line.reason in ("late", "stale", "duplicate-rank")


def _sound(seconds: float | None) -> float:
    return seconds if seconds is not None and 0 <= seconds < math.inf else 0.0
