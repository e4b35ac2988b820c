"""A zero-copy view of a flat array that arrived in chunks."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from typing import Any, Final, Generic, TypeVar

_KEPT: Final = 4096
"""The most index ranges whose views are cached. A model may have millions that are each read once."""

Flat = TypeVar("Flat", bound=Any)


class ChunkedArray(Generic[Flat]):
    """A sequence of flat arrays that acts as their concatenation."""

    def __init__(self, parts: Sequence[Flat]) -> None:
        self._parts = parts
        self._cuts = list(accumulate(map(len, parts), initial=0))
        """The index at which each chunk begins in the whole array, followed by the total length."""
        self._views: dict[tuple[int, int], list[tuple[int, int, Flat]]] = {}

    def __len__(self) -> int:
        return self._cuts[-1]

    def __iter__(self) -> Iterator[Flat]:
        return iter(self._parts)

    def between(self, begin: int, end: int) -> Sequence[tuple[int, int, Flat]]:
        """Return the elements [begin, end) as one cached (start, stop, view) per chunk, without a copy."""
        if (views := self._views.get((begin, end))) is None:
            if len(self._views) >= _KEPT:  # several threads may have exceeded the limit together
                self._views.clear()
            views = list(self._cut(begin, end))
            self._views[begin, end] = views
        return views

    def _cut(self, begin: int, end: int) -> Iterator[tuple[int, int, Flat]]:
        index = bisect_right(self._cuts, begin) - 1
        while begin < end:
            start = self._cuts[index]
            stop = min(self._cuts[index + 1], end)
            if (begin, stop) != (start, self._cuts[index + 1]):
                yield begin, stop, self._parts[index][begin - start : stop - start]
            elif begin < stop:  # a new view of a tensor takes microseconds
                yield begin, stop, self._parts[index]
            begin = stop
            index += 1
