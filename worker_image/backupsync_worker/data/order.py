"""The order of a map-style dataset's examples in each epoch, as a pure function of the seed.

A shuffled order is either a list from `torch.randperm`, whose time and memory grow with the dataset, or a
keyed permutation, which computes only the indices that are asked for. Checkpoints and traces depend on both,
so neither may ever change. With `groupByLength`, `length_groups.py` then sorts windows of that order.
"""

import functools
import math
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray

from backupsync.protocol.batch_ranges import ExampleRanges, LengthGrouping, OrderKind
from backupsync_worker.data.length_groups import GroupedOrder, Lengths
from backupsync_worker.tensors.seeding import stream_seed

MAX_LISTED_EXAMPLES: Final = 10_000_000
"""The largest dataset for `torch.randperm`, whose list then takes 80 MB and a few seconds per epoch."""
_ROUNDS: Final = 8
"""The rounds of the Feistel network that shuffles a large dataset. With up to three, neighbouring positions
get related indices. The further rounds are a margin for short datasets."""

Numbers = NDArray[np.uint64]


class EpochOrder:
    """Maps positions in an epoch to indices of a map-style dataset, shuffled by seed and epoch."""

    def __init__(self, length: int, seed: int, *, kind: OrderKind = "by-size") -> None:
        self._length = length
        self._seed = seed
        self.kind = kind
        self._grouped: GroupedOrder | None = None
        # A ticket and the one that is prefetched may belong to two epochs.
        self._list = functools.lru_cache(maxsize=2)(self._build_list)
        self._permutation = functools.lru_cache(maxsize=2)(functools.partial(KeyedPermutation, length, seed))

    @property
    def is_keyed(self) -> bool:
        """Whether shuffling computes indices on demand (`KeyedPermutation`), without a full list."""
        if self.kind == "by-size":
            return self._length > MAX_LISTED_EXAMPLES
        return self.kind == "keyed"

    def group_by(self, lengths: Lengths, grouping: LengthGrouping) -> None:
        """Sort windows of the shuffled order by `lengths`. Call it again after a change of `kind`."""
        self._grouped = GroupedOrder(self._shuffled, lengths, grouping)

    def indices(self, epoch: int, start: int, stop: int) -> list[int]:
        """Return the dataset indices at positions `start` to `stop` (exclusive) of the epoch's order."""
        if self._grouped is not None:
            return self._grouped.indices(epoch, start, stop)
        return self._shuffled(epoch, start, stop)

    def _shuffled(self, epoch: int, start: int, stop: int) -> list[int]:
        if self.is_keyed:
            return self._permutation(epoch).indices(start, stop)
        return self._list(epoch)[start:stop].tolist()

    def indices_in(self, ranges: ExampleRanges) -> list[int]:
        """Return the indices at these positions, which count from the first epoch and may span several."""
        indices = []
        for start, stop in ranges:
            position = start
            while position < stop:
                epoch, place = divmod(position, self._length)
                count = min(stop - position, self._length - place)
                indices += self.indices(epoch, place, place + count)
                position += count
        return indices

    def _build_list(self, epoch: int) -> torch.Tensor:
        generator = torch.Generator().manual_seed(stream_seed(self._seed, "permutation", epoch))
        return torch.randperm(self._length, generator=generator)


class KeyedPermutation:
    """A pseudorandom permutation of `range(length)`, which needs no memory for it.

    A Feistel network permutes the cells of the smallest square that holds `length`. A result beyond `length`
    is permuted again until it is within, which keeps the mapping one-to-one (cycle walking).
    """

    def __init__(self, length: int, seed: int, epoch: int) -> None:
        self._length = np.uint64(length)
        self._side = np.uint64(math.isqrt(length - 1) + 1)
        self._keys = [
            np.uint64(stream_seed(seed, "keyed-permutation", epoch, number)) for number in range(_ROUNDS)
        ]

    def indices(self, start: int, stop: int) -> list[int]:
        """Return the permutation's values from `start` to before `stop`, which is at most its length."""
        numbers = self._permute_square(np.arange(start, stop, dtype=np.uint64))
        while (beyond := numbers >= self._length).any():
            numbers[beyond] = self._permute_square(numbers[beyond])
        indices: list[int] = numbers.tolist()
        return indices

    def _permute_square(self, numbers: Numbers) -> Numbers:
        rows, columns = np.divmod(numbers, self._side)
        for key in self._keys:
            shifted = (rows + _hash(columns + key) % self._side) % self._side
            rows = columns
            columns = shifted
        permuted: Numbers = rows * self._side + columns
        return permuted


def _hash(numbers: Numbers) -> Numbers:
    """Apply the output function of SplitMix64, which is the same in every version of NumPy."""
    numbers = (numbers ^ (numbers >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    numbers = (numbers ^ (numbers >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return numbers ^ (numbers >> np.uint64(31))
