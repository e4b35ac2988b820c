"""The two values of `aggregation.skipPolicy`, which choose the backward passes that a rank skips. Pure.

A position is the index of a pass within its iteration. Without gradient accumulation, there is only one.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from itertools import islice
from statistics import fmean, median
from typing import ClassVar, Final, NamedTuple

from backupsync.ddp.history import WINDOW, History
from backupsync.ddp.timeline import Skips, Timeline, Work
from backupsync.waiting.time_per_example import MIN_SECONDS, pays
from backupsync.wire.ddp_messages import Ready

TOLERANCE: Final = 0.1
"""Under the skip policy IterationTime, the fraction of an iteration by which a rank may finish after the N-th
fastest worker without skipping a backward pass. N is the number of workers minus the backup workers."""
_COSTLY_FORWARD: Final = 1.25
"""A rank whose data was late does not skip the backward pass if the forward pass took more than this many
times as long as usual. Costly batches are often slow to load too, and skipping them would bias the
training."""
_COSTLY_SIZE: Final = 1.1
"""A rank whose data was late does not skip the backward pass if the batch's input is more than this many
times the usual size, as that would bias the training. Sizes have no noise, so the margin is smaller than for
times."""
_TOLERATED_EXCESS: Final = 0.25
"""When several slow ranks skip backward passes, the fraction of a backward pass by which one may finish after
the slowest, instead of skipping one more. Without it, a rank that is slightly behind would lose a whole
pass's examples to save almost no time."""


class Arrival(NamedTuple):
    """A rank's message that it is ready for a backward pass, and the time at which it was received."""

    ready: Ready
    at: float


class _Choice(NamedTuple):
    """The indexes of the backward passes that a rank is to skip in one iteration."""

    iteration: int
    indexes: set[int]


class Policy(ABC):
    """Base class of the policies that choose which backward passes the ranks of a DDP job skip.

    `workers` includes the backup workers. The attribute `backups` is their number, but at least 1: in a job
    without any, the policy predicts what one would skip.
    """

    pushes: ClassVar[bool] = False
    """Whether the aggregator sends any late rank a permission to skip its backward pass, without being
    asked."""

    def __init__(self, history: History, workers: int) -> None:
        self.history = history
        self.workers = workers
        self.backups = 1
        self.asking: set[int] = set()
        """The ranks that are slow, and must ask the aggregator before each backward pass whether to skip
        it."""
        self.latest = [Arrival(Ready(-1, 0, 0.0), 0.0)] * len(history.ranks)
        """By rank, the latest backward pass that it has reached, and when it did."""

    @abstractmethod
    def plan(self) -> None:
        """After an iteration, choose the ranks that must ask before each backward pass whether to skip it."""

    @abstractmethod
    def skips(self, rank: int, arrival: Arrival, arrivals: Mapping[int, Arrival]) -> bool:
        """Whether `rank` should skip the backward pass that it has just reached (`arrival`).

        `arrivals` has all ranks that have reached that pass so far.
        """

    @abstractmethod
    def predict(self, timeline: Timeline) -> Skips:
        """Return, by rank, the backward passes that one backup worker would have let the ranks skip.

        `timeline` has the times of the iteration that has just ended, in a job without backup workers.
        """

    def part_of_iteration(self, fraction: float) -> float:
        """Return `fraction` of the shortest recent iteration's time, in seconds, and at least 5 ms.

        The shortest is used because longer ones may include an evaluation.
        """
        return max(MIN_SECONDS, fraction * min(self.history.seconds, default=0.0))

    def positions(self, count: int, candidates: range | list[int]) -> list[int]:
        """Choose up to `count` of the micro-batch indexes `candidates` whose backward pass is to be skipped.

        The indexes are skipped in turn over the iterations, so that all contribute about equally to the
        gradients. One that has been left out too much is not chosen, unless all passes are skipped.
        """
        return self.history.positions(count, candidates, self.backups / self.workers)

    def _worker(self, rank: int) -> int:
        return rank // self.history.processes


class Throughput(Policy):
    """The policy that skips a backward pass only if that lowers the time per trained example.

    It skips only for a slow machine or for late data. A slow machine's skipped passes are planned from
    earlier iterations, so they do not depend on its current batch.
    """

    def __init__(self, history: History, workers: int) -> None:
        super().__init__(history, workers)
        self._skips_per_iteration: dict[int, int] = {}
        """For each slow rank, how many backward passes it is planned to skip in each iteration."""
        self._chosen: dict[int, _Choice] = {}
        """For each rank, the backward passes that were chosen to be skipped in its latest iteration."""

    def plan(self) -> None:
        """Choose how many backward passes each slow rank skips per iteration.

        The choice is the one that would have given the lowest time per example in the last iterations.
        """
        self._skips_per_iteration = self._best_option()
        self.asking = set(self._skips_per_iteration)

    def skips(self, rank: int, arrival: Arrival, arrivals: Mapping[int, Arrival]) -> bool:
        """Whether `rank` should skip the backward pass that it has reached.

        It should if that was planned for its slow machine, or if the skip makes up for late data.
        """
        ready = arrival.ready
        choice = self._chosen.get(rank)
        if choice is None or choice.iteration != ready.iteration:
            choice = _Choice(ready.iteration, set(self._planned(rank, ready)))
            self._chosen[rank] = choice
        if ready.data_was_late and rank not in self._skips_per_iteration:
            choice.indexes.update(self._for_late_data(rank, arrival, arrivals, choice.indexes))
        return ready.index in choice.indexes

    def predict(self, timeline: Timeline) -> Skips:
        """Return, by rank, the backward passes that this policy chose to skip in the iteration just ended."""
        iteration = timeline.work[0].passes[-1].done.iteration
        return {
            rank: choice.indexes
            for rank, choice in self._chosen.items()
            if choice.iteration == iteration and choice.indexes
        }

    def _best_option(self) -> dict[int, int]:
        """Return how many backward passes per iteration each slow rank should skip; empty if no skip pays.

        Recent iterations are replayed with each option, and the one with the lowest time per example wins.
        """
        history = self.history
        slow_ranks = [rank for rank, rank_history in enumerate(history.ranks) if rank_history.is_slow]
        if not slow_ranks:
            return {}
        slow_ranks.sort(key=lambda rank: -history.ranks[rank].slowdown)
        slow_iterations = len(history.ranks[slow_ranks[0]].factors)
        window = list(islice(history.timelines, slow_iterations))
        plain_seconds = median(list(history.plain_seconds)[-slow_iterations:])

        best_option: dict[int, int] = {}
        best_per_example = math.inf
        for option in self._options(slow_ranks, window):
            saved_seconds, skipped_share = self._replay(option, window)
            if not pays(saved_seconds, plain_seconds, skipped_share):
                continue
            per_example = (plain_seconds - saved_seconds) / (1 - skipped_share)
            if per_example < best_per_example:
                best_option = option
                best_per_example = per_example
        return best_option

    def _options(self, slow_ranks: list[int], window: list[Timeline]) -> Iterator[dict[int, int]]:
        """Yield candidate plans, each of which maps slow ranks to the backward passes to skip per iteration.

        `slow_ranks` has the slowest first, and `window` has the recent iterations. The slowest rank skips
        each possible number of passes. Other slow ranks skip as many as they then need to keep up with it. No
        plan involves more workers than there are backup workers.
        """
        passes = max((timeline.passes for timeline in window), default=0)
        full_seconds = {}
        avoidable = {}
        for rank in slow_ranks:
            rank_work = [timeline.work[rank] for timeline in window]
            full_seconds[rank] = fmean(work.full_seconds for work in rank_work)
            avoidable[rank] = fmean(pass_.avoidable for work in rank_work for pass_ in work.passes)
        candidates = [rank for rank in slow_ranks if avoidable[rank]]
        slow_workers = list(dict.fromkeys(map(self._worker, candidates)))

        for worker_count in range(1, min(len(slow_workers), self.backups) + 1):
            slowest = candidates[0]
            ranks = [rank for rank in candidates if self._worker(rank) in slow_workers[:worker_count]]
            for count in range(1, passes + 1):
                goal_seconds = full_seconds[slowest] - count * avoidable[slowest]
                option = {}
                for rank in ranks:
                    excess_passes = (full_seconds[rank] - goal_seconds) / avoidable[rank]
                    needed = math.ceil(excess_passes - _TOLERATED_EXCESS)
                    if needed > 0:
                        option[rank] = min(passes, needed)
                yield option

    def _replay(self, option: dict[int, int], window: list[Timeline]) -> tuple[float, float]:
        """Replay the iterations in `window` as if each rank skipped `option[rank]` backward passes in each.

        Return the mean seconds saved per iteration, and the mean fraction of examples left out.
        """
        savings = []
        shares = []
        for turn, timeline in enumerate(window):
            skips = {}
            for rank, count in option.items():  # the positions take turns, as they do in training
                skips[rank] = {(turn + offset) % timeline.passes for offset in range(count)}
            savings.append(timeline.saved(skips, self.history.lost_overlap))
            shares.append(timeline.skipped_share(skips))
        loader_wait = max((self.history.ranks[rank].loader_wait for rank in option), default=0.0)
        return fmean(savings) - loader_wait, fmean(shares)

    def _planned(self, rank: int, ready: Ready) -> list[int]:
        """Return the indexes of the backward passes that a slow rank skips in this iteration.

        The list is empty if no skips are planned for the rank, or its forward time shows that it has
        recovered.
        """
        if rank not in self._skips_per_iteration:
            return []
        # It has recovered if its forward time is nearer to a normal one than to its slow ones, as a ratio.
        halfway_factor = math.sqrt(self.history.ranks[rank].slowdown)
        if ready.forward * halfway_factor < min(self._forward_times(rank, ready.index)):
            return []
        return self.positions(self._skips_per_iteration[rank], range(self.history.passes))

    def _for_late_data(
        self, rank: int, arrival: Arrival, arrivals: Mapping[int, Arrival], chosen: set[int]
    ) -> list[int]:
        """Return the indexes of further backward passes that a rank skips to make up for late data.

        `chosen` has those that it already skips in this iteration. `arrival` is its message that it has
        reached a backward pass, and `arrivals` has those of all ranks that have reached that pass.
        """
        ready = arrival.ready
        timeline = self.history.timelines[0]
        skipping_workers = {self._worker(rank), *map(self._worker, self._skips_per_iteration)}
        if len(skipping_workers) > self.backups or ready.index >= timeline.passes:
            return []
        all_ranks = range(len(self.history.ranks))
        computing_ranks = [other for other in all_ranks if self._worker(other) not in skipping_workers]
        if any(other not in arrivals for other in computing_ranks):
            return []  # a rank that computes is even later
        if self._is_costly(rank, ready):
            return []

        others_end = max(self._end_of_backward(other, arrivals[other]) for other in computing_ranks)
        behind_seconds = self._end_of_backward(rank, arrival) - others_end
        extra_loading = ready.other - median(arrivals[other].ready.other for other in computing_ranks)
        delay = min(behind_seconds, extra_loading)

        # Once a collective has made the other ranks wait, no skip gives that time back.
        stage = timeline.forward_stage[ready.index]
        candidates = [
            index
            for index in range(ready.index, timeline.passes)
            if timeline.backward_stage[index] == stage and index not in chosen
        ]
        history = self.history.ranks[rank]
        avoidable = history.ratio * ready.forward - median(history.skip_seconds)
        return self._positions_that_pay(candidates, delay, avoidable)

    def _end_of_backward(self, rank: int, arrival: Arrival) -> float:
        """Predict when a rank will finish the backward pass that it has reached, on `arrival.at`'s clock."""
        return arrival.at + self.history.ranks[rank].ratio * arrival.ready.forward

    def _positions_that_pay(self, candidates: list[int], delay: float, avoidable: float) -> list[int]:
        """Choose which backward passes a rank skips to make up for being `delay` seconds late.

        `candidates` and the result are micro-batch indexes. Each skip saves the rank `avoidable` seconds, and
        is chosen only if it lowers the time per trained example.
        """
        if delay <= 0 or avoidable <= 0:
            return []
        passes = self.history.timelines[0].passes
        share_per_pass = 1 / (self.workers * passes)
        plain_seconds = median(self.history.plain_seconds)
        needed = math.ceil(delay / avoidable)
        picked: list[int] = []
        saved = 0.0
        for index in self.positions(min(len(candidates), needed), candidates):
            skips_last_pass = passes - 1 in (*picked, index)
            lost_overlap = self.history.lost_overlap if skips_last_pass else 0.0
            saved_with_this = min(delay, (len(picked) + 1) * avoidable - lost_overlap)
            if pays(saved_with_this - saved, plain_seconds, share_per_pass):
                picked.append(index)
                saved = saved_with_this
        return picked

    def _is_costly(self, rank: int, ready: Ready) -> bool:
        """Whether the rank's current batch has a clearly larger input or slower forward pass than usual."""
        sizes: list[int] = []
        for timeline in islice(self.history.timelines, WINDOW):
            for work in timeline.work:
                sizes += [pass_.done.size for pass_ in work.passes]
        usual_forward = median(self._forward_times(rank, ready.index))
        is_larger = ready.size > _COSTLY_SIZE * median(sizes)
        is_slower = ready.forward > _COSTLY_FORWARD * usual_forward + MIN_SECONDS
        return is_larger or is_slower

    def _forward_times(self, rank: int, index: int) -> list[float]:
        """Return a rank's forward times for micro-batch `index` in recent iterations.

        For a slow machine, only the iterations since it became slow are included.
        """
        history = self.history.ranks[rank]
        iterations = len(history.factors) if history.is_slow else WINDOW
        times = []
        for timeline in islice(self.history.timelines, iterations):
            passes = timeline.work[rank].passes
            nearest_index = min(index, len(passes) - 1)
            times.append(passes[nearest_index].done.forward)
        return times


class IterationTime(Policy):
    """The policy that lets a late rank skip a backward pass whenever that shortens the iteration.

    A rank that was slow in the last iteration asks the aggregator before each pass, and skips it if it would
    finish well after N other workers, where N is the number of workers minus the backup workers. This covers
    a slow rank that is on time only because it skipped the earlier micro-batches.
    """

    pushes = True

    def plan(self) -> None:
        """Make the last iteration's slow ranks ask before each backward pass whether to skip it."""
        full_seconds = [work.full_seconds for work in self.history.timelines[0].work]
        limit = self._latest_tolerated(self._by_worker(full_seconds))
        self.asking = {rank for rank, seconds in enumerate(full_seconds) if seconds > limit}

    def skips(self, rank: int, arrival: Arrival, arrivals: Mapping[int, Arrival]) -> bool:  # noqa: ARG002
        """Whether `rank` must skip its current backward pass to finish in time with the other workers."""
        ready = arrival.ready
        if not ready.waits:
            return False
        forward = ready.forward
        if last_report := self.history.ranks[rank].last:
            forward = min(forward, last_report.forward)  # this forward pass may have had a pause
        backward = self.history.backward_ratio(rank) * forward
        if not backward:
            return False

        previous = self.history.timelines[0]
        remaining = range(ready.index, max(previous.passes, ready.index + 1))
        skipped_pass_seconds = forward + previous.work[rank].passes[-1].done.other
        finish_if_all_skipped = arrival.at + (len(remaining) - 1) * skipped_pass_seconds

        rank_finishes = [
            _expected_finish(latest, work, ready.iteration, arrival.at)
            for latest, work in zip(self.latest, previous.work, strict=True)
        ]
        other_finishes = self._by_worker(rank_finishes)
        del other_finishes[self._worker(rank)]
        spare_seconds = self._latest_tolerated(other_finishes) - finish_if_all_skipped

        affordable_passes = max(0, math.floor(spare_seconds / backward))
        skip_count = max(0, len(remaining) - affordable_passes)
        return ready.index in self.positions(skip_count, remaining)

    def predict(self, timeline: Timeline) -> Skips:
        """Return, by rank, the backward passes that one backup worker would have let the slowest worker skip.

        They are as many as it needs to finish at about the same time as the second slowest.
        """
        worker_seconds = self._by_worker([work.full_seconds for work in timeline.work])
        second_slowest = sorted(worker_seconds)[-2]
        limit = second_slowest * (1 + TOLERANCE)
        skips: dict[int, list[int]] = {}
        for rank, work in enumerate(timeline.work):
            excess_seconds = work.full_seconds - limit
            for index, pass_ in enumerate(work.passes):
                if excess_seconds > 0:
                    skips.setdefault(rank, []).append(index)
                    excess_seconds -= pass_.avoidable
        return skips

    def _latest_tolerated(self, worker_times: list[float]) -> float:
        """Return the latest time at which a rank may finish without having to skip a backward pass.

        It is the N-th lowest of the workers' finishing times `worker_times`, in seconds, plus `TOLERANCE` of
        an iteration. N is the number of workers minus the backup workers.
        """
        required = self.workers - self.backups
        return sorted(worker_times)[required - 1] + self.part_of_iteration(TOLERANCE)

    def _by_worker(self, by_rank: list[float]) -> list[float]:
        """Return the time of each worker's slowest rank."""
        processes = self.history.processes
        return [max(by_rank[first : first + processes]) for first in range(0, len(by_rank), processes)]


def _expected_finish(latest: Arrival, before: Work, iteration: int, now: float) -> float:
    """Predict when a rank will finish `iteration` if it skips no backward pass, on the clock of `now`.

    `latest` is the last backward pass that it has reached. Its passes are assumed to take as long as in its
    previous iteration, `before`.
    """
    if latest.ready.iteration == iteration:
        index = latest.ready.index
        ready_at = latest.at
    else:  # at best, it reaches its first backward pass now
        index = 0
        ready_at = now
    count = len(before.passes)
    forward = sum(pass_.done.forward for pass_ in before.passes) / count
    backward = sum(pass_.backward for pass_ in before.passes) / count
    pass_seconds = before.passes[-1].done.other + forward + backward
    later_passes = max(0, count - 1 - index)
    return ready_at + backward + later_passes * pass_seconds
