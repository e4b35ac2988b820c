"""Incoming gradients, kept in their received chunks until they are applied or dropped.

A worker on this host writes its gradient into shared memory instead. The aggregator owns that memory from
COMMIT until it assigns the worker's next ticket.
"""

import math
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

import torch

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.frames import Buffer, Rejected, largest_message
from backupsync.protocol.wire.messages import Buffers, Chunk, Commit, RefusalCode
from backupsync.protocol.wire.schema import Schema
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync.spec import WireSpec
from backupsync_aggregator.network.gradient_chunks import decode_chunk
from backupsync_aggregator.network.reassembly import Assembly, GradientLayout, require_payload
from backupsync_aggregator.round.events import GradientResent, MemberId
from backupsync_aggregator.tensors.buffer_mean import BufferCopy, BufferState
from backupsync_aggregator.tensors.gradient_mean import LayoutConverter

_THREADED_CHECK_BYTES: Final = 1 << 20
"""The size from which a chunk is checked for NaN and infinity in another thread."""


@dataclass(slots=True)
class IncomingGradient:
    """A worker's gradient for one mini-batch, which the aggregator has received in full or in part."""

    iteration: int
    ticket: int
    layout: GradientLayout
    assembly: Assembly
    memory: SharedMemory | None
    """Shared memory that the worker may write the gradient to; None if the worker sends it."""
    chunks: dict[int, list[torch.Tensor]] = field(default_factory=dict)
    """The values of the chunks that have arrived, by offset."""
    finite: bool = True
    checks: list[Future[bool]] = field(default_factory=list)
    """Whether each large chunk is finite, as checked in other threads."""
    accepted: bool = False
    """Whether the gradient was accepted for an update, and so is kept until it has been averaged."""
    absent: tuple[int, ...] = ()
    norm: float = 0.0
    """The gradient's norm before clipping, as reported by its worker."""
    metrics: dict[str, float] = field(default_factory=dict)
    metric_weights: dict[str, float] = field(default_factory=dict)
    buffer_chunks: Assembly | None = None
    """Only if the worker sends the buffers ahead of its COMMIT."""
    buffers: Buffer | None = None
    """The model's buffers that came with the gradient; None if they are unchanged."""
    first_buffers: BufferCopy | None = None
    """In mode Async, the buffers with which the worker began, which updates may have changed since."""
    flat: ChunkedArray[torch.Tensor] = field(default_factory=lambda: ChunkedArray([]))
    """The flat gradient in the dtype in which it was sent; empty until it is complete."""
    complete: bool = False
    serial: int = 0
    """With shards, the number by which they know this gradient."""


class IncomingGradients:
    """All gradients that are being received or are waiting to be averaged.

    The aggregator's parameter store creates it, and calls it from one thread; a pool of threads only helps to
    check the values. A gradient passes through `expect`, `put`, `commit`, `settle` and `release`, in that
    order. Chunks for any mini-batch but the worker's current one are ignored, so a late worker cannot spoil
    its next gradient. `buffers_are_valid` checks whether the model buffers sent with a gradient may be
    averaged.
    """

    def __init__(
        self, schema: Schema, wire: WireSpec, buffers_are_valid: Callable[[Buffer], bool], threads: int = 1
    ) -> None:
        self._checkers = ThreadPoolExecutor(threads - 1, "check") if threads > 1 else None
        self.discarded_chunks = 0
        """The chunks that were not of their worker's current ticket."""
        self._wire = schema.wire_for(wire)
        self._buffers_are_valid = buffers_are_valid
        self._own_buffers: Callable[[], torch.Tensor] | None = None
        self.buffers_of_stale: Callable[[], BufferState] | None = None
        """In mode Async, returns the job's buffers, with which those of a stale gradient are updated."""
        self._dtype: torch.dtype = getattr(torch, self._wire.gradient_dtype)
        self._chunk_bytes = wire.chunk_bytes
        self._layout = GradientLayout(schema, wire)
        self._receiving: dict[MemberId, IncomingGradient] = {}
        self._held: dict[tuple[MemberId, int], IncomingGradient] = {}
        self._shared_views: WeakKeyDictionary[SharedMemory, ChunkedArray[torch.Tensor]] = WeakKeyDictionary()

    @property
    def largest_payload(self) -> int:
        """The maximum payload of one worker message, in bytes."""
        return min(max(self._chunk_bytes, self._layout.buffer_bytes), largest_message(self._chunk_bytes))

    def expect(
        self, member: MemberId, iteration: int, ticket: int, memory: SharedMemory | None = None
    ) -> int | None:
        """Expect only the gradient of `ticket` from a worker. With shards, return its serial."""
        if memory is not None:
            self._copy_out(memory)
        self._receiving[member] = IncomingGradient(
            iteration, ticket, self._layout, self._layout.gradient(), memory
        )
        if self.buffers_of_stale is not None:
            self._receiving[member].first_buffers = self.buffers_of_stale().copy()
        return None

    def change_schema(
        self,
        schema: Schema,
        buffers_are_valid: Callable[[Buffer], bool],
        buffers: Callable[[], torch.Tensor],
    ) -> None:
        """Switch to `schema`, and convert the held gradients; the job's `buffers` fill in what they lack."""
        self._layout = GradientLayout(schema, self._wire)
        self._buffers_are_valid = buffers_are_valid
        self._own_buffers = buffers
        for gradient in self._held.values():
            self._convert_layout(gradient)

    def expect_schema(self, member: MemberId, iteration: int, ticket: int, schema: Schema) -> None:
        """Expect the gradient of a worker's current `ticket`, of which nothing was sent yet, in `schema`."""
        if (gradient := self._expected(member, iteration, ticket)) is None:
            return
        before = gradient.layout
        gradient.layout = GradientLayout(schema, self._wire)
        gradient.buffer_chunks = None
        if [entry.name for entry in schema.trainable] != [entry.name for entry in before.schema.trainable]:
            gradient.assembly = gradient.layout.gradient()
            gradient.chunks.clear()
            gradient.memory = None

    def put(self, member: MemberId, chunk: Chunk | Buffers, payload: Buffer | None) -> None:
        """Store a chunk of the current ticket's gradient or buffers. Raises Rejected if it is malformed."""
        if (gradient := self._expected(member, chunk.iteration, chunk.ticket)) is None:
            self.discarded_chunks += 1
            return
        if isinstance(chunk, Buffers):
            if gradient.buffer_chunks is None:
                gradient.buffer_chunks = gradient.layout.buffers()
            gradient.buffer_chunks.put(chunk.offset, payload)
            return
        decoded = decode_chunk(self._wire, chunk, require_payload(payload))
        length = decoded.elements * self._dtype.itemsize
        gradient.assembly.register(chunk.offset, length)
        gradient.chunks[chunk.offset] = decoded.arrays
        if not gradient.finite:
            return
        if self._checkers is not None and length >= _THREADED_CHECK_BYTES:
            gradient.checks.append(self._checkers.submit(decoded.is_finite))
        else:
            gradient.finite = decoded.is_finite()

    def can_commit(self, member: MemberId, commit: Commit) -> bool:  # noqa: ARG002
        """Whether a COMMIT can be handled now. Without shards, its chunks have always arrived before it."""
        return True

    def commit(self, member: MemberId, commit: Commit, payload: Buffer | None) -> tuple[bool, bool]:
        """Finish receiving a gradient, and return whether it is (complete, finite). Raises Rejected.

        `payload` has any buffers. A gradient for any but the worker's current ticket is incomplete, and not
        kept.
        """
        if (gradient := self._expected(member, commit.iteration, commit.ticket)) is None:
            return False, True
        # The worker has already checked that what it wrote to shared memory is finite.
        memory = gradient.memory if commit.written else None
        self._check_absent(commit, gradient.layout.schema)
        if commit.apart:
            gradient.buffers = self._separate_buffers(gradient, memory)
        elif payload is not None:
            gradient.buffers = bytes(payload)
        self._check_buffers(gradient)
        gradient.finite = gradient.finite and all(check.result() for check in gradient.checks)
        gradient.absent = commit.absent
        gradient.norm = commit.norm
        gradient.metrics = commit.metrics
        weights = commit.metric_weights.items()
        gradient.metric_weights = {name: weight for name, weight in weights if 0 <= weight < math.inf}
        gradient.complete = self._collect(member, gradient, memory)
        del self._receiving[member]
        self._held[member, commit.ticket] = gradient
        if not gradient.complete:
            return False, gradient.finite
        self._convert_layout(gradient)
        if self.buffers_of_stale and gradient.first_buffers and gradient.buffers is not None:
            gradient.buffers = self.buffers_of_stale().catch_up(gradient.buffers, gradient.first_buffers)
        valid = gradient.buffers is None or self._buffers_are_valid(gradient.buffers)
        return True, gradient.finite and valid

    def take_resent(self) -> GradientResent | None:
        """Return None: a gradient is sent again only after a shard's failover, and this job has no shards."""
        return None

    def held(self, member: MemberId, ticket: int) -> IncomingGradient:
        """Return the gradient that a worker has finished sending for the mini-batch `ticket`."""
        return self._held[member, ticket]

    def settle(self, member: MemberId, ticket: int, *, accepted: bool) -> None:
        """Keep a complete gradient until `release` if it is `accepted`, and otherwise free it."""
        if gradient := self._held.get((member, ticket)):
            gradient.accepted |= accepted
            if not gradient.accepted:
                self.release(member, ticket)

    def release(self, member: MemberId, ticket: int) -> None:
        """Free the gradient that a worker has finished sending for the mini-batch `ticket`."""
        self._discard(self._held.pop((member, ticket), None))

    def abandon(self, member: MemberId, iteration: int, ticket: int) -> None:
        """Discard the partly received gradient of a mini-batch that the worker has given up."""
        if self._expected(member, iteration, ticket) is not None:
            self._discard(self._receiving.pop(member))

    def leave(self, member: MemberId) -> None:
        """Discard a disconnected worker's partial gradient; any that it has sent in full are kept."""
        self._discard(self._receiving.pop(member, None))

    def _discard(self, gradient: IncomingGradient | None) -> None:
        """Free what other processes hold of a gradient that this one forgets."""

    def _expected(self, member: MemberId, iteration: int, ticket: int) -> IncomingGradient | None:
        """Return the gradient that a worker is sending, unless that is of another mini-batch."""
        gradient = self._receiving.get(member)
        if gradient is None or (gradient.iteration, gradient.ticket) != (iteration, ticket):
            return None
        return gradient

    def _collect(self, _: MemberId, gradient: IncomingGradient, memory: SharedMemory | None, /) -> bool:
        """Set `gradient.flat` from the received chunks or shared `memory`; return whether it is complete."""
        if memory is None:
            chunks = gradient.chunks
            gradient.flat = ChunkedArray([array for offset in sorted(chunks) for array in chunks[offset]])
        else:
            gradient.flat = self._in_memory(memory, gradient.layout)
        return len(gradient.flat) * self._dtype.itemsize == gradient.layout.gradient_bytes

    def _convert_layout(self, gradient: IncomingGradient) -> None:
        """Convert a complete gradient to the job's current trainable tensors, if it was sent for others."""
        if gradient.layout is self._layout or self._own_buffers is None or not gradient.complete:
            return
        converter = LayoutConverter(gradient.layout.schema, self._layout.schema)
        if len(gradient.flat):  # otherwise the shards have the elements
            gradient.flat = converter.gradient(gradient.flat)
        gradient.absent = converter.absent(gradient.absent)
        gradient.buffers = converter.buffers(gradient.buffers, self._own_buffers())
        gradient.layout = self._layout

    @staticmethod
    def _check_absent(commit: Commit, schema: Schema) -> None:
        trainable = len(schema.trainable)
        if any(index >= trainable for index in commit.absent):
            raise Rejected(
                RefusalCode.MALFORMED,
                "the worker's list of parameters without a gradient (`absent`) has an index beyond the "
                f"model's {trainable} trainable tensors",
            )

    def _separate_buffers(self, gradient: IncomingGradient, memory: SharedMemory | None) -> Buffer:
        """Return the buffers that came in chunks or shared `memory`; empty if none have arrived."""
        buffer_chunks = gradient.buffer_chunks
        gradient.buffer_chunks = None
        if memory is not None and buffer_chunks is None:
            return memoryview(memory.data)[gradient.layout.shared_buffers]
        return buffer_chunks.joined() if buffer_chunks is not None else b""

    @staticmethod
    def _check_buffers(gradient: IncomingGradient) -> None:
        if gradient.buffers is not None and len(gradient.buffers) != gradient.layout.buffer_bytes:
            sent = len(gradient.buffers)
            wanted = gradient.layout.buffer_bytes
            detail = (
                f"the worker sent {sent} bytes of model buffers (such as BatchNorm statistics), but the "
                f"job's model has {wanted} bytes of them"
            )
            raise Rejected(RefusalCode.MALFORMED, detail)

    def _copy_out(self, memory: SharedMemory) -> None:
        """Copy the stored gradients that lie in a worker's shared `memory`, before it writes there again."""
        for gradient in self._held.values():
            if gradient.memory is memory:
                gradient.flat = ChunkedArray([part.clone() for part in gradient.flat])
                gradient.memory = None
                gradient.buffers = None if gradient.buffers is None else bytes(gradient.buffers)

    def _in_memory(self, memory: SharedMemory, layout: GradientLayout) -> ChunkedArray[torch.Tensor]:
        if (flat := self._shared_views.get(memory)) is None:
            written = memoryview(memory.data)
            ranges = (written[begin:end] for begin, end in layout.shared_gradient)
            flat = ChunkedArray([torch.frombuffer(data, dtype=self._dtype) for data in ranges])
            self._shared_views[memory] = flat
        return flat
