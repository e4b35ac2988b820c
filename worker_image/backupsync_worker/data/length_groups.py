"""`training.loader.groupByLength`: sorts windows of the shuffled order by the lengths of the examples.

The windows go from long to short and from short to long in turn. Neighbouring places therefore have similar
lengths throughout an epoch, wherever batches and steps begin. An epoch starts with its first window's longest
examples, so that a lack of memory shows early. Checkpoints and traces depend on this order, so it must never
change.
"""

import bisect
import functools
import hashlib
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Any, Final

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.utils.data import IterableDataset

from backupsync.errors import ProgramError
from backupsync.protocol.batch_ranges import LengthGrouping
from backupsync_worker.data.readers import length_of

GROUP_BY_LENGTH_FIELD: Final = "spec.training.loader.groupByLength = true"
_CACHED_WINDOWS: Final = 4
"""The current mini-batch and the prefetched one may each span two windows."""

Lengths = NDArray[np.float64]
LengthsOf = Callable[[Any], Iterable[float]]
ShuffledIndices = Callable[[int, int, int], list[int]]
"""Takes an epoch, a start and a stop, and returns the dataset indices there in the shuffled order."""


def read_lengths(lengths_of: LengthsOf, dataset: Any) -> Lengths:
    """Call `lengths_of`. Raises ProgramError for a stream, or unless each example has a valid length."""
    if isinstance(dataset, IterableDataset):
        raise ProgramError(
            f"{GROUP_BY_LENGTH_FIELD}: the dataset is a stream ({type(dataset).__name__}), whose examples "
            "cannot be sorted in advance; return a dataset with a length, or remove groupByLength"
        )
    examples = length_of(dataset)
    returned = lengths_of(dataset)
    lengths = _as_numbers(returned)
    remedy = "return one number for each example, in the dataset's order, such as its count of tokens"
    if lengths is None:
        raise ProgramError(
            f"lengths(dataset): returned a {type(returned).__name__} that is not a list of numbers; {remedy}"
        )
    if len(lengths) != examples:
        raise ProgramError(
            f"lengths(dataset): returned {len(lengths)} numbers, but the dataset has {examples} examples; "
            f"{remedy}"
        )
    invalid = np.flatnonzero(~np.isfinite(lengths) | (lengths < 0))
    if len(invalid):
        raise ProgramError(
            f"lengths(dataset): returned {lengths[invalid[0]]:g} for example {invalid[0]}; {remedy}"
        )
    return lengths


def _as_numbers(returned: Any) -> Lengths | None:
    if isinstance(returned, Mapping | Set) or not isinstance(returned, Iterable):
        return None
    values = returned.detach().cpu().double().numpy() if isinstance(returned, Tensor) else returned
    if not isinstance(values, np.ndarray):
        values = list(values)
    try:
        array = np.asarray(values)
    except (TypeError, ValueError):  # such as rows of different lengths
        return None
    is_numeric = array.dtype.kind in "iuf"
    return array.astype(np.float64) if array.ndim == 1 and is_numeric else None


def digest_of(lengths: Lengths) -> bytes:
    """Return a hash of the examples' lengths, to compare them between workers and after a resume."""
    return hashlib.sha256(lengths.tobytes()).digest()


def window_bounds(examples: int, grouping: LengthGrouping) -> list[int]:
    """Return the position at which each window begins, and then the end of the last one.

    The windows are about equally large. Their number is even, so that an epoch ends with long examples, as
    the next one begins. There are at least two, so that every epoch has other batches. The examples of a
    short last mini-batch are in no window, so that `dropLast` drops random ones.
    """
    batches = examples // grouping.batch_size
    batches_per_window = grouping.window // grouping.batch_size
    windows = 2 * max(1, _divide_up(batches, 2 * batches_per_window))
    return [grouping.batch_size * _divide_up(number * batches, windows) for number in range(windows + 1)]


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


class GroupedOrder:
    """An epoch's order with `groupByLength`: shuffled, then cut into runs that are each sorted by length."""

    def __init__(self, shuffled: ShuffledIndices, lengths: Lengths, grouping: LengthGrouping) -> None:
        self._shuffled = shuffled
        self._lengths = lengths
        self._bounds = window_bounds(len(lengths), grouping)
        self._window = functools.lru_cache(maxsize=_CACHED_WINDOWS)(self._sort_window)

    def indices(self, epoch: int, start: int, stop: int) -> list[int]:
        """Return the dataset indices at `start:stop` in the epoch's order, which is grouped by length."""
        indices: list[int] = []
        place = start
        while place < min(stop, self._bounds[-1]):
            number = bisect.bisect_right(self._bounds, place) - 1
            first = self._bounds[number]
            indices += self._window(epoch, number)[place - first : stop - first].tolist()
            place = self._bounds[number + 1]
        if place < stop:
            indices += self._shuffled(epoch, place, stop)
        return indices

    def _sort_window(self, epoch: int, number: int) -> NDArray[np.int64]:
        shuffled = np.array(self._shuffled(epoch, self._bounds[number], self._bounds[number + 1]))
        lengths = self._lengths[shuffled]
        is_descending = number % 2 == 0
        # Only a stable sort orders equal lengths in the same way on every machine.
        return shuffled[np.argsort(-lengths if is_descending else lengths, kind="stable")]
