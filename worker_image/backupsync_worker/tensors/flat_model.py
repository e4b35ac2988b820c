"""Reads and writes a torch model as the flat byte sections that are sent over the wire.

Sections are copied or mapped into the model's existing tensors, which are never replaced.
"""

import logging
import math
from collections.abc import Collection, Iterable, Iterator

import numpy as np
import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.schema import Schema, Section, Slot
from backupsync.protocol.wire.shared_memory import ReadOnlyMapping
from backupsync_worker.tensors.change_tracker import ChangeTracker
from backupsync_worker.tensors.device import DTYPES, Bytes
from backupsync_worker.tensors.gradient_push import GradientPush
from backupsync_worker.tensors.loss_scaling import LossScaler
from backupsync_worker.tensors.mmap_parameters import MappedParameters
from backupsync_worker.tensors.model_layout import ModelLayout
from backupsync_worker.tensors.program_state import ProgramState
from backupsync_worker.tensors.tensor_memory import fill, memory_of, slot_view
from backupsync_worker.tensors.transfer import (
    BUFFER_BYTES,
    Region,
    SmallSection,
    download,
    small_buffer_bytes,
    upload,
)

_LARGE_BUFFER_BYTES = 1 << 20
"""The total size from which buffers are sent with a gradient only if they have changed."""
_SMALL_SECTION_BYTES = 4 << 20
"""The most bytes of buffers for which the device keeps a flat copy. That covers the BatchNorm statistics of
any model, and larger buffers are few."""

_log = logging.getLogger(__name__)


class FlatModel(ModelLayout):
    """Converts between a torch model's tensors and the flat byte arrays that are sent over the network.

    `Session` creates one when a model is attached, and only the training thread uses it. Loading writes into
    the model's existing tensors and never replaces them, so the program's references and tied weights stay
    valid. It owns the `GradientPush` and the `ChangeTracker` of its model.
    """

    _outgoing: SmallSection | None

    def __init__(
        self,
        model: nn.Module,
        wire_dtype: str,
        chunk_bytes: int,
        *,
        trains: bool = True,
        has_local_steps: bool = False,
        local: Collection[str] = (),
        program: object = None,
    ) -> None:
        """Track changes if the model `trains`. `local` names the frozen parameters that are never sent."""
        super().__init__(model, local)
        self.state = ProgramState(model, self.places, program)
        self.device = next((p for p in model.parameters() if not p.is_cpu), self.trainable[0]).device
        """The device for the model's inputs: that of its first parameter on a GPU, if it has one."""
        self.loss_scaler = LossScaler()
        self.wire_dtype = wire_dtype
        """The dtype in which gradients are sent. It may be changed until the first one is computed."""
        self._chunk_bytes = chunk_bytes
        self._mapped: MappedParameters | None = None
        self._outdated: MappedParameters | None = None
        """The mapping from before the schema has changed, which the next load releases."""
        self._push: GradientPush | None = None
        self._as_loaded = False
        """Whether no mini-batch has begun since the last load, so that the buffers need no reset."""
        self.first_schema = self.schema
        """The schema before any change during training, with which the worker joins the job."""
        self.changes = ChangeTracker(self, self.state, has_local_steps=has_local_steps) if trains else None

    @property
    def gradient(self) -> GradientPush:
        """Created on first use, because a copy of the model for evaluation needs none."""
        if self._push is None:
            slots = self.schema.gradient
            self._push = GradientPush(slots, self.trainable, str(self.wire_dtype), self._chunk_bytes)
        return self._push

    def initial(self) -> tuple[memoryview, memoryview]:
        """Return the model's state as bytes: (trainable parameters and buffers, frozen parameters)."""
        return self.moving(), self.frozen()

    def moving(self) -> memoryview:
        """Return a flat copy of the tensors that are sent with every update: all but the frozen ones."""
        return self._read(self.schema.moving)

    def frozen(self) -> memoryview:
        """Return a flat copy of the frozen parameters, which are sent only once."""
        return self._read(self.schema.frozen, self._buffer_bytes("frozen"))

    def synchronize(self) -> None:
        """Wait until every GPU that holds a trainable parameter has finished its work."""
        for device in {parameter.device for parameter in self.trainable if parameter.is_cuda}:
            torch.cuda.synchronize(device)

    def buffers(self) -> memoryview | None:
        """Return the model's buffers as bytes to send with a gradient, or None if it has none.

        Parameters that forward writes are included, with NaN for each unchanged value. Without those, it also
        returns None if the buffers total at least 1 MiB and are unchanged since the last `load`.
        """
        slots = self.schema.buffer_section
        size = self.schema.section_bytes(slots)
        if not slots or (size >= _LARGE_BUFFER_BYTES and all(map(self._is_unchanged_buffer, slots))):
            return None
        tensors = [self.tensors(slot)[0] for slot in slots]
        if size > _SMALL_SECTION_BYTES:
            flat = torch.zeros(size, dtype=torch.uint8)
            download(_regions(zip(slots, map(self._marked, slots, tensors), strict=True)), flat)
            return _read_only(flat)
        self._outgoing = self._outgoing or SmallSection(slots, size, self.device)
        self._outgoing.copy_from(list(map(self._marked, slots, tensors)))
        return _read_only(self._outgoing.flat.to("cpu", copy=True))

    def _is_unchanged_buffer(self, slot: Slot) -> bool:
        if slot.entry.role != "buffer":
            return False
        tensor = self.tensors(slot)[0]
        return torch.equal(tensor, self.loaded_values[slot.entry.name].to(tensor.device))

    def _marked(self, slot: Slot, tensor: Tensor) -> Tensor:
        """Return a buffer as it is, or a copy of a parameter with NaN for each unchanged value."""
        if slot.entry.role == "buffer":
            return tensor
        return tensor.detach().masked_fill(
            tensor == self.loaded_values[slot.entry.name].to(tensor.device), math.nan
        )

    def load(self, section: Section, *chunks: Buffer) -> None:
        """Load a section's chunks, or raise ValueError if their total length is wrong.

        The chunks may be read-only. Shared memory must stay unchanged until the next load.
        """
        slots = self.schema.moving if section == "moving" else self.schema.frozen
        expected = self.schema.section_bytes(slots)
        source = ChunkedArray([np.frombuffer(chunk, dtype=np.uint8) for chunk in chunks])
        if len(source) != expected:
            raise ValueError(
                f"the worker received {len(source)} bytes of model weights (the '{section}' group of "
                f"tensors), but expected {expected} bytes"
            )
        mapped = None
        if section == "moving" and isinstance(chunks[0], ReadOnlyMapping):
            self._release_outdated()
            mapped = self._map(chunks[0])
        self.load_slots(source, slots if mapped is None else mapped.unmapped_slots(), section)

    def _release_outdated(self) -> None:
        if self._outdated is not None:
            self._outdated.release()
            self._outdated = None

    def load_slots(
        self, source: ChunkedArray[Bytes], slots: Iterable[Slot], section: Section = "moving"
    ) -> None:
        """Copy only `slots`, which must include all that the program writes."""
        if section == "moving":
            self._release_outdated()
        to_copy = [(slot, tensor) for slot in slots for tensor in self._reshaped(slot)]
        plain = all(tensor.is_cpu and tensor.is_contiguous() for _, tensor in to_copy)
        if plain:
            self._fill(section, source, to_copy)
        else:
            upload(source, _regions(to_copy), self._buffer_bytes(section))
        if section == "moving":
            # The write bypassed autograd. Bump the versions, so that torch rejects a backward through a graph
            # that the program kept from older parameters.
            torch.autograd.graph.increment_version(self.trainable)
            self.loaded_values = self._snapshot(self._received_views if plain else {}, self.loaded_values)
            self._as_loaded = True
            self.state.read()
        if self.changes is not None:
            with torch.no_grad():
                self.changes.on_load(section, source)

    def adopt(self, schema: Schema) -> None:
        """Switch to a new tensor layout, as after a parameter was unfrozen, and keep the gradients."""
        same_trainable = [entry.name for entry in schema.trainable] == [
            entry.name for entry in self.schema.trainable
        ]
        if not same_trainable and self._push is not None:
            self._push.close()
            self._push = None
        if schema.moving != self.schema.moving:
            self._outdated = self._mapped or self._outdated
            self._mapped = None
        self.places |= self.state.adopt(schema)
        super().adopt(schema)
        if self.changes is not None:
            self.changes.on_layout_change()

    def refuse_gradients(self) -> None:
        """Raise ProgramError if a parameter has a gradient before the first backward of a mini-batch."""
        with_gradient = next((parameter for parameter in self.trainable if parameter.grad is not None), None)
        if with_gradient is None:
            return
        name = next(name for name, place in self.places.items() if place.first is with_gradient)
        raise ProgramError(
            f"parameter {name!r}: already has a gradient, which would count twice; BackupSync runs backward "
            "for you, so remove loss.backward(), or use torch.autograd.grad() for your own gradients"
        )

    def prepare(self) -> None:
        """Start a mini-batch: clear the gradients, and reset the buffers to their last received values."""
        self.gradient.abort()
        if not self._as_loaded:
            self._reset_buffers()
        self._as_loaded = False
        self.state.record(self.trainable)

    def undo(self) -> None:
        """Undo what the mini-batch has written to buffers and to the program state."""
        self.state.undo()
        self._reset_buffers()

    def _reset_buffers(self) -> None:
        """Restore the buffers as last received, so that an abandoned forward pass has no effect."""
        with torch.no_grad():
            for slot in self.schema.buffer_section:
                saved = self.loaded_values[slot.entry.name]
                for tensor in self.tensors(slot):
                    if tensor.shape == saved.shape and tensor.dtype is saved.dtype:
                        tensor.copy_(saved)
                    else:
                        tensor.data = saved.clone()
        self.state.read()

    def _arrange(self, schema: Schema) -> None:
        super()._arrange(schema)
        self._outgoing = None
        self._received = torch.zeros(schema.section_bytes(schema.buffer_slots), dtype=torch.uint8)
        """The bytes of the buffers as last received. It is filled only for a model on the CPU."""
        self._received_views = {
            slot.entry.name: slot_view(self._received, slot) for slot in schema.buffer_slots
        }

    def _reshaped(self, slot: Slot) -> list[Tensor]:
        """Return the model's tensors for the layout entry `slot`, reallocated if shape or dtype differ."""
        tensors = self.tensors(slot)
        shape = slot.entry.shape
        dtype = DTYPES[slot.entry.dtype]
        for tensor in tensors:
            if tensor.shape != shape or tensor.dtype is not dtype:
                tensor.data = torch.empty(shape, dtype=dtype, device=tensor.device)
        return tensors

    @torch.no_grad()
    def _fill(
        self, section: Section, source: ChunkedArray[Bytes], tensors: list[tuple[Slot, Tensor]]
    ) -> None:
        """Copy `source` directly into contiguous CPU `tensors`, and keep a copy of any buffers."""
        targets = []
        if section == "moving" and self._received_views:
            targets.append((len(source) - len(self._received), memory_of(self._received)))
        buffers: list[tuple[Tensor, Tensor]] = []
        for slot, tensor in tensors:
            if (received := self._received_views.get(slot.entry.name)) is not None:
                buffers.append((tensor, received))
            else:
                targets.append((slot.offset, memory_of(tensor)))
        fill(source, targets)
        if buffers:
            torch._foreach_copy_([tensor for tensor, _ in buffers], [received for _, received in buffers])

    def _read(self, slots: tuple[Slot, ...], buffer_bytes: int = BUFFER_BYTES) -> memoryview:
        flat = torch.zeros(self.schema.section_bytes(slots), dtype=torch.uint8)
        download(_regions((slot, self.tensors(slot)[0]) for slot in slots), flat, buffer_bytes)
        return _read_only(flat)

    def _buffer_bytes(self, section: Section) -> int:
        frozen = self.schema.section_bytes(self.schema.frozen)
        # Frozen weights may fill the GPU. For the others, a full buffer fits into the memory that their
        # gradients will need.
        return BUFFER_BYTES if section == "moving" else small_buffer_bytes(frozen)

    def _map(self, section: ReadOnlyMapping) -> MappedParameters | None:
        """Map the aggregator's shared parameters into the model where possible. Return None on failure."""
        try:
            if self._mapped is None:
                tensors = [(slot, self.places[slot.entry.name]) for slot in self.schema.moving]
                self._mapped = MappedParameters(len(section), tensors)
            self._mapped.map(section)
        except OSError as error:
            _log.warning(
                "the worker cannot map the model's weights from shared memory, so it copies them instead: %s",
                error,
            )
            return None
        return self._mapped


def _regions(tensors: Iterable[tuple[Slot, Tensor]]) -> Iterator[Region]:
    """Yield the regions one by one, so that temporary tensors need not all exist at once."""
    return (Region(tensor, slot.offset, DTYPES[slot.entry.dtype]) for slot, tensor in tensors)


def _read_only(flat: Tensor) -> memoryview:
    return flat.numpy().data.toreadonly()
