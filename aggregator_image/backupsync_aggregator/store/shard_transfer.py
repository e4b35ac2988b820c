"""Streams tensors to and from shards in pieces, so that the aggregator never holds a whole model."""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import torch

from backupsync.errors import CheckpointError
from backupsync.wire import shard_messages as shard
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import TensorEntry
from backupsync.wire.partition import Piece
from backupsync.wire.schema import ITEM_BYTES, chunks
from backupsync_aggregator.checkpoints.tensor_files import bytes_of, entry_of
from backupsync_aggregator.store.shard_parts import PendingAnswer, ShardParts

_IN_FLIGHT_BYTES: Final = 8 * shard.TRANSFER_BYTES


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
    """Yield, in order, the byte ranges on the shards that together make up a packed array of tensors.

    Each shard stores its slices under `key`. The padding between tensors is on no shard, and is yielded as
    zero bytes.
    """
    for index, offset, size in pieces:
        yield bytes(size) if index is None else ByteRange(index, key, offset, size)


def read(parts: ShardParts, ranges: Iterable[ByteRange | bytes]) -> Iterator[Buffer]:
    """Yield the bytes of `ranges` in order, while the shards already send the next ones. Raises ShardLost."""
    queue: deque[tuple[PendingAnswer | bytes, int]] = deque()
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
            while in_flight + size > _IN_FLIGHT_BYTES:
                yield next_piece()
            queue.append((parts.ask(source.part, shard.Read(source.key, source.offset + offset, size)), size))
            in_flight += size
    while queue:
        yield next_piece()


class Writer:
    """Sends tensors to shards, and waits for them whenever too many bytes are unconfirmed."""

    def __init__(self, parts: ShardParts) -> None:
        self._parts = parts
        self._unconfirmed: dict[int, int] = {}

    def write(self, part: int, key: str, tensor: torch.Tensor, dtype: torch.dtype | None = None) -> None:
        """Send a tensor, under the name `key`, to the shards that hold part `part` of the model.

        It is converted to `dtype` piece by piece. Raises ShardLost.
        """
        dtype = dtype or tensor.dtype
        flat = tensor.reshape(-1)
        entry = entry_of(key, dtype, tensor.shape)
        ranges = chunks(len(flat), shard.TRANSFER_BYTES // dtype.itemsize)
        self.write_bytes(part, entry, (bytes_of(flat[at : at + size].to(dtype)) for at, size in ranges))

    def write_bytes(self, part: int, entry: TensorEntry, pieces: Iterable[Buffer], offset: int = 0) -> None:
        """Send consecutive bytes of the tensor `entry` to the shards that hold part `part` of the model.

        The `pieces` start at byte `offset`. Bytes of the tensor that are never sent are zero.
        """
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
