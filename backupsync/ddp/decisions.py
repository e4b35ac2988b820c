"""Decides which ranks of a DDP job may skip a backward pass. Pure: the time is an argument.

There are two rules, and together they give permission to at most b workers per pass:

- A rank that is not ready for the pass shortly after N workers are may skip it.
- A rank that was slow in the last iteration asks, and may skip if it would finish well after N other workers.
  This covers a slow rank that is on time only because it skipped the earlier micro-batches.
"""

from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median
from typing import Final, NamedTuple

from backupsync.wire.ddp_messages import Decision, Done, Ready

WARM_UP: Final = 2
"""Iterations in which nothing is skipped, while their times are measured."""
_GRACE: Final = 0.05
"""The share of an iteration by which a rank may be late for a backward pass."""
_TOLERANCE: Final = 0.1
"""The share of an iteration by which a rank may finish late."""
_MIN_SECONDS: Final = 0.005
"""A smaller delay is scheduling noise."""
_RECHECK: Final = 20
"""Skipped passes after which a rank that was only slow in backward computes one, as it may have recovered."""
_MAX_OPEN: Final = 4096
"""Passes that are remembered while an iteration stays incomplete."""


@dataclass
class Work:
    """What one rank did in one iteration."""

    passes: deque[Done] = field(default_factory=lambda: deque(maxlen=_MAX_OPEN))
    seconds: float = 0.0
    """Its time without the waits for other ranks."""
    avoided: float = 0.0
    """The estimated time that its skipped passes would have added."""

    @property
    def full_seconds(self) -> float:
        """Its time if it had skipped nothing."""
        return self.seconds + self.avoided

    @property
    def least_seconds(self) -> float:
        """Its time if it had skipped all that it can."""
        return self.seconds - sum(one.backward for one in self.passes if one.skippable)


class Update(NamedTuple):
    """An iteration that all ranks have reported."""

    iteration: int
    seconds: float
    saved_seconds: float
    """The estimated time saved or, without backup workers, the time that one would have saved."""
    work: list[Work]
    """By rank."""


@dataclass
class _Rank:
    """A rank's recent times."""

    last: Done | None = None
    ratios: deque[float] = field(default_factory=lambda: deque(maxlen=3))
    """Backward time over forward time, in passes that it computed."""
    skipped_in_a_row: int = 0
    ready: tuple[int, int, float] = (-1, 0, 0.0)
    """Iteration, index and time of its latest `Ready`."""

    @property
    def ratio(self) -> float:
        return median(self.ratios or [0.0])

    def steady(self, forward: float) -> float:
        """Return a forward time without a one-off pause, which says nothing about the backward pass."""
        return min(forward, self.last.forward) if self.last else forward


@dataclass
class _Pass:
    ready: defaultdict[int, set[int]] = field(default_factory=lambda: defaultdict(set))
    """The ready ranks of each worker."""
    arrivals: list[float] = field(default_factory=list)
    """When each worker had all its ranks ready."""
    permitted: set[int] = field(default_factory=set)
    """The workers that may skip."""


class Decider:
    """The decisions for one start of `workers` (N + b) workers with `processes` ranks each."""

    def __init__(self, workers: int, backups: int, processes: int = 1) -> None:
        self.workers, self.backups, self.processes = workers, backups, processes
        self.slow: set[int] = set()
        """The ranks that should ask before each backward pass."""
        self._ranks = [_Rank() for _ in range(workers * processes)]
        self._passes: dict[tuple[int, int], _Pass] = {}
        self._deadlines: dict[tuple[int, int], float] = {}
        self._work: defaultdict[tuple[int, int], Work] = defaultdict(Work)
        """By iteration and rank."""
        self._finished: defaultdict[int, set[int]] = defaultdict(set)
        self._previous: Update | None = None
        self._ended = 0.0
        self._seconds: deque[float] = deque(maxlen=5)

    @property
    def due(self) -> float | None:
        """When `expire` must be called next."""
        return min(self._deadlines.values(), default=None)

    def on_ready(self, rank: int, ready: Ready, now: float) -> Decision | None:
        """Note that a rank is ready for a backward pass, and return the answer if it waits for one."""
        key, worker = (ready.iteration, ready.index), rank // self.processes
        one = self._passes.setdefault(key, _Pass())
        if len(self._passes) > _MAX_OPEN:
            self._forget(min(self._passes)[0])
        if rank not in one.ready[worker]:
            self._ranks[rank].ready = (*key, now)
            one.ready[worker].add(rank)
            if len(one.ready[worker]) == self.processes:
                self._arrive(key, one, now)
        if not ready.waits:
            return None
        return Decision(*key, skip=self._would_be_late(rank, ready, now) and self._permit(one, worker))

    def expire(self, now: float) -> list[tuple[int, Decision]]:
        """Return the permissions, by rank, for the ranks that are late by now."""
        permissions = []
        for key in [key for key, deadline in self._deadlines.items() if deadline <= now]:
            del self._deadlines[key]
            one = self._passes[key]
            for rank in range(len(self._ranks)):
                worker = rank // self.processes
                if rank not in one.ready[worker] and self._permit(one, worker):
                    permissions.append((rank, Decision(*key, skip=True)))
        return permissions

    def on_done(self, rank: int, done: Done, now: float) -> Update | None:
        """Note a rank's pass, and return the iteration if this report completes it."""
        times, work = self._ranks[rank], self._work[done.iteration, rank]
        work.passes.append(done)
        work.seconds += done.other + done.forward + done.backward
        if done.skipped:
            work.avoided += max(0.0, times.ratio * times.steady(done.forward) - done.backward)
        elif times.last is not None and done.forward:  # a first pass includes one-off setup
            if times.skipped_in_a_row >= _RECHECK:
                times.ratios.clear()
            times.ratios.append(done.backward / done.forward)
        times.last, times.skipped_in_a_row = done, times.skipped_in_a_row + 1 if done.skipped else 0
        if done.last:
            self._finished[done.iteration].add(rank)
        complete = len(self._finished[done.iteration]) == len(self._ranks)
        return self._complete(done.iteration, now) if complete else None

    def _arrive(self, key: tuple[int, int], one: _Pass, now: float) -> None:
        one.arrivals.append(now)
        if len(one.arrivals) == self.workers:
            self._deadlines.pop(key, None)
        elif len(one.arrivals) == self.workers - self.backups and key in self._passes:
            # Where the first N are far apart, one more such gap is no sign of a slow worker.
            spread = now - median(one.arrivals)
            self._deadlines[key] = now + max(self._share(_GRACE), min(spread, self._share(2 * _TOLERANCE)))

    def _permit(self, one: _Pass, worker: int) -> bool:
        if len(self._seconds) >= WARM_UP and len(one.permitted) < self.backups:
            one.permitted.add(worker)
        return worker in one.permitted

    def _would_be_late(self, rank: int, ready: Ready, now: float) -> bool:
        """Whether the rank would delay the iteration by computing this pass, even if it skips the rest."""
        if self._previous is None or not self.backups:
            return False
        times, passes = self._ranks[rank], self._previous.work[rank].passes
        recheck = times.skipped_in_a_row >= _RECHECK
        ratio = min(times.ratio, median(r.ratio for r in self._ranks)) if recheck else times.ratio
        forward = times.steady(ready.forward)
        finish = now + ratio * forward + max(0, len(passes) - 1 - ready.index) * (forward + passes[-1].other)
        others = self._by_worker(
            _expected_finish(other, work, ready.iteration, now)
            for other, work in zip(self._ranks, self._previous.work, strict=True)
        )
        del others[rank // self.processes]
        return finish > sorted(others)[self.workers - self.backups - 1] + self._share(_TOLERANCE)

    def _complete(self, iteration: int, now: float) -> Update:
        work = [self._work[iteration, rank] for rank in range(len(self._ranks))]
        full, taken = self._by_worker(w.full_seconds for w in work), max(w.seconds for w in work)
        follows = self._previous is not None and self._previous.iteration == iteration - 1
        seconds = now - self._ended if follows else taken
        saved = max(full) - taken if self.backups else self._potential(work, full)
        self._seconds.append(seconds)
        limit = sorted(full)[self.workers - self.backups - 1] + self._share(_TOLERANCE)
        self.slow = {rank for rank, one in enumerate(work) if one.full_seconds > limit}
        self._previous, self._ended = Update(iteration, seconds, saved, work), now
        self._forget(iteration)
        return self._previous

    def _potential(self, work: list[Work], full: list[float]) -> float:
        """Return the time that the slowest worker would have saved by skipping."""
        if self.workers < 2 or len(self._seconds) < WARM_UP:
            return 0.0
        second, slowest = sorted(full)[-2:]
        if slowest <= second + self._share(_TOLERANCE):
            return 0.0
        return slowest - max(second, *(one.least_seconds for one in work))

    def _forget(self, iteration: int) -> None:
        for known in (self._passes, self._deadlines, self._work):
            for key in [key for key in known if key[0] <= iteration]:
                del known[key]
        for number in [number for number in self._finished if number <= iteration]:
            del self._finished[number]

    def _share(self, share: float) -> float:
        """Return a share of an iteration; of the shortest recent one, as others may include an evaluation."""
        return max(_MIN_SECONDS, share * min(self._seconds, default=0.0))

    def _by_worker(self, by_rank: Iterable[float]) -> list[float]:
        values = list(by_rank)
        return [max(values[at : at + self.processes]) for at in range(0, len(values), self.processes)]


def _expected_finish(times: _Rank, before: Work, iteration: int, now: float) -> float:
    """Return when a rank will have computed all passes of the iteration, if they take as long as `before`."""
    index, at = times.ready[1:] if times.ready[0] == iteration else (0, now)
    count = len(before.passes)
    forward = sum(one.forward for one in before.passes) / count
    backward = (sum(one.backward for one in before.passes) + before.avoided) / count
    return at + backward + max(0, count - 1 - index) * (before.passes[-1].other + forward + backward)
