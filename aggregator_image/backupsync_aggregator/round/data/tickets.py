"""Allocates tickets, the mini-batch indices, and requeues those that were not applied.

A ticket determines a mini-batch and every random number used to compute it. New tickets increase strictly,
and no ticket can be accepted twice. Requeued tickets are assigned first, so that all data is covered.
"""

import bisect
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, NamedTuple

from backupsync.spec.stragglers import FULL_BATCH_SHARE
from backupsync.spec.training import PREFETCH_FACTOR

_ANY_RANK: Final = -1
"""For a new ticket that is for no worker in particular, so that it gets the full batch size."""


def runs_to_the_end(seed: int, ticket: int) -> bool:
    """Whether a worker must finish the mini-batch `ticket` even if it is late, so that its step is timed.

    This picks a pseudo-random sample of the mini-batches from the seed and the index alone. Their step times
    are therefore unbiased, while other slow steps are cut short.
    """
    return blake2b(b"to-the-end:%d:%d" % (seed, ticket), digest_size=1).digest()[0] % FULL_BATCH_SHARE == 0


def count_read_ahead(loader_processes: int) -> int:
    """Return how many of its next tickets are reserved for a worker, so that it can prefetch them."""
    return max(1, PREFETCH_FACTOR * loader_processes)


class GivenUp(NamedTuple):
    """The mini-batches that were left out, by cause: never applied, and not assigned again."""

    skipped: tuple[int, ...] = ()
    """The tickets that no worker could finish within `maxRequeues` retries, or that were malformed."""
    not_finite: tuple[int, ...] = ()
    declined: tuple[int, ...] = ()


class TicketAllocator:
    """Hands out a job's tickets in order, and queues those to be assigned again.

    It hands out a ticket again only after that was given back or requeued. The caller must therefore report
    each ticket that yields no accepted gradient, or its mini-batch is never trained on.
    """

    def __init__(self, first: int, returned: Iterable[int], max_requeues: int, *, requeues: bool) -> None:
        self.next = first
        """The lowest ticket that was never assigned."""
        self.offset = 0
        """With `minBatchSize`, how many examples of `next` were already handed out in smaller tickets."""
        self.per_epoch: int | None = None
        self.limit: int | None = None
        """The job's total mini-batches, if it has `epochs` of a known length. For a stream with `examples`,
        it rises as needed."""
        self.requeues = requeues
        self._returned = sorted(returned)
        self._max_requeues = max_requeues
        self._failure_counts: dict[int, int] = {}
        """For each ticket, how often a worker was lost while computing it, or could not read it."""
        self._tried_ranks: dict[int, set[int]] = {}
        """For each requeued mini-batch, the ranks that were late with it or could not read it."""
        self.drops: dict[int, int] = {}
        """How often each requeued ticket was late, not counting the workers that are always late."""
        self.has_run_out = False
        """Whether a worker has ever found no ticket left. From then on, none is reserved."""

    @property
    def returned(self) -> tuple[int, ...]:
        """The indices of the mini-batches that wait to be assigned again, in ascending order."""
        return tuple(self._returned)

    @property
    def available(self) -> bool:
        """Whether a mini-batch is left to hand out, either requeued or new."""
        return bool(self._returned) or self.has_new

    @property
    def has_new(self) -> bool:
        """Whether a mini-batch is left that was never assigned."""
        return self.limit is None or self.next < self.limit

    def index(self, ticket: int) -> int:
        """Return the ticket's position in the data, counted in full mini-batches."""
        return ticket

    def count_finished(self, unfinished: Iterable[int]) -> float:
        """Return how many full mini-batches were assigned, and are not among the `unfinished` tickets."""
        return self.next - len(list(unfinished))

    def available_before(self, end: int | None) -> bool:
        """Whether a ticket is left for a worker whose data ends before `end`, if it has ended at all."""
        if end is None:
            return self.available
        return bool(self._returned) and self._returned[0] < end

    def restart(self, first: int, returned: Iterable[int]) -> None:
        """Continue at the ticket `first`, with only `returned` requeued, and forget all failures."""
        self.next = first
        self.offset = 0
        self._returned = sorted(returned)
        self._failure_counts = {}
        self._tried_ranks = {}
        self.drops = {}

    def end_at(self, limit: int) -> None:
        """Set the job's total number of mini-batches, and discard the requeued ones beyond it."""
        self.limit = limit
        self._returned = [ticket for ticket in self._returned if self.index(ticket) < limit]

    def take(self, rank: int, end: int | None = None) -> int | None:
        """Hand out the lowest requeued ticket that suits `rank`, or else a new one, if any is left.

        If the worker's data ends before `end`, only requeued tickets below that are handed out. A rank gets a
        ticket that it was late with only if nothing else is left: it would be late again.
        """
        for place, ticket in enumerate(self._returned):
            if end is not None and ticket >= end:
                break
            if self._suits(ticket, rank):
                return self._returned.pop(place)
        if end is None and self.has_new:
            return self._create(rank)
        if self.available_before(end):
            return self._returned.pop(0)
        self.has_run_out = self.has_run_out or end is None
        return None

    def take_lowest(self, end: int | None = None) -> int | None:
        """Hand out the lowest available ticket. With `end`, it must be a requeued one below that."""
        if self._returned and (end is None or self._returned[0] < end):
            return self._returned.pop(0)
        return self._create(_ANY_RANK) if end is None and self.has_new else None

    def take_exactly(self, ticket: int) -> int:
        """Hand out a particular mini-batch index, which must be requeued or the next new one."""
        if ticket == self.next:
            return self._create(_ANY_RANK)
        self._returned.remove(ticket)
        return ticket

    def has_tried(self, ticket: int, rank: int) -> bool:
        """Whether the rank was late with the requeued mini-batch `ticket`, or could not read it."""
        return rank in self._tried_ranks.get(ticket, ())

    def _suits(self, ticket: int, rank: int) -> bool:
        return not self.has_tried(ticket, rank)

    def _create(self, rank: int) -> int:  # noqa: ARG002
        self.next += 1
        return self.next - 1

    def reserve(self, rank: int, others: Iterable[int]) -> list[int]:
        """Hand out a ticket in advance for each of `others`, so that `rank` can prefetch them.

        Return fewer at the end of the data. Each of `others` says how many earlier tickets are left for other
        workers, so that mini-batches are applied in order.
        """
        reserved: list[int] = []
        left_for_others: list[int] = []
        for count in () if self.has_run_out else others:
            while self.available:
                ticket = self.take(rank)
                assert ticket is not None
                if len(left_for_others) >= count:
                    reserved.append(ticket)
                    break
                left_for_others.append(ticket)
        for ticket in left_for_others:
            self.give_back(ticket)
        return reserved

    def give_back(self, ticket: int) -> None:
        """Requeue an unfinished mini-batch, unless it lies beyond the job's last one."""
        if self.limit is None or self.index(ticket) < self.limit:
            bisect.insort(self._returned, ticket)

    def record_failure(self, ticket: int, *, requeued: bool) -> bool:
        """Requeue a lost worker's ticket, unless it is `requeued`; return False if it is left out instead.

        That happens after more than `maxRequeues` lost workers, so that a mini-batch that crashes its worker
        cannot crash all of them.
        """
        if self.count_failure(ticket) <= self._max_requeues:
            if not requeued:
                self.give_back(ticket)
            return True
        if requeued and ticket not in self._returned:
            return True  # already reassigned or applied
        if requeued:
            self._returned.remove(ticket)
        self.done(ticket)
        return False

    def count_failure(self, ticket: int) -> int:
        """Count a failure of `ticket`, and return how often it has now failed."""
        self._failure_counts[ticket] = self._failure_counts.get(ticket, 0) + 1
        return self._failure_counts[ticket]

    def is_last_try(self, ticket: int) -> bool:
        """Whether the mini-batch `ticket` is skipped if one more worker is lost or fails with it."""
        return self._failure_counts.get(ticket, 0) >= self._max_requeues

    def unreadable(self, ticket: int, rank: int, ranks: int, *, requeued: bool) -> bool:
        """Like `record_failure`, for a ticket that `rank`, one of `ranks` live ones, could not read.

        The other ranks try it first, and then any rank, so that the user is warned soon.
        """
        tried = self._tried_ranks.setdefault(ticket, set())
        tried.add(rank)
        if len(tried) >= ranks:
            tried.clear()
        return self.record_failure(ticket, requeued=requeued)

    def requeue(self, ticket: int, rank: int, ranks: int = 0, *, by_slow_worker: bool = False) -> None:
        """Requeue a ticket that `rank` was late with, so that other ranks get it first.

        `ranks` is the number of live ranks, or 0 if unknown. A worker that is always late (`by_slow_worker`)
        does not raise the ticket's count in `drops`.
        """
        late = self._tried_ranks.get(ticket, set()) | {rank}
        # A costly mini-batch is late on every rank, and must not wait for the end of the data.
        was_late_everywhere = 0 < ranks <= len(late)
        self._tried_ranks[ticket] = {rank} if was_late_everywhere else late
        self.drops.setdefault(ticket, 0)
        if not by_slow_worker:
            self.drops[ticket] += 1
        self.give_back(ticket)

    def done(self, ticket: int) -> None:
        """Forget the failures and drops of a mini-batch that will not be assigned again."""
        self._failure_counts.pop(ticket, None)
        self._tried_ranks.pop(ticket, None)
        self.drops.pop(ticket, None)
