"""Attributes the waiting in each iteration to the ranks that were late, and to what made them late.

It compares only durations, each of which a rank has measured on its own clock or its own GPU.
"""

import math
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from statistics import fmean, median
from typing import Final, NamedTuple

from backupsync.trace import Delay, Waiting
from backupsync.waiting.causes import SLOW_MACHINE
from backupsync.waiting.totals import merged

BLOCK: Final = 20
"""The iterations of one `Waiting` line."""
_SLOWER: Final = math.log(1.08)
"""By how much a slow machine must be slower. GPUs of one type differ by a few percent."""
_DEVIATIONS: Final = 3.7
"""How far the sign test must be from chance: 19 of 20 iterations, or 57 of 80."""
_ALLOCATOR_SHARE: Final = 0.3
"""By how much the page faults of its memory allocator may lengthen the computing of a healthy rank."""
_NOISE_SECONDS: Final = 0.002
_NOISE_SHARE: Final = 0.03
_SLICE_SECONDS: Final = 0.02
"""A shorter pause between steps may be due to the scheduler, or to another thread that has the GIL."""


class Step(NamedTuple):
    """The time of one rank in one iteration, without its waits for other ranks. The parts do not overlap."""

    compute: float
    """Forward and backward, including an estimate for what it skipped."""
    data: float | None = None
    """None if its data loading cannot be seen, and is part of `other`."""
    gc: float = 0.0
    other: float = 0.0
    push: float = 0.0
    """Exchanging tensors with a parameter server."""
    skipped: float = 0.0
    """The part of all that for which nobody waited, because it was skipped or dropped."""
    size: float = 0.0
    """The size of its input, in any unit; 0 if unknown."""
    contention: float = 0.0
    """How long its threads waited for a CPU, in any of the parts."""
    throttling: float = 0.0
    system: float = 0.0
    """Its CPU time in the kernel, if it computes on the CPU."""
    line: str = ""
    """The line of the script at which it spent `other`, if known."""
    share: float = 1.0
    """With balanced batches, its batch size in any unit."""

    @property
    def busy(self) -> float:
        """The time after which it was ready."""
        return self.compute + (self.data or 0.0) + self.gc + self.other + self.push - self.skipped


Steps = Mapping[int, Step]


class _Machine(NamedTuple):
    cause: str = "compute"
    slowdown: float = 1.0


class WaitAnalyzer:
    """Turns the iterations of a job into `Waiting` lines."""

    def __init__(self) -> None:
        self.nodes: dict[int, str] = {}
        """By rank."""
        self._largest: int | None = None
        """The rank that always has the largest input. Otherwise, the next costly batch may go to any rank."""
        self._recent: deque[Steps] = deque(maxlen=4 * BLOCK)
        self._open: list[tuple[Steps, float, float]] = []

    def add(self, steps: Steps, seconds: float, ready: float | None = None) -> bool:
        """Note an iteration that took `seconds`, and return whether it is time to `flush`.

        `ready` is when its last rank was ready, if collectives made that later than the longest step.
        """
        if len(steps) > 1:
            self._recent.append(_with_equal_batches(steps))
            self._open.append((steps, seconds, max(ready or 0.0, *(one.busy for one in steps.values()))))
        return len(self._open) >= BLOCK

    def flush(self, at: float, iteration: int) -> Waiting | None:
        """Return the line for the iterations since the last call, if there were any."""
        block, self._open = self._open, []
        if not block:
            return None
        recent, delays = list(self._recent), dict[tuple[str, int | None], Delay]()
        exponent = _exponent(recent)
        machines = _slow_machines(recent, exponent) | _slow_machines(recent[-BLOCK:], exponent)
        largest = {max(steps, key=lambda rank: steps[rank].size) for steps in recent}
        self._largest = largest.pop() if len(largest) == 1 and len(recent) >= BLOCK else None
        for steps, _, ready in block:
            for one in self._delays(steps, ready, machines, exponent):
                delays[one.cause, one.rank] = merged(delays.get((one.cause, one.rank)), one)
        ready = sum(ready for _, _, ready in block)
        seconds = max(ready, sum(seconds for _, seconds, _ in block))
        return Waiting(
            at=at,
            iteration=iteration,
            seconds=seconds,
            communication_seconds=seconds - ready + sum(_usual(steps).push for steps, _, _ in block),
            loading_seconds=sum(_usual(steps).data or 0.0 for steps, _, _ in block),
            delays=tuple(delays.values()),
        )

    def _delays(
        self, steps: Steps, ready: float, machines: Mapping[int, _Machine], exponent: float
    ) -> Iterator[Delay]:
        """Divide the waiting of an iteration among the causes of the latest ranks."""
        *others, last = sorted(one.busy for one in steps.values())
        usual, fast, parts = _usual(steps), _low([*others, last]), list[tuple[str, int, float]]()
        # If the ranks also met in earlier collectives, they have waited for more than the longest step.
        late = fast + (last - fast) / (2 if ready < 1.05 * last else 10)
        for rank, own in steps.items():
            if own.busy >= late:
                causes = _causes(own, usual, machines.get(rank, _Machine()), exponent)
                parts += [(cause, rank, excess) for cause, excess in causes if excess > 0]
        waiting, total = ready - fmean(others), sum(excess for _, _, excess in parts)
        for cause, rank, excess in parts:
            if not cause or (cause == "batches" and rank != self._largest):
                yield Delay(cause=cause or "unknown", seconds=waiting * excess / total)
                continue
            yield Delay(
                cause=cause,
                seconds=waiting * excess / total,
                rank=rank,
                node=self.nodes.get(rank, ""),
                slowdown=machines[rank].slowdown if cause in SLOW_MACHINE else 1.0,
                line=steps[rank].line if cause in ("extra", "unknown") else "",
            )


def _causes(own: Step, usual: Step, machine: _Machine, exponent: float) -> Iterator[tuple[str, float]]:
    """Yield by how much each cause has lengthened a step. The empty cause is one that nothing explains."""
    noise = max(_NOISE_SECONDS, _NOISE_SHARE * usual.busy)
    compute, other = max(0.0, own.compute - usual.compute), max(0.0, own.other - usual.other)
    share = 1 - 1 / machine.slowdown
    in_compute, in_other = min(compute, share * own.compute), min(other, (machine.slowdown - 1) * usual.other)
    yield machine.cause, in_compute + in_other
    larger = exponent > 0.2 and own.size / own.share > 1.02 * usual.size > 0
    yield "batches" if larger else "", compute - in_compute
    yield "gc" if own.gc - usual.gc > noise else "", own.gc - usual.gc
    # A rank that had to wait for a CPU is late in whichever part it happened to be.
    noise += min(own.contention + own.throttling, usual.busy / 2)
    # The loss, or a frozen model, takes longer with whatever has lengthened the passes.
    scaled = usual.other * (0.1 + compute / max(usual.compute, _NOISE_SECONDS) * 1.5) - in_other
    for cause, excess, least in (
        ("data", (own.data or 0.0) - (usual.data or 0.0), noise),
        ("push", own.push - usual.push, noise + usual.push),
        (
            "unknown" if own.data is None else "extra",
            other - in_other,
            max(_SLICE_SECONDS, noise + max(0.0, scaled)),
        ),
    ):
        yield cause if excess > least else "", excess


def _with_equal_batches(steps: Steps) -> Steps:
    """Undo balancing, so that ranks are compared by their time per example."""
    if len({one.share for one in steps.values()}) == 1:
        return steps
    mean, equal = fmean(one.share for one in steps.values()), dict[int, Step]()
    for rank, one in steps.items():
        factor = mean / one.share
        equal[rank] = one._replace(
            compute=one.compute * factor,
            size=one.size * factor,
            contention=one.contention * factor,
            throttling=one.throttling * factor,
            system=one.system * factor,
        )
    return equal


def _low(values: Iterable[float]) -> float:
    """Return the lower quartile. Unlike the median, it is a healthy rank's even if most ranks are slow."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 4]


def _usual(steps: Steps) -> Step:
    compute, data, gc, other, push, *_ = zip(*steps.values(), strict=True)
    size = [one.size / one.share for one in steps.values()]
    loading = _low(one or 0.0 for one in data)
    return Step(_low(compute), loading, _low(gc), _low(other), _low(push), size=_low(size))


def _exponent(iterations: Sequence[Steps]) -> float:
    """Fit compute = size ** exponent within each rank. If sizes hardly vary, assume attention's 2."""
    points = defaultdict[int, list[tuple[float, float]]](list)
    for steps in iterations:
        for rank, one in steps.items():
            if one.size > 0 and one.compute > 0:
                points[rank].append((math.log(one.size), math.log(one.compute)))
    variance = covariance = 0.0
    for own in points.values():
        size, seconds = fmean(x for x, _ in own), fmean(y for _, y in own)
        variance += sum((x - size) ** 2 for x, _ in own)
        covariance += sum((x - size) * (y - seconds) for x, y in own)
    return min(max(covariance / variance, 0.0), 2.0) if variance > 0.1 else 2.0


def _slow_machines(iterations: Sequence[Steps], exponent: float) -> dict[int, _Machine]:
    """Compare each rank with one of the faster ranks, iteration by iteration."""
    by_rank = defaultdict[int, dict[int, Step]](dict)
    for number, steps in enumerate(iterations):
        for rank, one in steps.items():
            if one.compute > 0:
                by_rank[rank][number] = one
    ranked = sorted(by_rank.values(), key=lambda own: median(one.compute for one in own.values()))
    found = {}
    for rank, own in by_rank.items():
        peer = ranked[(len(ranked) - 1) // 4]
        pairs = [(one, peer[number]) for number, one in own.items() if number in peer]
        if (slowdown := _slowdown(pairs, exponent)) > 1 and _slowdown(_equal_system(pairs), exponent) > 1:
            found[rank] = _Machine(_bottleneck(pairs), slowdown)
    return found


def _equal_system(pairs: Sequence[tuple[Step, Step]]) -> list[tuple[Step, Step]]:
    """Take a rank's extra time in the kernel out of its computing.

    On equal machines, malloc may release its memory after every step in one rank, and keep it in another.
    """
    extra = max(0.0, fmean(own.system - peer.system for own, peer in pairs))
    return [
        (own._replace(compute=max(own.compute - extra, own.compute / (1 + _ALLOCATOR_SHARE))), peer)
        for own, peer in pairs
    ]


def _slowdown(pairs: Sequence[tuple[Step, Step]], exponent: float) -> float:
    """Return the factor by which a rank is slower than its peer on equal inputs; 1 if in doubt."""
    if len(pairs) < 5 or median(own.compute - peer.compute for own, peer in pairs) < _NOISE_SECONDS:
        return 1.0
    gaps = []
    for own, peer in pairs:
        larger = math.log(own.size / peer.size) if own.size and peer.size else 0.0
        gaps.append(
            math.log(own.compute / peer.compute) - larger * (exponent if larger > 0 else min(exponent, 1))
        )
    gaps.sort()
    steady = gaps[0] > 2 * (gaps[-1] - gaps[0])  # this suffices in a short run
    often = 2 * sum(gap > _SLOWER / 2 for gap in gaps) - len(gaps) >= _DEVIATIONS * math.sqrt(len(gaps))
    return math.exp(median(gaps)) if (steady or often) and median(gaps) > _SLOWER else 1.0


def _bottleneck(pairs: Sequence[tuple[Step, Step]]) -> str:
    """Name the lack of CPU time if it explains most of a slow machine's delay."""
    candidates = {
        "compute": sum(own.compute - peer.compute for own, peer in pairs) / 2,
        "contention": sum(own.contention - peer.contention for own, peer in pairs),
        "throttling": sum(own.throttling - peer.throttling for own, peer in pairs),
    }
    return max(candidates, key=candidates.__getitem__)
