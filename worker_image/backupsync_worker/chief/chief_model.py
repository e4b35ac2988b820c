"""The chief's model: it writes its parameters into flat sections, and takes a mean as its gradients."""

import logging
from collections.abc import Collection

import numpy as np
import torch
from msgspec import UNSET, UnsetType, structs
from torch import Tensor, nn

from backupsync.wire.chunked_array import ChunkedArray
from backupsync.wire.messages import Role, TensorEntry
from backupsync.wire.schema import FLOATING, Schema, Slot, joint_role
from backupsync_worker.tensors.device import DTYPES, Bytes
from backupsync_worker.tensors.local_parameters import LocalParameters
from backupsync_worker.tensors.model_layout import DTYPE_NAMES, ModelLayout
from backupsync_worker.tensors.tensor_memory import fingerprints, slot_view
from backupsync_worker.tensors.transfer import BUFFER_BYTES, Region, download, small_buffer_bytes, upload
from backupsync_worker.tensors.write_detection import WriteDetector

_log = logging.getLogger(__name__)


class ChiefModel(ModelLayout):
    """Converts between the chief's model and the flat byte buffers that it exchanges with the aggregator.

    The chief is the copy of the user's script that runs the optimizer. This class writes its parameters for
    the workers, and puts their mean gradient into `.grad`.
    """

    def __init__(self, model: nn.Module, wire_dtype: str, local: Collection[str] = ()) -> None:
        super().__init__(model, local)
        self._local = LocalParameters(self.local)
        self._mean_dtype = np.dtype(np.float64 if wire_dtype == "float64" else np.float32)
        self._frozen_checksums: dict[str, int] = {}
        """The checksum of each frozen tensor when it was sent to the aggregator, by name, to detect later
        writes."""
        self._detector = WriteDetector({})

    @property
    def mean_bytes(self) -> int:
        """The size in bytes of the workers' mean gradient, as one flat buffer."""
        return self.schema.gradient_elements * self._mean_dtype.itemsize

    @property
    def local_digest(self) -> bytes | UnsetType:
        """The hash of the frozen parameters that are never sent, as every process loads its own copy.

        It is UNSET if there are none.
        """
        return self._local.digest if self.local else UNSET

    def write(self, slots: tuple[Slot, ...], section: Tensor) -> Tensor:
        """Copy some of the model's tensors into the flat byte tensor `section`, and return `section`.

        Each of the `slots` names a tensor and gives its byte offset.
        """
        regions = [Region(self.tensors(slot)[0], slot.offset, DTYPES[slot.entry.dtype]) for slot in slots]
        is_frozen = slots is self.schema.frozen
        download(regions, section, small_buffer_bytes(len(section)) if is_frozen else BUFFER_BYTES)
        return section

    def section(self, slots: tuple[Slot, ...]) -> memoryview:
        """Return a new flat byte buffer with the values of the model's tensors that `slots` lists."""
        section = torch.zeros(self.schema.section_bytes(slots), dtype=torch.uint8)
        return self.write(slots, section).numpy().data

    def watch_frozen(self) -> None:
        """Record checksums of the frozen tensors, to detect if the script later writes to them.

        Call this when they are sent to the aggregator, which does not happen with every update.
        """
        tensors = {slot.entry.name: self.tensors(slot)[0] for slot in self.schema.frozen}
        self._frozen_checksums = fingerprints(tensors)
        self._detector = WriteDetector(tensors)

    def update_roles(self) -> bool:
        """Update the schema for tensors that the script has unfrozen, overwritten or reshaped.

        The schema lists each tensor's shape and role (trainable, frozen, buffer and so on), which decides
        whether it is sent with every update. Returns whether the schema changed.
        """
        self._local.check(thorough=False)
        if len(self.trainable) == len(self.schema.entries):
            return False
        current = {slot.entry.name: self.tensors(slot)[0] for slot in self.schema.frozen}
        suspects = self._detector.written(
            [current[name] for name in self._frozen_checksums if name in current]
        )
        checksums = fingerprints({name: current[name] for name in suspects})
        written = {name for name in suspects if checksums[name] != self._frozen_checksums[name]}
        if suspects:
            self._detector.snapshot(list(current.values()))
        entries = tuple(self._entry_now(entry, entry.name in written) for entry in self.schema.entries)
        if entries == self.schema.entries:
            return False
        _log.info(
            "the script has unfrozen, modified or reshaped tensors, so they are synchronized from now on"
        )
        self.adopt(Schema(entries))
        return True

    def adopt(self, schema: Schema) -> None:
        """Switch to another schema, the list of the model's tensors with their shapes and roles.

        Writes to frozen tensors are not detected until those have been sent to the aggregator again.
        """
        super().adopt(schema)
        self._frozen_checksums = {}
        self._detector = WriteDetector({})

    def _entry_now(self, entry: TensorEntry, written: bool) -> TensorEntry:
        if entry.role in ("trainable", "trained-and-written"):
            return entry
        tensor = self.places[entry.name].tensors()[0]
        if entry.role == "buffer":
            if tensor.shape == entry.shape and DTYPE_NAMES[tensor.dtype] == entry.dtype:
                return entry
            return structs.replace(entry, dtype=DTYPE_NAMES[tensor.dtype], shape=tuple(tensor.shape))
        role: Role = entry.role
        if tensor.requires_grad:
            role = joint_role(role, "trainable")
        elif written:
            role = "written" if entry.dtype in FLOATING else "buffer"
        return entry if role == entry.role else structs.replace(entry, role=role)

    @torch.no_grad()
    def add_mean(self, mean: Bytes, absent: Collection[int]) -> None:
        """Add the workers' mean gradient, a flat buffer, to the parameters' `.grad`, like `backward()`.

        `absent` has the indices, among the trainable tensors, of those that got no gradient. Where it can,
        `.grad` is a view of `mean`.
        """
        values = mean.view(self._mean_dtype)
        skipped = set(absent)
        copied: list[Region] = []
        for slot, parameter in zip(self.schema.gradient, self.trainable, strict=True):
            if slot.position in skipped or not parameter.requires_grad:  # only the chief may have frozen it
                continue
            part = torch.from_numpy(values[slot.offset : slot.offset + slot.size].reshape(slot.entry.shape))
            if parameter.grad is not None:
                parameter.grad.add_(part.to(parameter.grad))
            elif parameter.is_cpu and parameter.dtype is part.dtype and parameter.stride() == part.stride():
                parameter.grad = part
            else:
                parameter.grad = torch.empty_like(parameter)
                copied.append(Region(parameter.grad, slot.offset * part.itemsize, part.dtype))
        upload(ChunkedArray([mean]), copied)

    @torch.no_grad()
    def set_buffers(self, section: Bytes) -> None:
        """Copy into the model what the workers' forward passes wrote, such as BatchNorm's statistics.

        `section` is a flat byte buffer with the layout `schema.buffer_section`.
        """
        flat = torch.from_numpy(section)
        for slot in self.schema.buffer_section:
            for tensor in self.tensors(slot):
                value = slot_view(flat, slot).to(tensor.device)
                if slot.entry.role != "buffer":
                    tensor.copy_(torch.where(value.isnan(), tensor, value))
                elif tensor.shape == value.shape and tensor.dtype is value.dtype:
                    tensor.copy_(value)
                else:
                    tensor.data = value.clone()
