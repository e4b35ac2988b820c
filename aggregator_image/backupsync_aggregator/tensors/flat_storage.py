"""Stores a model's tensors as views into a few flat arrays, and pools the memory in which they are published.

A *span* is a run of adjacent tensors of one dtype within a section. Most models are a single span, so
publishing, averaging and casting are one operation each.
"""

import logging
import weakref
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import torch

from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.schema import ITEM_BYTES, Schema, Slot, elements
from backupsync.protocol.wire.shared_memory import SharedMemory

DTYPES: Final = {name: getattr(torch, name) for name in ITEM_BYTES}  # the wire uses torch's own dtype names
PIECE_ELEMENTS: Final = 512 * 1024
"""The approximate number of parameters that are averaged and stepped together as one piece, so that they stay
in the CPU cache. That is two megabytes of each array involved.

Smaller pieces fit into a core's own cache, but lose more to Python overhead than they gain. Larger ones need
more of the shared cache, which a virtual machine also shares with other guests.
"""
_VECTOR: Final = 16
"""The widest SIMD vector, in elements. Arrays are cut into pieces only at multiples of it, so that results
are bit-identical to those without cuts."""
LARGEST_CUT: Final = PIECE_ELEMENTS * 3 // 2 + _VECTOR
"""The most elements in any of the pieces into which `even_cuts` divides an array. Scratch buffers have this
size."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Span:
    """A run of adjacent tensors of one dtype in a packed byte array: bytes [start, stop), with padding."""

    dtype: str
    start: int
    stop: int
    slots: tuple[Slot, ...]

    @property
    def elements(self) -> int:
        """The span's length in elements of its dtype, including padding."""
        return (self.stop - self.start) // ITEM_BYTES[self.dtype]


class Part(NamedTuple):
    """Elements [start, stop) of a trainable tensor."""

    position: int
    start: int
    stop: int


class Piece(NamedTuple):
    """A cache-sized range of adjacent parameters, which the aggregator averages and updates in one go."""

    span: int
    elements: slice
    """The piece's elements in its span, including padding."""
    parts: tuple[Part, ...]


class _Place(NamedTuple):
    """Where a tensor lies in its span's array, in a form from which one call of torch makes its view."""

    span: int
    first: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]

    @classmethod
    def of(cls, slot: Slot, span: Span, number: int) -> "_Place":
        first = (slot.offset - span.start) // ITEM_BYTES[span.dtype]
        return cls(number, first, slot.entry.shape, torch.empty(slot.entry.shape, device="meta").stride())


def spans(slots: Sequence[Slot], total: int) -> tuple[Span, ...]:
    """Group the tensors of a packed byte array of `total` bytes into runs of adjacent ones of one dtype."""
    runs: list[list[Slot]] = []
    for slot in slots:
        if runs and runs[-1][-1].entry.dtype == slot.entry.dtype:
            runs[-1].append(slot)
        else:
            runs.append([slot])
    stops = [*(run[0].offset for run in runs), total][1:]
    return tuple(
        Span(run[0].entry.dtype, run[0].offset, stop, tuple(run))
        for run, stop in zip(runs, stops, strict=True)
    )


def copy_in(data: Buffer) -> torch.Tensor:
    """Return a copy of `data` as a 1-D tensor of bytes."""
    flat = torch.empty(memoryview(data).nbytes, dtype=torch.uint8)
    flat.numpy()[:] = np.frombuffer(data, dtype=np.uint8)
    return flat


def span_view(section: torch.Tensor, span: Span) -> torch.Tensor:
    """Return a run of same-dtype tensors in the byte tensor `section` as one flat view of that dtype."""
    return section[span.start : span.stop].view(DTYPES[span.dtype])


def slot_view(section: torch.Tensor, slot: Slot) -> torch.Tensor:
    """Return a view, in its own dtype and shape, of the tensor that `slot` locates in `section`."""
    flat = section[slot.offset : slot.offset + slot.size].view(DTYPES[slot.entry.dtype])
    return flat.view(slot.entry.shape)


def section_of(schema: Schema, slots: tuple[Slot, ...], tensors: Mapping[str, torch.Tensor]) -> memoryview:
    """Pack `tensors` into new read-only bytes, at the offsets and in the dtypes of `slots`."""
    section = torch.zeros(schema.section_bytes(slots), dtype=torch.uint8)
    for slot in slots:
        slot_view(section, slot).copy_(tensors[slot.entry.name].reshape(slot.entry.shape))
    return read_only(section)


def read_only(section: torch.Tensor) -> memoryview:
    """Return a read-only view of the byte tensor `section`, which keeps it alive while it is being sent."""
    array = section.numpy().view()
    array.flags.writeable = False
    return array.data


class MasterWeights:
    """The trainable tensors in float32 (or float64) that the optimizer steps, as views of flat arrays.

    `views[i]` is the i-th trainable tensor. Adjacent tensors of one dtype share an array, with the same
    element offsets as in the bytes sent to workers, so they are cast and copied together.
    """

    def __init__(self, slots: Sequence[Slot], total: int) -> None:
        self._spans = spans(slots, total)
        self._arrays = [torch.zeros(span.elements, dtype=_master(span)) for span in self._spans]
        """One flat array for each span."""
        self._previous = self._arrays
        """The arrays that held the master weights before `move_into` last gave them new memory. `carry_over`
        copies the values from there."""
        self._places = [
            _Place.of(slot, span, number) for number, span in enumerate(self._spans) for slot in span.slots
        ]
        self.views = [torch.empty(0, dtype=self._arrays[place.span].dtype) for place in self._places]
        self._parts: list[tuple[Part, torch.Tensor]] = []
        self._rebind_views()

    def _rebind_views(self) -> None:
        """Point the per-tensor views of the master weights at the flat arrays' current memory.

        The view objects themselves are kept, because the optimizer tracks them by identity.
        """
        starts = [array.storage_offset() for array in self._arrays]
        for view, (span, first, shape, strides) in zip(self.views, self._places, strict=True):
            view.data = self._arrays[span].as_strided(shape, strides, starts[span] + first)
        for part, view in self._parts:
            self._rebind_part(part, view)

    def _rebind_part(self, part: Part, view: torch.Tensor) -> None:
        view.data = self.views[part.position].view(-1)[part.start : part.stop]

    def pieces(self, *, cut: bool) -> Iterator[Piece]:
        """Divide the weights into pieces. A large tensor is split only with `cut`."""
        position = 0
        for number, span in enumerate(self._spans):
            parts = list[Part]()
            starts = list[int]()
            for index, slot in enumerate(span.slots, start=position):
                first = (slot.offset - span.start) // ITEM_BYTES[span.dtype]
                size = elements(slot.entry)
                for start, stop in pairwise(even_cuts(size) if cut else (0, size)):
                    parts.append(Part(index, start, stop))
                    starts.append(first + start)
            first_part = 0
            for index, end in enumerate([*starts[1:], span.elements], start=1):
                if end - starts[first_part] >= PIECE_ELEMENTS * 3 // 4 or index == len(parts):
                    yield Piece(number, slice(starts[first_part], end), tuple(parts[first_part:index]))
                    first_part = index
            position += len(span.slots)

    def offset_of(self, piece: Piece) -> int:
        """Return the byte offset of a piece in the packed parameters that are sent to workers."""
        span = self._spans[piece.span]
        return span.start + int(piece.elements.start) * ITEM_BYTES[span.dtype]

    def tensors(self, piece: Piece) -> list[torch.Tensor]:
        """Return views of the master weights in `piece`; a partly included tensor is a flat slice.

        The views stay valid when `move_into` gives the weights new memory.
        """
        tensors = []
        for part in piece.parts:
            tensor = self.views[part.position]
            if part.stop - part.start < tensor.numel():
                tensor = torch.empty(0, dtype=tensor.dtype)
                self._rebind_part(part, tensor)
                self._parts.append((part, tensor))
            tensors.append(tensor)
        return tensors

    def load(self, section: torch.Tensor) -> None:
        """Copy the master weights from `section`, the packed bytes of the model's parameters."""
        for slot, view in zip(self._slots(), self.views, strict=True):
            view.copy_(slot_view(section, slot))

    def store(self, section: torch.Tensor) -> None:
        """Write the master weights into the packed bytes `section`, rounded to the model's dtypes."""
        for span, array in zip(self._spans, self._arrays, strict=True):
            span_view(section, span).copy_(array)

    def move_into(self, section: torch.Tensor) -> None:
        """Keep the master weights directly in `section`, the bytes for workers, wherever the dtypes match.

        No values are copied yet: `carry_over` does that for each piece, unless the memory is the same, and
        leaves the old memory unchanged. So an update needs no second copy of the parameters.
        """
        self._previous = self._arrays
        self._arrays = [
            span_view(section, span) if DTYPES[span.dtype] is array.dtype else array
            for span, array in zip(self._spans, self._arrays, strict=True)
        ]
        if any(map(_different_memory, self._arrays, self._previous)):
            self._rebind_views()

    def carry_over(self, piece: Piece) -> None:
        """Copy one piece of the master weights into the new memory that `move_into` has given them."""
        current = self._arrays[piece.span]
        previous = self._previous[piece.span]
        if _different_memory(current, previous):
            current[piece.elements].copy_(previous[piece.elements])

    def round_into(self, section: torch.Tensor, piece: Piece) -> None:
        """Round a piece into `section`, unless the master weights already live there."""
        span = self._spans[piece.span]
        array = self._arrays[piece.span]
        if DTYPES[span.dtype] is not array.dtype:
            span_view(section, span)[piece.elements].copy_(array[piece.elements])

    def copy_from(self, other: "MasterWeights") -> None:
        """Overwrite these weights with the values of `other`, which must have the same layout."""
        for target, source in zip(self._arrays, other._arrays, strict=True):
            target.copy_(source)

    def lerp_piece(self, other: "MasterWeights", weight: float, piece: Piece, *, masks: bool = False) -> None:
        """Move one piece of these weights towards `other` by the fraction `weight`, as for an EMA.

        With `masks`, infinite values of `other` are copied, because interpolating them would give NaN.
        """
        values = self._arrays[piece.span][piece.elements]
        target = other._arrays[piece.span][piece.elements]
        values.lerp_(target, weight)
        if masks:  # lerp(-inf, -inf) is NaN
            torch.where(target.isinf(), target, values, out=values)

    def infinite(self) -> list[str]:
        """Return the names of the trainable tensors that contain an infinity, such as a mask of -inf."""
        pairs = zip(self._slots(), self.views, strict=True)
        return [slot.entry.name for slot, view in pairs if not view.sum().isfinite() and view.isinf().any()]

    def _slots(self) -> list[Slot]:
        return [slot for span in self._spans for slot in span.slots]


def even_cuts(size: int) -> list[int]:
    """Return the boundaries, including both ends, that split `size` into parts of about `PIECE_ELEMENTS`."""
    count = max(1, round(size / PIECE_ELEMENTS))
    inner = {size * number // count // _VECTOR * _VECTOR for number in range(1, count)}
    return [0, *sorted(inner - {0}), size]


def _different_memory(first: torch.Tensor, second: torch.Tensor) -> bool:
    return first.data_ptr() != second.data_ptr()


def _master(span: Span) -> torch.dtype:
    return torch.float64 if span.dtype == "float64" else torch.float32


class Page(NamedTuple):
    """A block of reusable memory that holds one version of the parameters, or a mean gradient."""

    section: torch.Tensor
    """The page's memory, as a 1-D tensor of bytes."""
    shared: SharedMemory | None
    """The shared memory object behind `section`, or None if other processes cannot map the page."""


class PagePool:
    """A pool of equally sized memory blocks for outgoing parameters, reused once nothing references them.

    For a large model, the page faults of new memory cost more than the copy.
    """

    def __init__(self, size: int, spare: int = 2, *, shared: bool = False) -> None:
        self._size = size
        self._shared = shared
        self._spare: deque[Page] = deque(maxlen=spare)

    def take(self) -> Page:
        """Return a memory block: the most recently released one, or a new one. Its content is undefined."""
        try:
            return self._spare.pop()
        except IndexError:
            return self._new()

    def publish(self, page: Page) -> memoryview:
        """Return a read-only view of `page`, which is reused once no view, even a socket's, is left."""
        array = page.section.numpy().view()
        array.flags.writeable = False
        weakref.finalize(array, self._take_back, page).atexit = False
        return array.data

    def _new(self) -> Page:
        if self._shared:
            try:
                memory = SharedMemory(self._size)
            except OSError as error:
                _log.warning(
                    "cannot allocate shared memory, so parameters are sent over the socket: %s", error
                )
            else:
                return Page(torch.frombuffer(memory.data, dtype=torch.uint8), memory)
        return Page(torch.zeros(self._size, dtype=torch.uint8), None)

    def _take_back(self, page: Page) -> None:
        if page.shared is None or not page.shared.given_up:
            self._spare.append(page)
