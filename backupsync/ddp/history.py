"""What recent iterations show about the ranks of a DDP job: their speeds, and what a skip costs. Pure."""

import math
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import chain
from statistics import fmean, median, median_low
from typing import Final, NamedTuple

from backupsync.analysis.waiting.time_per_example import MIN_SECONDS
from backupsync.ddp.timeline import Pass, Skips, Timeline
from backupsync.protocol.wire.ddp_messages import Done

WINDOW: Final = 8
"""The number of recent iterations from which it is judged whether skipping backward passes saves time."""
_LONG_WINDOW: Final = 2 * WINDOW
"""The iterations that are kept to compare inputs of similar size, and to average a loader's stalls."""
_LATENESS_WINDOW: Final = 32
"""The number of recent iterations from which it is estimated how often a healthy rank is late by chance."""
_MEDIAN_OF: Final = 3
"""Three is the fewest values whose median ignores one outlier."""

_LATE_FACTOR: Final = 1.1
"""The multiple of other ranks' compute time, on as much input, from which a rank is late."""
_SIMILAR_SIZE: Final = 0.95
"""Slightly smaller inputs count as equal, or the rank with the largest could never be compared."""
_MAX_SEARCHED: Final = 256
"""How many steps are searched for inputs of similar size, which bounds the work in a large job."""
_MAX_PEERS: Final = 15
"""The most steps to compare with. More would include much larger inputs, and hide a rank's slowness."""
_SHORTEST_SECONDS: Final = 1e-9
"""The lower bound of a reported time that is used as a divisor, which prevents a division by zero."""

_LATE_IF_SLOW: Final = 0.95
_ON_TIME_IF_SLOW: Final = 0.05
"""The assumed probability that a slow machine is on time, as with a cheap batch."""
_MIN_CHANCE: Final = 0.1
"""The least probability that a healthy machine is late. Near zero, one late iteration would be proof."""
_MAX_CHANCE: Final = 0.5
"""That probability's cap. If healthy machines were late as often as slow ones, it would be no evidence."""
_SLOW_EVIDENCE: Final = 6.5
"""The log-likelihood ratio of a slow machine. It takes three late iterations in a row at `_MIN_CHANCE`, and
eleven at `_MAX_CHANCE`.
"""
_MAX_EVIDENCE: Final = _SLOW_EVIDENCE + 2.7
"""The cap lets a recovery show after one iteration on time, or two if the others are often late."""

_FIRST_RECHECK: Final = 2
"""After this many skips in a row, a rank that was slow only in backward computes one to see if it has
recovered. The number doubles each time, because all ranks wait for that pass if it has not.
"""
_LAST_RECHECK: Final = 32
"""The doubling stops here, so that a recovery is still noticed in a long job."""
_ALL_REDUCE_NOISE: Final = 0.02
"""The fraction of an iteration from which a longer all-reduce is blamed on a skip."""
_FORGET_ITERATIONS: Final = 200
"""After this many iterations without a skip, its estimated overhead is reset. Only a skip measures that, so
one high value would otherwise prevent all further skips.
"""


def _zeros(count: int) -> deque[float]:
    return deque([0.0] * count, maxlen=count)


@dataclass
class RankHistory:
    """The recent timings of one rank of a DDP job, and the evidence that its machine is slow."""

    last: Done | None = None
    ratios: deque[float] = field(default_factory=lambda: deque(maxlen=_MEDIAN_OF))
    """The rank's backward time divided by its forward time, in its last few passes that were not skipped."""
    skip_seconds: deque[float] = field(default_factory=lambda: _zeros(_MEDIAN_OF))
    """What the rank's last few skips still took."""
    skipped_in_a_row: int = 0
    recheck: int = _FIRST_RECHECK
    """After how many skips in a row the rank is assumed to have recovered, and is measured again."""
    usual_other: deque[float] = field(default_factory=lambda: _zeros(_MEDIAN_OF))
    """By how much its time outside the passes exceeded the median, in iterations that followed no skip."""
    extra_other: deque[float] = field(default_factory=lambda: deque(maxlen=_LONG_WINDOW))
    """How much more that was after a skip, as when its data loader cannot keep up."""
    late: deque[bool] = field(default_factory=lambda: deque(maxlen=_LATENESS_WINDOW))
    """Whether it was late without counting as slow, which shows how often that happens by chance."""
    factors: deque[float] = field(default_factory=lambda: deque(maxlen=WINDOW))
    """Its compute time over other ranks' on similar inputs, since it began to be late."""
    evidence: float = 0.0
    """The log-likelihood ratio that the rank's machine is slow, rather than late by chance."""

    @property
    def ratio(self) -> float:
        """The rank's median recent ratio of backward time to forward time; 0 if unknown."""
        return median(self.ratios or [0.0])

    @property
    def is_slow(self) -> bool:
        """Whether the rank has been late so consistently that its machine counts as slow."""
        return self.evidence >= _SLOW_EVIDENCE

    @property
    def is_due_for_recheck(self) -> bool:
        """Whether the rank has skipped so many backward passes in a row that it should time one again."""
        return self.skipped_in_a_row >= self.recheck

    @property
    def slowdown(self) -> float:
        """The factor by which the rank's machine is slower than the others; 1 unless it counts as slow."""
        return max(1.0, median(self.factors)) if self.is_slow else 1.0

    @property
    def loader_wait(self) -> float:
        """The mean extra seconds that the rank waits for its data loader after a skip."""
        earlier = list(self.extra_other)[:-1]  # the latest may have been the wait for the next batch
        without_longest = sorted(earlier)[:-1]  # the longest may have been a checkpoint
        return fmean(without_longest or [0.0])

    def judge(self, factor: float, chance: float) -> None:
        """Update the CUSUM test with the rank's time over others', which are late with `chance`."""
        is_late = factor > _LATE_FACTOR
        self.late.append(is_late and not self.is_slow)
        likelihood_ratio = _LATE_IF_SLOW / chance if is_late else _ON_TIME_IF_SLOW / (1 - chance)
        self.evidence = min(max(0.0, self.evidence + math.log(likelihood_ratio)), _MAX_EVIDENCE)
        self.factors.append(factor)
        if not self.evidence:
            self.factors.clear()
            self.recheck = _FIRST_RECHECK


class _Cost(NamedTuple):
    """One rank's input size and compute time. They sort by size, and then the latest first."""

    size: int
    minus_iteration: int
    rank: int
    examples: int
    seconds: float

    def covers(self, other: "_Cost") -> bool:
        """Whether this input is about as much work as `other` or more, in number and length of examples."""
        as_long = self.size * other.examples >= _SIMILAR_SIZE * other.size * self.examples
        return as_long and self.examples >= _SIMILAR_SIZE * other.examples


class _LongestBackward(NamedTuple):
    seconds: float
    size: int
    """The number of elements in its input, by which its time is scaled to other inputs."""


class History:
    """Estimates the speed of each rank of a DDP job and the overhead of a skip, for the policies."""

    def __init__(self, ranks: int, processes: int) -> None:
        self.ranks = [RankHistory() for _ in range(ranks)]
        self.processes = processes
        self.timelines: deque[Timeline] = deque(maxlen=_LONG_WINDOW)
        """The recent iterations, the latest first."""
        self.seconds: deque[float] = deque(maxlen=WINDOW)
        self.plain_seconds: deque[float] = deque(maxlen=WINDOW)
        """How long recent iterations would have taken if no rank had skipped a backward pass."""
        self._costs: deque[list[_Cost]] = deque(maxlen=_LONG_WINDOW)
        """Each rank's cost in the recent iterations, the latest first."""
        self._usual_all_reduce: deque[float] = deque(maxlen=_MEDIAN_OF)
        """What even the slowest rank waited for the all-reduce, when no rank skipped the last pass."""
        self._lost_overlap = _zeros(_MEDIAN_OF)
        self._iterations_since_skip = 0
        self._longest = _LongestBackward(0.0, 1)
        self._deficits: defaultdict[int, float] = defaultdict(float)
        """By position, the weight in the gradient that it has lost by being skipped more often."""
        self._iterations = 0
        self._previously_skipping = set[int]()

    @property
    def passes(self) -> int:
        """The most backward passes per rank (gradient accumulation steps) that a recent iteration had."""
        return max(timeline.passes for timeline in self.timelines)

    @property
    def lost_overlap(self) -> float:
        """What the all-reduce takes longer if it cannot overlap the last pass; 0 until it is measured."""
        return median(self._lost_overlap)

    def backward_ratio(self, rank: int) -> float:
        """Return the ratio of backward to forward time. Before a recheck, it is at most the median."""
        history = self.ranks[rank]
        if history.is_due_for_recheck:
            return min(history.ratio, median(other.ratio for other in self.ranks))
        return history.ratio

    def add_pass(self, rank: int, done: Done) -> Pass:
        """Record a pass, and return it with estimates of its backward time and of what a skip saves."""
        history = self.ranks[rank]
        if done.skipped:
            history.skip_seconds.append(done.backward)
            history.skipped_in_a_row += 1
            backward = self._estimate_backward(history, done)
            avoidable = max(0.0, backward - done.backward)
        else:
            if history.last is not None and done.forward:  # a first pass includes one-off setup
                self._learn_backward(history, done)
            history.skipped_in_a_row = 0
            backward = done.backward
            avoidable = max(0.0, backward - median(history.skip_seconds)) if done.skippable else 0.0
        history.last = done
        return Pass(done, backward, avoidable)

    def add_iteration(self, timeline: Timeline, skips: Skips, seconds: float) -> float:
        """Record an iteration that took `seconds`, and return what its skips saved."""
        lost = self._measure_longer_all_reduce(timeline) + self._measure_longer_loading(timeline, skips)
        saved = max(0.0, timeline.saved(skips) - lost)
        self._iterations += 1
        self.seconds.append(seconds)
        self.plain_seconds.append(max(seconds + saved, timeline.seconds))
        if self.timelines:  # the first iteration includes one-off setup
            self._judge_speeds(timeline)
        self.timelines.appendleft(timeline)
        self._iterations_since_skip = 0 if skips else self._iterations_since_skip + 1
        if self._iterations_since_skip == _FORGET_ITERATIONS:
            self._lost_overlap = _zeros(_MEDIAN_OF)
            for history in self.ranks:
                history.skip_seconds = _zeros(_MEDIAN_OF)
                history.extra_other.clear()
        return saved

    def add_weights(self, passes: int, skips: Skips) -> None:
        """Record how an iteration's skips shifted the weights of its positions; see `positions`."""
        computed = []
        for index in range(passes):
            skipping_ranks = sum(index in indexes for indexes in skips.values())
            computed.append(len(self.ranks) - skipping_ranks)
        for index, count in enumerate(computed):
            weight = count * passes / max(1, sum(computed))  # 1 if all positions were computed equally often
            self._deficits[index] += 1 - weight

    def positions(self, count: int, candidates: Iterable[int], limit: float) -> list[int]:
        """Choose up to `count` of the positions `candidates` to skip, none whose deficit exceeds `limit`.

        Positions may have different losses, so they are skipped in turn, which keeps their weights in the
        gradient equal on average. A position's full weight in one iteration is 1.
        """
        # Among equals, the later pass comes first.
        least_deficit_first = sorted(candidates, key=lambda index: (self._deficits[index], -index))
        chosen = least_deficit_first[:count]
        if count >= self.passes:  # skipping all passes shifts no weight
            return chosen
        return [index for index in chosen if self._deficits[index] <= limit]

    def _estimate_backward(self, history: RankHistory, done: Done) -> float:
        estimate = history.ratio * done.forward
        # A long forward pass may have had a pause. So the estimate is limited by the rank's previous pass,
        # or by the longest backward pass so far, scaled to this machine and this input.
        previous = history.ratio * history.last.forward if history.last else 0.0
        longest = self._longest.seconds * history.slowdown * max(1.0, done.size / self._longest.size)
        limit = max(previous, longest)
        if limit:
            estimate = min(estimate, limit)
        return max(done.backward, estimate)

    def _learn_backward(self, history: RankHistory, done: Done) -> None:
        if history.is_due_for_recheck:
            history.ratios.clear()
            history.recheck = min(2 * history.recheck, _LAST_RECHECK)
        history.ratios.append(done.backward / done.forward)
        self._longest = max(self._longest, _LongestBackward(done.backward, done.size or 1))

    def _measure_longer_all_reduce(self, timeline: Timeline) -> float:
        """Return what all ranks waited longer for the all-reduce due to skips, and update `lost_overlap`."""
        last_passes = [work.passes[-1].done for work in timeline.work]
        exposed = min(done.all_reduce for done in last_passes)  # the last rank waits for nobody
        waits_after_skips = [done.all_reduce for done in last_passes if done.skipped]
        if not waits_after_skips:
            self._usual_all_reduce.append(exposed)
            return 0.0
        usual = median(self._usual_all_reduce or [exposed])
        # The lost overlap is at most this. It is just this if the others had to wait for a rank that skipped.
        upper_bound = max(0.0, min(waits_after_skips) - usual)
        if exposed - usual > max(MIN_SECONDS, _ALL_REDUCE_NOISE * timeline.seconds):
            self._lost_overlap.append(upper_bound)
            return exposed - usual
        self._lost_overlap.append(min(upper_bound, self.lost_overlap))
        return 0.0

    def _measure_longer_loading(self, timeline: Timeline, skips: Skips) -> float:
        """Return the longest extra wait for data of a slow rank, whose skip left less time to prefetch."""
        usual = median_low(work.other_seconds for work in timeline.work)
        lost = 0.0
        for rank, (history, work) in enumerate(zip(self.ranks, timeline.work, strict=True)):
            excess = work.other_seconds - usual
            if rank not in self._previously_skipping:
                history.usual_other.append(excess)
            elif history.is_slow:
                added_by_skip = max(0.0, excess - max(history.usual_other))
                history.extra_other.append(added_by_skip)
                lost = max(lost, added_by_skip, history.loader_wait)
        self._previously_skipping = set(skips)
        return lost

    def _judge_speeds(self, timeline: Timeline) -> None:
        """Update each rank's test, against other machines on inputs that are as large or just larger."""
        latest_costs = [self._cost(rank, work.passes) for rank, work in enumerate(timeline.work)]
        self._costs.appendleft(latest_costs)
        pool = sorted(chain.from_iterable(self._costs))
        late_count = sum(sum(history.late) for history in self.ranks)
        judged_count = sum(len(history.late) for history in self.ranks)
        slow_ranks = {rank for rank, history in enumerate(self.ranks) if history.is_slow}
        for history, cost in zip(self.ranks, latest_costs, strict=True):
            peer_seconds = self._peers(pool, cost, cost.size, slow_ranks)
            if not peer_seconds:  # also accept slightly smaller inputs, and slow machines
                peer_seconds = self._peers(pool, cost, _SIMILAR_SIZE * cost.size, set())
            if not peer_seconds:
                continue
            factor = cost.seconds / max(median(peer_seconds), _SHORTEST_SECONDS)
            others_late = late_count - sum(history.late)
            others_judged = judged_count - len(history.late)
            chance = others_late / max(1, others_judged)
            history.judge(factor, min(max(chance, _MIN_CHANCE), _MAX_CHANCE))

    def _peers(self, pool: list[_Cost], cost: _Cost, min_size: float, excluded: set[int]) -> list[float]:
        """Return other workers' times on the smallest inputs of at least `min_size` that cover `cost`."""
        other_ranks = len(self.ranks) - self.processes - len(excluded - {cost.rank})
        wanted = min(_MAX_PEERS, max(1, other_ranks))
        worker = cost.rank // self.processes
        start = bisect_left(pool, min_size, key=lambda other: other.size)
        times = []
        for other in pool[start : start + _MAX_SEARCHED]:
            if other.rank // self.processes == worker or other.rank in excluded:
                continue
            if other.covers(cost):
                times.append(other.seconds)
                if len(times) == wanted:
                    break
        return times

    def _cost(self, rank: int, passes: list[Pass]) -> _Cost:
        ratio = self.backward_ratio(rank)
        reports = [pass_.done for pass_ in passes]
        pass_seconds = []
        for done in reports:
            backward = ratio * done.forward if done.skipped else done.backward
            pass_seconds.append(done.forward + backward)
        size = sum(done.size for done in reports)
        examples = sum(done.examples for done in reports)
        return _Cost(size, -self._iterations, rank, examples, sum(pass_seconds))
