"""Flat sections as tensors: a model's tensors are views into a few flat arrays, so that work is flat too.

A *span* is a run of neighbouring tensors of one dtype within a section. Most models are one span, and then
publishing, averaging and casting are one operation each.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, NamedTuple

import numpy as np
import torch

from backupsync.wire.frames import Buffer
from backupsync.wire.schema import ITEM_BYTES, Slot, elements

DTYPES: Final = {
    name: getattr(torch, name) for name in ITEM_BYTES
}  # msgpack names are torch's own attribute names

PIECE_ELEMENTS: Final = 512 * 1024
"""Elements of a piece, more or less: two megabytes of each array that takes part.

Smaller ones fit into a core's own cache, and lose more to Python than they gain. Larger ones need more of the
cache that all cores share, on a virtual machine with other guests.
"""
_VECTOR: Final = 16
"""Elements that a CPU computes at once, at most: arrays are cut between two vectors, to keep their bits."""
LARGEST_CUT: Final = PIECE_ELEMENTS * 3 // 2 + _VECTOR
"""No part that `even_cuts` makes has more elements."""


@dataclass(frozen=True, slots=True)
class Span:
    """Bytes [start, stop) of a section, padding included, all of one dtype."""

    dtype: str
    start: int
    stop: int
    slots: tuple[Slot, ...]

    @property
    def elements(self) -> int:
        """Elements of the dtype, padding included."""
        return (self.stop - self.start) // ITEM_BYTES[self.dtype]


class Part(NamedTuple):
    """Elements [start, stop) of a trainable tensor."""

    position: int
    start: int
    stop: int


class Piece(NamedTuple):
    """Neighbouring values that are averaged, stepped and published together, while a cache holds them."""

    span: int
    elements: slice
    """Of the span, padding included."""
    parts: tuple[Part, ...]
    """The tensors, or parts of tensors, that lie there."""


def spans(slots: Sequence[Slot], total: int) -> tuple[Span, ...]:
    """Cut `slots`, which fill a section up to `total` bytes, into spans."""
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
    """Return the span of a section (1-D bytes) as a 1-D tensor of its dtype."""
    return section[span.start : span.stop].view(DTYPES[span.dtype])


def slot_view(section: torch.Tensor, slot: Slot) -> torch.Tensor:
    """Return one tensor of a section (1-D bytes)."""
    flat = section[slot.offset : slot.offset + slot.size].view(DTYPES[slot.entry.dtype])
    return flat.view(slot.entry.shape)


def read_only(section: torch.Tensor) -> memoryview:
    """Return the bytes of `section`, unwritable; they live as long as anyone (a socket too) holds them."""
    array = section.numpy().view()
    array.flags.writeable = False
    return array.data


class MasterStore:
    """Masters: float32 (for float64, float64) values of the trainable tensors, many views of a few arrays.

    `views[position]` is the tensor at that position among the trainable ones. Every span keeps the element
    offsets it has in the moving section, so neighbours are cast and copied at once.
    """

    def __init__(self, slots: Sequence[Slot], total: int) -> None:
        self._spans = spans(slots, total)
        self._cuts = [torch.zeros(span.elements, dtype=_master(span)) for span in self._spans]
        """The values, one array for each span."""
        self._left = self._cuts
        """Where they were before `move_into`."""
        self.views = [torch.empty(0, dtype=cut.dtype) for cut, _, _ in self._places()]
        self._parts: list[tuple[Part, torch.Tensor]] = []
        self._show()

    def _places(self) -> Iterator[tuple[torch.Tensor, Slot, int]]:
        """Yield each tensor's array, slot, and first element in the array."""
        for span, cut in zip(self._spans, self._cuts, strict=True):
            for slot in span.slots:
                yield cut, slot, (slot.offset - span.start) // ITEM_BYTES[span.dtype]

    def _show(self) -> None:
        """Point the views, which the optimizer knows by identity, to where the values are."""
        for view, (cut, slot, first) in zip(self.views, self._places(), strict=True):
            view.data = cut[first : first + elements(slot.entry)].view(slot.entry.shape)
        for part, view in self._parts:
            self._show_part(part, view)

    def _show_part(self, part: Part, view: torch.Tensor) -> None:
        view.data = self.views[part.position].view(-1)[part.start : part.stop]

    def pieces(self, *, cut: bool) -> Iterator[Piece]:
        """Yield all values in runs that a cache can hold: of whole tensors, however large, unless `cut`."""
        position = 0
        for number, span in enumerate(self._spans):
            parts, begins = list[Part](), list[int]()
            for index, slot in enumerate(span.slots, start=position):
                first, size = (slot.offset - span.start) // ITEM_BYTES[span.dtype], elements(slot.entry)
                for start, stop in pairwise(even_cuts(size) if cut else (0, size)):
                    parts.append(Part(index, start, stop))
                    begins.append(first + start)
            begun = 0
            for index, end in enumerate([*begins[1:], span.elements], start=1):
                if end - begins[begun] >= PIECE_ELEMENTS * 3 // 4 or index == len(parts):
                    yield Piece(number, slice(begins[begun], end), tuple(parts[begun:index]))
                    begun = index
            position += len(span.slots)

    def tensors(self, piece: Piece) -> list[torch.Tensor]:
        """Return what lies in a piece: tensors of `views`, and flat parts of others.

        They follow the values wherever these move.
        """
        found = []
        for part in piece.parts:
            tensor = self.views[part.position]
            if part.stop - part.start < tensor.numel():
                tensor = torch.empty(0, dtype=tensor.dtype)
                self._show_part(part, tensor)
                self._parts.append((part, tensor))
            found.append(tensor)
        return found

    def load(self, section: torch.Tensor) -> None:
        """Take the values of a moving section (1-D bytes)."""
        for slot, view in zip(self._slots(), self.views, strict=True):
            view.copy_(slot_view(section, slot))

    def store(self, section: torch.Tensor) -> None:
        """Write the values, rounded to the model's dtypes, and zeros between them, into a moving section."""
        for span, cut in zip(self._spans, self._cuts, strict=True):
            span_view(section, span).copy_(cut)

    def move_into(self, section: torch.Tensor) -> None:
        """Keep the values, from now on, in a moving section itself, where its dtype is the masters' own.

        Each piece has them there once `carry_over` was called for it; what they were taken from stays as it
        is, unless it is the same memory. So an update needs no second copy of the parameters.
        """
        self._left = self._cuts
        self._cuts = [
            span_view(section, span) if DTYPES[span.dtype] is cut.dtype else cut
            for span, cut in zip(self._spans, self._cuts, strict=True)
        ]
        if any(map(_apart, self._cuts, self._left)):
            self._show()

    def carry_over(self, piece: Piece) -> None:
        """Take the values of a piece along, after `move_into`."""
        here, there = self._cuts[piece.span], self._left[piece.span]
        if _apart(here, there):
            here[piece.elements].copy_(there[piece.elements])

    def round_into(self, section: torch.Tensor, piece: Piece) -> None:
        """Write a piece as `store` does them all, where the values are not in `section` anyway."""
        span, cut = self._spans[piece.span], self._cuts[piece.span]
        if DTYPES[span.dtype] is not cut.dtype:
            span_view(section, span)[piece.elements].copy_(cut[piece.elements])

    def copy_from(self, other: "MasterStore") -> None:
        """Take the values of another store of the same layout."""
        for mine, theirs in zip(self._cuts, other._cuts, strict=True):
            mine.copy_(theirs)

    def lerp_piece(self, other: "MasterStore", weight: float, piece: Piece, *, masks: bool = False) -> None:
        """Move one piece towards that of `other` by `weight`; with `masks` its infinities are taken over."""
        mine, theirs = self._cuts[piece.span], other._cuts[piece.span]
        here, there = mine[piece.elements], theirs[piece.elements]
        here.lerp_(there, weight)
        if masks:  # between -inf and -inf lies NaN
            torch.where(there.isinf(), there, here, out=here)

    def infinite(self) -> list[str]:
        """Return the names of tensors that hold an infinity, as masked logits do."""
        found = zip(self._slots(), self.views, strict=True)
        return [slot.entry.name for slot, view in found if not view.sum().isfinite() and view.isinf().any()]

    def _slots(self) -> list[Slot]:
        return [slot for span in self._spans for slot in span.slots]


def even_cuts(size: int) -> list[int]:
    """Return where to cut so many elements into parts of about `PIECE_ELEMENTS`, both ends included."""
    count = max(1, round(size / PIECE_ELEMENTS))
    inner = {size * number // count // _VECTOR * _VECTOR for number in range(1, count)}
    return [0, *sorted(inner - {0}), size]


def _apart(one: torch.Tensor, other: torch.Tensor) -> bool:
    return one.data_ptr() != other.data_ptr()


def _master(span: Span) -> torch.dtype:
    return torch.float64 if span.dtype == "float64" else torch.float32
