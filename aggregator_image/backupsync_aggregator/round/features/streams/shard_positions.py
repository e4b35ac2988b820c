"""Tracks how far each data shard has been trained on, and which mini-batch a ticket stands for."""

from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Self

from msgspec import DecodeError, Struct, msgpack

from backupsync.wire.messages import DataShard, DataShardBatch
from backupsync_aggregator.round.features.streams.stream_states import SavedShard, SavedStream, StateHistory


@dataclass(slots=True)
class ShardProgress:
    """The progress of one data shard. A mini-batch is finished once it is in an update, or left out."""

    position: int = 0
    """The first mini-batch that is not finished."""
    trained: int = 0
    """The number of its mini-batches that are in an update."""
    finished: set[int] = field(default_factory=set)
    """The finished mini-batches after `position`."""
    tickets: dict[int, int] = field(default_factory=dict)
    """The ticket of each mini-batch that has been handed out, and is not finished."""
    end: int | None = None
    """The number after its last mini-batch, once a worker has asked for that one."""
    states: StateHistory = field(default_factory=StateHistory)

    @property
    def has_ended(self) -> bool:
        """Whether it has made all its passes."""
        return self.end is not None and self.position >= self.end

    def next_number(self) -> int | None:
        """Return the first mini-batch that has never been handed out, or None at the end."""
        number = self.position
        while number in self.finished or number in self.tickets:
            number += 1
        return number if self.end is None or number < self.end else None

    def finish(self, number: int) -> None:
        """Note that a mini-batch is not to be read again."""
        self.finished.add(number)
        while self.position in self.finished:
            self.finished.remove(self.position)
            self.position += 1


class ShardPositions:
    """The data shards of a job's stream, with the tickets that stand for their mini-batches.

    A ticket is bound to a mini-batch when it is first assigned. It keeps that mini-batch when it is requeued,
    so the round's rules for late, lost and faulty mini-batches apply as to any other data. A checkpoint
    stores only the positions: its unfinished tickets are bound again.
    """

    def __init__(self, shards: list[ShardProgress]) -> None:
        self.shards = shards
        self.batch_of: dict[int, DataShardBatch] = {}
        """The mini-batch of each bound ticket."""

    @classmethod
    def restored(cls, saved: SavedStream, total: int, finished_batches: int) -> Self:
        """Continue from a checkpoint whose job has finished this many mini-batches in all data shards.

        Those that the checkpoint does not account for are divided evenly among the data shards that it lacks.
        """
        known = {index: shard for index, shard in saved.shards.items() if index < total}
        unaccounted = max(0, finished_batches - sum(shard.position for shard in known.values()))
        estimate = SavedShard(unaccounted // max(1, total - len(known)), None)
        return cls([_restored(known.get(index, estimate)) for index in range(total)])

    @property
    def total(self) -> int:
        """The number of data shards."""
        return len(self.shards)

    def unfinished(self) -> list[int]:
        """Return the indices of the data shards that have not made all their passes."""
        return [index for index, shard in enumerate(self.shards) if not shard.has_ended]

    def available(self, index: int, requeued: Collection[int]) -> int | None:
        """Return the data shard's first mini-batch that is requeued or new, if it has one."""
        shard = self.shards[index]
        again = (number for number, ticket in shard.tickets.items() if ticket in requeued)
        return min(again, default=shard.next_number())

    def bind(self, ticket: int, index: int, number: int) -> DataShardBatch:
        """Make a ticket stand for a mini-batch, and return that."""
        self._unbind(ticket)
        self.shards[index].tickets[number] = ticket
        self.batch_of[ticket] = DataShardBatch(DataShard(index, self.total), number)
        return self.batch_of[ticket]

    def end_at(self, index: int, number: int) -> None:
        """Note that a data shard lacks this mini-batch and all later ones, which frees their tickets."""
        shard = self.shards[index]
        shard.end = number
        for ticket in [ticket for later, ticket in shard.tickets.items() if later >= number]:
            self._unbind(ticket)

    def continue_at(self, index: int, number: int) -> None:
        """Follow a worker that counts its own mini-batches, and is at another one than was expected."""
        shard = self.shards[index]
        for ticket in list(shard.tickets.values()):
            self._unbind(ticket)
        shard.position = number
        shard.finished.clear()

    def note_update(self, applied: Collection[int], unfinished: Collection[int]) -> None:
        """Finish the mini-batches of the `applied` tickets, and of all others that are not `unfinished`."""
        for ticket, ((index, _), number) in list(self.batch_of.items()):
            if ticket in applied or ticket not in unfinished:
                self._unbind(ticket)
                self.shards[index].finish(number)
                self.shards[index].trained += ticket in applied

    def divide_again(self, total: int, *, keeps_positions: bool) -> None:
        """Change the number of data shards. A new one begins as far in as the old ones were on average."""
        estimate = sum(shard.position for shard in self.shards) // total
        kept = self.shards[:total] if keeps_positions else []
        bound = self.batch_of
        self.shards = [*kept, *(ShardProgress(estimate, estimate) for _ in range(total - len(kept)))]
        self.batch_of = {}
        for ticket, ((index, _), number) in bound.items():
            if index < len(kept):
                self.bind(ticket, index, number)

    def saved(self, unfinished: Collection[int]) -> dict[int, SavedShard]:
        """Return the data shards for a checkpoint, whose job assigns the `unfinished` tickets again."""
        return dict(enumerate(self._saved(unfinished)))

    def _saved(self, unfinished: Collection[int]) -> Iterator[SavedShard]:
        for shard in self.shards:
            progress = ShardProgress(shard.position, finished=set(shard.finished))
            for number, ticket in shard.tickets.items():
                if ticket not in unfinished:
                    progress.finish(number)
            state = shard.states.before(progress.position)
            yield SavedShard(progress.position, state, tuple(sorted(progress.finished)), shard.trained)

    def _unbind(self, ticket: int) -> None:
        if (batch := self.batch_of.pop(ticket, None)) is not None:
            del self.shards[batch.shard.index].tickets[batch.number]


def _restored(saved: SavedShard) -> ShardProgress:
    trained = saved.position if saved.trained is None else saved.trained
    return ShardProgress(saved.position, trained, set(saved.finished), states=StateHistory(saved.state))


class _Batching(Struct):
    shards: int


class _Snapshot(Struct):
    """The part of a worker's state that says into how many data shards it had divided the stream."""

    batching: _Batching


def saved_total(saved: SavedStream) -> int | None:
    """Return the number of data shards in a checkpoint. An older one has it only in the workers' states."""
    if saved.total is not None:
        return saved.total
    totals = set()
    for shard in saved.shards.values():
        with suppress(DecodeError):
            if shard.state is not None:
                totals.add(msgpack.decode(shard.state.data, type=_Snapshot).batching.shards)
    return totals.pop() if len(totals) == 1 else None
