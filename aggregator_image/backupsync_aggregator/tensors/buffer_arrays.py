"""Joins a model's buffers of one dtype into arrays, because a call of torch costs more than a small buffer.

Unlike in a span, the buffers need not be adjacent: BatchNorm puts an integer after every two statistics.
The arrays include the padding between buffers, which is always zero.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.schema import ALIGNMENT, ITEM_BYTES, Slot
from backupsync_aggregator.tensors.flat_storage import DTYPES, PIECE_ELEMENTS

Bits = np.ndarray[Any, Any]
"""A tensor's elements as unsigned integers of their size, in which NaN equals itself."""
_Rows = np.ndarray[Any, np.dtype[np.intp]]
"""Positions in packed bytes, in units of `ALIGNMENT`. Such a row never belongs to two buffers."""
_ROW: Final = np.dtype((np.void, ALIGNMENT))


class BufferArray:
    """Reads and writes some parts of the packed buffers as one flat array of a dtype."""

    def __init__(self, dtype: str, rows: _Rows) -> None:
        self.dtype = dtype
        self._rows = rows
        self._unsigned = np.dtype(f"u{ITEM_BYTES[dtype]}")

    def bits(self, data: Buffer) -> Bits:
        """Return a copy of the array's elements in the packed buffers `data`."""
        bits: Bits = np.frombuffer(data, _ROW).take(self._rows).view(self._unsigned)
        return bits

    def values(self, data: Buffer) -> Tensor:
        """Return the same copy as `bits`, as a tensor of the array's dtype."""
        return torch.frombuffer(self.bits(data).data, dtype=DTYPES[self.dtype])

    def write(self, data: Buffer, bits: Bits) -> None:
        """Overwrite the array's elements in the packed buffers `data`."""
        np.frombuffer(data, _ROW).put(self._rows, bits.view(_ROW))


def buffer_arrays(slots: Iterable[Slot]) -> list[BufferArray]:
    """Return arrays that together hold these buffers. Each is small enough to stay in the CPU cache."""
    rows_by_dtype = defaultdict[str, list[_Rows]](list)
    for slot in slots:
        rows_by_dtype[slot.entry.dtype].append(_rows_of(slot))
    arrays = []
    for dtype, slot_rows in rows_by_dtype.items():
        rows = np.concatenate(slot_rows)
        limit = PIECE_ELEMENTS * ITEM_BYTES[dtype] // ALIGNMENT
        arrays += [BufferArray(dtype, rows[first : first + limit]) for first in range(0, len(rows), limit)]
    return arrays


def changed_slots(slots: Sequence[Slot], current: Buffer, sent: Sequence[Buffer]) -> list[Slot]:
    """Return those of `slots` whose bits in any of the packed buffers `sent` are not those in `current`."""
    if not slots:
        return []
    before = np.frombuffer(current, np.uint64)
    differs = np.zeros(len(before), np.bool_)
    for data in sent:
        differs |= np.frombuffer(data, np.uint64, len(before)) != before
    flags = differs.tobytes()
    word = before.itemsize
    return [
        slot
        for slot in slots
        if flags.find(True, slot.offset // word, math.ceil((slot.offset + slot.size) / word)) >= 0
    ]


def _rows_of(slot: Slot) -> _Rows:
    return np.arange(slot.offset, slot.offset + slot.size, ALIGNMENT) // ALIGNMENT
