"""The examples that a ticket names in a job with `training.minBatchSize`.

The ticket of a full mini-batch is its index, as in any job. Another range of examples has the index of the
full mini-batch in which it starts, and its offset and size in the higher bits. A ticket thus still determines
its examples, wherever it is sent or stored.
"""

from typing import Final, Literal, NamedTuple, Self

INDICES: Final = 2**32
MAX_BATCH_SIZE: Final = 2**15
"""The largest `batchSize` whose tickets fit into the 62 bits that the wire protocol has for them."""

ExampleRanges = tuple[tuple[int, int], ...]
"""Ranges of examples as (start, stop) pairs, counted from the start of the first shuffled epoch."""
OrderKind = Literal["list", "keyed", "by-size"]
""""list" shuffles all indices, "keyed" computes each one, and "by-size" does that for a large dataset."""


class LengthGrouping(NamedTuple):
    """How `groupByLength` cuts an epoch into sorted windows. A job keeps the sizes that it began with."""

    window: int
    """The largest number of consecutive examples that are sorted by length together."""
    batch_size: int
    """The size of every window is a multiple of this."""


def batch_index(ticket: int) -> int:
    """Return the index of the full mini-batch in which a ticket's examples start, for showing to users."""
    return ticket % INDICES


class BatchRange(NamedTuple):
    """A range of consecutive examples, whose `start` counts from the beginning of the first shuffled epoch.

    In that count, an epoch's short last mini-batch takes up as many positions as a full one.
    """

    start: int
    size: int

    @classmethod
    def of(cls, ticket: int, batch_size: int) -> Self:
        """Decode a ticket, in a job whose full mini-batches have `batch_size`."""
        shape, index = divmod(ticket, INDICES)
        offset, missing = divmod(shape, batch_size)
        return cls(index * batch_size + offset, batch_size - missing)

    def ticket(self, batch_size: int) -> int:
        """Encode the range as a ticket, in a job whose full mini-batches have `batch_size`."""
        index, offset = divmod(self.start, batch_size)
        return (offset * batch_size + batch_size - self.size) * INDICES + index
