"""The examples that a ticket names in a job with `training.minBatchSize`.

The ticket of a full mini-batch is its index, as in any job. Another range of examples has the index of the
full mini-batch in which it starts, and its offset and size in the higher bits. A ticket thus still determines
its examples, wherever it is sent or stored.
"""

from typing import Final, Literal, NamedTuple, Self

INDICES: Final = 2**32
MAX_BATCH_SIZE: Final = 2**15
"""The largest `batchSize` for which a ticket, the number that encodes a mini-batch's index, offset and size,
fits into the 62 bits that the wire protocol has for it."""

ExampleRanges = tuple[tuple[int, int], ...]
"""Ranges of examples as (start, stop) pairs, counted from the start of the first shuffled epoch."""
OrderKind = Literal["list", "keyed", "by-size"]
"""How epochs are shuffled. "list" shuffles a list of all indices, "keyed" computes each index with a keyed
permutation, and "by-size" uses "keyed" only for a large dataset."""


class LengthGrouping(NamedTuple):
    """The sizes by which the loader option `groupByLength` cuts an epoch into windows of examples.

    Within a window, the examples are sorted by length. A job keeps the sizes that it began with.
    """

    window: int
    """The largest number of consecutive examples that are sorted by length together."""
    batch_size: int
    """The number of examples that are sorted by length together is a multiple of this batch size."""


def batch_index(ticket: int) -> int:
    """Return the index of the full mini-batch in which a ticket's examples start, for showing to users.

    A ticket is the number that identifies a mini-batch. If that is only part of a full mini-batch, or starts
    within one, the ticket's high bits hold its offset and size.
    """
    return ticket % INDICES


class BatchRange(NamedTuple):
    """A range of consecutive examples, whose `start` counts from the beginning of the first shuffled epoch.

    In that count, an epoch's short last mini-batch takes up as many positions as a full one.
    """

    start: int
    size: int

    @classmethod
    def of(cls, ticket: int, batch_size: int) -> Self:
        """Decode `ticket`, the number that identifies a mini-batch, into its range of examples.

        `batch_size` is the size of the job's full mini-batches.
        """
        shape, index = divmod(ticket, INDICES)
        offset, missing = divmod(shape, batch_size)
        return cls(index * batch_size + offset, batch_size - missing)

    def ticket(self, batch_size: int) -> int:
        """Encode this range of examples as a ticket, the number that identifies a mini-batch.

        `batch_size` is the size of the job's full mini-batches.
        """
        index, offset = divmod(self.start, batch_size)
        return (offset * batch_size + batch_size - self.size) * INDICES + index
