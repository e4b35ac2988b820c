"""Reassembles gradients, buffers and the initial parameters from chunks."""

import hashlib
import mmap
import tempfile
import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from backupsync.errors import BackupSyncError
from backupsync.protocol.wire.frames import Buffer, Rejected
from backupsync.protocol.wire.messages import Initial, InitialDone, RefusalCode
from backupsync.protocol.wire.schema import Schema, chunks, gradient_chunks, shared_buffers, shared_ranges
from backupsync.spec import WireSpec

_SMALL: Final = 8192
"""A payload within libzmq's read buffer is copied, or it would keep all of that buffer alive."""


class Assembly:
    """Collects the chunks of `total` bytes in any order; `sizes` has those of unequal ones by offset."""

    def __init__(self, total: int, chunk_bytes: int, sizes: Mapping[int, int] | None = None) -> None:
        self.total = total
        self._sizes = dict(chunks(total, chunk_bytes)) if sizes is None else sizes
        self._arrived: dict[int, Buffer] = {}

    @property
    def complete(self) -> bool:
        """Whether every chunk has arrived."""
        return len(self._arrived) == len(self._sizes)

    def put(self, offset: int, payload: Buffer | None) -> None:
        """Store a chunk. Raises Rejected for a payload of None, a wrong offset or size, or a duplicate."""
        data = require_payload(payload)
        self.register(offset, len(data))
        self._arrived[offset] = self._keep(offset, data)

    def register(self, offset: int, length: int) -> None:
        """Check and count a chunk of `length` bytes as `put` does, for a caller that keeps it itself."""
        size = self._sizes.get(offset)
        if size is None:
            detail = (
                f"the worker sent a tensor chunk at offset {offset}, but none of the {len(self._sizes)} "
                f"expected chunks ({self.total} bytes) starts there"
            )
            raise Rejected(RefusalCode.MALFORMED, detail)
        if length != size:
            detail = f"the tensor chunk at offset {offset} has {length} bytes, but must have {size}"
            raise Rejected(RefusalCode.MALFORMED, detail)
        if offset in self._arrived:
            raise Rejected(RefusalCode.MALFORMED, f"the tensor chunk at offset {offset} was sent twice")
        self._arrived[offset] = b""

    def joined(self) -> Buffer:
        """Return all chunks concatenated in order of offset. Call this only once all have arrived."""
        return b"".join(self._arrived[offset] for offset in sorted(self._arrived))

    def _keep(self, _offset: int, payload: Buffer) -> Buffer:
        return detached(payload)


class SpooledAssembly(Assembly):
    """Collects received chunks in a temporary file, for an aggregator without memory for the model."""

    def __init__(self, total: int, chunk_bytes: int) -> None:
        super().__init__(total, chunk_bytes)
        with _spooling():
            self._file = tempfile.TemporaryFile()  # noqa: SIM115 -- it lives as long as this object
        weakref.finalize(self, self._file.close)

    def joined(self) -> Buffer:
        """Return all received bytes, as a copy-on-write memory mapping of the temporary file."""
        return mmap.mmap(self._file.fileno(), self.total, access=mmap.ACCESS_COPY) if self.total else b""

    def _keep(self, offset: int, payload: Buffer) -> Buffer:
        with _spooling():
            self._file.seek(offset)
            self._file.write(payload)
            self._file.flush()
        return b""


@contextmanager
def _spooling() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise BackupSyncError(
            f"the aggregator cannot write the initial parameters to TMPDIR: {error.strerror or error}; with "
            "spec.aggregation.shards it needs space there for one copy of the model"
        ) from error


def require_payload(payload: Buffer | None) -> Buffer:
    """Return a chunk's payload. Raises Rejected if it has none."""
    if payload is None:
        raise Rejected(RefusalCode.MALFORMED, "the worker sent a tensor chunk without any data")
    return payload


def detached(payload: Buffer) -> Buffer:
    """Return a received payload to keep; a small one is copied, so that it frees ZeroMQ's read buffer."""
    return bytearray(payload) if len(payload) <= _SMALL else payload


class GradientLayout:
    """The chunk sizes and shared-memory offsets in which a worker sends a model's gradients and buffers."""

    def __init__(self, schema: Schema, wire: WireSpec) -> None:
        self.schema = schema
        item_bytes = schema.gradient_item_bytes(wire)
        sizes = [slot.size * item_bytes for slot in schema.gradient]
        self.gradient_bytes = sum(sizes)
        self.buffer_bytes = schema.section_bytes(schema.buffer_section)
        self.shared_gradient = shared_ranges(sizes)
        """The flat gradient's ranges in shared memory, with gaps because large tensors are page-aligned."""
        self.shared_buffers = slice(*shared_buffers(schema, item_bytes))
        self._chunk_bytes = wire.chunk_bytes
        self._chunks = dict(gradient_chunks(sizes, wire.chunk_bytes))

    def gradient(self) -> Assembly:
        """Return an empty collector for the chunks of one worker's gradient."""
        return Assembly(self.gradient_bytes, self._chunk_bytes, self._chunks)

    def buffers(self) -> Assembly:
        """Return an empty collector for the chunks of model buffers that a worker sends separately."""
        return Assembly(self.buffer_bytes, self._chunk_bytes)


class InitialState:
    """Collects the model's initial parameters and buffers while a worker sends them in chunks."""

    def __init__(self, schema: Schema, chunk_bytes: int, *, spool: bool = False) -> None:
        self.schema = schema
        self.moving: Buffer = b""
        self.frozen: Buffer = b""
        """Both sections are empty until `close`."""
        assembly = SpooledAssembly if spool else Assembly
        self._sections = {
            "moving": assembly(schema.section_bytes(schema.moving), chunk_bytes),
            "frozen": assembly(schema.section_bytes(schema.frozen), chunk_bytes),
        }

    def put(self, message: Initial, payload: Buffer | None) -> None:
        """Store a chunk. Raises like `Assembly.put`."""
        self._sections[message.section].put(message.offset, payload)

    def close(self, done: InitialDone) -> str:
        """Return the weights' SHA-256 (hex). Raises Rejected unless they are complete and intact."""
        missing = [name for name, section in self._sections.items() if not section.complete]
        if missing:
            raise Rejected(
                RefusalCode.MALFORMED,
                "the model's initial weights arrived incomplete; parts of these tensor groups are missing: "
                f"{', '.join(missing)}",
            )
        self.moving, self.frozen = (section.joined() for section in self._sections.values())
        digest = hashlib.sha256(self.moving)
        digest.update(self.frozen)
        if digest.digest() != done.digest:
            raise Rejected(
                RefusalCode.MALFORMED,
                "the model's initial weights do not match the checksum that the worker sent",
            )
        return digest.hexdigest()
