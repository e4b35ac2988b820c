"""Memory-maps the parameters from an aggregator on the same host, instead of copying them.

The parameters move once, into a reserved address range. Loading a version maps its memory at that range, so
every view of a parameter sees the new values. One that already had a view is loaded by copying.
"""

import mmap
import resource
from collections.abc import Iterable
from io import FileIO
from typing import Final, NamedTuple

import numpy as np
import torch
from torch import nn

from backupsync.protocol.wire.schema import Slot
from backupsync.protocol.wire.shared_memory import ReadOnlyMapping
from backupsync.runtime.malloc_tuning import trim_memory
from backupsync_worker.tensors.model_layout import TensorRef
from backupsync_worker.tensors.tensor_memory import owns_storage

_ENTRY: Final = np.dtype(np.uint64)
"""The dtype of one page's entry in /proc/self/pagemap."""
_IN_USE: Final = np.uint64(3 << 62)
"""The bits of a /proc/self/pagemap entry which say that its page is in memory or swapped out."""
_OF_A_FILE: Final = np.uint64(1 << 61)
"""The bit which says that the page belongs to a file or to shared memory, and so is no private copy."""


class _Mapped(NamedTuple):
    """A moved parameter. Its address, shape and dtype show whether the program has replaced it since."""

    slot: Slot
    module: nn.Module
    name: str
    parameter: nn.Parameter
    address: int
    shape: torch.Size
    dtype: torch.dtype


class MappedParameters:
    """Moves a model's parameters into one address range, so that mapping memory there loads them."""

    def __init__(self, size: int, tensors: Iterable[tuple[Slot, TensorRef]]) -> None:
        self._range = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        self._begin = torch.frombuffer(self._range, dtype=torch.uint8).data_ptr()
        self._section: ReadOnlyMapping | None = None
        self._faults = -1
        """The process's page fault count at the last check for writes; -1 before the first."""
        self._unmoved: list[Slot] = []
        self._parameters_moved: list[_Mapped] = []
        for slot, place in tensors:
            parameter = place.first
            scripted = any(isinstance(module, torch.jit.ScriptModule) for module, _ in place.owners)
            if scripted or not (isinstance(parameter, nn.Parameter) and _can_move(parameter)):
                self._unmoved.append(slot)
                continue
            target = torch.frombuffer(
                self._range, dtype=parameter.dtype, count=parameter.numel(), offset=slot.offset
            )
            # Keep the strides, even of size-1 dimensions: torch chooses kernels by them.
            parameter.data = target.as_strided(parameter.shape, parameter.stride())
            self._parameters_moved += [
                _Mapped(slot, module, name, parameter, target.data_ptr(), parameter.shape, parameter.dtype)
                for module, name in place.owners
            ]
        trim_memory()

    def map(self, section: ReadOnlyMapping) -> None:
        """Load the parameters by mapping `section` at their addresses, or raise OSError."""
        if section is not self._section or self._poll_for_writes():
            self._section = None
            section.map_at(self._begin)
            self._section = section

    def release(self) -> None:
        """Move the model's parameters out of the memory-mapped address range, back into private memory."""
        for moved in self._parameters_moved:
            if moved.parameter.data_ptr() == moved.address:
                moved.parameter.data = moved.parameter.data.clone()
        self._parameters_moved = []

    def _poll_for_writes(self) -> bool:
        """A write creates a private page, which shows in the kernel's page map (proc_pid_pagemap(5))."""
        faults = _page_faults()
        if faults == self._faults:  # a first write causes a page fault; reading the page map takes 2 ms
            return False
        self._faults = faults
        count = -(-len(self._range) // mmap.PAGESIZE)
        try:
            with FileIO("/proc/self/pagemap") as pages:  # unlike open(), it bypasses a worker's file hooks
                pages.seek(self._begin // mmap.PAGESIZE * _ENTRY.itemsize)
                entries = np.frombuffer(pages.read(count * _ENTRY.itemsize), _ENTRY)
        except OSError:  # the kernel has no page map
            return True
        in_use = (entries & _IN_USE) != 0
        private = (entries & _OF_A_FILE) == 0
        return bool((in_use & private).any())

    def unmapped_slots(self) -> list[Slot]:
        """Return the tensors that could not be moved or were replaced, and so must be loaded by copying.

        This runs in every iteration, so it avoids a Python call per tensor.
        """
        return self._unmoved + [
            slot
            for slot, module, name, parameter, address, shape, dtype in self._parameters_moved
            if module._parameters.get(name) is not parameter
            or parameter.data_ptr() != address
            or parameter.shape != shape
            or parameter.dtype is not dtype
        ]


def _page_faults() -> int:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_minflt + usage.ru_majflt


def _can_move(parameter: nn.Parameter) -> bool:
    storage = parameter.untyped_storage()
    usual = parameter.device.type == "cpu" and storage.resizable() and not storage.is_shared()
    return usual and parameter.is_contiguous() and parameter.numel() > 0 and owns_storage(parameter)
