"""Adds up the `Waiting` lines of a run, and selects the findings that are worth reporting."""

import math
from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import Final

from msgspec import Struct, structs

from backupsync.trace import Delay, Waiting
from backupsync.waiting.causes import CAUSES, SLOW_MACHINE

_MIN_SHARE: Final = 0.02
"""The share of the training time that a cause must take to be reported."""
_MIN_UNEXPLAINED: Final = 0.1
"""The same for waiting that has neither a cause nor a rank, of which every job has some."""
_MIN_SECONDS: Final = 0.2
_MIN_OF_WORST: Final = 0.2
"""A rank is named if it has caused this share of the waiting that the worst rank has caused."""
_LASTING: Final = 3
"""A rank is also named if it has caused twice `_MIN_SHARE` in this many of the last lines. In a long run, a
new problem would otherwise take long to show. A machine must have been slow in as many lines, or in most of
a short run, because a shared CPU is often slower for a moment."""
_NORMAL: Final = "some waiting is normal, because step times vary; to find out why they do, "
_MAX_NAMED: Final = 16
_MAX_NODE_NAME: Final = 100
"""Keeps a message within the 1,024 characters that a job's status allows."""


class Finding(Struct, frozen=True, kw_only=True, rename="camel"):
    """One cause of waiting."""

    cause: str = "unknown"
    """One of compute, contention, throttling, push, data, batches, gc, extra and unknown."""
    ratio: float = 0.0
    """The fraction of the training time that was spent waiting because of it."""
    ranks: tuple[int, ...] = ()
    """Up to 16 of the ranks that were waited for. Empty if no rank stands out."""
    nodes: tuple[str, ...] = ()
    """The nodes of these ranks."""
    message: str = ""
    """The ranks and the cause, in words."""
    remedy: str = ""
    """What to do about it."""


class TimeBreakdown(Struct, frozen=True, kw_only=True, rename="camel"):
    """Where the training time has gone."""

    seconds: float = 0.0
    """The training time that was analyzed."""
    waiting_ratio: float = 0.0
    """The fraction of that time for which the other ranks waited for the last one, on average."""
    communication_ratio: float = 0.0
    """The fraction that communication took after the last rank was ready."""
    loading_ratio: float = 0.0
    """The fraction for which a typical rank waited for its own data."""
    findings: tuple[Finding, ...] = ()
    """The causes of the waiting, the largest first."""

    def lines(self) -> list[str]:
        """Return the text for a terminal."""
        lines = [
            f"the ranks spent {self.waiting_ratio:.0%} of the time waiting for each other, "
            f"{self.communication_ratio:.0%} communicating and {self.loading_ratio:.0%} loading data"
        ]
        for one in self.findings:
            share = f"{one.ratio:.0%}" if one.ratio >= 0.01 else "<1%"
            lines += [f"{share:>5} {one.message}", f"      remedy: {one.remedy}"]
        return lines


class WaitingTotals(Struct, kw_only=True, omit_defaults=True):
    """The sums of a run's `Waiting` lines."""

    seconds: float = 0.0
    communication_seconds: float = 0.0
    loading_seconds: float = 0.0
    delays: dict[str, Delay] = {}
    """One for each cause, rank and node."""
    streaks: dict[str, int] = {}
    """In how many of the last lines in a row each of them mattered."""
    lines: int = 0
    slow_lines: dict[str, int] = {}
    """In how many of them each slow machine has caused waiting."""

    def take(self, line: Waiting) -> None:
        """Add a line."""
        self.seconds += line.seconds
        self.communication_seconds += line.communication_seconds
        self.loading_seconds += line.loading_seconds
        self.lines += 1
        streaks, self.streaks = self.streaks, {}
        for delay in line.delays:
            if delay.cause in SLOW_MACHINE:
                self.slow_lines[_key(delay)] = self.slow_lines.get(_key(delay), 0) + 1
            if delay.rank is not None and delay.seconds >= 2 * _MIN_SHARE * line.seconds:
                self.streaks[_key(delay)] = streaks.get(_key(delay), 0) + 1
            key = f"{delay.cause} {delay.rank} {delay.node}"
            self.delays[key] = merged(self.delays.get(key), delay)

    def breakdown(self) -> TimeBreakdown | None:
        """Return what to report, or None if nothing has been analyzed."""
        if self.seconds <= 0:
            return None
        return TimeBreakdown(
            seconds=round(self.seconds, 1),
            waiting_ratio=round(sum(one.seconds for one in self.delays.values()) / self.seconds, 3),
            communication_ratio=round(self.communication_seconds / self.seconds, 3),
            loading_ratio=round(self.loading_seconds / self.seconds, 3),
            findings=tuple(sorted(self._findings(), key=lambda one: -one.ratio)),
        )

    def _findings(self) -> Iterator[Finding]:
        combined: dict[str, Delay] = {}
        for one in sorted(self.delays.values(), key=lambda one: -one.seconds):
            brief = self.slow_lines.get(_key(one), _LASTING) < min(_LASTING, self.lines / 2)
            delay = Delay(cause="unknown", seconds=one.seconds) if brief else one
            combined[_key(delay)] = merged(combined.get(_key(delay)), delay)
        ordered = sorted(combined.values(), key=lambda one: (one.cause, one.rank is None, -one.seconds))
        for (cause, no_rank), group in groupby(ordered, lambda one: (one.cause, one.rank is None)):
            delays = list(group)
            ratio = sum(one.seconds for one in delays) / self.seconds
            needed = _MIN_UNEXPLAINED if no_rank and cause == "unknown" else _MIN_SHARE
            matters = ratio >= max(needed, _MIN_SECONDS / self.seconds)
            least = _MIN_OF_WORST * delays[0].seconds if matters else math.inf
            if named := [x for x in delays if x.seconds >= least or self.streaks.get(_key(x), 0) >= _LASTING]:
                yield _finding(cause, ratio, named)


def _key(delay: Delay) -> str:
    """A slow machine is one finding, even if the reason for its slowness has varied."""
    return f"{'compute' if delay.cause in SLOW_MACHINE else delay.cause} {delay.rank} {delay.node}"


def merged(total: Delay | None, new: Delay) -> Delay:
    """Add two delays that have the same cause and rank."""
    if total is None or not (seconds := total.seconds + new.seconds):
        return new
    slowdown = (total.slowdown * total.seconds + new.slowdown * new.seconds) / seconds
    line = new.line or total.line if new.seconds > total.seconds else total.line or new.line
    return structs.replace(total, seconds=seconds, slowdown=slowdown, line=line)


def _finding(cause: str, ratio: float, named: list[Delay]) -> Finding:
    worst, wording = named[0], CAUSES.get(cause, CAUSES["unknown"])
    ranks = sorted({one.rank for one in named if one.rank is not None})
    nodes = sorted({one.node for one in named if one.node})
    message = f"waiting for {name_ranks(ranks, nodes) if ranks else 'varying ranks'}: {wording.title}"
    if worst.slowdown > 1:
        message += f", {'up to ' if len(ranks) > 1 else ''}{worst.slowdown:.2f} times slower"
    if ranks and cause == "unknown":
        message += ", either data loading or other work between steps"
    return Finding(
        cause=cause,
        ratio=round(ratio, 3),
        ranks=tuple(ranks[:_MAX_NAMED]),
        nodes=tuple(nodes[:_MAX_NAMED]),
        message=message + (f" ({worst.line})" if worst.line else ""),
        remedy=wording.remedy if ranks or cause != "unknown" else f"{_NORMAL}{wording.remedy}",
    )


def name_ranks(ranks: Sequence[int], nodes: Sequence[str] = ()) -> str:
    """Name sorted ranks, as in `rank 3 on node a` and `ranks 0-2, 5 on nodes a, b`."""
    runs = [[rank for _, rank in run] for _, run in groupby(enumerate(ranks), lambda one: one[1] - one[0])]
    parts = [f"{run[0]}-{run[-1]}" if len(run) > 2 else ", ".join(map(str, run)) for run in runs]
    text = f"rank{'s' * (len(ranks) > 1)} {_listed(parts, 8)}"
    names = [node if len(node) <= _MAX_NODE_NAME else f"{node[:_MAX_NODE_NAME]}…" for node in nodes]
    return f"{text} on node{'s' * (len(nodes) > 1)} {_listed(names, 4)}" if nodes else text


def _listed(names: Sequence[str], most: int) -> str:
    return ", ".join(names[:most]) + (" and others" if len(names) > most else "")
