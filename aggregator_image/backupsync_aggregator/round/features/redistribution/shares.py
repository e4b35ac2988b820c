"""Divides the mini-batches of an update into one share for each worker, and each share into batches.

A worker accumulates the gradients of its batches, and sends their mean once. No batch is larger than
`batchSize`, and the batches of a share are equally large, so none is smaller than half of it.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from backupsync.protocol.batch_ranges import ExampleRanges


class Piece(NamedTuple):
    """The examples from `start` to before `stop` of the mini-batch `ticket`, which has `length`."""

    ticket: int
    start: int
    stop: int
    length: int

    @classmethod
    def whole(cls, ticket: int, length: int) -> "Piece":
        """Return the range that covers all `length` examples of the mini-batch with the index `ticket`."""
        return cls(ticket, 0, length, length)

    @property
    def size(self) -> int:
        """The number of examples in this range of a mini-batch."""
        return self.stop - self.start

    @property
    def is_whole(self) -> bool:
        """Whether this range of examples covers its entire mini-batch."""
        return self.size == self.length


Pieces = tuple[Piece, ...]


class Batch(NamedTuple):
    """The examples that a worker loads for one forward pass, while it covers for missing workers."""

    ticket: int
    """A whole mini-batch's index, or else the batch's start and size, encoded as by `BatchRange`."""
    size: int
    ranges: ExampleRanges
    """The examples to load; empty for a whole mini-batch whose examples follow from its index."""
    is_whole: bool


class Share(NamedTuple):
    """The examples that one worker accumulates into one gradient, while it covers for missing workers."""

    pieces: Pieces
    batches: tuple[Batch, ...]

    @property
    def ticket(self) -> int:
        """The ticket of the first batch, which identifies the share's gradient in messages."""
        return self.batches[0].ticket

    @property
    def tickets(self) -> tuple[int, ...]:
        """The indices of the mini-batches from which this gradient has examples."""
        return tuple(dict.fromkeys(piece.ticket for piece in self.pieces))

    @property
    def is_one_mini_batch(self) -> bool:
        """Whether these examples are exactly one whole mini-batch, as when no worker is missing."""
        return len(self.pieces) == 1 and self.pieces[0].is_whole


def count_examples(pieces: Sequence[Piece]) -> int:
    """Return the total number of examples in these ranges of mini-batches."""
    return sum(piece.size for piece in pieces)


def apportion(total: int, speeds: Sequence[float], smallest: int = 1) -> list[int]:
    """Split `total` in proportion to `speeds`, into whole numbers of at least `smallest` if possible."""
    counts = [0] * len(speeds)
    left = total
    speed_left = sum(speeds)
    slowest_first = sorted(range(len(speeds)), key=speeds.__getitem__)
    for done, index in enumerate(slowest_first[:-1], 1):
        fair = round(left * speeds[index] / speed_left)
        counts[index] = min(max(smallest, fair), left - smallest * (len(speeds) - done))
        left -= counts[index]
        speed_left -= speeds[index]
    counts[slowest_first[-1]] = left
    return counts


def divide_examples(
    pieces: Sequence[Piece], speeds: Sequence[float], step: int, smallest: int
) -> list[Pieces]:
    """Split examples in proportion to `speeds`, in multiples of `step` except for the last group."""
    steps = apportion(-(-count_examples(pieces) // step), speeds, -(-smallest // step))
    return _cut(pieces, [count * step for count in steps])


def divide_pieces(pieces: Sequence[Piece], speeds: Sequence[float]) -> list[Pieces]:
    """Group ranges of examples by worker, in proportion to the workers' `speeds`, without splitting any."""
    ends = accumulate(apportion(len(pieces), speeds), initial=0)
    return [tuple(pieces[start:stop]) for start, stop in pairwise(ends)]


def cut_into_batches(share: Pieces, batch_size: int, step: int) -> list[Pieces]:
    """Cut a share into the fewest, most equal batches, in multiples of `step` except for the last."""
    count = -(-count_examples(share) // batch_size)
    if count == len(share) and all(piece.is_whole for piece in share):
        return [(piece,) for piece in share]
    return divide_examples(share, [1.0] * count, step, step)


def _cut(pieces: Sequence[Piece], sizes: Sequence[int]) -> list[Pieces]:
    """Split ranges of examples into consecutive groups of the given sizes. The last one may be smaller."""
    left = list(reversed(pieces))
    groups = []
    for size in sizes:
        group = []
        missing = size
        while missing and left:
            piece = left.pop()
            if piece.size > missing:
                left.append(piece._replace(start=piece.start + missing))
                piece = piece._replace(stop=piece.start + missing)
            group.append(piece)
            missing -= piece.size
        groups.append(tuple(group))
    return groups
