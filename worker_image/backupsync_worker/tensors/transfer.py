"""Copies between a flat array on the host and many tensors on any devices, in a few large buffers.

Neighbouring tensors share a buffer and a large tensor is cut into several, so the pinned memory and the
temporary GPU memory do not grow with the model.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import Final, NamedTuple

import torch
from torch import Tensor

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.schema import ALIGNMENT, Slot
from backupsync_worker.tensors.device import Bytes
from backupsync_worker.tensors.tensor_memory import fill, slot_view

BUFFER_BYTES: Final = (1 << 24) - ALIGNMENT
"""The size of a pinned staging buffer for copies to and from a GPU. It is just below a power of two, because
torch rounds pinned memory up to one, and aligning a buffer's start can make it longer."""
_LARGEST_GAP: Final = 1 << 20
"""The most unneeded bytes between two tensors in a buffer. A larger gap costs more than another buffer."""
_SMALLEST_BUFFER: Final = 1 << 16
_BUFFERS_IN_FLIGHT: Final = 8
"""How many buffers may have pending copies to a GPU, which bounds the pinned memory."""
_SMALL_BUFFERS_IN_FLIGHT: Final = 2
"""The same for smaller buffers, which are meant to save memory."""


class Region(NamedTuple):
    """A tensor, and the byte offset and dtype of its values in a flat host array that holds many tensors."""

    tensor: Tensor
    offset: int
    dtype: torch.dtype

    @property
    def end(self) -> int:
        """The offset in the flat array just after this tensor's last byte."""
        return self.offset + self.tensor.numel() * self.dtype.itemsize

    def view(self, flat: Tensor, start: int = 0) -> Tensor:
        """View this region's bytes in `flat`, which begins at byte `start` of the whole array."""
        return flat[self.offset - start : self.end - start].view(self.dtype).view(self.tensor.shape)


def small_buffer_bytes(total: int) -> int:
    """Return a staging buffer size that adds little to the GPU memory of `total` bytes of tensors."""
    return max(_SMALLEST_BUFFER, min(BUFFER_BYTES, total // 32))


def upload(source: ChunkedArray[Bytes], regions: Iterable[Region], buffer_bytes: int = BUFFER_BYTES) -> None:
    """Copy the host's flat `source` into the tensors. On a GPU, copies are queued on its current stream."""
    in_flight: deque[torch.cuda.Event] = deque()
    limit = _BUFFERS_IN_FLIGHT if buffer_bytes == BUFFER_BYTES else _SMALL_BUFFERS_IN_FLIGHT
    for group in _groups(regions, buffer_bytes):
        if len(in_flight) == limit:  # so that torch reuses their pinned memory
            in_flight.popleft().synchronize()
        _upload_group(source, group)
        tensor = group[0].tensor
        if tensor.is_cuda:
            in_flight.append(torch.cuda.current_stream(tensor.device).record_event())


def download(regions: Iterable[Region], flat: Tensor, buffer_bytes: int = BUFFER_BYTES) -> None:
    """Copy the tensors of `regions` into `flat`, a 1-D byte array on the CPU, and wait until that is done."""
    for on_cpu, run in groupby(regions, lambda region: region.tensor.is_cpu):
        if on_cpu:
            for region in run:
                region.view(flat).copy_(region.tensor.detach())
        else:
            for group in _groups(run, buffer_bytes):
                _download_group(group, flat)


class SmallSection:
    """Keeps a flat array on `device` with a view for each slot, since views cost more than small copies."""

    def __init__(self, slots: Sequence[Slot], size: int, device: torch.device) -> None:
        self.flat = torch.zeros(size, dtype=torch.uint8, device=device)
        self._views = [slot_view(self.flat, slot) for slot in slots]
        self._indices_by_dtype = defaultdict[str, list[int]](list)
        for index, slot in enumerate(slots):
            self._indices_by_dtype[slot.entry.dtype].append(index)

    @torch.no_grad()
    def copy_from(self, tensors: Sequence[Tensor]) -> None:
        """Copy the slots' tensors with one kernel for each dtype."""
        for indices in self._indices_by_dtype.values():
            torch._foreach_copy_(
                [self._views[index] for index in indices], [tensors[index] for index in indices]
            )


def _upload_group(source: ChunkedArray[Bytes], group: Sequence[Region]) -> None:
    start, end = _span(group)
    device = group[0].tensor.device
    staged = torch.empty(end - start, dtype=torch.uint8, pin_memory=device.type == "cuda")
    fill(source, [(start, staged.numpy())])
    buffer = staged.to(device, non_blocking=True)
    for alike in _by_kind(group):
        torch._foreach_copy_([region.tensor for region in alike], _views(alike, buffer, start))


def _download_group(group: Sequence[Region], flat: Tensor) -> None:
    start, end = _span(group)
    first = group[0]
    buffer = torch.zeros(end - start, dtype=torch.uint8, device=first.tensor.device)
    for alike in _by_kind(group):
        torch._foreach_copy_(_views(alike, buffer, start), [region.tensor for region in alike])
    flat[first.offset : end].copy_(buffer[first.offset - start :])


def _views(alike: Sequence[Region], buffer: Tensor, start: int) -> list[Tensor]:
    """Like `Region.view`, with one torch call each instead of three. `buffer` must begin its storage."""
    first = alike[0]
    if not first.tensor.is_contiguous():
        return [region.view(buffer, start) for region in alike]
    item_bytes = first.dtype.itemsize
    values = buffer[: alike[-1].end - start].view(first.dtype)
    return [
        values.as_strided(tensor.shape, tensor.stride(), (offset - start) // item_bytes)
        for tensor, offset, _ in alike
    ]


def _span(group: Sequence[Region]) -> tuple[int, int]:
    """Return the group's byte range, with an aligned start, so that any dtype can view its buffer."""
    return group[0].offset // ALIGNMENT * ALIGNMENT, group[-1].end


def _by_kind(group: Sequence[Region]) -> Iterable[list[Region]]:
    """Split the regions in `group` by dtypes and contiguity, so that one kernel can copy each list."""
    kinds = defaultdict[object, list[Region]](list)
    for region in group:
        kinds[region.dtype, region.tensor.dtype, region.tensor.is_contiguous()].append(region)
    return kinds.values()


def _groups(regions: Iterable[Region], limit: int) -> Iterator[list[Region]]:
    """Yield runs of tensors, or of their pieces, that are on one device and fit into `limit` bytes."""
    group: list[Region] = []
    for piece in (piece for region in regions for piece in _pieces(region, limit)):
        if group and not (
            piece.tensor.device == group[0].tensor.device
            and 0 <= piece.offset - group[-1].end <= _LARGEST_GAP
            and piece.end - group[0].offset <= limit
        ):
            yield group
            group = []
        group.append(piece)
    if group:
        yield group


def _pieces(region: Region, limit: int) -> Iterator[Region]:
    """Cut a region into pieces of `limit` bytes. A non-contiguous tensor's rows stay whole."""
    tensor = region.tensor.detach()
    size = region.end - region.offset
    if size <= limit:
        if size:
            yield Region(tensor, region.offset, region.dtype)
        return
    rows = tensor.view(-1) if tensor.is_contiguous() else tensor
    row_bytes = size // len(rows)
    count = max(1, limit // row_bytes)
    for first in range(0, len(rows), count):
        yield Region(rows[first : first + count], region.offset + first * row_bytes, region.dtype)
