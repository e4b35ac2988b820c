"""Reassembles the flat sections of the model from chunks, and reads a section that is still arriving."""

from bisect import bisect_right, insort
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, filterfalse
from typing import Final

import numpy as np
from msgspec import UNSET

from backupsync.wire.chunked_array import ChunkedArray
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import ParameterOrder, Parameters
from backupsync.wire.partition import Piece
from backupsync.wire.quantization import apply_delta
from backupsync.wire.schema import ALIGNMENT, Slot

AGGREGATOR: Final = -1
"""Stands for the aggregator among the numbers of the shards."""
_Bytes = np.ndarray[tuple[int], np.dtype[np.uint8]]


class Version:
    """The chunks of one iteration from one sender. Each takes the place of the previous iteration's."""

    def __init__(self, iteration: int, total: int, previous: "Version | None" = None) -> None:
        self.iteration = iteration
        self.total = total
        self.previous = previous
        self.chunks: dict[int, Buffer] = {}
        """By offset."""
        self.offsets: list[int] = []
        self.filled = 0

    @property
    def complete(self) -> bool:
        """Whether all chunks have arrived."""
        return self.filled == self.total

    def add(self, offset: int, chunk: Buffer) -> None:
        """Add a chunk that overlaps no other."""
        insort(self.offsets, offset)
        self.chunks[offset] = chunk
        self.filled += len(chunk)
        if self.complete:
            self.previous = None
        elif self.previous is not None and len(self.previous.chunks.get(offset, b"")) == len(chunk):
            self.previous.chunks.pop(offset, None)

    def copy(self) -> "Version":
        """Return a version with the same chunks, from which some may be removed."""
        other = Version(self.iteration, self.total)
        other.chunks = dict(self.chunks)
        other.offsets = self.offsets
        return other

    def has(self, begin: int, end: int) -> bool:
        """Whether all of these bytes have arrived."""
        while begin < end:
            if not (view := self._rest_of_chunk(begin)):
                return False
            begin += len(view)
        return True

    def read(self, begin: int, end: int, *, or_previous: bool = False) -> Iterator[memoryview]:
        """Yield these bytes. In place of missing ones, yield zeros or those of the previous version."""
        while begin < end:
            if view := self._rest_of_chunk(begin):
                yield view[: end - begin]
                begin += len(view)
                continue
            following = bisect_right(self.offsets, begin)
            gap_end = min(end, self.offsets[following]) if following < len(self.offsets) else end
            if or_previous and self.previous is not None:
                yield from self.previous.read(begin, gap_end)
            else:
                yield memoryview(bytes(gap_end - begin))
            begin = gap_end

    def _rest_of_chunk(self, begin: int) -> memoryview | None:
        """Return the bytes from `begin` to the end of their chunk; nothing if they have not arrived."""
        index = bisect_right(self.offsets, begin)
        if index == 0:
            return None
        offset = self.offsets[index - 1]
        return memoryview(self.chunks.get(offset, b""))[begin - offset :]


class Section:
    """Reassembles one flat section from chunks that are numbered, or else arrive in the order of offsets."""

    def __init__(self, expected: int) -> None:
        self.version = Version(-1, expected)
        """The newest one, which may be incomplete."""

    @property
    def iteration(self) -> int:
        """The iteration of the complete section, or -1 if there is none."""
        return self.version.iteration if self.version.complete else -1

    def take(self, message: Parameters, payload: Buffer) -> None:
        """Add a chunk, or ignore it if it does not continue the incoming section."""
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
        """Return the chunks of `iteration` in order, or None if they are incomplete."""
        if self.iteration != iteration or iteration < 0:
            return None
        return [self.version.chunks[offset] for offset in self.version.offsets]

    def forget(self) -> None:
        """Release the chunks."""
        self.version = Version(-1, self.version.total)


class ArrivingSection(ChunkedArray[_Bytes]):
    """One iteration's `moving` section, made of these pieces. Bytes that have not arrived read as zeros."""

    def __init__(self, versions: Mapping[int, Version], pieces: Sequence[Piece]) -> None:
        super().__init__(())
        self._versions = versions
        self._pieces = pieces
        self._cuts = list(accumulate((piece.size for piece in pieces), initial=0))
        """Where each piece starts. It replaces the base class's list, from which the length is read."""
        self._arrived: set[Piece] = set()
        """The ranges that `has` need not look up again, as it is called after every message."""
        self.or_previous = False
        """Whether missing bytes read as those that the worker received before."""

    @property
    def complete(self) -> bool:
        """Whether everything has arrived."""
        return all(version.complete for version in self._versions.values())

    def has(self, ranges: Iterable[Piece]) -> bool:
        """Whether these ranges of the senders' sections have arrived."""
        for piece in filterfalse(self._arrived.__contains__, ranges):
            shard, offset, size = piece
            if shard is None or not self._versions[shard].has(offset, offset + size):
                return False
            self._arrived.add(piece)
        return True

    def ranges_of(self, slots: Iterable[Slot]) -> list[Piece]:
        """Return where these tensors are in the senders' sections, with neighbours joined."""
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
        """Return the message that asks each sender to send its ranges in this order."""
        orders = {}
        for sender, version in self._versions.items():
            offsets = tuple(piece.offset for piece in ranges if piece.shard == sender)
            orders[sender] = ParameterOrder(version.total, offsets)
        return orders

    def between(self, begin: int, end: int) -> Sequence[tuple[int, int, _Bytes]]:
        """Return (start, stop, view) for each piece of the range [begin, end)."""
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
        return version.read(piece.offset, piece.offset + piece.size, or_previous=self.or_previous)

    def _locate(self, begin: int, end: int) -> Iterator[Piece]:
        index = bisect_right(self._cuts, begin) - 1
        while begin < end:
            piece = self._pieces[index]
            stop = min(self._cuts[index + 1], end)
            yield Piece(piece.shard, piece.offset + begin - self._cuts[index], stop - begin)
            begin = stop
            index += 1
