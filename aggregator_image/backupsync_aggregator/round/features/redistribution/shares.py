"""Divides the mini-batches of an update into one share for each worker, and each share into batches.

A worker accumulates the gradients of its batches, and sends their mean once. No batch is larger than
`batchSize`, and the batches of a share are equally large, so none is smaller than half of it.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from backupsync.batch_ranges import ExampleRanges


class Piece(NamedTuple):
    """The examples from `start` to before `stop` of a ticket's mini-batch, which has `length` examples."""

    ticket: int
    start: int
    stop: int
    length: int

    @classmethod
    def whole(cls, ticket: int, length: int) -> "Piece":
        """Return all examples of a mini-batch."""
        return cls(ticket, 0, length, length)

    @property
    def size(self) -> int:
        """The number of its examples."""
        return self.stop - self.start

    @property
    def is_whole(self) -> bool:
        """Whether it is the entire mini-batch."""
        return self.size == self.length


Pieces = tuple[Piece, ...]


class Batch(NamedTuple):
    """The examples that a worker loads at once."""

    ticket: int
    """The ticket of a whole mini-batch, or else that of the `BatchRange` with the same start and size."""
    size: int
    ranges: ExampleRanges
    """Its examples, unless they are the usual ones of its ticket."""
    is_whole: bool


class Share(NamedTuple):
    """The work behind one gradient of an iteration that has fewer than N workers."""

    pieces: Pieces
    batches: tuple[Batch, ...]
    """The same examples, as the worker loads them."""

    @property
    def ticket(self) -> int:
        """The ticket under which the share is assigned."""
        return self.batches[0].ticket

    @property
    def tickets(self) -> tuple[int, ...]:
        """The mini-batches from which it has examples."""
        return tuple(dict.fromkeys(piece.ticket for piece in self.pieces))

    @property
    def is_one_mini_batch(self) -> bool:
        """Whether it is what a worker computes while none is missing."""
        return len(self.pieces) == 1 and self.pieces[0].is_whole


def count_examples(pieces: Sequence[Piece]) -> int:
    """Return the number of examples in these pieces."""
    return sum(piece.size for piece in pieces)


def apportion(total: int, speeds: Sequence[float], smallest: int = 1) -> list[int]:
    """Divide `total` in proportion to `speeds`, into numbers of at least `smallest` if it is large enough."""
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
    """Cut the pieces into one share per speed. Sizes are multiples of `step`, except the last one."""
    steps = apportion(-(-count_examples(pieces) // step), speeds, -(-smallest // step))
    return _cut(pieces, [count * step for count in steps])


def divide_pieces(pieces: Sequence[Piece], speeds: Sequence[float]) -> list[Pieces]:
    """Group the pieces into one share per speed, without cutting any."""
    ends = accumulate(apportion(len(pieces), speeds), initial=0)
    return [tuple(pieces[start:stop]) for start, stop in pairwise(ends)]


def cut_into_batches(share: Pieces, batch_size: int, step: int) -> list[Pieces]:
    """Cut a share into the fewest batches of up to `batch_size` examples, as evenly as `step` allows."""
    count = -(-count_examples(share) // batch_size)
    if count == len(share) and all(piece.is_whole for piece in share):
        return [(piece,) for piece in share]
    return divide_examples(share, [1.0] * count, step, step)


def _cut(pieces: Sequence[Piece], sizes: Sequence[int]) -> list[Pieces]:
    """Return consecutive groups of these sizes. The last one may have fewer examples."""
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
