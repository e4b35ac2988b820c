"""Tracks how far each data shard has been trained on, and which mini-batch a ticket stands for."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Self

from backupsync.protocol.wire.messages import DataShard, DataShardBatch
from backupsync_aggregator.round.features.streams.stream_states import (
    SavedDataShard,
    SavedStream,
    StateHistory,
)


@dataclass(slots=True)
class DataShardProgress:
    """The progress in one data shard. A mini-batch is finished once it is applied or given up."""

    position: int = 0
    """The number of the first unfinished mini-batch."""
    trained: int = 0
    """How many of the data shard's mini-batches were trained on, without those that were left out. It
    begins at 0 with each pass of a job without `epochs`."""
    finished: set[int] = field(default_factory=set)
    """The numbers of the finished mini-batches after `position`."""
    tickets: dict[int, int] = field(default_factory=dict)
    """The ticket of each mini-batch that is handed out but not finished."""
    end: int | None = None
    """The number after the data shard's last mini-batch; None until a worker has reached the end."""
    states: StateHistory = field(default_factory=StateHistory)

    @property
    def has_ended(self) -> bool:
        """Whether all of the data shard's mini-batches are finished, in all epochs."""
        return self.end is not None and self.position >= self.end

    def new_numbers(self) -> Iterator[int]:
        """Yield the numbers of the data shard's mini-batches that were never handed out, in order."""
        number = self.position
        while self.end is None or number < self.end:
            if number not in self.finished and number not in self.tickets:
                yield number
            number += 1

    def finish(self, number: int) -> None:
        """Mark the data shard's mini-batch `number` as trained on or left out, and advance `position`."""
        self.finished.add(number)
        while self.position in self.finished:
            self.finished.remove(self.position)
            self.position += 1


class DataShardPositions:
    """How far training has come in each data shard of a stream, and which mini-batches are handed out.

    A ticket is bound to one mini-batch of one data shard when it is first assigned. It keeps that mini-batch
    when it is requeued, so the usual rules for late, lost and faulty mini-batches apply. A checkpoint stores
    only the positions: its unfinished tickets are bound again.
    """

    def __init__(self, progress: list[DataShardProgress]) -> None:
        self.progress = progress
        self.batch_of: dict[int, DataShardBatch] = {}
        """What each unfinished ticket stands for."""

    @classmethod
    def restored(cls, saved: SavedStream) -> Self:
        """Restore the positions of the data shards in a checkpoint."""
        return cls(
            [
                DataShardProgress(
                    own.position, own.trained, set(own.finished), states=StateHistory(own.state)
                )
                for _, own in sorted(saved.shards.items())
            ]
        )

    @classmethod
    def estimated(cls, total: int, finished_batches: int) -> Self:
        """Start `total` data shards, as if the job's finished mini-batches came evenly from all."""
        position = finished_batches // total
        return cls([DataShardProgress(position, position) for _ in range(total)])

    @property
    def total(self) -> int:
        """The number of data shards."""
        return len(self.progress)

    def unfinished(self) -> list[int]:
        """Return the indices of the data shards that still have mini-batches to train on."""
        return [index for index, progress in enumerate(self.progress) if not progress.has_ended]

    def available(self, index: int, requeued: Collection[int]) -> int | None:
        """Return the next mini-batch of data shard `index`, if any. `requeued` tickets come first."""
        progress = self.progress[index]
        again = (number for number, ticket in progress.tickets.items() if ticket in requeued)
        return min(again, default=next(progress.new_numbers(), None))

    def bind(self, ticket: int, index: int, number: int) -> DataShardBatch:
        """Make `ticket` stand for mini-batch `number` of data shard `index`."""
        self._unbind(ticket)
        self.progress[index].tickets[number] = ticket
        self.batch_of[ticket] = DataShardBatch(DataShard(index, self.total), number)
        return self.batch_of[ticket]

    def end_at(self, index: int, number: int) -> None:
        """Note that data shard `index` ends before mini-batch `number`, and free the tickets beyond it."""
        progress = self.progress[index]
        progress.end = number
        for ticket in [ticket for later, ticket in progress.tickets.items() if later >= number]:
            self._unbind(ticket)

    def begin_pass(self) -> None:
        """Let every data shard go on beyond its end, with equal counts however long each one is."""
        for progress in self.progress:
            progress.end = None
            progress.trained = 0

    def continue_at(self, index: int, number: int) -> None:
        """Move data shard `index` to `number`, for a worker that chooses its mini-batches itself."""
        progress = self.progress[index]
        for ticket in list(progress.tickets.values()):
            self._unbind(ticket)
        progress.position = number
        progress.finished.clear()

    def note_update(self, applied: Collection[int], unfinished: Collection[int]) -> None:
        """Advance past the tickets that were applied, or that are no longer unfinished, and so given up."""
        for ticket, ((index, _), number) in list(self.batch_of.items()):
            if ticket in applied or ticket not in unfinished:
                self._unbind(ticket)
                self.progress[index].finish(number)
                self.progress[index].trained += ticket in applied

    def divide_again(self, total: int, *, keeps_positions: bool) -> None:
        """Split the stream into `total` data shards. Those that keep no position start at an estimate."""
        estimate = sum(progress.position for progress in self.progress) // total
        kept = self.progress[:total] if keeps_positions else []
        bound = self.batch_of
        self.progress = [*kept, *(DataShardProgress(estimate, estimate) for _ in range(total - len(kept)))]
        self.batch_of = {}
        for ticket, ((index, _), number) in bound.items():
            if index < len(kept):
                self.bind(ticket, index, number)

    def saved(self, unfinished: Collection[int]) -> dict[int, SavedDataShard]:
        """Return each data shard for a checkpoint, in which the `unfinished` tickets count as not read."""
        saved = {}
        for index, progress in enumerate(self.progress):
            after = DataShardProgress(progress.position, finished=set(progress.finished))
            for number, ticket in progress.tickets.items():
                if ticket not in unfinished:
                    after.finish(number)
            state = progress.states.before(after.position)
            saved[index] = SavedDataShard(
                after.position, state, tuple(sorted(after.finished)), progress.trained
            )
        return saved

    def _unbind(self, ticket: int) -> None:
        if (batch := self.batch_of.pop(ticket, None)) is not None:
            del self.progress[batch.shard.index].tickets[batch.number]
