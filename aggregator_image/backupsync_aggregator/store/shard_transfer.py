"""Streams tensors to and from shards in pieces, so that the aggregator never holds a whole model."""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple, Protocol, TypeVar

import torch

from backupsync.errors import CheckpointError
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.partition import Piece
from backupsync.protocol.wire.schema import ITEM_BYTES, chunks
from backupsync_aggregator.checkpoints.tensor_files import bytes_of, entry_of
from backupsync_aggregator.store.shard_parts import ShardParts

_IN_FLIGHT_BYTES: Final = 8 * shard.TRANSFER_BYTES
_IN_FLIGHT_READS: Final = 256
"""Too few unanswered reads to fill a send queue, which would make that shard count as lost."""
_Pending = TypeVar("_Pending")


class PartReader(Protocol[_Pending]):
    """Reads tensor bytes from the shards, either from their live state or from a copy for a checkpoint."""

    def ask(self, index: int, question: shard.Read) -> _Pending:
        """Request bytes from the shard that serves part `index`; return a handle to pass to `wait`."""

    def wait(self, pending: _Pending) -> tuple[shard.Reply, Buffer]:
        """Block until a shard has answered a read request; return its reply and the requested bytes."""


class ByteRange(NamedTuple):
    """A range of bytes of the tensor `key`, on the shard that serves part `part` of the model."""

    part: int
    key: str
    offset: int
    size: int


def whole(part: int, entry: TensorEntry) -> ByteRange:
    """Return the byte range that covers all of the tensor `entry` on the shard that serves `part`."""
    return ByteRange(part, entry.name, 0, math.prod(entry.shape) * ITEM_BYTES[entry.dtype])


def section_ranges(key: str, pieces: Iterable[Piece]) -> Iterator[ByteRange | bytes]:
    """Yield in order the shards' ranges of a packed section, and zero bytes for its padding."""
    for index, offset, size in pieces:
        yield bytes(size) if index is None else ByteRange(index, key, offset, size)


def read(parts: PartReader[_Pending], ranges: Iterable[ByteRange | bytes]) -> Iterator[Buffer]:
    """Yield the contents of `ranges` in order, requesting later ones ahead. Raises ShardLost."""
    queue: deque[tuple[_Pending | bytes, int]] = deque()
    in_flight = 0

    def next_piece() -> Buffer:
        nonlocal in_flight
        piece, size = queue.popleft()
        in_flight -= size
        return piece if isinstance(piece, bytes) else parts.wait(piece)[1]

    for source in ranges:
        if isinstance(source, bytes):
            queue.append((source, 0))
            continue
        for offset, size in chunks(source.size, shard.TRANSFER_BYTES):
            while in_flight + size > _IN_FLIGHT_BYTES or len(queue) >= _IN_FLIGHT_READS:
                yield next_piece()
            queue.append((parts.ask(source.part, shard.Read(source.key, source.offset + offset, size)), size))
            in_flight += size
    while queue:
        yield next_piece()


def take(pieces: Iterator[Buffer], size: int) -> Iterator[Buffer]:
    """Yield the next `size` bytes from `pieces`, a stream of data from the shards, piece by piece."""
    while size > 0:
        piece = next(pieces)
        size -= len(piece)
        yield piece


class Writer:
    """Sends tensors to the shards, and pauses whenever they have yet to confirm too many bytes."""

    def __init__(self, parts: ShardParts) -> None:
        self._parts = parts
        self._unconfirmed: dict[int, int] = {}

    def write(self, part: int, key: str, tensor: torch.Tensor, dtype: torch.dtype | None = None) -> None:
        """Send a tensor to the shards that hold `part`, converted to `dtype` piece by piece."""
        dtype = dtype or tensor.dtype
        flat = tensor.reshape(-1)
        entry = entry_of(key, dtype, tensor.shape)
        ranges = chunks(len(flat), shard.TRANSFER_BYTES // dtype.itemsize)
        self.write_bytes(part, entry, (bytes_of(flat[at : at + size].to(dtype)) for at, size in ranges))

    def write_bytes(self, part: int, entry: TensorEntry, pieces: Iterable[Buffer], offset: int = 0) -> None:
        """Send consecutive bytes of a tensor from `offset` on. Bytes that are never sent are zero."""
        if not math.prod(entry.shape):
            self._parts.send(part, shard.Write(entry, 0))
        for piece in pieces:
            self._parts.send(part, shard.Write(entry, offset), piece)
            offset += len(piece)
            self._unconfirmed[part] = self._unconfirmed.get(part, 0) + len(piece)
            if sum(self._unconfirmed.values()) > _IN_FLIGHT_BYTES:
                self._confirm()

    def _confirm(self) -> None:
        for pending in [self._parts.ask(part, shard.Ping()) for part in self._unconfirmed]:
            self._parts.wait(pending)
        self._unconfirmed.clear()


def require_success(replies: Sequence[shard.Reply]) -> None:
    """Raise CheckpointError if any of the shards' replies to a restore of their state reports an error."""
    if error := next((reply.error for reply in replies if reply.error), None):
        raise CheckpointError(error)
