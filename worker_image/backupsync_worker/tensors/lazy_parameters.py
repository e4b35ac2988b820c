"""Loads parameters in buckets during the forward pass, each before the first operation that uses it."""

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

import torch
from torch import Tensor
from torch.nn.functional import multi_head_attention_forward
from torch.overrides import TorchFunctionMode

from backupsync.wire.chunked_array import ChunkedArray
from backupsync.wire.schema import Slot
from backupsync_worker.tensors.device import Bytes, bytes_of
from backupsync_worker.tensors.tensor_memory import fill
from backupsync_worker.tensors.transfer import Region, upload
from backupsync_worker.tensors.write_detection import WriteDetector

_ATTRIBUTES: Final = (
    "shape",
    "ndim",
    "dtype",
    "device",
    "layout",
    "is_cpu",
    "is_cuda",
    "requires_grad",
    "grad",
)
_METHODS: Final = ("size", "dim", "numel", "is_floating_point", "is_complex", "requires_grad_")
_READS_NO_VALUES: Final = frozenset(
    [*(getattr(Tensor, name).__get__ for name in _ATTRIBUTES), *(getattr(Tensor, name) for name in _METHODS)]
)
_RUNS_BACKWARD: Final = ("backward", "grad")
_SMALLEST_BUCKET: Final = 1 / 64
"""As a share of the model."""
_GROWTH: Final = 1 / 3
"""A bucket's size over that of all earlier ones. It can then arrive while forward uses those."""


def storage_of(tensor: Tensor) -> int | None:
    """Return the address that a tensor shares with its views; None if it wraps another, as under `vmap`."""
    try:
        return tensor.untyped_storage().data_ptr() if tensor.layout is torch.strided else 0
    except RuntimeError:
        return None


class FirstUseGuard(TorchFunctionMode):
    """Calls `on_use` before the first torch function that takes a tensor in one of these storages.

    It passes None before a function that may read any of them. Module hooks would miss a parameter that is
    used outside its own module.
    """

    def __init__(self, storages: Collection[int], on_use: Callable[[int | None], None]) -> None:
        super().__init__()
        self.unused, self._on_use = set(storages), on_use
        self.changed_attention = False
        """Whether attention ran in eval mode. Any mode turns off its fast path, whose results differ."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling():
            return function(*args, **kwargs)
        if function is multi_head_attention_forward and not kwargs.get("training", True):
            self.changed_attention |= torch.backends.mha.get_fastpath_enabled()
        if self.unused and function not in _READS_NO_VALUES:
            if getattr(function, "__name__", "") in _RUNS_BACKWARD:
                self._use(None)
            self._search((args, kwargs))
        return function(*args, **kwargs)

    @property
    def is_innermost(self) -> bool:
        """False while the program is inside a torch function mode of its own."""
        return torch.overrides._get_current_function_mode() is self  # type: ignore[no-untyped-call]

    def _search(self, values: Iterable[Any]) -> None:
        for value in values:
            if isinstance(value, Tensor):
                self._use(storage_of(value))
            elif isinstance(value, list | tuple | dict):
                self._search(value.values() if isinstance(value, dict) else value)

    def _use(self, storage: int | None) -> None:
        if storage is None or storage in self.unused:
            self.unused.difference_update(list(self.unused) if storage is None else [storage])
            self._on_use(storage)


def in_buckets(slots: Sequence[Slot]) -> list[list[Slot]]:
    """Divide tensors that are in the order of their use into buckets of growing size."""
    buckets, total, before, end = list[list[Slot]](), sum(slot.size for slot in slots), 0, -1.0
    for slot in slots:
        if before + slot.size > end:
            buckets.append([])
            end = before + max(_SMALLEST_BUCKET * total, _GROWTH * before)
        buckets[-1].append(slot)
        before += slot.size
    return buckets


class Bucket:
    """Parameters that are loaded together. A GPU copies them on one of the `streams`, while it computes."""

    def __init__(
        self, parameters: Iterable[tuple[Slot, Tensor]], streams: dict[torch.device, torch.cuda.Stream]
    ) -> None:
        self._parameters = sorted(parameters, key=lambda pair: pair[0].offset)
        self._streams = streams
        self._detector = WriteDetector({slot.entry.name: tensor for slot, tensor in self._parameters})
        self._arrays: list[tuple[Bytes, int]] = []
        self._regions: dict[torch.device, list[Region]] = {}
        self._copies: list[torch.cuda.Event] = []
        self._in_use = False

    def clear(self) -> list[int]:
        """Fill the parameters with NaN, so that a read that nobody sees shows. Returns their storages."""
        self._arrays, self._regions, self._in_use = [], {}, False
        for slot, parameter in self._parameters:
            alias = parameter.data.fill_(math.nan)  # with a version counter of its own
            if alias.is_cpu and alias.is_contiguous():
                self._arrays.append((bytes_of(alias), slot.offset))
            else:
                self._regions.setdefault(alias.device, []).append(Region(alias, slot.offset, alias.dtype))
        for device in self._regions.keys() & self._streams.keys():
            self._streams[device].wait_stream(torch.cuda.current_stream(device))
        return [storage_of(parameter) or 0 for _, parameter in self._parameters]

    def load(self, source: ChunkedArray[Bytes]) -> None:
        """Copy the values, or on a GPU start to."""
        self._in_use = False
        for array, offset in self._arrays:
            fill(array, source, offset)
        for device, regions in self._regions.items():
            if (stream := self._streams.get(device)) is None:
                upload(source, regions)
                continue
            with torch.cuda.stream(stream):
                upload(source, regions)
            self._copies.append(stream.record_event())

    def use(self) -> None:
        """Wait for the copies on the host, as the program may use any stream, and watch for writes."""
        if not self._in_use:
            while self._copies:
                self._copies.pop().synchronize()
            self._detector.snapshot()
            self._in_use = True

    def was_written(self) -> bool:
        """Whether the program has written one of the parameters since `use`."""
        return bool(self._detector.written())
