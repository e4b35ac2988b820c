"""Reassembles the flat sections of the model from chunks, and reads a section that is still arriving."""

from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, filterfalse
from operator import attrgetter
from typing import Final

import numpy as np
from msgspec import UNSET

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import ParameterOrder, Parameters
from backupsync.protocol.wire.partition import Piece
from backupsync.protocol.wire.quantization import apply_delta
from backupsync.protocol.wire.schema import ALIGNMENT, Slot

AGGREGATOR: Final = -1
"""Stands for the aggregator among the shards' indices."""
_Bytes = np.ndarray[tuple[int], np.dtype[np.uint8]]
_Range = tuple[int | None, int, int]
"""The fields of a `Piece`. A plain tuple takes a tenth of the time to create."""


class Version:
    """One sender's chunks of an iteration. Each frees the matching chunk of the `previous` one."""

    def __init__(self, iteration: int, total: int, previous: "Version | None" = None) -> None:
        self.iteration = iteration
        self.total = total
        self.previous = previous
        self.chunks: dict[int, Buffer] = {}
        """By byte offset."""
        self.offsets: list[int] = []
        self.filled = 0

    @property
    def complete(self) -> bool:
        """Whether the worker has received all chunks of this iteration's parameters from their sender."""
        return self.filled == self.total

    def add(self, offset: int, chunk: Buffer) -> None:
        """Add a received chunk of parameters at byte `offset`. It must overlap no other."""
        insort(self.offsets, offset)
        self.chunks[offset] = chunk
        self.filled += len(chunk)
        if self.complete:
            self.previous = None
        elif self.previous is not None and len(self.previous.chunks.get(offset, b"")) == len(chunk):
            self.previous.chunks.pop(offset, None)

    def copy(self) -> "Version":
        """Return a shallow copy to serve as the next iteration's `previous`, which loses its chunks."""
        other = Version(self.iteration, self.total)
        other.chunks = dict(self.chunks)
        other.offsets = self.offsets
        return other

    def has(self, begin: int, end: int) -> bool:
        """Whether the bytes [begin, end) have arrived."""
        while begin < end:
            offset, chunk = self._chunk_before(begin)
            if offset + len(chunk) <= begin:
                return False
            begin = offset + len(chunk)
        return True

    def read(self, begin: int, end: int) -> _Bytes:
        """Return the first bytes of [begin, end): the rest of a chunk, or zeros until the next one."""
        offset, chunk = self._chunk_before(begin)
        if (size := min(end, offset + len(chunk)) - begin) > 0:
            return np.frombuffer(chunk, np.uint8, size, begin - offset)
        following = bisect_right(self.offsets, begin)
        gap_end = min(end, self.offsets[following]) if following < len(self.offsets) else end
        return np.zeros(gap_end - begin, np.uint8)

    def _chunk_before(self, position: int) -> tuple[int, Buffer]:
        """Return the last chunk that begins at or before `position`, and its offset."""
        index = bisect_right(self.offsets, position)
        offset = self.offsets[index - 1] if index else 0
        return offset, self.chunks.get(offset, b"")


_PADDING: Final = Version(-1, 0)
"""It has no chunks, and so reads as zeros."""


class Section:
    """Reassembles one sender's newest parameters from chunks that are numbered, or else arrive in order."""

    def __init__(self, expected: int) -> None:
        self.version = Version(-1, expected)

    @property
    def iteration(self) -> int:
        """The iteration whose parameters have arrived completely, or -1 if the newest are incomplete."""
        return self.version.iteration if self.version.complete else -1

    def take(self, message: Parameters, payload: Buffer) -> None:
        """Add a received chunk of parameters, or ignore it if it is not the one that is expected next."""
        delta = message.form if message.form in ("change", "bfloat16") else None
        size = 0 if delta else len(payload)
        numbered = message.index is not UNSET
        if message.total != self.version.total or message.offset + size > message.total:
            return
        position = message.index if numbered else message.offset
        if position == 0:
            needs_previous = self.iteration >= 0 and (numbered or delta)
            complete_version = self.version.copy() if needs_previous else None
            self.version = Version(message.iteration, message.total, complete_version)
        version = self.version
        previous = self.version.previous
        expected = len(version.chunks) if numbered else version.filled
        if (message.iteration, position) != (version.iteration, expected):
            return
        if delta:
            if previous is None or message.iteration != previous.iteration + 1:
                return
            if message.offset not in previous.chunks:
                return
            payload = apply_delta(previous.chunks[message.offset], payload, delta)
        version.add(message.offset, payload)

    def parts_of(self, iteration: int) -> Sequence[Buffer] | None:
        """Return the received chunks of the parameters of `iteration` in order, or None if any is missing."""
        if self.iteration != iteration or iteration < 0:
            return None
        return [self.version.chunks[offset] for offset in self.version.offsets]

    def forget(self) -> None:
        """Discard the received chunks of parameters, to free their memory."""
        self.version = Version(-1, self.version.total)


class ArrivingSection(ChunkedArray[_Bytes]):
    """An iteration's parameters as a flat array, in which bytes that have not arrived read as zeros."""

    def __init__(self, versions: Mapping[int, Version], pieces: Sequence[Piece]) -> None:
        super().__init__(())
        self._versions = versions
        self._pieces = pieces
        # The base class reads the length from this list of the offsets at which the pieces begin.
        self._cuts = list(accumulate(map(attrgetter("size"), pieces), initial=0))
        self._arrived: set[_Range] = set()  # cached, as `has` is called after every message

    @property
    def complete(self) -> bool:
        """Whether all of this iteration's parameters have arrived from every sender."""
        return all(version.complete for version in self._versions.values())

    def has(self, ranges: Iterable[_Range]) -> bool:
        """Whether these byte ranges, each within what one shard or the aggregator sends, have arrived."""
        for piece in filterfalse(self._arrived.__contains__, ranges):
            shard, offset, size = piece
            if shard is None or not self._versions[shard].has(offset, offset + size):
                return False
            self._arrived.add(piece)
        return True

    def has_between(self, begin: int, end: int) -> bool:
        """Whether the bytes of one tensor from offset `begin` to `end` have arrived."""
        return self.has(self._locate(begin, end))

    def ranges_of(self, slots: Iterable[Slot]) -> list[Piece]:
        """Return the sender and byte range of each part of these tensors, with adjacent ranges joined."""
        pieces: list[_Range] = []
        for slot in slots:
            pieces += self._locate(slot.offset, slot.offset + slot.size)
        joined: list[Piece] = []
        for shard, offset, size in sorted(pieces):
            last = joined[-1] if joined else None
            if last is not None and last.shard == shard and offset < last.offset + last.size + ALIGNMENT:
                joined[-1] = last._replace(size=offset + size - last.offset)
            else:
                joined.append(Piece(shard, offset, size))
        return joined

    def orders(self, ranges: Sequence[Piece]) -> dict[int, ParameterOrder]:
        """Return for each sender the message that asks it to send its byte `ranges` in this order."""
        orders = {}
        for sender, version in self._versions.items():
            offsets = tuple(piece.offset for piece in ranges if piece.shard == sender)
            orders[sender] = ParameterOrder(version.total, offsets)
        return orders

    def between(self, begin: int, end: int) -> Sequence[tuple[int, int, _Bytes]]:
        """Return the parameters' bytes from offset `begin` to `end`, as (start, stop, view) per chunk."""
        views = []
        for shard, offset, size in self._locate(begin, end):
            version = _PADDING if shard is None else self._versions[shard]
            position = offset
            while position < offset + size:
                view = version.read(position, offset + size)
                views.append((begin, begin + len(view), view))
                begin += len(view)
                position += len(view)
        return views

    def _locate(self, begin: int, end: int) -> Iterator[_Range]:
        index = bisect_right(self._cuts, begin) - 1
        while begin < end:
            shard, offset, _ = self._pieces[index]
            stop = min(self._cuts[index + 1], end)
            yield shard, offset + begin - self._cuts[index], stop - begin
            begin = stop
            index += 1
