"""Divides the chunks of a gradient into messages, which are nearly always the same as for the last one."""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.partition import GradientPart, Partition
from backupsync.protocol.wire.quantization import piece_sizes
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import WireSpec
from backupsync_worker.connection.sections import AGGREGATOR


class GradientMessage(NamedTuple):
    """What one shard, or the aggregator, gets of a chunk."""

    receiver: int
    offset: int
    """Its start in the receiver's gradient: in elements for a shard, and in bytes for the aggregator."""
    sizes: tuple[int, ...]
    narrowed: tuple[bool, ...]
    places: list[slice]
    """The bytes of the chunk that hold each piece. With Int8, each piece is quantized in its own blocks."""
    seed_labels: tuple[int, ...]

    def values(self, chunk: memoryview) -> Buffer:
        """Return the pieces, which are copied only if they do not lie side by side."""
        views = [chunk[place] for place in self.places]
        if len(views) == 1:
            return views[0]
        return chunk if sum(map(len, views)) == len(chunk) else b"".join(views)


class GradientLayout:
    """The messages for the gradients of `schema`. Without a `partition`, all go to the aggregator."""

    def __init__(self, schema: Schema, wire: WireSpec, partition: Partition | None = None) -> None:
        self.schema = schema
        self._partition = partition
        self._packs = wire.packs
        self._item_bytes = schema.gradient_item_bytes(wire)
        self._latest: dict[tuple[int, int], tuple[Sequence[range], list[GradientMessage]]] = {}

    def messages(self, offset: int, size: int, narrowed: Sequence[range] = ()) -> list[GradientMessage]:
        """Divide `size` bytes at `offset`. `narrowed` are the ranges of the elements that are in bfloat16."""
        latest = self._latest.get((offset, size))
        if latest is None or latest[0] != narrowed:
            elements = range(offset // self._item_bytes, (offset + size) // self._item_bytes)
            parts = self._split(elements, narrowed)
            latest = narrowed, [self._message(*part, elements.start, narrowed) for part in parts.items()]
            self._latest[offset, size] = latest
        return latest[1]

    def _split(self, elements: range, narrowed: Sequence[range]) -> dict[int, GradientPart]:
        begin = elements.start
        end = elements.stop
        if self._partition is not None:
            return self._partition.split_gradient(begin, end)
        cuts = {begin, end}.union(*((piece.start, piece.stop) for piece in narrowed))
        if self._packs:
            sizes = piece_sizes(begin, end, [slot.offset for slot in self.schema.gradient])
            cuts = set(accumulate(sizes, initial=begin))
        return {AGGREGATOR: GradientPart(begin * self._item_bytes, list(pairwise(sorted(cuts))))}

    def _message(
        self, receiver: int, part: GradientPart, begin: int, narrowed: Sequence[range]
    ) -> GradientMessage:
        places = []
        flags = []
        for start, stop in part.ranges:
            piece = next((piece for piece in narrowed if start in piece), None)
            flags.append(piece is not None)
            if piece is None:
                places.append(slice((start - begin) * self._item_bytes, (stop - begin) * self._item_bytes))
            else:  # its values fill the first half of the narrowed piece's place
                first_byte = (piece.start - begin) * self._item_bytes + 2 * (start - piece.start)
                places.append(slice(first_byte, first_byte + 2 * (stop - start)))
        sizes = tuple(stop - start for start, stop in part.ranges)
        offset = begin * self._item_bytes
        labels = (offset,) if receiver == AGGREGATOR else (offset, receiver)
        narrowed_flags = tuple(flags) if any(flags) else ()
        return GradientMessage(receiver, part.offset, sizes, narrowed_flags, places, labels)
