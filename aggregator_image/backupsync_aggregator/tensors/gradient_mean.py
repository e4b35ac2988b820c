"""Averages the accepted gradients, in a fixed order so that a replay is bit-identical.

Sums run in place, block by block, so that a block stays in the cache while all gradients are added to it.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
import torch

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync_aggregator.tensors.flat_storage import LARGEST_CUT, Part, copy_in, even_cuts, slot_view
from backupsync_aggregator.tensors.parallel import run_in_order


@dataclass(frozen=True, slots=True)
class WeightedGradient:
    """A worker's gradient that arrived in time for an update, with its weight in that update's mean."""

    flat: ChunkedArray[torch.Tensor]
    """The gradient, laid out as `Schema.gradient`. Each chunk has the wire dtype or bfloat16."""
    examples: int
    """The number of examples that the gradient was computed on; at least 1."""
    scale: float
    """The factor by which this gradient is multiplied to clip it; 1 if it is not clipped."""
    absent: tuple[int, ...] = ()
    """The positions of the trainable tensors whose `.grad` was None. Their elements count as zero."""
    buffers: Buffer | None = None
    """The packed buffers that came with the gradient; None if there are none, or they are unchanged."""
    weight: float | None = None
    """The gradient's weight in the mean, at least 0; None for its number of examples."""
    norm: float | None = None
    """The gradient's 2-norm before clipping, as its worker reported it; None if unknown."""

    @property
    def share(self) -> float:
        """The gradient's weight in the mean before normalization: `weight` if set, or else `examples`."""
        return self.examples if self.weight is None else self.weight


@dataclass(frozen=True, slots=True)
class _MeanPlace:
    """Where in a thread's scratch buffer the mean gradient of some tensors is written."""

    blocks: list[tuple[int, int, torch.Tensor]]
    """Each block's range [begin, end) in the flat gradient, and the view that receives its mean."""
    tensors: list[tuple[int, torch.Tensor]]
    """Each tensor's position and the view of its mean, which is flat for only a part of the tensor."""


class ScratchBuffer:
    """One thread's reusable memory for gradient means.

    Views are cached, because creating one releases the GIL and makes the update threads queue for it.
    """

    def __init__(self, schema: Schema, elements: int, dtype: torch.dtype = torch.float32) -> None:
        self._slots = schema.gradient[::-1]
        self._mean = torch.empty(elements, dtype=dtype)
        self.casts = torch.empty(min(elements, LARGEST_CUT), dtype=dtype)
        """Temporary memory in which one block of a 16-bit gradient is converted to the dtype of the mean."""
        self._places: dict[tuple[Part, ...], _MeanPlace] = {}

    def place(self, parts: tuple[Part, ...]) -> _MeanPlace:
        """Return where in this buffer the mean gradient of these tensor slices is to be written."""
        if (place := self._places.get(parts)) is None:
            place = self._places[parts] = self._lay_out(parts)
        return place

    def _lay_out(self, parts: tuple[Part, ...]) -> _MeanPlace:
        """Assign each slice its place. Slices that are adjacent in the flat gradient stay adjacent."""
        tensors: dict[Part, torch.Tensor] = {}
        runs: list[tuple[int, int, int]] = []  # (begin, end) in the gradient, and the offset in the buffer
        used = 0
        for part in sorted(parts, key=self._begin):
            slot = self._slots[part.position]
            begin = self._begin(part)
            size = part.stop - part.start
            mean = self._mean[used : used + size]
            tensors[part] = mean.view(slot.entry.shape) if size == slot.size else mean
            if runs and runs[-1][1] == begin:
                runs[-1] = runs[-1][0], begin + size, runs[-1][2]
            else:
                runs.append((begin, begin + size, used))
            used += size
        blocks = [
            (start, stop, self._mean[at + start - begin : at + stop - begin])
            for begin, end, at in runs
            for start, stop in pairwise(begin + cut for cut in even_cuts(end - begin))
        ]
        return _MeanPlace(blocks, [(part.position, tensors[part]) for part in parts])

    def _begin(self, part: Part) -> int:
        """Return the offset in the flat gradient at which a tensor's slice `part` begins."""
        return self._slots[part.position].offset + part.start


class GradientMean:
    """Weighted mean of clipped gradients, in float32, or in float64 for float64 gradients."""

    def __init__(self, schema: Schema, gradients: Sequence[WeightedGradient]) -> None:
        """Set up a mean that is computed when it is read. Raises ValueError for invalid `gradients`."""
        if not gradients or any(gradient.examples < 1 for gradient in gradients):
            raise ValueError("an update needs at least one gradient, and each must cover at least 1 example")
        for gradient in gradients:
            if len(gradient.flat) != schema.gradient_elements:
                raise ValueError(
                    f"a gradient has {len(gradient.flat)} elements, expected {schema.gradient_elements}"
                )
        self._slots = schema.gradient[::-1]
        """Each trainable tensor's slot in the flat gradient, which stores them in reverse order."""
        self._gradients = gradients
        weights = [gradient.share for gradient in gradients]
        total = sum(weights) or 1  # if all weights are 0, the mean is 0
        self._weights = [
            gradient.scale * weight / total for gradient, weight in zip(gradients, weights, strict=True)
        ]
        self.dtype = sum_dtype(next((part.dtype for part in gradients[0].flat), torch.float32))
        self._gaps = list(map(self._gaps_of, gradients))
        self._absent_in_all = set.intersection(*(set(gradient.absent) for gradient in gradients))
        whole = all(gradient.scale == 1 and not gradient.absent for gradient in gradients)
        self._is_pair = whole and len(gradients) == 2 and any(self._weights)
        self.scale = 1.0
        """The factor by which the mean gradient is multiplied to clip its norm; 1 if it is not clipped."""
        self.largest: float | None = None
        """The limit on each element's absolute value, if the mean is clipped by value."""

    def square(self, parts: tuple[Part, ...], scratch: ScratchBuffer) -> float:
        """Return the squared 2-norm of the mean gradient of the tensor slices `parts`, using `scratch`."""
        flat = (mean.view(-1).numpy() for mean in self.take(parts, scratch) if mean is not None)
        return math.fsum(float(np.vdot(values, values)) for values in flat)

    def take(self, parts: tuple[Part, ...], scratch: ScratchBuffer) -> list[torch.Tensor | None]:
        """Compute the means of `parts` in `scratch`; None where no worker had a gradient."""
        place = scratch.place(parts)
        for start, stop, mean in place.blocks:
            for begin, end in self._chunk_ranges(start, stop):
                self._write(_cut(mean, begin - start, end - start), scratch.casts, begin, end)
            if self.scale != 1.0:
                mean.mul_(self.scale)
            if self.largest is not None:
                mean.clamp_(-self.largest, self.largest)
        return [None if position in self._absent_in_all else tensor for position, tensor in place.tensors]

    def write_flat(
        self,
        flat: torch.Tensor,
        pool: Executor,
        threads: int,
        on_progress: Callable[[int], None],
    ) -> None:
        """Write the unclipped mean into `flat`, and report how many leading elements are written."""
        ranges = [chunk for block in pairwise(even_cuts(len(flat))) for chunk in self._chunk_ranges(*block)]
        ends = [0, *(end for _, end in ranges)]

        def write_range(elements: tuple[int, int], casts: torch.Tensor) -> None:
            begin, end = elements
            self._write(flat[begin:end], casts, begin, end)

        scratch = [torch.empty(LARGEST_CUT, dtype=flat.dtype) for _ in range(min(threads, len(ranges)))]
        run_in_order(write_range, ranges, pool, scratch, lambda done: on_progress(ends[done]))

    def _chunk_ranges(self, start: int, stop: int) -> list[tuple[int, int]]:
        """Cut [start, stop) where the first gradient's chunks end.

        Workers usually cut their gradients alike. So the views for a chunk are made only once, and its sum
        stays in the core's own cache.
        """
        return [(begin, end) for begin, end, _ in self._gradients[0].flat.between(start, stop)]

    def _write(self, mean: torch.Tensor, casts: torch.Tensor, start: int, stop: int) -> None:
        """Write the mean of one of the `_chunk_ranges`. `casts` is for converting 16-bit elements."""
        write = self._lerp_pair if self._is_pair else self._weighted_sum
        write(mean, _cut(casts, 0, stop - start), start, stop)

    def _lerp_pair(self, mean: torch.Tensor, casts: torch.Tensor, start: int, stop: int) -> None:
        first_gradient, second_gradient = self._gradients
        ((_, _, first),) = first_gradient.flat.between(start, stop)
        first = _widened(first, mean)
        for begin, end, second in second_gradient.flat.between(start, stop):
            pair = _cut(first, begin - start, end - start), _widened(second, casts)
            torch.lerp(*pair, self._weights[1], out=_cut(mean, begin - start, end - start))

    def _weighted_sum(self, total: torch.Tensor, casts: torch.Tensor, start: int, stop: int) -> None:
        has_sum = bool(self._gradients[0].absent)
        if has_sum:
            total.zero_()
        for gradient, weight, gaps in zip(self._gradients, self._weights, self._gaps, strict=True):
            for begin, end in _outside(gaps, start, stop):
                for first, last, part in gradient.flat.between(begin, end):
                    place = _cut(total, first - start, last - start)
                    if has_sum:
                        place.add_(_widened(part, casts), alpha=weight)
                    else:
                        torch.mul(_widened(part, place), weight, out=place)
            has_sum = True

    def _gaps_of(self, gradient: WeightedGradient) -> list[tuple[int, int]]:
        """Return the sorted ranges of a flat gradient whose tensor's `.grad` was None."""
        slots = (self._slots[position] for position in gradient.absent)
        return sorted((slot.offset, slot.offset + slot.size) for slot in slots)


def _outside(gaps: Sequence[tuple[int, int]], start: int, stop: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges within [start, stop) that lie outside the sorted `gaps`."""
    for begin, end in gaps:
        if start < min(begin, stop):
            yield start, min(begin, stop)
        start = max(start, end)
    if start < stop:
        yield start, stop


def sum_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the dtype in which gradients of `dtype` are summed."""
    return torch.float64 if dtype is torch.float64 else torch.float32


def _widened(part: torch.Tensor, memory: torch.Tensor) -> torch.Tensor:
    """Return `part` in the dtype of `memory`, at whose start it is converted if necessary."""
    return part if part.dtype is memory.dtype else _cut(memory, 0, part.numel()).copy_(part)


def _cut(flat: torch.Tensor, begin: int, end: int) -> torch.Tensor:
    """Return flat[begin:end], without creating a view if that is the entire tensor."""
    return flat if end - begin == flat.numel() else flat[begin:end]


class LayoutConverter:
    """Converts gradients and buffers between two schemas of a model that differ in which tensors train."""

    def __init__(self, source: Schema, target: Schema) -> None:
        self._source = source
        self._target = target

    def gradient(self, flat: ChunkedArray[torch.Tensor]) -> ChunkedArray[torch.Tensor]:
        """Return a flat gradient in the target schema, with zeros that use no memory for new tensors."""
        slots = {slot.entry.name: slot for slot in self._source.gradient}
        nothing = torch.zeros(1, dtype=next(iter(flat)).dtype)

        def parts() -> Iterator[torch.Tensor]:
            for slot in self._target.gradient:
                if (sent_slot := slots.get(slot.entry.name)) is None:
                    yield nothing.expand(slot.size)
                else:
                    yield from (
                        part for *_, part in flat.between(sent_slot.offset, sent_slot.offset + sent_slot.size)
                    )

        return ChunkedArray(list(parts()))

    def absent(self, positions: tuple[int, ...]) -> tuple[int, ...]:
        """Renumber the tensors without a `.grad`, and add those that only the target schema trains."""
        without = set(positions)
        given = {
            entry.name for position, entry in enumerate(self._source.trainable) if position not in without
        }
        return tuple(
            position for position, entry in enumerate(self._target.trainable) if entry.name not in given
        )

    def buffers(self, data: Buffer | None, current: torch.Tensor) -> Buffer | None:
        """Return a worker's buffers in the target schema, if it has any; `current` fills in missing ones."""
        if not self._target.buffer_section:
            return None
        sent = None if data is None else copy_in(data)
        whole = torch.zeros(self._target.section_bytes(self._target.buffer_section), dtype=torch.uint8)
        whole[: len(current)] = current
        sent_slots = {_kind(slot.entry): slot for slot in self._source.buffer_section}
        for slot in self._target.buffer_section:
            sent_slot = sent_slots.get(_kind(slot.entry))
            if sent is not None and sent_slot is not None:
                slot_view(whole, slot).copy_(slot_view(sent, sent_slot))
            elif slot.entry.role != "buffer":
                # NaN marks a parameter as not written by the program.
                slot_view(whole, slot).fill_(torch.nan)
        return whole.numpy().data


def _kind(entry: TensorEntry) -> tuple[object, ...]:
    """Return a key to match a tensor across schemas: name, dtype, shape, and whether it is a buffer."""
    return entry.name, entry.dtype, entry.shape, entry.role == "buffer"
