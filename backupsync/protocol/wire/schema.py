"""The model's schema: its named tensors, their roles and flat layouts, and the hash that peers compare.

Two flat sections hold the state, with tensors aligned to 64 bytes: `moving` (trainable tensors, then buffers)
is sent every iteration, and `frozen` once per connection. A gradient is a third flat array in the wire dtype,
without gaps, with the trainable tensors in *reverse* order, as backward produces them.
"""

import hashlib
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final, Literal, NamedTuple

import msgspec

from backupsync.protocol.wire.messages import Role, TensorEntry
from backupsync.spec.aggregation import WireDtype, WireSpec

ITEM_BYTES: Final = {
    "float64": 8, "float32": 4, "bfloat16": 2, "float16": 2,
    "int64": 8, "int32": 4, "int16": 2, "int8": 1, "uint8": 1, "bool": 1,
}  # fmt: skip
FLOATING: Final = frozenset({"float64", "float32", "bfloat16", "float16"})
TRAINED: Final = frozenset({"trainable", "trained-and-written"})
NUMBER_PREFIX: Final = "#number:"
"""Begins the name of a buffer that holds one of the program's numbers, or its freezes."""
UNSAVED_BUFFER_PREFIX: Final = "#buffer:"
"""Begins the name of a buffer that the model's `state_dict()` lacks."""
_BUFFERED: Final = frozenset({"buffer", "written"})
ALIGNMENT: Final = 64
_PAGE_BYTES: Final = 4096
_LARGE_BYTES: Final = 1024 * 1024
"""The size from which a tensor's gradient begins on a page boundary in shared memory."""
Section = Literal["moving", "frozen"]
_TRAINED_AND_WRITTEN: Final[dict[Role, tuple[bool, bool]]] = {
    "frozen": (False, False),
    "trainable": (True, False),
    "written": (False, True),
    "trained-and-written": (True, True),
}
_ROLES: Final = {both: role for role, both in _TRAINED_AND_WRITTEN.items()}


class Slot(NamedTuple):
    """The position of one tensor in a flat array of the model's tensors, in bytes."""

    entry: TensorEntry
    offset: int
    size: int


class GradientSlot(NamedTuple):
    """The position of one tensor's gradient in the flat gradient, in elements."""

    position: int
    """The tensor's index among the model's trainable tensors, in model order."""
    entry: TensorEntry
    offset: int
    size: int


def elements(entry: TensorEntry) -> int:
    """Return the number of elements of the tensor."""
    return math.prod(entry.shape)


def is_program_state(name: str) -> bool:
    """Whether a buffer holds program state, which checkpoints have but model files do not."""
    return name.startswith((NUMBER_PREFIX, UNSAVED_BUFFER_PREFIX))


def without_program_state(slots: Iterable[Slot]) -> tuple[Slot, ...]:
    """Return the slots of those tensors that belong to the model."""
    return tuple(slot for slot in slots if not is_program_state(slot.entry.name))


@dataclass(frozen=True)
class Schema:
    """A model's tensors in the order of `named_parameters` and `named_buffers`, then any program state."""

    entries: tuple[TensorEntry, ...]

    @cached_property
    def hash(self) -> bytes:
        """SHA-256 of the list of tensors, by which the aggregator checks that a peer has the job's model."""
        return hashlib.sha256(msgspec.msgpack.encode(self.entries)).digest()

    @cached_property
    def trainable(self) -> tuple[TensorEntry, ...]:
        """Tensors with a gradient, in model order."""
        return tuple(entry for entry in self.entries if entry.role in TRAINED)

    @cached_property
    def buffers(self) -> tuple[TensorEntry, ...]:
        """Persistent buffers, and parameters that only the program changes, in model order."""
        return tuple(entry for entry in self.entries if entry.role in _BUFFERED)

    @cached_property
    def overwritten(self) -> tuple[TensorEntry, ...]:
        """Tensors that both the optimizer and the user's own code change, in model order."""
        return tuple(entry for entry in self.entries if entry.role == "trained-and-written")

    @cached_property
    def moving(self) -> tuple[Slot, ...]:
        """The byte layout of the tensors that are sent in every iteration: trainable ones, then buffers."""
        return _layout((*self.trainable, *self.buffers))

    @cached_property
    def frozen(self) -> tuple[Slot, ...]:
        """The byte layout of the frozen parameters, which are sent to a worker only once per connection."""
        return _layout(entry for entry in self.entries if entry.role == "frozen")

    @cached_property
    def buffer_section(self) -> tuple[Slot, ...]:
        """The byte layout of the tensors whose values a worker sends along with its gradient.

        These are the model's buffers, then the trainable tensors that the user's program writes to. Elements
        of parameters that the program has not written are sent as NaN.
        """
        return _layout((*self.buffers, *self.overwritten))

    @cached_property
    def buffer_slots(self) -> tuple[Slot, ...]:
        """The positions of the buffers among the tensor values that a worker sends with its gradient."""
        return self.buffer_section[: len(self.buffers)]

    @cached_property
    def program_state_bytes(self) -> int:
        """How many bytes of program state end the tensors that are sent in every iteration."""
        slots = _layout(entry for entry in self.buffers if is_program_state(entry.name))
        return self.section_bytes(slots)

    @cached_property
    def gradient(self) -> tuple[GradientSlot, ...]:
        """The layout of the flat gradient: trainable tensors in reverse model order, without gaps."""
        slots = []
        offset = 0
        for index, entry in reversed(list(enumerate(self.trainable))):
            slots.append(GradientSlot(index, entry, offset, elements(entry)))
            offset += elements(entry)
        return tuple(slots)

    @cached_property
    def gradient_elements(self) -> int:
        """The number of elements in the flat gradient."""
        return sum(elements(entry) for entry in self.trainable)

    @cached_property
    def _is_double(self) -> bool:
        parameters = [entry for entry in self.entries if entry.role != "buffer"]
        doubles = [entry for entry in parameters if entry.dtype == "float64"]
        return 2 * sum(map(elements, doubles)) > sum(map(elements, parameters))

    def wire_for(self, wire: WireSpec) -> WireSpec:
        """Return `wire` with float64 in place of float32, if most of the model's values are float64."""
        if self._is_double and wire.dtype is WireDtype.FLOAT32 and not wire.compresses:
            return wire.model_copy(update={"dtype": WireDtype.FLOAT64})
        return wire

    def gradient_item_bytes(self, wire: WireSpec) -> int:
        """Return the size of one element of this model's gradient, before any Int8 encoding."""
        return ITEM_BYTES[self.wire_for(wire).gradient_dtype]

    def section_bytes(self, slots: tuple[Slot, ...]) -> int:
        """Return the size in bytes of a flat array that holds these tensors, padded to the alignment."""
        return _aligned(slots[-1].offset + slots[-1].size) if slots else 0

    def difference(self, other: "Schema") -> str:
        """Describe the first difference between the job's schema and a peer's, which must differ."""
        job_entries = {entry.name: entry for entry in self.entries}
        peer_entries = {entry.name: entry for entry in other.entries}
        for name, entry in job_entries.items():
            if name not in peer_entries:
                return f"tensor {name!r} is missing"
            if entry != peer_entries[name]:
                return (
                    f"tensor {name!r} is {_describe(peer_entries[name])}, but in the job's model it is "
                    f"{_describe(entry)}"
                )
        extra = next((name for name in peer_entries if name not in job_entries), None)
        if extra:
            return f"tensor {extra!r} is not in the job's model"
        return "the tensors are in a different order"


def chunks(total: int, chunk_bytes: int) -> Iterable[tuple[int, int]]:
    """Yield the (offset, size) in bytes of each chunk of a flat array with `total` bytes."""
    for offset in range(0, total, chunk_bytes):
        yield offset, min(chunk_bytes, total - offset)


class GradientRun(NamedTuple):
    """Consecutive tensors whose gradients are sent together."""

    tensors: range
    chunks: tuple[tuple[int, int], ...]
    """The (offset, size) in bytes of each chunk within the flat gradient; empty without elements."""


def gradient_runs(tensors: Sequence[int], chunk_bytes: int) -> Iterator[GradientRun]:
    """Split a gradient whose `tensors` have these sizes in bytes into groups that are sent together.

    Small neighbours share a chunk. A larger tensor has its own chunks, so that it can be sent without a copy.
    """
    first = 0
    start = 0
    size = 0
    for index, tensor_bytes in enumerate(tensors):
        if size and size + tensor_bytes > chunk_bytes:
            yield _run(range(first, index), start, size, chunk_bytes)
            first = index
            start += size
            size = 0
        size += tensor_bytes
    yield _run(range(first, len(tensors)), start, size, chunk_bytes)


def gradient_chunks(tensors: Sequence[int], chunk_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield the (offset, size) of each chunk of a gradient whose `tensors` have these sizes in bytes."""
    for run in gradient_runs(tensors, chunk_bytes):
        yield from run.chunks


def shared_ranges(tensors: Sequence[int]) -> list[tuple[int, int]]:
    """Return the byte ranges of a flat gradient in shared memory; `tensors` are the sizes in bytes.

    Large tensors are page-aligned, like those that backward allocates. A copy that bypasses the cache takes
    five times as long if the target is up to a kilobyte further into its page than the source.
    """
    ranges = list[tuple[int, int]]()
    begin = 0
    end = 0
    for size in tensors:
        if size >= _LARGE_BYTES and end % _PAGE_BYTES:
            ranges.append((begin, end))
            begin = _aligned(end, _PAGE_BYTES)
            end = begin
        end += size
    return [*ranges, (begin, end)]


def shared_buffers(schema: Schema, item: int) -> tuple[int, int]:
    """Return the buffers' byte range, which ends a worker's shared memory. `item` is an element's size."""
    _, end = shared_ranges([slot.size * item for slot in schema.gradient])[-1]
    size = schema.section_bytes(schema.buffer_section)
    begin = _aligned(end, _PAGE_BYTES) if size else end
    return begin, begin + size


def _run(tensors: range, start: int, size: int, chunk_bytes: int) -> GradientRun:
    return GradientRun(
        tensors, tuple((start + offset, length) for offset, length in chunks(size, chunk_bytes))
    )


def _layout(entries: Iterable[TensorEntry]) -> tuple[Slot, ...]:
    slots = []
    offset = 0
    for entry in entries:
        size = elements(entry) * ITEM_BYTES[entry.dtype]
        slots.append(Slot(entry, offset, size))
        offset = _aligned(offset + size)
    return tuple(slots)


def _aligned(offset: int, alignment: int = ALIGNMENT) -> int:
    return -(-offset // alignment) * alignment


def _describe(entry: TensorEntry) -> str:
    return f"{entry.role} {entry.dtype}{list(entry.shape)}"


def joint_role(role: Role, other: Role) -> Role:
    """Return the role of a tensor that two workers use differently, which covers both uses."""
    if "buffer" in (role, other):
        return "buffer"
    trained, written = _TRAINED_AND_WRITTEN[role]
    other_trained, other_written = _TRAINED_AND_WRITTEN[other]
    return _ROLES[trained or other_trained, written or other_written]


def union(job: Schema, theirs: Schema) -> Schema:
    """Merge a worker's list of tensors into the job's. Raises ValueError if they are of different models.

    A tensor is trained, or written by the program, if it is in either list. Buffers take their shapes from
    `theirs`. A tensor never loses such a role, so the order in which workers report changes does not matter.
    Program state that is new to the job is appended.
    """
    their_entries = {entry.name: entry for entry in theirs.entries}
    job_names = {entry.name for entry in job.entries}
    if not all(map(is_program_state, their_entries.keys() ^ job_names)):
        raise ValueError(job.difference(theirs))
    entries = []
    for entry in job.entries:
        other = their_entries.get(entry.name, entry)
        role = joint_role(entry.role, other.role)
        has_same_layout = (entry.dtype, entry.shape, entry.aliases) == (
            other.dtype,
            other.shape,
            other.aliases,
        )
        if not has_same_layout and role != "buffer":
            raise ValueError(job.difference(theirs))
        entries.append(msgspec.structs.replace(other, role=role))
    return Schema((*entries, *(entry for entry in theirs.entries if entry.name not in job_names)))
