"""Reassembles the flat sections of the model from chunks, and reads a section that is still arriving."""

from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, filterfalse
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
"""The index that stands for the aggregator where senders of parameters are identified by their shard's
index."""
_Bytes = np.ndarray[tuple[int], np.dtype[np.uint8]]


class Version:
    """One sender's chunks of an iteration. Each frees the matching chunk of the `previous` one."""

    def __init__(self, iteration: int, total: int, previous: "Version | None" = None) -> None:
        self.iteration = iteration
        self.total = total
        self.previous = previous
        self.chunks: dict[int, Buffer] = {}
        """The chunks of this iteration's parameters that the worker has received, by byte offset."""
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
        """Whether all bytes of the parameters from offset `begin` to `end` have arrived."""
        while begin < end:
            if not (view := self._rest_of_chunk(begin)):
                return False
            begin += len(view)
        return True

    def read(self, begin: int, end: int) -> Iterator[memoryview]:
        """Yield the bytes from `begin` to `end` in pieces, with zeros for those that have not arrived."""
        while begin < end:
            if view := self._rest_of_chunk(begin):
                yield view[: end - begin]
                begin += len(view)
                continue
            following = bisect_right(self.offsets, begin)
            gap_end = min(end, self.offsets[following]) if following < len(self.offsets) else end
            yield memoryview(bytes(gap_end - begin))
            begin = gap_end

    def _rest_of_chunk(self, begin: int) -> memoryview | None:
        """Return the bytes from `begin` to the end of their chunk; None or empty if it has not arrived."""
        index = bisect_right(self.offsets, begin)
        if index == 0:
            return None
        offset = self.offsets[index - 1]
        return memoryview(self.chunks.get(offset, b""))[begin - offset :]


class Section:
    """Reassembles one sender's newest parameters from chunks that are numbered, or else arrive in order."""

    def __init__(self, expected: int) -> None:
        self.version = Version(-1, expected)
        """The chunks of the newest iteration's parameters, which may not all have arrived."""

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
        self._cuts = list(accumulate((piece.size for piece in pieces), initial=0))
        """The offset in the flat array at which each sender's piece starts, and then the total length. It
        replaces the base class's list, from which the length is read."""
        self._arrived: set[Piece] = set()
        """The byte ranges that are known to have arrived. They are cached, as `has` is called after every
        message."""

    @property
    def complete(self) -> bool:
        """Whether all of this iteration's parameters have arrived from every sender."""
        return all(version.complete for version in self._versions.values())

    def has(self, ranges: Iterable[Piece]) -> bool:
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
        pieces: list[Piece] = []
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
        for piece in self._locate(begin, end):
            for view in self._read(piece):
                views.append((begin, begin + len(view), np.frombuffer(view, np.uint8)))
                begin += len(view)
        return views

    def _read(self, piece: Piece) -> Iterable[memoryview]:
        if piece.shard is None:
            return [memoryview(bytes(piece.size))]
        version = self._versions[piece.shard]
        return version.read(piece.offset, piece.offset + piece.size)

    def _locate(self, begin: int, end: int) -> Iterator[Piece]:
        index = bisect_right(self._cuts, begin) - 1
        while begin < end:
            piece = self._pieces[index]
            stop = min(self._cuts[index + 1], end)
            yield Piece(piece.shard, piece.offset + begin - self._cuts[index], stop - begin)
            begin = stop
            index += 1
