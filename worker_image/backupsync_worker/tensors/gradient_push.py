"""Sends a gradient in chunks while backward is still running, like DDP's buckets.

Post-accumulate hooks collect the gradients in buckets of adjacent parameters, in reverse model order
(`Schema.gradient`). Once all its gradients are final, a bucket is staged: measured, cast, narrowed
(`gradient_narrowing.py`) or quantized, and copied into a flat array in the wire dtype. A GPU does that on a
separate stream, and the CPU on a separate thread. A later hook, or `finish`, then sends it. A CPU gradient
that fills whole chunks and needs no conversion is sent from where it is.

The views passed to `on_chunk` keep their memory alive, so they can be sent without a copy. The flat array is
reused once its last view is gone, because new memory costs a page fault every 4 KiB.
"""

import math
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import compress, groupby
from mmap import mmap
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.schema import ITEM_BYTES, GradientSlot, gradient_runs, shared_ranges
from backupsync_worker.tensors.device import DTYPES, CudaCopier, bytes_of, copy_on_host
from backupsync_worker.tensors.gradient_narrowing import Narrowing, narrow_on_gpu
from backupsync_worker.tensors.tensor_memory import owns_storage

OnChunk = Callable[[int, memoryview], None]
"""Gets a chunk's byte offset and data. On CUDA it runs on autograd's thread, while backward blocks."""
OnNarrowed = Callable[[int, memoryview, Sequence[range]], None]
"""The same for a chunk with narrowed pieces, which it gets as ranges of the flat gradient's elements."""
Encode = Callable[[int, Tensor], tuple[Tensor, Callable[[memoryview], None]]]
"""Compresses a chunk on its GPU, given its first element's index and its values. It returns the bytes, still
on the GPU, and a function that sends the host's copy of them."""

_EMPTY: Final = memoryview(b"")
_SMALL_BYTES: Final = 64 * 1024
"""Smaller gradients reach shared memory together after backward, as each would cost as much as a large
one."""
_THREADED_BYTES: Final = 256 * 1024
"""A smaller bucket on the CPU takes less time to stage than to hand over to another thread."""
_PROGRESS_SECONDS: Final = 0.05
"""With shared memory, the interval of the empty `on_chunk` calls that let the worker check for messages."""


@dataclass(frozen=True)
class GradientSummary:
    """The properties of a complete gradient that a worker reports to the aggregator in its COMMIT message."""

    norm: float
    """Global 2-norm before the cast to the wire dtype and before clipping."""
    finite: bool
    """Whether the gradient's norm, and thus every element, is finite in the dtype in which it is sent."""
    absent: tuple[int, ...]
    """The indices of the trainable tensors whose gradient is None; they are sent as zeros."""


def norm_of(gradient: Tensor) -> float:
    """Return the 2-norm of a contiguous float32 gradient on the CPU.

    NumPy is faster than torch here, with a tenth of the error. `vdot` does not warn on overflow.
    """
    flat = gradient.detach().view(-1).numpy()
    return math.sqrt(np.vdot(flat, flat))


class GradientPush:
    """Collects the gradients of `parameters` during backward, and passes them on in chunks to be sent.

    `FlatModel` creates it. `slots[i]` says where the gradient of `parameters[i]` lies in the flat gradient.
    The training thread calls `begin` before a mini-batch's last backward pass, and `finish` or `abort` after
    it. In between, autograd calls this object's hooks on the parameters, on a GPU from its own thread. A
    chunk's memory must not be reused while a view of it exists, because it may still be on its way.
    """

    def __init__(
        self,
        slots: Sequence[GradientSlot],
        parameters: Sequence[nn.Parameter],
        wire_dtype: str,
        chunk_bytes: int,
    ) -> None:
        self._slots = tuple(slots)
        self._parameters = tuple(parameters)
        self._dtype = DTYPES[wire_dtype]
        self._item_bytes = ITEM_BYTES[wire_dtype]
        self._elements = sum(slot.size for slot in slots)
        sizes = [slot.size * self._item_bytes for slot in slots]
        self._is_small = [size < _SMALL_BYTES for size in sizes]
        self._shared_ranges = shared_ranges(sizes)
        self._buckets = [
            _Bucket(bucket.tensors, bucket.chunks) for bucket in gradient_runs(sizes, chunk_bytes)
        ]
        self._bucket_of = [bucket for bucket in self._buckets for _ in bucket.members]
        # Preallocated: small allocations between the gradients would keep those from reusing the same memory.
        double = any(parameter.dtype == torch.float64 for parameter in self._parameters)
        self._norm_dtype = torch.float64 if double else torch.float32
        self._norms = torch.zeros(len(slots), dtype=self._norm_dtype)
        self._norm_views = self._norms.unbind()
        self._host_norms = self._norms.numpy()
        """A view of `_norms` that is ten times faster to write to."""
        self._gpu_norms: dict[torch.device, list[tuple[list[int], Tensor]]] = {}
        """For each GPU, the norms that are still on it, as (parameter indices, their norms)."""
        self.encode: Encode | None = None
        """If set, a GPU's chunks are passed to it instead of `on_chunk`."""
        self.on_narrowed: OnNarrowed | None = None
        """If set, a float32 gradient is narrowed where that is exact, and those chunks are passed to it."""
        self._narrowing = Narrowing(
            slots, (self._elements_of(*chunk) for bucket in self._buckets for chunk in bucket.chunks)
        )
        self._stager = ThreadPoolExecutor(1, "backupsync-staging")
        self._free: deque[_Flat] = deque()
        self._memory: mmap | None = None
        self._shared: list[Tensor] | None = None
        """Views into the shared memory that the aggregator reads; None if gradients are sent."""
        self._on_chunk: OnChunk | None = None
        self._places: list[Tensor] = []
        """Each gradient's view of the flat array, or of the shared memory."""
        self._flat = torch.empty(0)
        self._ready: deque[_Bucket] = deque()
        """The buckets that backward has finished, but that are not sent yet."""
        copiers = {device: CudaCopier(device) for device in {p.device for p in self._parameters if p.is_cuda}}
        self._on_gpu = bool(copiers)
        self._copiers = [copiers.get(parameter.device) for parameter in self._parameters]
        self._hooks = [self._hook(index) for index in range(len(self._parameters))]
        self._stop_collecting()

    @property
    def shared(self) -> bool:
        """Whether gradients are written to memory shared with the aggregator, instead of being sent."""
        return self._shared is not None

    @property
    def _narrows(self) -> bool:
        return self.on_narrowed is not None and self._dtype is torch.float32

    def _elements_of(self, offset: int, size: int) -> range:
        return range(offset // self._item_bytes, (offset + size) // self._item_bytes)

    def write_into(self, memory: mmap | None) -> None:
        """Write gradients into shared `memory`, if any. A GPU's need pinned memory, and are always sent."""
        if memory is self._memory:
            return
        self._stop_collecting()
        self._memory = memory
        self._shared = None if memory is None or self._on_gpu else self._places_in(memory)

    def begin(self, on_chunk: OnChunk) -> None:
        """Start collecting gradients. Call this before the last backward pass of a mini-batch.

        `on_chunk` gets the byte offset and the data of each chunk that is ready to be sent. If gradients are
        written to shared memory, it is only called now and then, without data.
        """
        self._stop_collecting()
        self._move_hooks_last()
        self._on_chunk = on_chunk
        self._choose_memory()
        self._is_final = [False] * len(self._slots)
        self._last_progress = time.monotonic()
        self._norms.zero_()

    def _hook(self, index: int) -> Any:
        parameter = self._parameters[index]
        requires_grad = parameter.requires_grad
        parameter.requires_grad_(True)  # torch refuses a hook on a frozen parameter
        handle = parameter.register_post_accumulate_grad_hook(partial(self._accumulated, index))  # type: ignore[no-untyped-call]
        parameter.requires_grad_(requires_grad)
        return handle

    def _move_hooks_last(self) -> None:
        """Re-register the hooks that collect gradients if needed, so that they run after the user's hooks."""
        for index, parameter in enumerate(self._parameters):
            hooks = getattr(parameter, "_post_accumulate_grad_hooks", None)
            if hooks and next(reversed(hooks)) != self._hooks[index].id:
                self._hooks[index].remove()
                self._hooks[index] = self._hook(index)

    def finish(self) -> GradientSummary:
        """Send the rest and clear each `.grad`. Raises ProgramError for one that cannot be sent."""
        absent = []
        if self._shared is not None:
            self._take_small()
        for index in [index for index, is_final in enumerate(self._is_final) if not is_final]:
            parameter = self._parameters[index]
            if parameter.grad is None:
                absent.append(self._slots[index].position)
                if parameter.is_cpu:  # a GPU copies zeros with the rest of the bucket
                    self._places[index].zero_()
            else:
                self._take(index, parameter.grad)
                parameter.grad = None
            self._mark_final(index)
        self._drain(wait=True)
        norm = self._norm()
        self._stop_collecting()
        # No element exceeds the norm, so none became infinite by the cast either. (NaN compares as False.)
        return GradientSummary(norm, norm <= torch.finfo(self._dtype).max, tuple(sorted(absent)))

    def abort(self) -> None:
        """Give up sending the current backward pass's gradients, and set each parameter's `.grad` to None."""
        self._stop_collecting()
        for parameter in self._parameters:
            parameter.grad = None

    def close(self) -> None:
        """Remove the hooks that collect gradients from the parameters, leaving each `.grad` as it is."""
        self._stop_collecting()
        for hook in self._hooks:
            hook.remove()
        self._stager.shutdown()

    def _stop_collecting(self) -> None:
        self._on_chunk = None
        if self._shared is None:  # shared memory does not use the buckets
            self._ready.clear()
            self._gpu_norms.clear()
            for bucket in reversed(self._buckets):  # so that the thread does not begin the later ones
                bucket.reset()
        self._places = []
        self._bytes = _EMPTY

    def _places_in(self, memory: mmap) -> list[Tensor]:
        whole = torch.frombuffer(memory, dtype=self._dtype)
        flat = ChunkedArray(
            [whole[begin // self._item_bytes : end // self._item_bytes] for begin, end in self._shared_ranges]
        )
        places = []
        for slot in self._slots:
            views = (view for _, _, view in flat.between(slot.offset, slot.offset + slot.size))
            place = next(views, whole[:0])  # an empty tensor has no view
            places.append(place.view(slot.entry.shape))
        return places

    def _choose_memory(self) -> None:
        """Choose shared memory for the next gradient, or a free flat array, which is pinned for a GPU."""
        if self._shared is not None:  # the aggregator reads it only between COMMIT and the next ticket
            self._places = self._shared
            return
        try:
            flat = self._free.pop()
        except IndexError:
            flat = _Flat(torch.empty(self._elements, dtype=self._dtype, pin_memory=self._on_gpu), self._slots)
        array = flat.whole.view(torch.uint8).numpy()
        # Every view and slice references `array`, so the memory is unused once it is collected.
        weakref.finalize(array, self._free.append, flat).atexit = False
        self._flat = flat.whole
        self._places = flat.places
        self._bytes = array.data

    def _accumulated(self, index: int, parameter: Tensor) -> None:
        if self._on_chunk is None or parameter.grad is None:
            return
        if self._shared is None:
            self._take(index, parameter.grad)
            self._mark_final(index)
            return
        if not self._is_small[index]:
            self._take(index, parameter.grad)
            parameter.grad = None
            self._mark_final(index)
        now = time.monotonic()
        if now - self._last_progress >= _PROGRESS_SECONDS:
            self._last_progress = now
            self._on_chunk(0, _EMPTY)

    def _take(self, index: int, grad: Tensor) -> None:
        if grad.layout != torch.strided:
            raise self._refuse(
                index,
                f"is sparse ({grad.layout}), but only dense gradients can be averaged; construct the "
                "embedding with sparse=False",
            )
        bucket = self._bucket_of[index]
        copier = self._copiers[index]
        if self._is_final[index] and (self._shared is not None or not bucket.missing):
            self._measure(index, self._add_late(index, grad))
        elif copier is not None:
            copier.note_gradient()
            bucket.on_gpu[index] = grad
        elif self._shared is None and owns_storage(grad):
            bucket.on_host[index] = grad
        else:  # autograd lets tensors that were summed through views share their gradient's memory
            bucket.on_host.pop(index, None)
            self._copy_on_host(index, grad)

    def _copy_on_host(self, index: int, grad: Tensor) -> None:
        copy_on_host(self._places[index], grad)
        self._measure(index, grad)

    def _take_small(self) -> None:
        """After backward, write the gradients below `_SMALL_BYTES` to shared memory in one torch call."""
        indices = []
        gradients = []
        for index, parameter in compress(enumerate(self._parameters), self._is_small):
            grad = parameter.grad
            if grad is not None and grad.layout is torch.strided and grad.nbytes < _SMALL_BYTES:
                indices.append(index)
                gradients.append(grad)
        if not gradients:
            return
        torch._foreach_copy_([self._places[index] for index in indices], gradients)
        norms = torch._foreach_norm(gradients, 2, dtype=self._norm_dtype)
        for index, norm in zip(indices, norms, strict=True):
            self._host_norms[index] = norm.item()
            self._is_final[index] = True
            self._parameters[index].grad = None

    def _measure(self, index: int, grad: Tensor) -> None:
        plain = grad.dtype is torch.float32 and grad.is_contiguous()
        if plain and grad.nbytes >= _SMALL_BYTES:
            self._host_norms[index] = norm_of(grad)
        else:
            torch.linalg.vector_norm(grad, dtype=self._norm_dtype, out=self._norm_views[index])

    def _add_late(self, index: int, contribution: Tensor) -> Tensor:
        """Add to a gradient in shared memory. Raises ProgramError if it was already sent or cast."""
        place = self._places[index]
        if self._shared is None or contribution.dtype is not place.dtype:
            raise self._refuse(
                index,
                "changed after it was sent, which happens when a parameter is used in several reentrant "
                "checkpoints; pass use_reentrant=False to torch.utils.checkpoint",
            )
        return place.add_(contribution)

    def _refuse(self, index: int, why: str) -> ProgramError:
        return ProgramError(f"parameter {self._slots[index].entry.name!r}: its gradient {why}")

    def _mark_final(self, index: int) -> None:
        """Stage the parameter's bucket if that is now complete, and send the buckets that are staged."""
        was_final = self._is_final[index]
        self._is_final[index] = True
        if was_final or self._shared is not None:  # nothing to send
            return
        bucket = self._bucket_of[index]
        bucket.missing -= 1
        if not bucket.missing:
            if self._on_gpu:
                self._start_copies(bucket)
            if bucket.on_host or not bucket.copies:
                self._start_staging(bucket)
            self._ready.append(bucket)
        self._drain(wait=False)

    def _start_staging(self, bucket: "_Bucket") -> None:
        """Take a complete bucket's CPU gradients from their parameters, and have them staged.

        Only one that nothing else can reach, and so change, is read later. Any other is copied at once. No
        caller may therefore hold a gradient in a variable.
        """
        gradients = {}
        for index in list(bucket.on_host):
            alias = bucket.on_host.pop(index).detach()
            self._parameters[index].grad = None
            if owns_storage(alias):
                gradients[index] = alias
            else:
                self._copy_on_host(index, alias)
        if sum(size for _, size in bucket.chunks) < _THREADED_BYTES:
            self._stage(bucket, gradients)
        else:
            bucket.staging = self._stager.submit(self._stage, bucket, gradients)

    def _stage(self, bucket: "_Bucket", gradients: dict[int, Tensor]) -> None:
        for index, grad in gradients.items():
            is_alone = len(bucket.members) == 1 and grad.numel() > 0
            if is_alone and grad.dtype is self._dtype and grad.is_contiguous():
                bucket.in_place = bytes_of(grad).data
                self._measure(index, grad)
            else:
                self._copy_on_host(index, grad)
        if not self._narrows or bucket.copies:
            return
        for offset, size in bucket.chunks:
            source = self._chunk(bucket, offset, size)
            target = self._bytes[offset : offset + size]
            bucket.narrowed[offset] = self._narrowing.on_host(offset // self._item_bytes, source, target)

    def _chunk(self, bucket: "_Bucket", offset: int, size: int) -> memoryview:
        if bucket.in_place is None or bucket.narrowed.get(offset):
            return self._bytes[offset : offset + size]
        return bucket.in_place[offset - bucket.chunks[0][0] :][:size]

    @torch.no_grad()
    def _start_copies(self, bucket: "_Bucket") -> None:
        """Start copying a bucket's gradients to the host, with one copy for adjacent ones on the same GPU."""
        for copier, run in groupby(bucket.members, self._copiers.__getitem__):
            if copier is not None:
                with copier.copying() as done:
                    self._copy_from_gpu(bucket, list(run))
                bucket.copies.append(done)

    def _copy_from_gpu(self, bucket: "_Bucket", run: list[int]) -> None:
        gradients = [
            bucket.on_gpu[index] if index in bucket.on_gpu else torch.zeros_like(self._parameters[index])
            for index in run
        ]
        norms = torch.stack(torch._foreach_norm(gradients, 2, dtype=self._norm_dtype))
        self._gpu_norms.setdefault(norms.device, []).append((run, norms))
        parts = [gradient.reshape(-1) for gradient in gradients]
        values = (torch.cat(parts) if len(parts) > 1 else parts[0]).to(self._dtype)
        first = self._slots[run[0]].offset
        is_whole = len(run) == len(bucket.members)
        if is_whole and self._narrows and self._narrow_on_gpu(bucket, values):
            return
        if self.encode is None or not is_whole:
            self._flat[first : first + len(values)].copy_(values, non_blocking=True)
            return
        for offset, size in bucket.chunks:
            begin = offset // self._item_bytes
            payload, send = self.encode(begin, values[begin - first :][: size // self._item_bytes])
            host = torch.empty(len(payload), dtype=torch.uint8, pin_memory=True)
            host.copy_(payload, non_blocking=True)
            bucket.encoded.append(partial(send, host.numpy().data))

    def _narrow_on_gpu(self, bucket: "_Bucket", values: Tensor) -> bool:
        """Narrow a bucket's `values` and start copying them; return False if no piece is worth a test."""
        chunks = [self._elements_of(*chunk) for chunk in bucket.chunks]
        likely = [self._narrowing.likely(chunk.start) for chunk in chunks]
        if not any(likely):
            return False
        for chunk, pieces in zip(chunks, likely, strict=True):
            part = values[chunk.start - chunks[0].start :][: len(chunk)]
            if pieces:
                if len(bucket.members) == 1:  # it may be the gradient's own memory, which others can share
                    part = part.clone(memory_format=torch.contiguous_format)
                is_wide = torch.empty(len(pieces), dtype=torch.bool, pin_memory=True)
                is_wide.copy_(narrow_on_gpu(chunk.start, part, pieces), non_blocking=True)
                bucket.tested[chunk.start * self._item_bytes] = pieces, is_wide
            self._flat[chunk.start : chunk.stop].copy_(part, non_blocking=True)
        return True

    def _drain(self, wait: bool) -> None:
        """Send the finished buckets in order. Unless `wait`, stop at one that is still being staged."""
        while self._ready:
            bucket = self._ready[0]
            if not wait and not bucket.is_staged:
                return
            for copy in bucket.copies:
                copy.synchronize()
            if bucket.staging is not None:
                bucket.staging.result()
            self._ready.popleft()
            self._emit(bucket)
            # Free their memory for the next gradients of this backward.
            bucket.copies = []
            bucket.on_gpu = {}
            for index in bucket.members:
                self._parameters[index].grad = None

    def _emit(self, bucket: "_Bucket") -> None:
        assert self._on_chunk is not None
        if bucket.encoded:
            for send in bucket.encoded:
                send()
            return
        for offset, size in bucket.chunks:
            data = self._chunk(bucket, offset, size)
            if offset in bucket.tested:
                pieces, is_wide = bucket.tested[offset]
                bucket.narrowed[offset] = list(compress(pieces, ~is_wide.numpy()))
            narrowed = bucket.narrowed.get(offset, [])
            if self._narrows and bucket.copies:
                self._narrowing.predict(offset // self._item_bytes, data, narrowed)
            if narrowed and self.on_narrowed is not None:
                self.on_narrowed(offset, data, narrowed)
            else:
                self._on_chunk(offset, data)

    def _norm(self) -> float:
        """Return the whole gradient's 2-norm, summed in a fixed order, whatever order backward ran in."""
        for runs in self._gpu_norms.values():
            indices = [index for run, _ in runs for index in run]
            self._host_norms[indices] = torch.cat([norms for _, norms in runs]).tolist()
        return math.hypot(*self._host_norms.tolist())


class _Flat:
    """One flat array for the gradients of all parameters, with a view of it for each."""

    def __init__(self, whole: Tensor, slots: Sequence[GradientSlot]) -> None:
        self.whole = whole
        self.places = [whole[s.offset : s.offset + s.size].view(s.entry.shape) for s in slots]


@dataclass(slots=True)
class _Bucket:
    """Adjacent parameters whose gradients are sent together."""

    members: range
    chunks: tuple[tuple[int, int], ...]
    """The byte offset and size of each of the bucket's chunks in the flat gradient."""
    missing: int = 0
    """How many of its gradients are not final yet."""
    in_place: memoryview | None = None
    """The gradient's own memory, if the bucket has a single one that is sent without a copy."""
    copies: list[torch.cuda.Event] = field(default_factory=list)
    on_gpu: dict[int, Tensor] = field(default_factory=dict)
    """Its gradients by parameter index, kept alive until their copy to the host has finished."""
    on_host: dict[int, Tensor] = field(default_factory=dict)
    """The bucket's gradients on the CPU that are not staged yet, by parameter index."""
    staging: Future[None] | None = None
    encoded: list[Callable[[], None]] = field(default_factory=list)
    """A function that sends each chunk that the GPU has compressed; empty without compression."""

    narrowed: dict[int, list[range]] = field(default_factory=dict)
    """The narrowed pieces of each chunk, by its offset."""
    tested: dict[int, tuple[list[range], Tensor]] = field(default_factory=dict)
    """By a chunk's offset, the pieces that a GPU tests, and the host's copy of which ones stay float32."""

    @property
    def is_staged(self) -> bool:
        """Whether its chunks can be sent without waiting."""
        is_copied = all(copy.query() for copy in self.copies)  # type: ignore[no-untyped-call]
        return is_copied and (self.staging is None or self.staging.done())

    def reset(self) -> None:
        """Wait until nothing stages this bucket, and clear its state for the next gradient."""
        if self.staging is not None and not self.staging.cancel():
            self.staging.exception()  # waits, and does not raise an error for a second time
        for copy in self.copies:  # of an abandoned gradient, whose memory is about to be reused
            copy.synchronize()
        self.missing = len(self.members)
        self.in_place = None
        self.copies = []
        self.on_gpu = {}
        self.on_host = {}
        self.staging = None
        self.encoded = []
        self.narrowed = {}
        self.tested = {}
