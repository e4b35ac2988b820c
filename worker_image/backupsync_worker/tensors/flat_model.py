"""A torch model as flat sections of bytes: what the wire carries of it, read and written in place.

The model stays the user's own: sections are written into its tensors, wherever they live, or appear there
(`borrowing`), and none of them is replaced. Roles: a parameter that requires a gradient is trainable, another
is frozen, and persistent buffers are buffers; what the program does while it trains lets roles grow
(`changes`). A tensor with several names (tied weights) counts once, under the first of them.
"""

import logging

import numpy as np
import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.wire.frames import Buffer
from backupsync.wire.memory import Lent
from backupsync.wire.parts import Parts
from backupsync.wire.schema import TRAINED, Schema, Section, Slot
from backupsync_worker.tensors.borrowing import Borrowing
from backupsync_worker.tensors.changes import ModelWatch
from backupsync_worker.tensors.device import DTYPES, bytes_of
from backupsync_worker.tensors.gradient import GradientPush
from backupsync_worker.tensors.places import DTYPE_NAMES, places_of, refuse_modules
from backupsync_worker.tensors.sections import fill, stage, window

_LARGE = 1 << 20
"""Bytes of buffers from which on it pays to look whether any has changed, before they are sent."""

_log = logging.getLogger(__name__)


class FlatModel:
    """`model` as the wire sees it.

    Raises ProgramError for a model that cannot be trained here: nothing trainable, sparse embeddings, lazy or
    meta tensors, element types the wire lacks, tensors that share memory without being one.
    """

    def __init__(
        self, model: nn.Module, wire_dtype: str, chunk_bytes: int, *, trains: bool = True, steps: bool = False
    ) -> None:
        """`trains`: gradients are computed with it, and so it may change. `steps`: it makes local steps."""
        self.model = model
        self._wire_dtype, self._chunk_bytes = str(wire_dtype), chunk_bytes
        refuse_modules(model)
        self.places = {place.names[0]: place for place in places_of(model)}
        if not any(p.first.numel() for p in self.places.values() if p.role == "trainable"):
            raise ProgramError(
                f"model {type(model).__name__}: has no trainable parameters; model() must return a module "
                "with at least one parameter that requires a gradient"
            )
        self._borrowing: Borrowing | None = None
        self._outdated: Borrowing | None = None
        self._push: GradientPush | None = None
        self._as_loaded = False
        self._arrange(Schema(tuple(place.entry() for place in self.places.values())))
        self.first_schema = self.schema
        """What the job begins with, and what it is joined with."""
        self.changes = ModelWatch(self, steps=steps) if trains else None

    @property
    def device(self) -> torch.device:
        """Device of the trainable parameters (of the last, when they are spread)."""
        return self.trainable[0].device

    @property
    def gradient(self) -> GradientPush:
        """The push of gradients; made at first use, since a copy for evaluation needs none."""
        if self._push is None:
            slots = self.schema.gradient
            self._push = GradientPush(slots, self.trainable, self._wire_dtype, self._chunk_bytes)
        return self._push

    def initial(self) -> tuple[memoryview, memoryview]:
        """Return the sections (moving, frozen) of the present state; buffers of their own, safe to send."""
        return _public(self._read(self.schema.moving)), _public(self._read(self.schema.frozen))

    def frozen(self) -> memoryview:
        """Return the frozen section alone."""
        return _public(self._read(self.schema.frozen))

    def buffers(self, *, whole: bool = False) -> memoryview | None:
        """Return the payload of a COMMIT (layout `buffer_section`), or None for a model without buffers.

        None, too, where there is much of it and nothing has changed since the last `load`, unless it must be
        `whole`.
        """
        slots = self.schema.buffer_section
        if not slots:
            return None
        flat = self._read(slots)
        changed = whole or len(flat) < _LARGE
        for slot in slots:
            value, before = window(flat, slot), self.clean[slot.entry.name]
            if slot.entry.role != "buffer":
                value.masked_fill_(value == before.to(value.device), float("nan"))
                changed = changed or not value.isnan().all()
            changed = changed or not torch.equal(value, before.to(value.device))
        return _public(flat) if changed else None

    def load(self, section: Section, *chunks: Buffer) -> None:
        """Write a whole section into the model's own tensors; its bytes may be read-only and are not kept.

        Parameters that are `Lent` must stay as they are until the next load. Raises ValueError when all
        chunks together have another length than the section.
        """
        slots = self.schema.moving if section == "moving" else self.schema.frozen
        expected = self.schema.section_bytes(slots)
        source = Parts([np.frombuffer(chunk, dtype=np.uint8) for chunk in chunks])
        if len(source) != expected:
            raise ValueError(f"section {section}: {len(source)} bytes came, the schema has {expected}")
        if section == "moving" and self._outdated is not None:
            self._outdated.release()
            self._outdated = None
        lent = self._borrow(chunks[0]) if section == "moving" and isinstance(chunks[0], Lent) else None
        behind = [
            (slot, tensor)
            for slot in (slots if lent is None else lent.elsewhere())
            for tensor in self._fitting(slot)
        ]
        staged = stage(source, [tensor for _, tensor in behind])
        buffers: list[tuple[Tensor, Tensor]] = []
        if staged is None and section == "moving" and self._windows:
            fill(self._came.numpy(), source, expected - len(self._came))
        with torch.no_grad():
            for slot, tensor in behind:
                if staged is not None:
                    tensor.copy_(window(staged, slot), non_blocking=True)
                elif (came := self._windows.get(slot.entry.name)) is not None:
                    buffers.append(
                        (tensor, came)
                    )  # one that NumPy had a view of could not be resized any more
                else:
                    fill(bytes_of(tensor), source, slot.offset)
            if buffers:
                torch._foreach_copy_([tensor for tensor, _ in buffers], [came for _, came in buffers])
        if section == "moving":
            # What has come is written behind autograd's back. Told of it, torch refuses a backward through a
            # graph that the program has kept from older parameters.
            torch.autograd.graph.increment_version(self.trainable)
            self.clean = self._snapshot(self._windows if staged is None else {})
            self._as_loaded = True
        if self.changes is not None:
            with torch.no_grad():
                self.changes.loaded(section, source)

    def adopt(self, schema: Schema) -> None:
        """Lay the tensors out by `schema` from now on: the same ones, some in another role or shape.

        Gradients that there are stay.
        """
        same = [e.name for e in schema.trainable] == [e.name for e in self.schema.trainable]
        for entry in schema.entries:
            place = self.places[entry.name]
            if place.role in ("frozen", "written") and entry.role in TRAINED:
                # Another worker has thawed it, maybe before this one came: a gradient of 0 would count here.
                place.first.requires_grad_(True)
            place.role = entry.role
        if not same and self._push is not None:
            self._push.close()
            self._push = None
        if schema.moving != self.schema.moving:
            self._outdated, self._borrowing = self._borrowing or self._outdated, None
        self._arrange(schema)
        if self.changes is not None:
            self.changes.arranged()

    def refuse_gradients(self) -> None:
        """Raise ProgramError where a parameter has a gradient before the first backward of a mini-batch."""
        if (found := next((p for p in self.trainable if p.grad is not None), None)) is None:
            return
        name = next(name for name, place in self.places.items() if place.first is found)
        raise ProgramError(
            f"parameter {name!r}: its gradient is there before backward, and would count twice; backward is "
            "run for you: leave out loss.backward(), or take gradients of your own by torch.autograd.grad()"
        )

    def prepare(self) -> None:
        """Let a mini-batch begin: without gradients, with buffers as they were loaded."""
        self.gradient.abort()
        if not self._as_loaded:
            self.reset_buffers()
        self._as_loaded = False

    def reset_buffers(self) -> None:
        """Put the buffers back as the last `load` left them, so that a gradient given up leaves no trace."""
        with torch.no_grad():
            for slot in self.schema.buffer_section:
                saved = self.clean[slot.entry.name]
                for tensor in self.tensors(slot):
                    if tensor.shape == saved.shape and tensor.dtype is saved.dtype:
                        tensor.copy_(saved)
                    else:
                        tensor.data = saved.clone()

    def _arrange(self, schema: Schema) -> None:
        self.schema = schema
        self.trainable = [self.parameter(slot.entry.name) for slot in schema.gradient]
        self._came = torch.zeros(schema.section_bytes(schema.buffer_slots), dtype=torch.uint8)
        """The buffers as they came last, for a model on the CPU."""
        self._windows = {slot.entry.name: window(self._came, slot) for slot in schema.buffer_slots}
        self.clean = self._snapshot({})
        """What the last `load` left of the tensors that a COMMIT carries, by name."""

    def _snapshot(self, known: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return what a COMMIT carries as it is now; of `known` tensors there is a copy already."""
        slots = [slot for slot in self.schema.buffer_section if slot.entry.name not in known]
        return known | {slot.entry.name: self.tensors(slot)[0].detach().clone() for slot in slots}

    def parameter(self, name: str) -> nn.Parameter:
        """Return a parameter by its name in the schema."""
        parameter = self.places[name].first
        assert isinstance(parameter, nn.Parameter)
        return parameter

    def tensors(self, slot: Slot) -> list[Tensor]:
        """Return the tensors that stand for `slot` now. Raises ProgramError where they do not fit."""
        place = self.places[slot.entry.name]
        tensors = place.tensors()
        if place.role == "buffer":
            return tensors
        for tensor in tensors:
            if tensor is not place.first and slot.entry.role == "trainable":
                raise ProgramError(
                    f"parameter {slot.entry.name!r}: was replaced by another while training; change it in "
                    "place"
                )
            if tensor.shape != slot.entry.shape or DTYPE_NAMES.get(tensor.dtype) != slot.entry.dtype:
                raise ProgramError(
                    f"tensor {slot.entry.name!r}: became {tensor.dtype}{list(tensor.shape)} while training, "
                    f"was {slot.entry.dtype}{list(slot.entry.shape)}; its shape and element type must stay"
                )
        return tensors

    def _fitting(self, slot: Slot) -> list[Tensor]:
        """Return the tensors that stand for `slot`, in its shape: a buffer may have another for now."""
        tensors, shape, dtype = self.tensors(slot), slot.entry.shape, DTYPES[slot.entry.dtype]
        for tensor in tensors:
            if tensor.shape != shape or tensor.dtype is not dtype:
                tensor.data = torch.empty(shape, dtype=dtype, device=tensor.device)
        return tensors

    def _read(self, slots: tuple[Slot, ...]) -> Tensor:
        tensors = [self.tensors(slot)[0].detach() for slot in slots]
        on_cuda = any(tensor.is_cuda for tensor in tensors)
        flat = torch.zeros(self.schema.section_bytes(slots), dtype=torch.uint8, pin_memory=on_cuda)
        for slot, tensor in zip(slots, tensors, strict=True):
            window(flat, slot).copy_(tensor, non_blocking=True)
        if on_cuda:
            torch.cuda.synchronize()
        return flat

    def _borrow(self, section: Lent) -> Borrowing | None:
        """Let `section` appear where the parameters are, as far as they can move there; None if it cannot."""
        try:
            if self._borrowing is None:
                tensors = [(slot, self.places[slot.entry.name]) for slot in self.schema.moving]
                self._borrowing = Borrowing(len(section), tensors)
            self._borrowing.show(section)
        except OSError as error:
            _log.warning("parameters are copied: %s", error)
            return None
        return self._borrowing


def _public(flat: Tensor) -> memoryview:
    return flat.numpy().data.toreadonly()
