"""Merges the buffers that the workers' forward passes wrote, and renormalizes unit vectors among them.

Those are recognized by value, so a hand-written spectral norm or a table of normalized rows counts too. The
vectors of torch's `spectral_norm` are also fitted to the updated weight, which no worker has seen.
"""

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import normalize

from backupsync.protocol.wire.buffer_rules import is_averaged, is_statistic
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import (
    FLOATING,
    ITEM_BYTES,
    NUMBER_PREFIX,
    Schema,
    Slot,
    elements,
    is_program_state,
)
from backupsync_aggregator.tensors.buffer_arrays import Bits, BufferArray, buffer_arrays, changed_slots
from backupsync_aggregator.tensors.flat_storage import DTYPES, copy_in, slot_view
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient

_SUFFIXES: Final = ((".0._u", ".0._v", ".original"), ("_u", "_v", "_orig"))
"""Suffixes of u, v and the weight in `parametrizations.spectral_norm` and `nn.utils.spectral_norm`."""
_POWER_ITERATIONS: Final = 3


class BufferCopy(NamedTuple):
    """The job's packed buffers at an earlier time, and their layout then."""

    schema: Schema
    data: bytes


class BufferState:
    """Holds and averages a model's buffers, such as BatchNorm statistics.

    It also holds the parameters that no optimizer trains, but that the user's program writes directly.
    """

    def __init__(self, schema: Schema, initial: Tensor, *, local_steps: bool) -> None:
        """Start from `initial`, the packed bytes of the model's buffers as a worker sends them.

        `local_steps` says that workers take several optimizer steps per iteration. Of the gradients with
        the most examples, the first then counts as the first of all.
        """
        self._schema = schema
        self._mean = BufferMean(schema, local_steps=local_steps)
        self._unit_vectors = UnitVectors(schema)
        checked = [
            slot
            for slot in schema.buffer_section
            if slot.entry.dtype in FLOATING and not is_program_state(slot.entry.name)
        ]
        self._checked_buffers = buffer_arrays(slot for slot in checked if slot.entry.role == "buffer")
        self._checked_parameters = buffer_arrays(slot for slot in checked if slot.entry.role != "buffer")
        self._has_parameters = any(slot.entry.role != "buffer" for slot in schema.buffer_section)
        self._buffers = buffer_arrays(slot for slot in schema.buffer_slots if slot.entry.role == "buffer")
        self.section = torch.zeros(schema.section_bytes(schema.buffer_slots), dtype=torch.uint8)
        """The bytes of all buffers in one tensor, at the offsets that `Schema.buffer_slots` gives."""
        for slot in schema.buffer_slots:
            slot_view(self.section, slot).copy_(slot_view(initial, slot))

    def tensors(self) -> list[Tensor]:
        """Return the model's buffers in the schema's order, as views into their packed bytes."""
        return [slot_view(self.section, slot) for slot in self._schema.buffer_slots]

    def program_state(self) -> dict[str, Tensor]:
        """Return the buffers that no model file has, by name."""
        buffers = zip(self._schema.buffers, self.tensors(), strict=True)
        return {entry.name: tensor for entry, tensor in buffers if is_program_state(entry.name)}

    def copy(self) -> BufferCopy:
        """Return the current buffers, for `catch_up`."""
        return BufferCopy(self._schema, self.section.numpy().tobytes())

    def catch_up(self, sent: Buffer, first: BufferCopy) -> Buffer:
        """Return a stale gradient's buffers, with the current value of each element that it has not changed.

        `first` is the `copy` from the time of its assignment.
        """
        data = bytearray(sent)
        current = self.section.numpy().data
        before = first.data if first.schema is self._schema else self._in_current_layout(first)
        for array in self._buffers:
            bits = array.bits(data)
            array.write(data, np.where(bits == array.bits(before), array.bits(current), bits))
        return data

    def _in_current_layout(self, earlier: BufferCopy) -> Buffer:
        """Return earlier buffers at today's offsets. One that is new or reshaped has its current value."""
        data = self.section.numpy().copy().data
        earlier_slots = {slot.entry: slot for slot in earlier.schema.buffer_slots}
        for slot in self._schema.buffer_slots:
            if slot.entry in earlier_slots:
                _slot_bits(data, slot)[:] = _slot_bits(earlier.data, earlier_slots[slot.entry])
        return data

    def average(self, gradients: Sequence[WeightedGradient]) -> tuple[dict[int, Tensor], set[str]]:
        """Merge the buffers that workers sent with `gradients` into the model's.

        Returns the values that the program wrote directly into trainable tensors, by tensor index, and the
        names of the unit-length buffers that were rescaled after averaging.
        """
        written, averaged = self._mean.take(gradients, self.section)
        sent = [gradient.buffers for gradient in gradients]
        return written, self._unit_vectors.rescale(sent, self.section, averaged)

    def fit(self, rescaled: Collection[str], weight_at: Callable[[int], Tensor]) -> None:
        """After an optimizer step, fit the buffers u and v of `spectral_norm` layers to their new weights.

        `rescaled` names the buffers that `average` has scaled back to length 1 after averaging them over the
        workers. Only layers with such a buffer are fitted. `weight_at` returns a trainable tensor by its
        index.
        """
        self._unit_vectors.fit(rescaled, weight_at, self.section)

    def are_valid(self, data: Buffer) -> bool:
        """Whether the packed buffers that a worker has sent with its gradient may be averaged.

        Each floating-point element must be finite or equal to the job's current value, as in a constant -inf
        mask. In a parameter that the program writes directly, NaN is allowed, and marks an unwritten element.
        Program state may hold anything, as a non-persistent buffer is often scratch memory.
        """
        for array in self._checked_buffers:
            sent = array.values(data)
            if not (_has_finite_sum(sent) or _is_valid(sent, array.values(self.section.numpy().data))):
                return False
        parameters = (array.values(data) for array in self._checked_parameters)
        return not any(map(_has_infinity, parameters))

    def were_written(self, data: Buffer) -> bool:
        """Whether the packed buffers that a worker has sent show that its program writes to the model."""
        return self._has_parameters or bytes(data) != self.section.numpy().tobytes()


def _has_finite_sum(values: Tensor) -> bool:
    """Prove in one cheap pass that all elements are finite. False may also mean an overflow."""
    return math.isfinite(values.sum())


def _has_infinity(values: Tensor) -> bool:
    """Whether any element is infinite. The sum is five times faster, and almost always rules that out."""
    return not math.isfinite(values.abs().nansum()) and bool(values.isinf().any())


def _is_valid(new: Tensor, old: Tensor) -> bool:
    return bool((new.isfinite() | (new == old) | (new.isnan() & old.isnan())).all())


class BufferMean:
    """Merges the buffers that workers send, by `buffer_rules`. Numbers follow the first gradient.

    With `local_steps` (several optimizer steps per iteration), a worker with fewer examples has counted fewer
    steps, so those with the most examples come first. A parameter that the user's program writes directly is
    averaged per element over the workers that wrote it.
    """

    def __init__(self, schema: Schema, *, local_steps: bool = False) -> None:
        self._local_steps = local_steps
        self._payload = schema.section_bytes(schema.buffer_section)
        self._arrays = buffer_arrays(slot for slot in schema.buffer_slots if slot.entry.role == "buffer")
        self._written = [slot for slot in schema.buffer_slots if slot.entry.role == "written"]
        self._numbers = [slot for slot in schema.buffer_slots if slot.entry.name.startswith(NUMBER_PREFIX)]
        self._maybe_partial = [slot for slot in schema.buffer_slots if _may_be_partial(slot.entry)]
        positions = {entry.name: position for position, entry in enumerate(schema.trainable)}
        self._overwritten = {
            positions[slot.entry.name]: slot for slot in schema.buffer_section[len(schema.buffers) :]
        }

    def take(
        self, gradients: Sequence[WeightedGradient], section: Tensor
    ) -> tuple[dict[int, Tensor], list[Slot]]:
        """Merge the model buffers that workers sent with `gradients` into the bytes `section`.

        A worker that sent none counts with the current values. Returns the values that the user's program
        wrote directly into trainable tensors, by tensor index, with NaN for unwritten elements, and the
        changed buffers that were averaged and may be unit vectors. Raises ValueError for a different model's.
        """
        for gradient in gradients:
            size = self._payload if gradient.buffers is None else memoryview(gradient.buffers).nbytes
            if size != self._payload:
                raise ValueError(f"a worker's buffers have {size} bytes, expected {self._payload}")
        if all(gradient.buffers is None for gradient in gradients):
            return {}, []
        ordered = (
            sorted(gradients, key=lambda gradient: -gradient.examples) if self._local_steps else gradients
        )
        sent = [gradient.buffers for gradient in ordered if gradient.buffers is not None]
        current = section.numpy().data
        changed = changed_slots(self._maybe_partial, current, sent)
        partial = _merge_partial([slot for slot in changed if slot.entry.role == "buffer"], sent, current)
        first = current if ordered[0].buffers is None else ordered[0].buffers
        numbers = {slot: _slot_bits(first, slot).copy() for slot in self._numbers}
        for array in self._arrays:
            if array.dtype in FLOATING:
                merged = _average(array, gradients, current)
            else:
                merged = _first_changes(array.bits(current), [array.bits(data) for data in sent])
            array.write(current, merged)
        for slot, bits in (partial | numbers).items():
            _slot_bits(current, slot)[:] = bits
        for slot in self._written:
            new = _written(slot, gradients)
            held = slot_view(section, slot)
            held.copy_(torch.where(new.isnan(), held.to(new.dtype), new))
        overwritten = {position: _written(slot, gradients) for position, slot in self._overwritten.items()}
        return overwritten, [slot for slot in changed if slot not in partial]


def _merge_partial(slots: Sequence[Slot], sent: Sequence[Buffer], current: Buffer) -> dict[Slot, Bits]:
    """Return the new values of those floating-point buffers among `slots` that must not be averaged."""
    merged = {}
    for slot in slots:
        before = _slot_bits(current, slot)
        values = [_slot_bits(data, slot) for data in sent]
        if not is_averaged(slot.entry, (int(np.count_nonzero(value != before)) for value in values)):
            merged[slot] = _first_changes(before, values)
    return merged


def _average(array: BufferArray, gradients: Sequence[WeightedGradient], current: Buffer) -> Bits:
    """Return the weighted mean of a floating-point array over `gradients`.

    It adds differences to the first, so that a constant buffer, such as a position table, keeps its bits.
    """
    sent = [current if gradient.buffers is None else gradient.buffers for gradient in gradients]
    if len(sent) == 1:
        return array.bits(sent[0])
    total = sum(gradient.examples for gradient in gradients)
    weights = [gradient.examples / total for gradient in gradients]
    first = _wide(array.values(sent[0]))
    mean = first.clone()
    for data, weight in zip(sent[1:], weights[1:], strict=True):
        mean.add_(_wide(array.values(data)).sub_(first).mul_(weight))
    if not _has_finite_sum(mean):
        (positions,) = mean.isfinite().logical_not().nonzero(as_tuple=True)
        mean[positions] = _mean_of_finite([_wide(array.values(data))[positions] for data in sent], weights)
    return mean.to(DTYPES[array.dtype]).view(torch.uint8).numpy()


def _may_be_partial(entry: TensorEntry) -> bool:
    """Whether a buffer has several floating-point elements, and is no statistic of a normalization layer."""
    return entry.dtype in FLOATING and elements(entry) > 1 and not is_statistic(entry)


def _slot_bits(data: Buffer, slot: Slot) -> Bits:
    raw = np.frombuffer(data, np.uint8)[slot.offset : slot.offset + slot.size]
    return raw.view(f"u{ITEM_BYTES[slot.entry.dtype]}")


def _first_changes(before: Bits, values: Sequence[Bits]) -> Bits:
    """Return `before`, with each element from the first of `values` in which it differs."""
    merged = before.copy()
    for value in reversed(values):
        np.copyto(merged, value, where=value != before)
    return merged


def _written(slot: Slot, gradients: Sequence[WeightedGradient]) -> torch.Tensor:
    """Return the mean of a parameter that the user's program writes directly on the workers.

    Each element is averaged over the workers that wrote it, and is NaN if none did.
    """
    writers = [
        (gradient.buffers, float(gradient.examples)) for gradient in gradients if gradient.buffers is not None
    ]
    first, *others = (_slot_bits(data, slot) for data, _ in writers)
    if all(np.array_equal(first, other) for other in others):  # as after `before_iteration`
        return _slot_values(writers[0][0], slot)
    values = [_slot_values(data, slot) for data, _ in writers]
    return _mean_of_finite(values, [examples for _, examples in writers])


def _slot_values(data: Buffer, slot: Slot) -> Tensor:
    """Return a copy of a tensor in packed buffers, in float32 or float64."""
    raw = copy_in(memoryview(data).cast("B")[slot.offset : slot.offset + slot.size])
    return _wide(raw.view(DTYPES[slot.entry.dtype])).view(slot.entry.shape)


def _mean_of_finite(values: Sequence[torch.Tensor], weights: Sequence[float]) -> torch.Tensor:
    """Return the element-wise weighted mean of `values`, leaving out NaN and infinity.

    Equal values give exactly that value. An element that is nowhere finite keeps that of `values[0]`, since a
    running minimum or maximum is infinite until it is first updated.
    """
    base = values[0].clone()
    has_finite = values[0].isfinite()
    for value in values[1:]:
        base = torch.where(value.isfinite() & ~has_finite, value, base)
        has_finite |= value.isfinite()
    drift = torch.zeros_like(base)
    total = torch.zeros_like(base)
    for value, weight in zip(values, weights, strict=True):
        is_finite = value.isfinite()
        drift += torch.where(is_finite, (value - base) * weight, 0.0)
        total += is_finite * weight
    return torch.where(has_finite, base + drift / total, base)


def _wide(values: torch.Tensor) -> torch.Tensor:
    return values.to(torch.float64 if values.dtype is torch.float64 else torch.float32)


class _SpectralNorm(NamedTuple):
    u: Slot
    v: Slot
    weight: int
    """The index, among the trainable tensors, of the weight that this spectral norm normalizes."""


class UnitVectors:
    """Restores the length of unit-vector buffers, as in `spectral_norm`, which averaging shortens."""

    def __init__(self, schema: Schema) -> None:
        floating = [slot for slot in schema.buffer_slots if slot.entry.dtype in FLOATING]
        self._spectral = list(_spectral_norms(schema, {slot.entry.name: slot for slot in floating}))

    def rescale(self, sent: Sequence[Buffer | None], section: Tensor, averaged: Sequence[Slot]) -> set[str]:
        """Scale each of the `averaged` buffers back to length 1 if it had that length on every worker.

        `section` holds the bytes of the averaged buffers, and `sent` those of each worker's, or None if they
        were unchanged. Returns the names of the scaled ones.
        """
        sections = [data for data in sent if data is not None]
        if len(sent) < 2 or not sections:
            return set()
        return {slot.entry.name for slot in averaged if _rescale(slot, sections, section)}

    def fit(self, names: Collection[str], weight_at: Callable[[int], Tensor], section: Tensor) -> None:
        """Fit the vectors u and v of `spectral_norm` layers to their updated weights, by power iteration.

        The vectors are changed in `section`, the bytes of the model's buffers. Only layers with a vector in
        `names` are fitted. `weight_at` returns a trainable tensor by its index.
        """
        for u, v, position in self._spectral:
            if u.entry.name in names or v.entry.name in names:
                _power_iterations(weight_at(position).detach(), slot_view(section, u), slot_view(section, v))


def _spectral_norms(schema: Schema, buffers: dict[str, Slot]) -> Iterator[_SpectralNorm]:
    positions = {
        name: position
        for position, entry in enumerate(schema.trainable)
        for name in (entry.name, *entry.aliases)
    }
    for name, slot in buffers.items():
        for u, v, weight in _SUFFIXES:
            stem = name.removesuffix(u)
            if stem != name and stem + v in buffers and stem + weight in positions:
                yield _SpectralNorm(slot, buffers[stem + v], positions[stem + weight])


def _rescale(slot: Slot, sections: Sequence[Buffer], section: Tensor) -> bool:
    mean = slot_view(section, slot)

    def value(data: Buffer) -> Tensor:
        raw = copy_in(memoryview(data).cast("B")[slot.offset : slot.offset + slot.size])
        sent = raw.view(DTYPES[slot.entry.dtype]).view(slot.entry.shape)
        return torch.where(sent.isnan(), mean, sent)  # NaN marks an unwritten parameter element

    first = value(sections[0])
    if torch.equal(first, mean):
        return False
    tolerance = max(1e-5, 2 * torch.finfo(mean.dtype).eps)
    is_matrix = mean.dim() == 2 and 1 not in mean.shape
    dims = (None, 1, 0) if is_matrix else (None,)  # the whole tensor, each row, or each column
    for dim in dims:
        if all((_length(value(data), dim) - 1).abs().max() <= tolerance for data in sections):
            # Use the workers' length, not 1: a buffer that only passes through length 1 must not stick.
            wanted = torch.stack([_length(value(data), dim) for data in sections]).mean(0)
            length = _length(mean, dim)
            mean.copy_(torch.where(length > tolerance, mean * (wanted / length), first))
            return True
    return False


def _length(values: Tensor, dim: int | None) -> Tensor:
    length: Tensor = torch.linalg.vector_norm(values, dim=dim, keepdim=True, dtype=torch.float64)
    return length


def _power_iterations(weight: Tensor, u: Tensor, v: Tensor) -> None:
    if u.dim() != 1 or v.dim() != 1 or len(u) * len(v) != weight.numel():
        return
    left = u.to(weight.dtype)
    right = v.to(weight.dtype)
    # The module's `dim` is not part of the state. It is the one for which u and v give the largest norm.
    matrices = [
        weight.movedim(d, 0).reshape(len(u), -1) for d in range(weight.dim()) if weight.size(d) == len(u)
    ]
    if not matrices:
        return
    matrix = max(matrices, key=lambda candidate: float((left @ candidate @ right).abs()))
    for _ in range(_POWER_ITERATIONS):
        left = normalize(matrix @ right, dim=0)
        right = normalize(left @ matrix, dim=0)
    if right.any():  # a weight of zeros has no direction
        u.copy_(left)
        v.copy_(right)
