"""A job's position in its data, counted in examples, and its translation to and from tickets.

Example `e * length + i` is the one at place `i` in the shuffled order of epoch `e`. Tickets cut each epoch
into mini-batches of one size. A job that resumes with other sizes therefore collects the examples that are
left of its epoch in a `Remainder`, which the last tickets of that epoch read instead of their usual examples.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Self

from backupsync.protocol.batch_ranges import BatchRange, ExampleRanges
from backupsync.spec import JobSpec


@dataclass(frozen=True, slots=True)
class Batching:
    """How a job cuts its data into tickets."""

    batch_size: int
    local_steps: int = 1
    drop_last: bool = False
    divided: bool = False
    """Whether the job has `minBatchSize`, so that a ticket encodes its start and size as a `BatchRange`."""
    length: int | None = None
    """The number of examples in the dataset; None for a stream, and until a worker has reported it."""
    streamed: bool = False

    @classmethod
    def of(cls, spec: JobSpec) -> Self:
        """Return the batch size and the related settings of a job's manifest, without a dataset length."""
        training = spec.training
        divided = training.min_batch_size is not None
        return cls(training.batch_size, spec.aggregation.steps, training.loader.drop_last, divided)

    @property
    def ticket_size(self) -> int:
        """The number of examples in one full assignment of a worker: the batch size times the local steps."""
        return self.batch_size * self.local_steps

    @property
    def per_epoch(self) -> int:
        """The number of mini-batches in an epoch. The dataset's length must be known."""
        assert self.length is not None
        return self.count_tickets(self.length)

    def count_used(self, examples: int) -> int:
        """Return how many of `examples` are trained on: all, or with `dropLast` only the full batches."""
        return examples - examples % self.batch_size if self.drop_last else examples

    def count_tickets(self, examples: int) -> int:
        """Return how many tickets it takes to train on this many examples."""
        return -(-self.count_used(examples) // self.ticket_size)

    def range_of(self, ticket: int) -> BatchRange:
        """Return a ticket's start and size, in examples, counted as if each epoch's last ticket were full."""
        size = self.ticket_size
        return BatchRange.of(ticket, size) if self.divided else BatchRange(ticket * size, size)


@dataclass(frozen=True, slots=True)
class Remainder:
    """The examples left of an epoch at a change of batch size, which tickets `first` to `end - 1` read."""

    first: int
    end: int
    examples: ExampleRanges

    def covers(self, batch: BatchRange, batching: Batching) -> bool:
        """Whether `batch` reads from this remainder instead of its usual examples."""
        return self.first <= batch.start // batching.ticket_size < self.end

    def examples_of(self, batch: BatchRange, batching: Batching) -> ExampleRanges:
        """Return the examples that `batch` reads. `covers` must be true for it."""
        return slice_ranges(self.examples, batch.start - self.first * batching.ticket_size, batch.size)

    def filled(self, batching: Batching) -> Self:
        """Return a copy padded with the epoch's first examples, as `DistributedSampler` pads."""
        assert batching.length is not None
        missing = min(-count_examples(self.examples) % batching.batch_size, batching.length)
        if not missing:
            return self
        start = (self.end // batching.per_epoch - 1) * batching.length
        return replace(self, examples=(*self.examples, (start, start + missing)))


@dataclass(frozen=True, slots=True)
class TicketPosition:
    """How far a job has come in its data, in tickets of the size that a `Batching` gives."""

    next: int
    """The lowest ticket that was never assigned."""
    offset: int = 0
    """With `minBatchSize`, how many examples of `next` were already handed out in smaller tickets."""
    returned: tuple[int, ...] = ()
    """The tickets before `next` that were not finished, and must be assigned again."""
    remainder: Remainder | None = None

    def count_finished(self, batching: Batching) -> int:
        """Count the examples in all finished mini-batches, as if each epoch's last one were full."""
        unfinished = sum(batching.range_of(ticket).size for ticket in self.returned)
        return max(0, self.next * batching.ticket_size + self.offset - unfinished)


def regroup(position: TicketPosition, before: Batching, after: Batching) -> TicketPosition:
    """Translate a position to other batch sizes, so that exactly the rest of its epoch is still read."""
    assert after.length is not None
    epochs, left = _examples_left(position, before)
    left = slice_ranges(left, 0, after.count_used(count_examples(left)))
    end = epochs * after.per_epoch
    first = end - after.count_tickets(count_examples(left))
    usual = _usual_examples(BatchRange(first * after.ticket_size, after.length), after)
    if not left or left == usual:
        return TicketPosition(first)
    return TicketPosition(first, remainder=Remainder(first, end, left))


def is_between_epochs(position: TicketPosition, batching: Batching) -> bool:
    """Whether a position in the data lies between epochs: every epoch that has begun is finished."""
    _, left = _examples_left(position, batching)
    return not left


def _examples_left(position: TicketPosition, batching: Batching) -> tuple[int, ExampleRanges]:
    """Return the number of epochs that have begun, and the ranges of their unfinished examples."""
    length = batching.length
    remainder = position.remainder
    assert length is not None
    start = position.next * batching.ticket_size + position.offset
    if remainder is not None and position.next < remainder.end:
        epochs = remainder.end // batching.per_epoch
        left = list(remainder.examples_of(BatchRange(start, count_examples(remainder.examples)), batching))
    else:
        epoch, place = divmod(start, batching.per_epoch * batching.ticket_size)
        epochs = epoch + 1
        left = [(epoch * length + place, epochs * length)]
    for ticket in position.returned:
        left += examples_of(ticket, batching, remainder)
    merged = join_ranges(left)
    # Tickets are reserved in advance, also from an epoch of which nothing is finished yet.
    while merged and merged[-1][0] <= (epochs - 1) * length and merged[-1][1] == epochs * length:
        epochs -= 1
        merged = slice_ranges(merged, 0, count_examples(merged) - length)
    return epochs, merged


def examples_of(ticket: int, batching: Batching, remainder: Remainder | None) -> ExampleRanges:
    """Return the ranges of examples in the mini-batch `ticket`. The dataset's length must be known."""
    batch = batching.range_of(ticket)
    if remainder is not None and remainder.covers(batch, batching):
        return remainder.examples_of(batch, batching)
    return _usual_examples(batch, batching)


def _usual_examples(batch: BatchRange, batching: Batching) -> ExampleRanges:
    """Return the examples that `batch` reads where no `Remainder` covers it."""
    assert batching.length is not None
    epoch, place = divmod(batch.start, batching.per_epoch * batching.ticket_size)
    stop = min(place + batch.size, batching.count_used(batching.length))
    return ((epoch * batching.length + place, epoch * batching.length + stop),)


def count_examples(ranges: ExampleRanges) -> int:
    """Return the number of examples in the (start, stop) `ranges`."""
    return sum(stop - start for start, stop in ranges)


def slice_ranges(ranges: ExampleRanges, skip: int, count: int) -> ExampleRanges:
    """Return up to `count` examples from the (start, stop) `ranges`, after skipping the first `skip`."""
    sliced = []
    for start, stop in ranges:
        taken = range(start, stop)[skip : skip + count]
        if taken:
            sliced.append((taken.start, taken.stop))
        skip = max(0, skip - (stop - start))
        count -= len(taken)
    return tuple(sliced)


def join_ranges(ranges: Iterable[tuple[int, int]]) -> ExampleRanges:
    """Sort (start, stop) ranges of examples, and merge those that touch or overlap."""
    merged: list[tuple[int, int]] = []
    for start, stop in sorted(ranges):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(stop, merged[-1][1])
        elif start < stop:
            merged.append((start, stop))
    return tuple(merged)
