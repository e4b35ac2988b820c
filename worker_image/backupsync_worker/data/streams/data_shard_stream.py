"""The worker's side of a sharded stream: which mini-batch a ticket reads, and what the job is told."""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Final

from msgspec import UNSET, structs

from backupsync import reasons
from backupsync.protocol.wire.messages import (
    Assign,
    DataShard,
    DataShardBatch,
    DataShardBatchRead,
    DataShardReads,
    DataShardRestored,
    Ending,
    Mobility,
    StreamStart,
    StreamState,
)
from backupsync_worker.data.fingerprints import fingerprint
from backupsync_worker.data.streams.data_shard_readers import DataShardReaders
from backupsync_worker.data.streams.stream_progress import JobLink, StreamMessage, StreamProgress
from backupsync_worker.data.streams.stream_reader import StartComparison

_TICKETS_AHEAD: Final = 2
"""The mini-batches that a worker has but has not trained on. A replacement's estimate goes back by these."""
_REMEMBERED_TICKETS: Final = 4
"""For how many gradients a worker remembers the mini-batches, to read them again if those are not applied."""
_STATE_REMEDY: Final = (
    "if every example matters, give the data shard state_dict() and load_state_dict(), or remove the "
    "dataset's shard() method"
)
APPROXIMATE_RESUME: Final = (
    reasons.SHARE_TAKEN_OVER,
    "a worker that continues for another has no state of its data shard, so it reads that again from its "
    "start; some examples are repeated or skipped if the order differs, or if the position is an estimate",
    _STATE_REMEDY,
)
_NO_SAVED_STATE: Final = (
    reasons.SHARE_TAKEN_OVER,
    "the job has no saved state of a data shard, because the number of workers has changed or none has been "
    "saved yet, so a worker reads it again from its start; some examples are repeated or skipped if the "
    "order differs, or if the position is an estimate",
    "if every example matters, keep the number of workers, or remove the dataset's shard() method",
)
_NOT_REWOUND: Final = (
    reasons.SHARE_TAKEN_OVER,
    "the job has returned to a checkpoint that does not say how far each data shard was read, so the "
    "examples that were trained on since then are skipped",
    _STATE_REMEDY,
)


class DataShardPosition:
    """Chooses the next mini-batch of a worker's own data shard, when the aggregator does not name it."""

    def __init__(self, total: int, *, unread: bool = False) -> None:
        """`unread` means that no worker had the data shard before, so reading starts at its beginning."""
        self.has_begun = False
        self._total = total
        self._next: int | None = 0 if unread else None
        self._repeats: list[int] = []
        self._numbers_of_ticket: dict[int, list[int]] = {}

    @property
    def is_estimated(self) -> bool:
        """Whether an earlier worker's position is unknown, and the first read must estimate it."""
        return self._next is None

    @property
    def next_number(self) -> int:
        """The index, within the data shard, of the mini-batch that the worker reads next."""
        return self._repeats[0] if self._repeats else self._next or 0

    def continue_at(self, number: int) -> None:
        """Move to mini-batch `number` of the data shard, the first that the job has not trained on."""
        self._next = number
        self._repeats = []
        self._numbers_of_ticket = {}

    def take(self, ticket: int, *, continues: bool = False) -> tuple[int, int]:
        """Return the mini-batch of `ticket`, and the next. With `continues`, it is not the ticket's first."""
        self.has_begun = True
        if self._next is None:
            # A replacement can only estimate its predecessor's position.
            self._next = max(0, ticket // self._total - _TICKETS_AHEAD)
        if self._repeats:
            number = self._repeats.pop(0)
        else:
            number = self._next
            self._next += 1
        if continues:
            self._numbers_of_ticket.setdefault(ticket, []).append(number)
        else:
            earlier = list(self._numbers_of_ticket.items())[-(_REMEMBERED_TICKETS - 1) :]
            self._numbers_of_ticket = dict(earlier)
            self._numbers_of_ticket[ticket] = [number]
        return number, self.next_number

    def lost(self, tickets: Iterable[int]) -> None:
        """Queue the mini-batches of these tickets to be read again, as their gradients were not applied."""
        for ticket in tickets:
            self._repeats += self._numbers_of_ticket.pop(ticket, ())


class DataShardStream:
    """Maps each of a worker's tickets to a position in a data shard.

    The aggregator normally names both. Where it does not, the worker reads its own data shard and counts the
    mini-batches itself: in a script that has passed its dataset to BackupSync late or has switched to another
    dataset. The readers of the data shards may be in a loader process.
    """

    def __init__(
        self,
        dataset: Any,
        readers: DataShardReaders,
        own: DataShard,
        position: DataShardPosition,
        mobility: Mobility,
        submit: Callable[[Any], "Future[Any]"],
        link: JobLink,
    ) -> None:
        self._dataset = dataset
        self._fingerprint = fingerprint(dataset)
        self._readers = readers
        self._own = own
        self._position = position
        self.mobility = mobility
        """Either "movable", or why this worker cannot take over the data shards of others."""
        self._submit = submit
        self._link = link
        self._batching = readers.reader(own).batching
        self._uses_state = readers.reader(own).uses_state
        self._progress: dict[DataShard, StreamProgress] = {}
        self._held: tuple[DataShard, ...] = (own,)
        self._current = own  # that of the mini-batch that was requested last
        self._reads: DataShardReads | None = None
        """What the latest assignment says to read; None if the worker counts the mini-batches itself."""
        self._latest_assign: Assign | None = None

    def give_up_other_data_shards(self, why: Mobility = "not-copyable") -> bool:
        """Read only the own data shard from now on, because of `why`. Return False if it already did."""
        if self._readers.opener is None:
            return False
        self._readers.opener = None
        self.mobility = why
        return True

    def follow_changes(self) -> None:
        """Stop taking over others' data shards if the script has modified its dataset since sharding it.

        A data shard that is opened now would include the modification, while the copy that its previous
        worker was reading might not, so the two could yield different examples.
        """
        if self._readers.opener is not None and fingerprint(self._dataset) != self._fingerprint:
            self.give_up_other_data_shards("not-repeatable")

    def compare_start(self, saved: StreamStart) -> StartComparison | None:
        """Compare a data shard's first examples with those before; None if it cannot be opened."""
        data_shard = saved.shard
        can_open = data_shard == self._own or self._readers.opener is not None
        if data_shard is None or self.mobility == "samples" or not can_open:
            return None
        return self._progress_of(data_shard).compare_start(saved)

    def continue_from(self, assign: Assign) -> None:
        """Prepare to read the mini-batches that the aggregator has just assigned, from any states it sent."""
        previous = self._latest_assign
        self._latest_assign = assign
        self._reads = self._usable_reads(assign)
        if self._reads is None:
            self._continue_own_count(assign, previous)
            return
        if self._reads.held is not None and self._readers.opener is not None:
            self._keep_only(self._reads.held)
        without_state = self._without_state(self._reads)
        if not all(self._ask(DataShardReaders.repeats, data_shard=each) for each in without_state):
            self._link.notice(*_NO_SAVED_STATE)
        for ticket, state in self._reads.states.items():
            self._progress_of(self._data_shard_for(self._reads.batches[ticket])).give(state)
        if self._reads.trial is not None and self._readers.opener is not None:
            self._try_state(self._reads.batches[assign.ticket], self._reads.trial)

    def _without_state(self, reads: DataShardReads) -> list[DataShard]:
        is_replay = reads.held is None
        if not self._uses_state or is_replay or self._readers.opener is None:
            return []
        with_state = {reads.batches[ticket].shard for ticket in reads.states}
        first_numbers = dict(sorted(reads.batches.values(), reverse=True))
        new = (
            data_shard
            for data_shard in first_numbers
            if data_shard not in with_state and data_shard not in self._progress
        )
        return [data_shard for data_shard in new if first_numbers[data_shard] > 0]

    def _usable_reads(self, assign: Assign) -> DataShardReads | None:
        reads = assign.data_shards
        if reads is UNSET or self.mobility == "other-dataset":
            return None
        are_own = all(batch.shard.index == self._own.index for batch in reads.batches.values())
        return reads if are_own or self._readers.opener is not None else None

    def _data_shard_for(self, batch: DataShardBatch) -> DataShard:
        return self._own if self._readers.opener is None else batch.shard

    def _keep_only(self, held: tuple[DataShard, ...]) -> None:
        if held != self._held:
            self._held = held
            self._progress = {
                data_shard: known for data_shard, known in self._progress.items() if data_shard in held
            }
            self._ask(DataShardReaders.keep_only, data_shards=held)

    def _try_state(self, batch: DataShardBatch, state: bytes) -> None:
        progress = self._progress_of(batch.shard)
        snapshot = progress.decode(state)
        is_exact = False
        if snapshot is not None:
            with progress.restoring(snapshot, batch.number):
                is_exact = self._ask(
                    DataShardReaders.restores_exactly, data_shard=batch.shard, snapshot=snapshot
                )
        self._link.send(DataShardRestored(batch.shard, is_exact))

    def _continue_own_count(self, assign: Assign, previous: Assign | None) -> None:
        """Set the position at the start, and for a new aggregator, which may have gone back."""
        position = self._position
        has_new_aggregator = previous is not None and previous.epoch != assign.epoch
        if position.has_begun and not has_new_aggregator:
            return
        if has_new_aggregator and assign.iteration == 0:
            position.continue_at(0)
        elif previous is not None and assign.iteration < previous.iteration:
            self._link.notice(*_NOT_REWOUND)
        elif self._uses_state and position.is_estimated:
            self._link.notice(*_NO_SAVED_STATE)

    def take(
        self, ticket: int, next_tickets: Sequence[int], first: int | None
    ) -> tuple[DataShardBatch, list[DataShardBatch]]:
        """Return the data shard and position of `ticket`, and those to prefetch. See `Batches.get`."""
        reads = self._reads
        if reads is None:
            self._current = self._own
            number, following_number = self._position.take(
                ticket if first is None else first, continues=first is not None
            )
            return DataShardBatch(self._own, number), [DataShardBatch(self._own, following_number)]
        assigned = [reads.batches[other] for other in next_tickets if other in reads.batches]
        current, *following = (
            batch._replace(shard=self._data_shard_for(batch))
            for batch in (reads.batches[ticket], *assigned, *reads.following)
        )
        self._current = current.shard
        return current, following

    def lost(self, tickets: Iterable[int]) -> None:
        """Repeat these mini-batches, if the worker rather than the aggregator chooses them."""
        self._position.lost(tickets)

    def reading(self, number: int) -> AbstractContextManager[None]:
        """The context of one attempt to read, which reports progress if it begins with a restore."""
        return self._progress_of(self._current).reading(number)

    def not_reached(self, number: int) -> None:
        """Report how far the current data shard has been read, if it is or was far behind `number`."""
        self._progress_of(self._current).not_reached(number)

    def reached(self, ticket: int) -> None:
        """Send what a resume needs: the latest snapshot, and any position counted here. It never blocks."""
        if self._reads is None:
            self._link.send(DataShardBatchRead(ticket, self._position.next_number))
        progress = self._progress_of(self._current)
        progress.reached(ticket)
        if progress.has_unusable_state and self.mobility == "movable":
            self.mobility = "unusable-state"

    def ended(self) -> Ending:
        """Return why the data shard being read has no further mini-batch."""
        return self._progress_of(self._current).ended()

    def may_read(self, epoch: int) -> bool:
        """Whether the job has begun this pass over its data shards, counted from 0."""
        return self._reads is None or self._reads.passes is None or epoch < self._reads.passes

    def _ask(self, method: Callable[..., Any], **arguments: Any) -> Any:
        return self._submit(partial(method, **arguments)).result()

    def _progress_of(self, data_shard: DataShard) -> StreamProgress:
        if data_shard not in self._progress:
            self._progress[data_shard] = StreamProgress(
                structs.replace(self._batching, rank=data_shard.index, shards=data_shard.total),
                lambda request: self._submit((data_shard, request)),
                self._link._replace(send=lambda message: self._send(data_shard, message)),
                uses_state=self._uses_state,
            )
        return self._progress[data_shard]

    def _send(self, data_shard: DataShard, message: StreamMessage) -> None:
        """Name the data shard only if the aggregator assigns them, and this worker can open any of them."""
        is_named = self._reads is not None and self._readers.opener is not None
        if isinstance(message, StreamState) and is_named:
            self._link.send(structs.replace(message, shard=data_shard))
        elif is_named or not isinstance(message, DataShardRestored):
            self._link.send(message)
