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

from backupsync.wire.messages import TensorEntry
from backupsync.wire.schema import ITEM_BYTES, TRAINED, Schema, Section, Slot, elements

Owners = Mapping[str, Sequence[int]]
"""For each parameter, the shards that hold its slices, in order."""

_VECTOR: Final = 16
"""Slices start at multiples of the maximum SIMD width, so that they are rounded like the whole tensor."""
_SMALLEST_SLICE: Final = 4096
"""The fewest elements that are worth a slice of their own, unless the model is small."""
_SLICES_PER_PART: Final = 64
"""In a small model, a slice may be this many times smaller than a shard's part, for even parts."""
_SLICES_PER_TENSOR: Final = 8
"""The tensors of a group have at least this many slices on average, so that each still uses several links."""
FEWEST_SHARDS_FOR_GROUPS: Final = 2 * _SLICES_PER_TENSOR
_GROUPS_PER_MODEL: Final = 6
"""A group is at most the model's size divided by this. A shard's slice of the group that backward finishes
last may only begin to arrive then, and must be a small share of what its link carries."""
_LARGEST_GROUP_SLICE: Final = 1 << 20
"""The elements of a default chunk in float32. Larger slices would hardly save any messages."""
_SIMILAR_SIZES: Final = 8
"""The most by which the sizes in a group differ. A smaller tensor would take a shard for a tiny slice."""


class Slice(NamedTuple):
    """Elements [start, stop) of a flattened tensor."""

    shard: int
    start: int
    stop: int


class Piece(NamedTuple):
    """Consecutive bytes of a shard's section."""

    shard: int | None
    """None for padding, which is zero."""
    offset: int
    size: int


class GradientPart(NamedTuple):
    """One shard's part of a range of the flat gradient."""

    offset: int
    """Its first element in the shard's own flat gradient, where it is contiguous."""
    ranges: list[tuple[int, int]]
    """Its elements in the model's flat gradient, one range per tensor."""


def assign_owners(
    schema: Schema, shards: int, can_slice: Callable[[TensorEntry], bool], *, groups_tensors: bool = True
) -> Owners:
    """Divide the parameters evenly.

    The division affects the rounding of Int8 and of norms. So a run that began without groups continues and
    is replayed without `groups_tensors`.
    """
    parameters = [entry for entry in schema.entries if entry.role != "buffer"]
    total = sum(map(elements, parameters))
    smallest = min(max(total // (_SLICES_PER_PART * shards), _VECTOR), _SMALLEST_SLICE)
    groups = []
    if groups_tensors:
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
    """Yield runs of neighbours in the order of backward, so that the model's first tensors get what is left.

    That smaller group has more slices per tensor, which shortens the wait after backward and before forward.
    """
    most_tensors = shards // _SLICES_PER_TENSOR
    most_elements = min(model_elements // _GROUPS_PER_MODEL, shards * _LARGEST_GROUP_SLICE)
    group: list[TensorEntry] = []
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
    """Divide the shards among a group's tensors so that the largest slice is as small as possible."""
    counts = {entry.name: 1 for entry in group}
    for _ in range(shards - len(group)):
        with_largest_slices = max(group, key=lambda entry: elements(entry) / counts[entry.name])
        counts[with_largest_slices.name] += 1
    return counts


def _assign_singly(
    entries: Sequence[TensorEntry], shards: int, can_slice: Callable[[TensorEntry], bool], smallest_slice: int
) -> dict[str, tuple[int, ...]]:
    """Give each tensor to the least loaded shards, the largest first."""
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
    """A schema as its shards hold it. Buffers, and parameters that only the program writes, are on none."""

    def __init__(self, schema: Schema, owners: Owners, shards: int) -> None:
        self.schema = schema
        self.owners = owners
        held = [entry for entry in schema.entries if entry.role in TRAINED or entry.role == "frozen"]
        self.slices = {entry.name: _slices(entry, owners[entry.name]) for entry in held}
        """The slices of each tensor that the shards hold."""
        entries: list[list[TensorEntry]] = [[] for _ in range(shards)]
        for entry in held:
            is_whole = len(self.slices[entry.name]) == 1
            for shard, start, stop in self.slices[entry.name]:
                shape = entry.shape if is_whole else (stop - start,)
                role = "trainable" if entry.role in TRAINED else "frozen"
                entries[shard].append(structs.replace(entry, shape=shape, role=role))
        self.parts = [Schema(tuple(part)) for part in entries]
        """The schema of each shard."""
        self._offsets = [
            {slot.entry.name: slot.offset for slot in (*part.moving, *part.frozen)} for part in self.parts
        ]
        self._gradient = list(self._gradient_slices())

    def section_bytes(self, shard: int, section: Section) -> int:
        """Return the size of a shard's section."""
        part = self.parts[shard]
        return part.section_bytes(part.moving if section == "moving" else part.frozen)

    def pieces_of(self, entry: TensorEntry) -> list[Piece]:
        """Return where a tensor's bytes are in the sections of the shards."""
        item_bytes = ITEM_BYTES[entry.dtype]
        return [
            Piece(shard, self._offsets[shard][entry.name], (stop - start) * item_bytes)
            for shard, start, stop in self.slices[entry.name]
            if stop > start
        ]

    def pieces(self, section: Section) -> list[Piece]:
        """Return the pieces that make up the model's section, without the buffers at the end of `moving`."""
        pieces = []
        for slot in self.slots(section):
            pieces += self.pieces_of(slot.entry)
            padding = self.schema.section_bytes((slot,)) - slot.offset - slot.size
            if padding:
                pieces.append(Piece(None, 0, padding))
        return pieces

    def slots(self, section: Section) -> tuple[Slot, ...]:
        """Return the slots of the model's section that the shards hold."""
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
        """Yield each slice's place in the model's flat gradient, and its offset in the shard's."""
        filled = [0] * len(self.parts)
        for slot in self.schema.gradient:
            for shard, start, stop in self.slices[slot.entry.name]:
                yield Slice(shard, slot.offset + start, slot.offset + stop), filled[shard]
                filled[shard] += stop - start
