"""Loads parameters in buckets during the forward pass, each before the first operation that uses it."""

import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import pairwise
from types import FrameType
from typing import Any, Final, NamedTuple, Self

import torch
from torch import Tensor, nn
from torch.nn.functional import multi_head_attention_forward
from torch.overrides import TorchFunctionMode, _get_current_function_mode_stack, _pop_mode, _push_mode

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.schema import Slot
from backupsync.runtime.patches import Patch
from backupsync_worker.tensors.device import Bytes
from backupsync_worker.tensors.tensor_memory import fill, memory_of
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
_HAS_FAST_PATH: Final = frozenset(
    module.forward.__code__
    for module in (nn.MultiheadAttention, nn.TransformerEncoderLayer, nn.TransformerEncoder)
)
"""The code of the `forward` methods of torch's attention modules, whose fast path in eval mode is turned off
by any active `TorchFunctionMode`. Each method calls `dim()` before it checks for a mode, so a mode that
intercepts that call can remove itself in time."""
CALLS_PER_CHECK: Final = 32
"""How many torch calls lie between two checks for arrived parameters. A check costs as much as a few."""
PART_BYTES: Final = 2 << 20
"""The size of the parts in which a large parameter is loaded while it arrives. Copying one takes about ten
times as long as the Python code around it."""
_SMALLEST_BUCKET: Final = 1 / 64
"""As a fraction of the model."""
_GROWTH: Final = 1 / 3
"""A bucket's size as a fraction of all earlier ones, so that it can arrive while forward uses those."""


def storage_of(tensor: Tensor) -> int | None:
    """Return the storage's address: 0 if sparse, and None for a wrapper, as under `vmap`."""
    try:
        return tensor.untyped_storage().data_ptr() if tensor.layout is torch.strided else 0
    except RuntimeError:
        return None


class FirstUseGuard(TorchFunctionMode):
    """Intercepts torch functions, so that parameters can be loaded just before their first use.

    Before the first function that takes a tensor in one of the given `storages`, it calls `on_use` with that
    storage's address. It passes None before a function that may read any of them. Module hooks would miss a
    parameter that is used outside its own module.

    While parameters are still arriving, it also calls `check_arrival` once every `CALLS_PER_CHECK` torch
    calls. Either callback may `release` the guard.
    """

    def __init__(
        self,
        storages: Collection[int],
        on_use: Callable[[int | None], None],
        check_arrival: Callable[[], None] | None = None,
    ) -> None:
        super().__init__()
        self._unused = set(storages)
        self._on_use = on_use
        self._check_arrival = check_arrival
        self._released = False
        self._traced: set[FrameType] = set()
        """The frames at whose next line this mode leaves torch's stack."""
        self.calls = 0
        self.changed_attention = False
        """Whether an attention module ran in eval mode under this guard, which could not leave in time. Any
        `TorchFunctionMode` turns off attention's fast path, so the results may be rounded differently."""
        self.left_for_attention = False
        """Whether the guard was released, because an attention module could take its fast path."""

    def __enter__(self) -> Self:
        if not self._released:
            _push_mode(self)  # type: ignore[no-untyped-call]
        return self

    def __exit__(self, *_: object) -> None:
        self._leave()

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if torch.compiler.is_compiling():
            return function(*args, **kwargs)
        self.calls += 1
        if function is multi_head_attention_forward and not kwargs.get("training", True):
            self.changed_attention |= torch.backends.mha.get_fastpath_enabled()
        if self._unused and function not in _READS_NO_VALUES:
            if getattr(function, "__name__", "") in _RUNS_BACKWARD:
                self._use(None)
            self._search((args, kwargs))
        if not self._released and function is Tensor.dim and _may_take_fast_path(sys._getframe(1)):
            self.left_for_attention = True
            self._use(None)
            self.release()
        if not self._released and self._check_arrival is not None and self.calls % CALLS_PER_CHECK == 0:
            self._check_arrival()
        result = function(*args, **kwargs)
        if self._released:
            self._leave_after_statement(sys._getframe(1))
        return result

    @property
    def is_active(self) -> bool:
        """Whether this guard intercepts the current thread's torch calls."""
        return self in _get_current_function_mode_stack()  # type: ignore[no-untyped-call]

    def release(self) -> None:
        """Stop watching for the first use of parameters, so that torch functions run at full speed again."""
        self._unused.clear()
        self._released = True
        self._leave()

    def _leave(self) -> None:
        """Remove this mode from torch's stack of function modes, keeping any others above it."""
        while self._traced:
            self._traced.pop().f_trace = None
        if sys.gettrace() is _trace_no_call:
            sys.settrace(None)
        if self.is_active:
            inner = list(iter(_pop_mode, self))  # pops the modes above this one, and then this one
            for mode in reversed(inner):
                _push_mode(mode)  # type: ignore[no-untyped-call]

    def _leave_after_statement(self, caller: FrameType) -> None:
        """Remove this mode from torch's stack at the caller's next line, unless a debugger is tracing.

        A mode cannot leave during a call that it intercepts, because torch puts it back afterwards.
        """
        if sys.gettrace() in (None, _trace_no_call):
            self._traced.add(caller)
            caller.f_trace = self._on_trace_event
            Patch.OVERLAP.add_hook(sys.settrace, _trace_no_call)

    def _on_trace_event(self, *_: object) -> None:
        if self.is_active:
            self._leave()

    def _search(self, values: Iterable[Any]) -> None:
        for value in values:
            if isinstance(value, Tensor):
                self._use(storage_of(value))
            elif isinstance(value, list | tuple | dict):
                self._search(value.values() if isinstance(value, dict) else value)

    def _use(self, storage: int | None) -> None:
        if self._unused and (storage is None or storage in self._unused):
            if storage is None:
                self._unused.clear()
            else:
                self._unused.discard(storage)
            self._on_use(storage)


def _trace_no_call(*_: object) -> None:
    """Python calls a frame's own `f_trace` only while the thread has a trace function."""


def _may_take_fast_path(caller: FrameType) -> bool:
    """Whether `caller` is the `forward` of a torch attention module that may use its eval-mode fast path."""
    if caller.f_code not in _HAS_FAST_PATH:
        return False
    return not caller.f_locals["self"].training and torch.backends.mha.get_fastpath_enabled()


def in_buckets(slots: Sequence[Slot]) -> list[list[Slot]]:
    """Group `slots`, in the order of their use, into buckets of growing size."""
    buckets = list[list[Slot]]()
    total = sum(slot.size for slot in slots)
    before = 0
    end = -1.0
    for slot in slots:
        if before + slot.size > end:
            buckets.append([])
            end = before + max(_SMALLEST_BUCKET * total, _GROWTH * before)
        buckets[-1].append(slot)
        before += slot.size
    return buckets


class Bucket:
    """Parameters that are loaded together during a forward pass, just before the first of them is used.

    `streams` gives each GPU a separate CUDA stream for the copies, so that they overlap with its computation.
    """

    def __init__(
        self, parameters: Iterable[tuple[Slot, Tensor]], streams: dict[torch.device, torch.cuda.Stream]
    ) -> None:
        self._parameters = sorted(parameters, key=lambda pair: pair[0].offset)
        self._large = [pair for pair in self._parameters if pair[0].size >= PART_BYTES]
        self._streams = streams
        self.size = sum(slot.size for slot, _ in self._parameters)
        """In bytes."""
        self._detector = WriteDetector({slot.entry.name: tensor for slot, tensor in self._parameters})
        self.parameters = [parameter for _, parameter in self._parameters]
        self._gpus = {parameter.device for parameter in self.parameters} & streams.keys()
        self._missing_parts: dict[int, list[tuple[int, int]]] = {}
        """The byte ranges that `load_early` has left since `prepare`, by the offset of their parameter."""
        self._copies: list[torch.cuda.Event] = []
        self._in_use = False

    def fill(self, value: float) -> None:
        """Overwrite the parameters, without changing the version counters that autograd checks."""
        for parameter in self.parameters:
            parameter.data.fill_(value)

    def prepare(self) -> None:
        """Make the next `load` follow the kernels that were queued so far, which may read the old values."""
        self._in_use = False
        self._missing_parts.clear()
        for device in self._gpus:
            self._streams[device].wait_stream(torch.cuda.current_stream(device))

    def load(self, source: ChunkedArray[Bytes]) -> None:
        """Copy the parameters from `source`. On a GPU, the copies are only started, and `use` waits."""
        self._in_use = False
        parts = []
        for slot, parameter in self._parameters:
            missing = self._missing_parts.get(slot.offset, [(slot.offset, slot.offset + slot.size)])
            parts += [_Part(slot, parameter, *part) for part in missing]
        self._copy(source, parts)

    def load_early(self, source: ChunkedArray[Bytes], has_arrived: Callable[[int, int], bool]) -> None:
        """Copy the parts of large parameters that have arrived, which `load` then skips."""
        parts = []
        for slot, parameter in self._large:
            if slot.offset not in self._missing_parts:
                if not parameter.is_contiguous():
                    continue
                end = slot.offset + slot.size
                self._missing_parts[slot.offset] = list(pairwise([*range(slot.offset, end, PART_BYTES), end]))
            missing = self._missing_parts[slot.offset]
            for part in [part for part in missing if has_arrived(*part)]:
                missing.remove(part)
                parts.append(_Part(slot, parameter, *part))
        if parts:
            self._copy(source, parts)

    def _copy(self, source: ChunkedArray[Bytes], parts: Iterable["_Part"]) -> None:
        """Load the parts without changing the version counters that autograd checks."""
        targets = []
        regions_by_device: dict[torch.device, list[Region]] = {}
        for part in parts:
            slot, parameter, begin, end = part
            if parameter.is_cpu and parameter.is_contiguous():
                targets.append((begin, memory_of(parameter)[begin - slot.offset : end - slot.offset]))
            else:
                regions_by_device.setdefault(parameter.device, []).append(part.region())
        fill(source, targets)
        for device, regions in regions_by_device.items():
            if (stream := self._streams.get(device)) is None:
                upload(source, regions)
                continue
            with torch.cuda.stream(stream):
                upload(source, regions)
            self._copies.append(stream.record_event())

    def use(self) -> None:
        """Wait for the copies, and watch for writes. The host waits, as the program may use any stream."""
        if not self._in_use:
            while self._copies:
                self._copies.pop().synchronize()
            self.watch_writes()
            self._in_use = True

    def watch_writes(self) -> None:
        """Take the parameters' current values as the loaded ones."""
        self._detector.snapshot()

    def was_written(self) -> bool:
        """Whether the program has modified a parameter since `use` or `watch_writes`."""
        return bool(self._detector.written())


class _Part(NamedTuple):
    """The bytes [begin, end) of the flat section, all of which belong to `parameter`."""

    slot: Slot
    parameter: Tensor
    begin: int
    end: int

    def region(self) -> Region:
        values = self.parameter.data
        if self.end - self.begin < self.slot.size:
            first = (self.begin - self.slot.offset) // values.itemsize
            values = values.view(-1)[first : first + (self.end - self.begin) // values.itemsize]
        return Region(values, self.begin, values.dtype)


def last_buckets(buckets: Sequence[Bucket]) -> dict[int, int]:
    """Return for each parameter's storage, by address, how many buckets it takes to load all its values."""
    return {
        storage_of(parameter) or 0: count
        for count, bucket in enumerate(buckets, 1)
        for parameter in bucket.parameters
    }
