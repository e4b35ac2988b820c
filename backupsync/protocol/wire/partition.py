"""Divides a model between shards, and maps the flat layouts of the whole model to those of its parts.

With few shards, every large tensor is cut into one slice per shard. The gradients that backward produces
first then use all links at once, and the parts stay balanced whichever tensors are frozen. Each slice costs a
message, so with many shards, neighbouring tensors of similar size form a group that has one slice per shard.
The division does not depend on the tensors' roles, so unfreezing a parameter moves no data.

A shard's part is itself a `Schema`, with the model's names and a flat shape for each slice.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, NamedTuple

from msgspec import structs

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import ITEM_BYTES, TRAINED, Schema, Section, Slot, elements

Owners = Mapping[str, Sequence[int]]
"""By parameter name, the parameter server shards that hold the consecutive slices of the flattened tensor."""

_VECTOR: Final = 16
"""Slices start at multiples of the widest SIMD vector, so that they round like the whole tensor."""
_SMALLEST_SLICE: Final = 4096
"""The fewest elements in a slice, unless the model is small."""
_SLICES_PER_PART: Final = 64
"""In a small model, slices may be this many times smaller than a part, so that the parts are even."""
_SLICES_PER_TENSOR: Final = 8
"""The least mean number of slices in a group, so that each tensor still uses several shards' links."""
_GROUPS_PER_MODEL: Final = 6
"""A group is at most the model's size divided by this. The last one can only be sent after backward, so it
must be a small part of each shard's traffic.
"""
_LARGEST_GROUP_SLICE: Final = 1 << 20
"""In float32 this fills one message of the default size, so larger slices would hardly save any."""
_SIMILAR_SIZES: Final = 8
"""The largest ratio of sizes within a group. A smaller tensor would take up a shard for a tiny slice."""


class Slice(NamedTuple):
    """The elements [start, stop) of a flattened tensor, and the parameter server shard that holds them."""

    shard: int
    start: int
    stop: int


class Piece(NamedTuple):
    """A range of bytes in the flat array of parameters that one shard holds."""

    shard: int | None
    """The parameter server shard that holds this range of bytes; None if they are zeros that pad a tensor."""
    offset: int
    size: int


class GradientPart(NamedTuple):
    """The elements that one shard of the parameter server holds, within a range of the flat gradient."""

    offset: int
    """The index in the shard's own flat gradient at which these elements begin. They are contiguous there."""
    ranges: list[tuple[int, int]]
    """Their (start, stop) ranges in the whole model's flat gradient, one per tensor."""


def assign_owners(schema: Schema, shards: int, can_slice: Callable[[TensorEntry], bool]) -> Owners:
    """Divide the parameters evenly between shards, cutting up only those that `can_slice` allows."""
    parameters = [entry for entry in schema.entries if entry.role != "buffer"]
    total = sum(map(elements, parameters))
    smallest = min(max(total // (_SLICES_PER_PART * shards), _VECTOR), _SMALLEST_SLICE)
    large = [entry for entry in parameters if elements(entry) // smallest > _SLICES_PER_TENSOR]
    groups = [
        group
        for similar in _by_similar_size(list(filter(can_slice, large)))
        for group in _groups(similar, shards, total)
        if len(group) > 1 and sum(map(elements, group)) >= shards * smallest
    ]
    grouped = _assign_groups(groups, shards)
    # The others are balanced among themselves. If they filled the gaps that the groups leave, a model that
    # trains only small adapters would send its whole gradient to a few shards.
    others = [entry for entry in parameters if entry.name not in grouped]
    return _assign_singly(others, shards, can_slice, smallest) | grouped


def _by_similar_size(entries: Sequence[TensorEntry]) -> Iterator[list[TensorEntry]]:
    """Yield the tensors in classes of similar size, each in model order."""
    while entries:
        least = max(map(elements, entries)) / _SIMILAR_SIZES
        yield [entry for entry in entries if elements(entry) >= least]
        entries = [entry for entry in entries if elements(entry) < least]


def _groups(entries: Sequence[TensorEntry], shards: int, model_elements: int) -> Iterator[list[TensorEntry]]:
    """Yield groups of neighbouring tensors, each of which is spread over all shards together."""
    most_tensors = shards // _SLICES_PER_TENSOR
    most_elements = min(model_elements // _GROUPS_PER_MODEL, shards * _LARGEST_GROUP_SLICE)
    group: list[TensorEntry] = []
    # The first tensors form the last and smallest group. Its finer slices shorten the wait after backward and
    # before forward.
    for entry in reversed(entries):
        is_full = len(group) >= most_tensors or sum(map(elements, (*group, entry))) > most_elements
        if group and is_full:
            yield group
            group = []
        group.append(entry)
    yield group


def _assign_groups(groups: Sequence[Sequence[TensorEntry]], shards: int) -> dict[str, tuple[int, ...]]:
    """Give every shard one slice of each group, and the larger slices to the less loaded shards."""
    loads = [0] * shards
    owners = dict[str, tuple[int, ...]]()
    for group in groups:
        counts = _slice_counts(group, shards)
        least_loaded_first = iter(sorted(range(shards), key=loads.__getitem__))
        for entry in sorted(group, key=lambda entry: -elements(entry) / counts[entry.name]):
            owners[entry.name] = tuple(islice(least_loaded_first, counts[entry.name]))
            _add_loads(loads, entry, owners[entry.name])
    return owners


def _slice_counts(group: Sequence[TensorEntry], shards: int) -> dict[str, int]:
    """Return each tensor's number of slices, one per shard in all, with the largest as small as possible."""
    counts = {entry.name: 1 for entry in group}
    for _ in range(shards - len(group)):
        with_largest_slices = max(group, key=lambda entry: elements(entry) / counts[entry.name])
        counts[with_largest_slices.name] += 1
    return counts


def _assign_singly(
    entries: Sequence[TensorEntry], shards: int, can_slice: Callable[[TensorEntry], bool], smallest_slice: int
) -> dict[str, tuple[int, ...]]:
    """Give each tensor to the least loaded shards, first those that cannot be sliced and the largest."""
    loads = [0] * shards
    owners = dict[str, tuple[int, ...]]()
    for entry in sorted(entries, key=lambda entry: (can_slice(entry), -elements(entry))):
        count = min(max(elements(entry) // smallest_slice, 1), shards) if can_slice(entry) else 1
        least_loaded_first = sorted(range(shards), key=loads.__getitem__)
        owners[entry.name] = tuple(least_loaded_first[:count])
        _add_loads(loads, entry, owners[entry.name])
    return owners


def _add_loads(loads: list[int], entry: TensorEntry, shards: Sequence[int]) -> None:
    for shard, start, stop in _slices(entry, shards):
        loads[shard] += stop - start


def _slices(entry: TensorEntry, shards: Sequence[int]) -> list[Slice]:
    size = elements(entry)
    count = len(shards)
    cuts = [*(size * index // count // _VECTOR * _VECTOR for index in range(count)), size]
    return [Slice(shard, cuts[index], cuts[index + 1]) for index, shard in enumerate(shards)]


class Partition:
    """Maps a model's tensors to the slices that each shard of the parameter server holds.

    No shard holds the buffers, or the parameters that the user's code changes and the optimizer does not.
    """

    def __init__(self, schema: Schema, owners: Owners, shards: int) -> None:
        self.schema = schema
        self.owners = owners
        held = [entry for entry in schema.entries if entry.role in TRAINED or entry.role == "frozen"]
        self.slices = {entry.name: _slices(entry, owners[entry.name]) for entry in held}
        """By tensor name, the slices into which it is cut, each with the shard that holds it."""
        entries: list[list[TensorEntry]] = [[] for _ in range(shards)]
        for entry in held:
            is_whole = len(self.slices[entry.name]) == 1
            for shard, start, stop in self.slices[entry.name]:
                shape = entry.shape if is_whole else (stop - start,)
                role = "trainable" if entry.role in TRAINED else "frozen"
                entries[shard].append(structs.replace(entry, shape=shape, role=role))
        self.parts = [Schema(tuple(part)) for part in entries]
        """For each shard, the schema of the tensors and slices that it holds."""
        self._offsets = [
            {slot.entry.name: slot.offset for slot in (*part.moving, *part.frozen)} for part in self.parts
        ]
        self._gradient = list(self._gradient_slices())

    def section_bytes(self, shard: int, section: Section) -> int:
        """Return the size in bytes of a shard's flat array of trainable (`moving`) or frozen parameters."""
        part = self.parts[shard]
        return part.section_bytes(part.moving if section == "moving" else part.frozen)

    def pieces_of(self, entry: TensorEntry) -> list[Piece]:
        """Return the byte ranges that a tensor's slices have in their shards' flat arrays of parameters."""
        item_bytes = ITEM_BYTES[entry.dtype]
        return [
            Piece(shard, self._offsets[shard][entry.name], (stop - start) * item_bytes)
            for shard, start, stop in self.slices[entry.name]
            if stop > start
        ]

    def pieces(self, section: Section) -> list[Piece]:
        """Return the shards' byte ranges that, joined in order, give `section` without its buffers."""
        pieces = []
        for slot in self.slots(section):
            pieces += self.pieces_of(slot.entry)
            padding = self.schema.section_bytes((slot,)) - slot.offset - slot.size
            if padding:
                pieces.append(Piece(None, 0, padding))
        return pieces

    def slots(self, section: Section) -> tuple[Slot, ...]:
        """Return the positions of the parameters in `section`, without the buffers, which no shard holds."""
        return self.schema.moving[: len(self.schema.trainable)] if section == "moving" else self.schema.frozen

    def split_gradient(self, begin: int, end: int) -> dict[int, GradientPart]:
        """Return each shard's part of the elements [begin, end) of the model's flat gradient."""
        parts: dict[int, GradientPart] = {}
        index = max(bisect_right(self._gradient, begin, key=lambda entry: entry[0].start) - 1, 0)
        while index < len(self._gradient) and self._gradient[index][0].start < end:
            (shard, start, stop), offset = self._gradient[index]
            first = max(start, begin)
            last = min(stop, end)
            if first < last:
                parts.setdefault(shard, GradientPart(offset + first - start, [])).ranges.append((first, last))
            index += 1
        return parts

    def _gradient_slices(self) -> Iterator[tuple[Slice, int]]:
        """Yield each slice's elements in the model's flat gradient, and its offset in its shard's."""
        filled = [0] * len(self.parts)
        for slot in self.schema.gradient:
            for shard, start, stop in self.slices[slot.entry.name]:
                yield Slice(shard, slot.offset + start, slot.offset + stop), filled[shard]
                filled[shard] += stop - start
