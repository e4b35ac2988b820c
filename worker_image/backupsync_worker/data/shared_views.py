"""Finds the tensors and arrays that share memory, and the blocks of it that a copy of them needs.

Only addresses show that: a tensor and its `numpy()` have no storage in common. A block holds what its views
cover, and not the rest of the tensor that they were cut from.
"""

import ctypes
import math
import pickle
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple, Self

import numpy as np
from torch import Tensor

_MAX_ALIGNMENT_BYTES: Final = 16  # that of the widest dtype, complex128


class Layout(NamedTuple):
    """Where the elements of a tensor or an array are. The address and the strides are in bytes."""

    address: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    item_bytes: int

    @classmethod
    def of(cls, array: Tensor | np.ndarray[Any, Any]) -> Self:
        """Return the layout of a strided CPU tensor or of an array."""
        if isinstance(array, np.ndarray):
            return cls(array.ctypes.data, array.shape, array.strides, array.itemsize)
        strides = tuple(stride * array.itemsize for stride in array.stride())
        return cls(array.data_ptr(), tuple(array.shape), strides, array.itemsize)

    @property
    def size_bytes(self) -> int:
        """The size of a contiguous copy."""
        return math.prod(self.shape) * self.item_bytes

    def bounds(self) -> tuple[int, int]:
        """Return the lowest address, and the one after the highest."""
        start = self.address
        stop = self.address + self.item_bytes
        for size, stride in zip(self.shape, self.strides, strict=True):
            if stride < 0:
                start += (size - 1) * stride
            else:
                stop += (size - 1) * stride
        return start, stop

    def over(self, buffer: Any, dtype: Any) -> np.ndarray[Any, Any]:
        """Return an array with this layout, whose address counts from the start of `buffer`."""
        return np.ndarray(self.shape, dtype, buffer, self.address, self.strides)


class View(NamedTuple):
    """A picklable buffer, and a layout whose address counts from its start."""

    buffer: Any
    layout: Layout


def shared_views(layouts: Sequence[Layout], buffers: Iterable[Any]) -> dict[Layout, View]:
    """Return a view for each layout that shares memory with another, with itself or with one of `buffers`.

    `buffers` are objects such as a `bytearray`, which are pickled whole anyway. The caller must keep the
    memory of all layouts alive until it has pickled the views.
    """
    owners = {Layout.of(np.frombuffer(buffer, np.uint8)): buffer for buffer in buffers if len(buffer)}
    views = {}
    for group in _overlapping([*owners, *layouts], Layout.bounds):
        if not _is_shared(group):
            continue
        owner = next((layout for layout in group if layout in owners), None)
        if owner is None:
            for block in _smallest_blocks(group):
                views.update(block.views())
        else:
            for layout in group:
                views[layout] = View(owners[owner], layout._replace(address=layout.address - owner.address))
    return views


def _overlapping(
    layouts: Iterable[Layout], bounds_of: Callable[[Layout], tuple[int, int]]
) -> Iterator[list[Layout]]:
    group: list[Layout] = []
    group_stop = 0
    for (start, stop), layout in sorted((bounds_of(layout), layout) for layout in layouts):
        if group and start >= group_stop:
            yield group
            group = []
        group.append(layout)
        group_stop = max(group_stop, stop)
    if group:
        yield group


def _is_shared(group: Sequence[Layout]) -> bool:
    """Whether a group has several layouts, or one that repeats elements, as after `expand` or `unfold`."""
    start, stop = group[0].bounds()
    return len(group) > 1 or stop - start < group[0].size_bytes


def _hull(bounds: Iterable[tuple[int, int]]) -> range:
    starts, stops = zip(*bounds, strict=True)
    return range(min(starts), max(stops))


class _Table(NamedTuple):
    """Memory from the address `origin`, seen as rows of `row_bytes` columns."""

    origin: int
    row_bytes: int

    def rows_of(self, layout: Layout) -> tuple[int, int]:
        start, stop = layout.bounds()
        return (start - self.origin) // self.row_bytes, (stop - 1 - self.origin) // self.row_bytes + 1

    def columns_of(self, layout: Layout) -> tuple[int, int]:
        """Return the bounds of the layout's columns, which lie outside the table if it wraps around."""
        column = (layout.address - self.origin) % self.row_bytes
        within_row = tuple(stride if stride % self.row_bytes else 0 for stride in layout.strides)
        return Layout(column, layout.shape, within_row, layout.item_bytes).bounds()


class _Block:
    """The rectangle of a table that some layouts cover. It is unpickled as a `memoryview` of those bytes."""

    def __init__(self, table: _Table, layouts: Sequence[Layout]) -> None:
        self._table = table
        self._layouts = layouts
        self._rows = _hull(map(table.rows_of, layouts))
        columns = _hull(map(table.columns_of, layouts))
        alignment = max(math.gcd(layout.item_bytes, _MAX_ALIGNMENT_BYTES) for layout in layouts)
        self._first_column = columns.start - (table.origin + columns.start) % alignment
        width = columns.stop - self._first_column
        self._row_bytes = width + -width % alignment
        self.size_bytes: Final = (len(self._rows) - 1) * self._row_bytes + width

    def views(self) -> dict[Layout, View]:
        return {layout: View(self, self._moved(layout)) for layout in self._layouts}

    def _moved(self, layout: Layout) -> Layout:
        table = self._table
        row, column = divmod(layout.address - table.origin, table.row_bytes)
        offset = (row - self._rows.start) * self._row_bytes + column - self._first_column
        strides = tuple(
            stride if stride % table.row_bytes else stride // table.row_bytes * self._row_bytes
            for stride in layout.strides
        )
        return Layout(offset, layout.shape, strides, layout.item_bytes)

    def __reduce__(self) -> tuple[Any, ...]:
        return memoryview, (pickle.PickleBuffer(self._bytes()),)

    def _bytes(self) -> np.ndarray[Any, Any]:
        if len(self._rows) == 1:
            row_address = self._table.origin + self._rows.start * self._table.row_bytes
            return _memory_at(row_address + self._first_column, self.size_bytes)
        # The rectangle's corners may lie outside the allocation, so only the views' own elements are read.
        data = np.zeros(self.size_bytes, np.uint8)
        for layout in self._layouts:
            start, stop = layout.bounds()
            source = layout._replace(address=layout.address - start)
            dtype = f"V{layout.item_bytes}"
            self._moved(layout).over(data, dtype)[...] = source.over(_memory_at(start, stop - start), dtype)
        return data


def _memory_at(address: int, size_bytes: int) -> np.ndarray[Any, Any]:
    return np.frombuffer((ctypes.c_char * size_bytes).from_address(address), np.uint8)


def _smallest_blocks(group: Sequence[Layout]) -> list[_Block]:
    """Return the blocks for layouts whose bounds overlap. A layout that is in none shares no memory.

    The bounds of a matrix's column span the whole matrix. So if the layouts have gaps, each of their strides
    is tried as the length of a row, and the columns that no layout covers are left out.
    """
    span = _hull(map(Layout.bounds, group))
    best = [_Block(_Table(span.start, len(span)), group)]
    if len(span) <= sum(layout.size_bytes for layout in group):
        return best
    best_bytes = len(span)
    for row_bytes in sorted({abs(stride) for layout in group for stride in layout.strides if stride}):
        table = _Table(span.start, row_bytes)
        columns = _hull(map(table.columns_of, group))
        if columns.start < 0 or columns.stop > row_bytes:
            continue
        parts = list(_overlapping(group, table.columns_of))
        blocks = [_Block(table, part) for part in parts if _is_shared(part)]
        unshared_bytes = sum(part[0].size_bytes for part in parts if not _is_shared(part))
        size_bytes = unshared_bytes + sum(block.size_bytes for block in blocks)
        if size_bytes < best_bytes:
            best = blocks
            best_bytes = size_bytes
    return best
