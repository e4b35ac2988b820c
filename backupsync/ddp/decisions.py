"""Follows the passes of a DDP job, and lets at most b workers skip each. Pure: the time is an argument.

A rank sends `Ready` before each backward pass, and `Done` after it. It gets a permission to skip in one of
two ways: it asks, because its `Pace` tells it to (`on_ready`), or the permission is sent to it because it is
late (`expire`). Once all ranks have reported an iteration (`on_done`), the history learns from it, and the
policy plans the next one.
"""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from statistics import median
from typing import Final, NamedTuple

from backupsync.ddp.history import History
from backupsync.ddp.policies import TOLERANCE, Arrival, IterationTime, Policy, Throughput
from backupsync.ddp.timeline import Skips, Timeline, Work
from backupsync.protocol.wire.ddp_messages import Decision, Done, Pace, Ready
from backupsync.spec import SkipPolicy

WARM_UP: Final = 2
"""The iterations after a start in which nothing is skipped, while the ranks' times are measured."""
_GRACE: Final = 0.05
"""Under the policy IterationTime, the shortest wait for a late worker, as a fraction of an iteration."""
_MAX_GRACE: Final = 2 * TOLERANCE
"""The longest such wait, so that a late worker among the first N cannot keep a later one from skipping."""
_MAX_OPEN: Final = 4096
"""The most passes that are remembered for unfinished iterations, which bounds the aggregator's memory."""


class Update(NamedTuple):
    """The times and the skipped backward passes of one DDP iteration that all ranks have reported."""

    iteration: int
    seconds: float
    saved_seconds: float
    """The estimated saving of this iteration's skips. With b = 0, that of one backup worker."""
    timeline: Timeline
    skips: Skips
    """With b = 0, the passes that would have been skipped with one backup worker."""
    costs: list[list[float]]
    """By rank, the forward and backward seconds of each micro-batch, scaled to a machine that is not slow."""

    @property
    def skipped_costs(self) -> list[float]:
        """The seconds that each skipped micro-batch would take, forward and backward, on a normal machine."""
        return [self.costs[rank][index] for rank, indexes in self.skips.items() for index in indexes]


@dataclass
class _OpenPass:
    arrived: set[int] = field(default_factory=set)
    ready_ranks: Counter[int] = field(default_factory=Counter)
    workers_ready_at: list[float] = field(default_factory=list)
    """The times at which workers had all their ranks ready for this backward pass, earliest first."""
    permitted: set[int] = field(default_factory=set)
    """The workers, at most b, that have been allowed to skip this pass."""


class Decider:
    """Decides which ranks of a DDP job may skip each backward pass.

    The job has `workers` (N + b) workers with `processes` ranks each. At most `backups` (b) workers may skip
    the same pass, and `policy` chooses them. A restart of the ranks needs a new instance.
    """

    def __init__(
        self, workers: int, backups: int, processes: int = 1, policy: SkipPolicy = SkipPolicy.THROUGHPUT
    ) -> None:
        self.workers = workers
        self.backups = backups
        self.processes = processes
        self.history = History(workers * processes, processes)
        self.policy: Policy
        if policy is SkipPolicy.THROUGHPUT:
            self.policy = Throughput(self.history, workers)
        else:
            self.policy = IterationTime(self.history, workers)
        self.unequal_passes = False
        """Whether ranks have had different numbers of passes in one iteration, which ends all skipping."""
        self.unequal_datasets = False
        """Whether the samplers divided datasets of different lengths, so that no rank may skip."""
        self._passes: dict[tuple[int, int], _OpenPass] = {}
        """The passes of unfinished iterations, by iteration and position."""
        self._deadlines: dict[tuple[int, int], float] = {}
        """Under the policy IterationTime, from when the ranks that have not reached a pass may skip it."""
        self._work: defaultdict[tuple[int, int], Work] = defaultdict(Work)
        """The forward and backward passes that the ranks have reported, by (iteration, rank)."""
        self._finished_ranks: defaultdict[int, set[int]] = defaultdict(set)
        self._last_iteration: int | None = None
        self._last_ended_at = 0.0

    @property
    def due(self) -> float | None:
        """When `expire` must next be called, on the clock of the `now` arguments."""
        return min(self._deadlines.values(), default=None)

    @property
    def _is_deciding(self) -> bool:
        is_unequal = self.unequal_passes or self.unequal_datasets
        return self.workers > 1 and len(self.history.seconds) >= WARM_UP and not is_unequal

    def pace(self, rank: int) -> Pace:
        """Return the message that tells `rank` whether to ask for a skip before each backward pass."""
        may_skip = self._is_deciding and bool(self.backups)
        return Pace(slow=may_skip and rank in self.policy.asking, has_backups=may_skip)

    def on_ready(self, rank: int, ready: Ready, now: float) -> Decision | None:
        """Record that a rank has reached a backward pass, and return the answer if it waits for one."""
        key = (ready.iteration, ready.index)
        worker = rank // self.processes
        arrival = Arrival(ready, now)
        open_pass = self._passes.setdefault(key, _OpenPass())
        if len(self._passes) > _MAX_OPEN:
            oldest_iteration, _ = min(self._passes)
            self._forget(oldest_iteration)
        if rank not in open_pass.arrived:
            self.policy.latest[rank] = arrival
            open_pass.arrived.add(rank)
            open_pass.ready_ranks[worker] += 1
            if open_pass.ready_ranks[worker] == self.processes and self.policy.permits_unasked:
                self._on_worker_ready(key, open_pass, now)

        if not ready.waits:
            return None
        should_skip = self._is_deciding and self.policy.skips(rank, arrival)
        return Decision(ready.iteration, ready.index, skip=should_skip and self._permit(open_pass, worker))

    def expire(self, now: float) -> list[tuple[int, Decision]]:
        """Let the late ranks of at most b workers skip, and return the (rank, decision) pairs to send."""
        permissions = []
        expired = [key for key, deadline in self._deadlines.items() if deadline <= now]
        for iteration, index in expired:
            del self._deadlines[iteration, index]
            if not self._is_deciding or not self.policy.positions(1, [index]):
                continue
            open_pass = self._passes[iteration, index]
            accumulates = self.history.passes > 1
            for rank in range(len(self.history.ranks)):
                if rank in open_pass.arrived:
                    continue
                if accumulates and rank in self.policy.asking:
                    continue  # when it asks, the policy chooses among all its passes
                if self._permit(open_pass, rank // self.processes):
                    permissions.append((rank, Decision(iteration, index, skip=True)))
        return permissions

    def on_done(self, rank: int, done: Done, now: float) -> Update | None:
        """Record a finished pass, and return the iteration's summary once all ranks have ended it."""
        passes = self._work[done.iteration, rank].passes
        passes.append(self.history.add_pass(rank, done))
        del passes[:-_MAX_OPEN]
        if done.last:
            self._finished_ranks[done.iteration].add(rank)
        if len(self._finished_ranks[done.iteration]) < len(self.history.ranks):
            return None
        return self._complete(done.iteration, now)

    def _on_worker_ready(self, key: tuple[int, int], open_pass: _OpenPass, now: float) -> None:
        """Record that one more worker has reached a pass. The N-th sets the deadline for the others."""
        open_pass.workers_ready_at.append(now)
        ready_workers = len(open_pass.workers_ready_at)
        if ready_workers == self.workers:
            self._deadlines.pop(key, None)
        elif ready_workers == self.workers - self.backups and key in self._passes:
            # Where the first N are far apart, one more such gap is no sign of a slow worker.
            spread_seconds = now - median(open_pass.workers_ready_at)
            shortest = self.policy.part_of_iteration(_GRACE)
            longest = self.policy.part_of_iteration(_MAX_GRACE)
            self._deadlines[key] = now + max(shortest, min(spread_seconds, longest))

    def _permit(self, open_pass: _OpenPass, worker: int) -> bool:
        if len(open_pass.permitted) < self.backups:
            open_pass.permitted.add(worker)
        return worker in open_pass.permitted

    def _complete(self, iteration: int, now: float) -> Update:
        work = [self._work[iteration, rank] for rank in range(len(self.history.ranks))]
        timeline = Timeline(work)
        last_indexes = {rank_work.passes[-1].done.index for rank_work in work}
        if len(last_indexes) > 1:
            self.unequal_passes = True
        dataset_lengths = {rank_work.passes[-1].done.dataset_length for rank_work in work}
        self.unequal_datasets = len(dataset_lengths - {0}) > 1

        skips = _reported_skips(work)
        if self._last_iteration == iteration - 1:
            seconds = now - self._last_ended_at
        else:  # its start was not seen
            seconds = timeline.seconds - timeline.saved(skips)

        should_predict = self._is_deciding and not self.backups  # this iteration may end the warm-up
        saved_seconds = self.history.add_iteration(timeline, skips, seconds)
        if should_predict:
            skips = self._predicted_skips(timeline)
            saved_seconds = timeline.saved(skips)
        if all(rank_work.is_whole for rank_work in work):
            self.history.add_weights(timeline.passes, skips)

        if self._is_deciding:
            self.policy.backups = max(1, self.backups)
            self.policy.plan()
        self._last_iteration = iteration
        self._last_ended_at = now
        self._forget(iteration)
        return Update(iteration, seconds, saved_seconds, timeline, skips, self._costs(work))

    def _predicted_skips(self, timeline: Timeline) -> Skips:
        skips = {}
        for rank, chosen in self.policy.predict(timeline).items():
            passes = timeline.work[rank].passes
            skips[rank] = [index for index, pass_ in enumerate(passes) if index in chosen and pass_.avoidable]
        return skips

    def _costs(self, work: list[Work]) -> list[list[float]]:
        costs = []
        for rank_work, history in zip(work, self.history.ranks, strict=True):
            seconds = [pass_.done.forward + pass_.backward for pass_ in rank_work.passes]
            costs.append([pass_seconds / history.slowdown for pass_seconds in seconds])
        return costs

    def _forget(self, iteration: int) -> None:
        for table in (self._passes, self._deadlines, self._work):
            old_keys = [key for key in table if key[0] <= iteration]
            for key in old_keys:
                del table[key]
        old_iterations = [number for number in self._finished_ranks if number <= iteration]
        for number in old_iterations:
            del self._finished_ranks[number]


def _reported_skips(work: list[Work]) -> Skips:
    skips = {}
    for rank, rank_work in enumerate(work):
        indexes = [index for index, pass_ in enumerate(rank_work.passes) if pass_.done.skipped]
        if indexes:
            skips[rank] = indexes
    return skips
