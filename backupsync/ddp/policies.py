"""The two values of `aggregation.skipPolicy`, which choose the backward passes that a rank skips. Pure."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator
from itertools import islice
from statistics import fmean, median
from typing import ClassVar, Final, NamedTuple

from backupsync.analysis.waiting.time_per_example import MIN_SECONDS, pays
from backupsync.ddp.history import History
from backupsync.ddp.timeline import Skips, Timeline, Work
from backupsync.protocol.wire.ddp_messages import Ready

TOLERANCE: Final = 0.1
"""Under the policy IterationTime, the fraction of an iteration by which a rank may trail the N-th worker."""
_TOLERATED_EXCESS: Final = 0.25
"""The fraction of a pass by which a slow rank may trail the slowest, instead of skipping one more. It would
otherwise lose a whole pass's examples to save almost no time.
"""


class Arrival(NamedTuple):
    """A rank's message that it is ready for a backward pass, and the time at which it was received."""

    ready: Ready
    at: float


class Policy(ABC):
    """Chooses the passes to skip. `workers` is N + b. With b = 0, it predicts what one backup would do."""

    permits_unasked: ClassVar[bool] = False
    """Whether any late rank is sent a permission to skip, without having asked."""

    def __init__(self, history: History, workers: int) -> None:
        self.history = history
        self.workers = workers
        self.backups = 1
        self.asking: set[int] = set()
        """The slow ranks, which must ask before each backward pass whether to skip it."""
        self.latest = [Arrival(Ready(-1, 0, 0.0), 0.0)] * len(history.ranks)
        """By rank, the latest backward pass that it has reached, and when it did."""

    @abstractmethod
    def plan(self) -> None:
        """After an iteration, choose the ranks that must ask before each backward pass whether to skip it."""

    @abstractmethod
    def skips(self, rank: int, arrival: Arrival) -> bool:
        """Whether `rank` should skip the backward pass that it has just reached, and asks about."""

    @abstractmethod
    def predict(self, timeline: Timeline) -> Skips:
        """Return what one backup worker would have let the ranks skip in the iteration `timeline`."""

    def part_of_iteration(self, fraction: float) -> float:
        """Return `fraction` of the shortest recent iteration, as longer ones may include an evaluation."""
        return max(MIN_SECONDS, fraction * min(self.history.seconds, default=0.0))

    def positions(self, count: int, candidates: range | list[int]) -> list[int]:
        """Choose up to `count` of the positions `candidates` to skip; see `History.positions`."""
        return self.history.positions(count, candidates, self.backups / self.workers)

    def _worker(self, rank: int) -> int:
        return rank // self.history.processes


class Throughput(Policy):
    """The policy that skips a backward pass only if that lowers the time per trained example.

    It skips only for a slow machine. The skipped passes are planned before their iteration, and nothing that
    a rank reports about its current batch changes the plan, so they are a fair sample of the rank's data.
    """

    def __init__(self, history: History, workers: int) -> None:
        super().__init__(history, workers)
        self._planned: Skips = {}
        """For each slow rank, the backward passes that it is to skip in the current iteration."""

    def plan(self) -> None:
        """Choose the backward passes that each slow rank skips in the next iteration."""
        all_passes = range(self.history.passes)
        option = self._best_option()
        self._planned = {rank: self.positions(count, all_passes) for rank, count in option.items()}
        self.asking = set(option)

    def skips(self, rank: int, arrival: Arrival) -> bool:
        """Whether the plan has the backward pass that `rank` has reached."""
        return arrival.ready.index in self._planned.get(rank, ())

    def predict(self, timeline: Timeline) -> Skips:  # noqa: ARG002
        """Return, by rank, the backward passes that were planned for the iteration that has just ended."""
        return self._planned

    def _best_option(self) -> dict[int, int]:
        """Return how many passes each slow rank should skip, by replaying recent iterations.

        The latest is left out, because a loop that fetches ahead, as Accelerate's does, has loaded the next
        batch in it.
        """
        history = self.history
        slow_ranks = [rank for rank, rank_history in enumerate(history.ranks) if rank_history.is_slow]
        if not slow_ranks:
            return {}
        slow_ranks.sort(key=lambda rank: -history.ranks[rank].slowdown)
        slow_iterations = len(history.ranks[slow_ranks[0]].factors)
        window = list(islice(history.timelines, 1, slow_iterations))
        plain_seconds = median(list(history.plain_seconds)[-slow_iterations:-1])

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
        """Yield each number of skips for the slowest rank, with those that the others need to keep up."""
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
        """Return the mean seconds saved and the mean share left out, had `window` skipped by `option`."""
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


class IterationTime(Policy):
    """The policy that lets a late rank skip a backward pass whenever that shortens the iteration.

    A rank that was slow in the last iteration asks before each pass, and skips it if it would finish well
    after N other workers. This covers a slow rank that is on time only because it skipped earlier passes.
    """

    permits_unasked = True

    def plan(self) -> None:
        """Make the last iteration's slow ranks ask before each backward pass whether to skip it."""
        full_seconds = [work.full_seconds for work in self.history.timelines[0].work]
        limit = self._latest_tolerated(self._by_worker(full_seconds))
        self.asking = {rank for rank, seconds in enumerate(full_seconds) if seconds > limit}

    def skips(self, rank: int, arrival: Arrival) -> bool:
        """Whether `rank` must skip its current backward pass to finish in time with the other workers."""
        ready = arrival.ready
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
        """Return the skips with which the slowest worker would have kept up with the second slowest."""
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
        required = self.workers - self.backups
        return sorted(worker_times)[required - 1] + self.part_of_iteration(TOLERANCE)

    def _by_worker(self, by_rank: list[float]) -> list[float]:
        processes = self.history.processes
        return [max(by_rank[first : first + processes]) for first in range(0, len(by_rank), processes)]


def _expected_finish(latest: Arrival, before: Work, iteration: int, now: float) -> float:
    """Predict when a rank finishes `iteration` without a skip, if its passes take as long as `before`."""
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
