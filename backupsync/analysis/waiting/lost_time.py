"""Measures the time that a job loses to each rank whose slowness a new pod could cure.

A rank that the others wait for costs the time by which the iteration would be shorter without slow ranks.
Slow ranks hide each other, so that time is found for all of them together, and then divided. A rank that
nobody waits for, because of a backup worker, a skipped pass or a smaller batch, still costs the part of its
machine's work that it does not do, or the waits that its backup worker would otherwise have hidden.
"""

import math
from collections import Counter, defaultdict, deque
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import chain, islice, pairwise
from statistics import fmean, median
from types import MappingProxyType
from typing import Final, NamedTuple

from backupsync.analysis.waiting.causes import SLOW_MACHINE
from backupsync.analysis.waiting.occupied_backups import Arrivals, avoidable_waits
from backupsync.analysis.waiting.slow_ranks import (
    MIN_PAIRS,
    Slowness,
    size_exponent,
    slow_ranks,
    stalling_ranks,
)
from backupsync.analysis.waiting.steps import (
    Step,
    Steps,
    lower_quartile,
    lower_quartile_index,
    ranks_in,
    with_equal_batches,
)
from backupsync.trace import LostTime

BLOCK: Final = 20
"""The number of iterations in a block. A block of long iterations ends sooner."""
BLOCK_SECONDS: Final = 120.0
"""When a block with enough steps ends early. Two of them fill the time for which a slowdown must last."""
RECENT_BLOCKS: Final = 4
"""Over how many blocks the ranks are compared. A slight slowdown shows only in more than one."""
_OFTEN_TIMED: Final = 0.5
"""The share of iterations in which a rank must be timed to be compared iteration by iteration."""
_BEYOND_NOISE: Final = 4.0
"""With few steps, a slowdown must exceed this multiple of their usual variation, both as log ratios. With
uneven mini-batches, some healthy rank of a large job gets five expensive ones in a row every few hours.
"""
NO_STEPS: Final[Steps] = MappingProxyType({})


def ends_block(iterations: int, seconds: float) -> bool:
    """Whether this many iterations, which took `seconds` in total, are enough to analyze for slow ranks."""
    return iterations >= BLOCK or (iterations >= MIN_PAIRS and seconds >= BLOCK_SECONDS)


class _Iteration(NamedTuple):
    awaited: Steps
    seconds: float
    arrivals: Arrivals | None


class LostTimeMeter:
    """Finds a job's slow ranks, and the training time that each has cost, every 20 iterations or sooner."""

    def __init__(self) -> None:
        self.recent: deque[Steps] = deque(maxlen=RECENT_BLOCKS * BLOCK)
        """Each rank's step times in the recent iterations, scaled as if all ranks had the same batch size."""
        self.exponent = 0.0
        """Fitted to the recent steps, it makes those on inputs of different sizes comparable."""
        self.slow: dict[int, Slowness] = {}
        """The ranks that compute slowly, whether or not their machine is the cause."""
        self.avoidable_waits: list[dict[int, float]] = []
        """For each iteration of the last `flush`, by slow rank, what a free backup would have saved."""
        self._stalling: dict[int, Slowness] = {}
        self._since_dropped: dict[int, deque[tuple[Step, Sequence[Steps]]]] = {}
        """The timed steps of ranks that are mostly dropped, each with all steps of the iterations before."""
        self._open: list[_Iteration] = []

    def add(
        self, steps: Steps, seconds: float, dropped: Steps = NO_STEPS, arrivals: Arrivals | None = None
    ) -> None:
        """Record an iteration; see `WaitAnalyzer.add`."""
        all_steps = with_equal_batches({**dropped, **steps})
        before = list(islice(reversed(self.recent), MIN_PAIRS))
        self.recent.append(all_steps)
        for rank in dropped:
            self._since_dropped.setdefault(rank, deque(maxlen=RECENT_BLOCKS * BLOCK))
        for rank in self._since_dropped.keys() & all_steps.keys():
            self._since_dropped[rank].append((all_steps[rank], before))
        self._open.append(_Iteration(steps, seconds, arrivals))

    def forget(self, rank: int) -> None:
        """Discard what is known about a rank, because its process has ended."""
        self.recent = deque((_without(steps, rank) for steps in self.recent), self.recent.maxlen)
        self._open = [entry._replace(awaited=_without(entry.awaited, rank)) for entry in self._open]
        self.slow.pop(rank, None)
        self._stalling.pop(rank, None)
        self._since_dropped.pop(rank, None)

    def flush(self) -> list[LostTime]:
        """Find the slow ranks, and return the time that each has cost the job since the last call."""
        block = self._open
        self._open = []
        self.avoidable_waits = [{} for _ in block]
        recent = list(self.recent)
        previously_slow = set(self.slow)
        self._compare_ranks(recent)
        if len(block) < BLOCK and ends_block(len(block), sum(entry.seconds for entry in block)):
            self._compare_long_steps(recent, len(block), previously_slow)
        machines = {rank: slowness for rank, slowness in self.slow.items() if slowness.cause in SLOW_MACHINE}
        if not block or not (machines or self._stalling):
            return []
        computing_share = _computing_share(recent[-BLOCK:])
        curable = _largest_causes(machines, self._stalling, computing_share)
        own_waits = [_waits_for_slow_steps(entry, curable) for entry in block]
        self.avoidable_waits = list(_avoidable_waits(block, curable, own_waits))
        ranks = ranks_in(recent) | curable.keys()
        hidden_seconds = _seconds_while_hidden(block, curable.keys())
        lost_times = []
        for rank, slowness in sorted(curable.items()):
            waited_seconds = sum(waits.get(rank, 0.0) for waits in (*own_waits, *self.avoidable_waits))
            lost_work_seconds = (
                hidden_seconds[rank] / len(ranks) * (1 - 1 / _step_slowdown(slowness, computing_share))
            )
            lost_time = LostTime(
                rank=rank,
                cause=slowness.cause,
                slowdown=slowness.slowdown,
                seconds=waited_seconds,
                hidden_seconds=max(0.0, lost_work_seconds - waited_seconds),
            )
            lost_times.append(lost_time)
        return lost_times

    def _compare_ranks(self, recent: Sequence[Steps]) -> None:
        """Update which ranks are slow. One that was stays so until enough steps show that it is fast."""
        self.exponent = size_exponent(recent)
        latest = recent[-BLOCK:]
        counts = Counter(chain.from_iterable(latest))
        measured = {rank for rank, count in counts.items() if count >= MIN_PAIRS}
        slow = {rank: slowness for rank, slowness in self.slow.items() if rank not in measured}
        if self.slow:
            still_slow = slow_ranks(latest, self.exponent, previously_slow=self.slow.keys())
            slow |= {rank: slowness for rank, slowness in still_slow.items() if rank in self.slow}
        slow |= self._slow_among_seldom_timed(recent)
        self.slow = slow | slow_ranks(recent, self.exponent) | slow_ranks(latest, self.exponent)
        unmeasured = {rank: slowness for rank, slowness in self._stalling.items() if rank not in measured}
        self._stalling = unmeasured | stalling_ranks(recent)

    def _compare_long_steps(
        self, recent: Sequence[Steps], block_length: int, previously_slow: Collection[int]
    ) -> None:
        """Update the slow ranks from a few long iterations, which show only a slowdown far beyond noise."""
        established = self.slow.keys() if len(recent) >= BLOCK else self.slow.keys() & previously_slow
        found = slow_ranks(recent[-block_length:], self.exponent) | self.slow
        min_gap = _BEYOND_NOISE * _step_noise(recent[-BLOCK:], self.exponent)
        self.slow = {
            rank: slowness
            for rank, slowness in found.items()
            if rank in established or math.log(slowness.slowdown) > min_gap
        }

    def _slow_among_seldom_timed(self, recent: Sequence[Steps]) -> dict[int, Slowness]:
        """Return the slow ranks among those whose steps are mostly aborted as late, and so seldom timed.

        Their steps tend to end in a long iteration, such as one in which the others have paused. Each is
        therefore compared with a fast peer's median step in the iterations before.
        """
        if not self._since_dropped:
            return {}
        counts = Counter(chain.from_iterable(recent))
        min_steps = _OFTEN_TIMED * len(recent)
        self._since_dropped = {
            rank: timed_steps for rank, timed_steps in self._since_dropped.items() if counts[rank] < min_steps
        }
        frequent = [rank for rank, count in counts.items() if count >= min_steps]
        if not self._since_dropped or not frequent:
            return {}
        frequent.sort(key=lambda rank: median(steps[rank].compute for steps in recent if rank in steps))
        peer = frequent[lower_quartile_index(len(frequent))]
        slow = {}
        for rank, timed_steps in self._since_dropped.items():
            pairs = []
            for step, before in timed_steps:
                peer_step = _median_step(peer, before)
                if peer_step is not None:
                    pairs.append({rank: step, peer: peer_step})
            # The latest steps show a new slowdown soon, and all of them show a slight one.
            for count in (MIN_PAIRS, BLOCK, len(pairs)):
                if slowness := slow_ranks(pairs[-count:], self.exponent).get(rank):
                    slow[rank] = slowness
        return slow


def _without(steps: Steps, rank: int) -> Steps:
    return {other: step for other, step in steps.items() if other != rank}


def _step_noise(iterations: Sequence[Steps], exponent: float) -> float:
    """Return how much compute time on equal inputs usually changes between two steps, as a log ratio."""
    log_seconds = defaultdict[int, list[float]](list)
    for steps in iterations:
        for rank, step in steps.items():
            if step.compute > 0:
                log_size = math.log(step.size) if step.size > 0 else 0.0
                log_seconds[rank].append(math.log(step.compute) - exponent * log_size)
    changes = [abs(after - before) for own in log_seconds.values() for before, after in pairwise(own)]
    return median(changes) if changes else 0.0


def _median_step(rank: int, iterations: Sequence[Steps]) -> Step | None:
    own = sorted((steps[rank] for steps in iterations if rank in steps), key=lambda step: step.compute)
    return own[(len(own) - 1) // 2] if own else None


def _computing_share(iterations: Sequence[Steps]) -> float:
    shares = []
    for steps in filter(None, iterations):
        whole_seconds = lower_quartile(step.whole for step in steps.values())
        if whole_seconds > 0:
            shares.append(lower_quartile(step.compute for step in steps.values()) / whole_seconds)
    return fmean(shares) if shares else 1.0


def _step_slowdown(slowness: Slowness, computing_share: float) -> float:
    """Return the slowdown of a whole step. A slow machine's applies only to `computing_share` of it."""
    if slowness.cause in SLOW_MACHINE:
        return 1 + (slowness.slowdown - 1) * computing_share
    return slowness.slowdown


def _largest_causes(
    machines: Mapping[int, Slowness], stalling: Mapping[int, Slowness], computing_share: float
) -> dict[int, Slowness]:
    """Return by rank the cause that lengthens its steps most: slow computing, or stalls."""
    causes = [*machines.items(), *stalling.items()]
    return dict(sorted(causes, key=lambda entry: _step_slowdown(entry[1], computing_share)))


def _waits_for_slow_steps(iteration: _Iteration, curable: Mapping[int, Slowness]) -> dict[int, float]:
    """Divide what curable ranks have added to an iteration among them, in proportion to their lateness."""
    steps = iteration.awaited
    slow = curable.keys() & steps.keys()
    if not slow:
        return {}
    ready_if_cured = max(_cured_steps(steps, curable).values())
    late = {rank: steps[rank].busy - ready_if_cured for rank in slow if steps[rank].busy > ready_if_cured}
    lost = min(iteration.seconds, max(late.values(), default=0.0))
    total = sum(late.values())
    return {rank: lost * lateness / total for rank, lateness in late.items()}


def _avoidable_waits(
    block: Sequence[_Iteration], curable: Mapping[int, Slowness], own_waits: Sequence[Mapping[int, float]]
) -> Iterator[dict[int, float]]:
    """Yield for each iteration, by slow rank, what a free backup would have saved beyond `own_waits`."""
    healthy_seconds = [
        seconds
        for entry in block
        if entry.arrivals is not None
        for rank, seconds in entry.arrivals.seconds.items()
        if rank not in curable
    ]
    typical_seconds = median(healthy_seconds) if healthy_seconds else None
    for entry, waits in zip(block, own_waits, strict=True):
        if entry.arrivals is None or typical_seconds is None or not entry.awaited:
            yield {}
            continue
        cured_steps = _cured_steps(entry.awaited, curable)  # a slow rank may have paused as well
        cured_seconds = {rank: max(typical_seconds, cured_steps.get(rank, 0.0)) for rank in curable}
        yield avoidable_waits(entry.arrivals, cured_seconds, sum(waits.values()))


def _cured_steps(steps: Steps, curable: Mapping[int, Slowness]) -> dict[int, float]:
    usual = Step(
        compute=0.0,
        data=lower_quartile(step.data or 0.0 for step in steps.values()),
        push=lower_quartile(step.push for step in steps.values()),
    )
    return {rank: _busy_if_cured(step, usual, curable.get(rank)) for rank, step in steps.items()}


def _seconds_while_hidden(block: Sequence[_Iteration], ranks: Collection[int]) -> defaultdict[int, float]:
    """Return by rank the total seconds of the iterations in which a slow rank did less than its full work."""
    hidden = defaultdict[int, float](float)
    for steps, seconds, _ in block:
        full_batch = max((step.batch_size for step in steps.values()), default=1.0)
        for rank in ranks:
            if rank not in steps or steps[rank].skipped or steps[rank].batch_size < full_batch:
                hidden[rank] += seconds
    return hidden


def _busy_if_cured(step: Step, usual: Step, slowness: Slowness | None) -> float:
    if slowness is None:
        return step.busy
    if slowness.cause in SLOW_MACHINE:
        excess = step.compute * (1 - 1 / slowness.slowdown)
    else:
        excess = step.part(slowness.cause) - usual.part(slowness.cause)
    return min(step.busy, step.whole - excess)
