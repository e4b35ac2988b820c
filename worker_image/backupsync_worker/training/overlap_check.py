"""Checks in an ordinary forward pass whether the program would compute the same with `overlapForward`.

A call that can be repeated, a `Program`'s `loss` or a module of the model, first runs in an extra pass in
which each parameter arrives as late as it may. The results of both must have the same bits. A script's own
lines and data code run only once, so the check also looks for other threads and for kept addresses.
"""

import ctypes
import io
import math
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from typing import Any, Final, TypeVar

import numpy as np
import torch
from torch import Tensor, nn

from backupsync.runtime.patches import Patch, around
from backupsync_worker.connection.sections import ArrivingSection
from backupsync_worker.telemetry.step_timing import Stopwatch
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.lazy_parameters import Bucket, FirstUseGuard, last_buckets, storage_of
from backupsync_worker.tensors.references import fields_of
from backupsync_worker.tensors.saved_state import program_values, restoring
from backupsync_worker.tensors.tensor_memory import fingerprint

T = TypeVar("T")

MIN_CHECK_INTERVAL: Final = 128
"""The fewest iterations between two checks. A check waits for all parameters, which loses at most a third of
an iteration, and so at most 0.26 % of the job's time."""
MAX_CHECK_SHARE: Final = 1 / 400
"""The largest fraction of a job's time for the checks' own work. With the lost overlap, that is 0.5 %."""
_MAX_COMPARED_MODULES: Final = 8
"""How many parts of its model a script may call one by one. A GAN has three or four. Each costs a reload of
all parameters, so that a check of dozens of layers would stall the job."""
_WRONG_VALUE: Final = 0.0123
"""What a parameter holds in the extra pass until its use. NaN could trip a CUDA kernel's assertion."""
_MAX_RESULT_DEPTH: Final = 4
"""How deeply a result's tensors are searched for. An object with a cache with a list of layers needs four."""

_checks: Final[dict[int, "OverlapCheck"]] = {}
"""The running checks, by the identifier of their training thread."""
_module_patch: Final = ExitStack()


def next_check(iteration: int, check_seconds: float, iteration_seconds: float) -> int:
    """Return the iteration of the check that follows the one in `iteration`.

    It is a multiple of a power of two, so that the workers check in the same iterations. The job then waits
    once for all of them, and none is slower than its peers.
    """
    interval = MIN_CHECK_INTERVAL
    while check_seconds > MAX_CHECK_SHARE * interval * iteration_seconds > 0:
        interval *= 2
    return math.ceil((iteration + interval / 2) / interval) * interval


class OverlapCheck:
    """Checks one forward pass, whose parameters have all been loaded from `source`, until `close` is called.

    `buckets` has those that an overlapped pass would load late. The check's time is left out of `watch`.
    """

    def __init__(
        self, flat: FlatModel, buckets: Sequence[Bucket], source: ArrivingSection, watch: Stopwatch
    ) -> None:
        self.obstacle: str | None = None
        """Why the program must not overlap, if the check has found a reason."""
        self.is_conclusive = True
        """False if a call could not be compared, as when it has raised an error in both passes."""
        self.in_extra_pass = False
        self.seconds = 0.0
        self._flat = flat
        self._buckets = buckets
        self._source = source
        self._watch = watch
        self._thread = threading.get_ident()
        self._late = {id(parameter): parameter for bucket in buckets for parameter in bucket.parameters}
        self._compared_modules: set[int] = set()
        self._is_comparing = False
        self._patches = ExitStack()
        with self._untimed():
            for bucket in buckets:
                bucket.watch_writes()
            self._find_pointers()
            self._watch_threads()
        if not _checks:
            _module_patch.push(Patch.OVERLAP.wrap(nn.Module, "__call__", around(_call_module)))
        _checks[self._thread] = self

    def close(self) -> None:
        """Stop watching the program."""
        self._patches.close()
        del _checks[self._thread]
        if not _checks:
            _module_patch.close()

    def compare(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Call `function` in an extra pass that leaves no trace, and then return its ordinary result."""
        if self.obstacle is not None or self._is_comparing:
            return function(*args, **kwargs)
        was_conclusive = self.is_conclusive
        self.is_conclusive = False
        self._is_comparing = True
        try:
            if any(bucket.was_written() for bucket in self._buckets):  # loading them would undo that
                return function(*args, **kwargs)
            with self._untimed():
                overlapped = self._run_extra_pass(function, args, kwargs)
            result = function(*args, **kwargs)
        finally:
            self._is_comparing = False
        if self.obstacle is None and overlapped != self._checksums(result):
            self.obstacle = (
                "the overlap gave another result in a check: the program reads parameters outside torch "
                "operations, or its forward pass is not deterministic"
            )
        self.is_conclusive = was_conclusive
        return result

    def call_module(self, call: Callable[..., T], module: nn.Module, /, *args: Any, **kwargs: Any) -> T:
        """Call `module`, and compare it if this is the first call of an outermost part of the model."""
        is_new = not self._is_comparing and id(module) not in self._compared_modules
        if not is_new or self._late.keys().isdisjoint(map(id, module.parameters())):
            return call(module, *args, **kwargs)
        self._compared_modules.add(id(module))
        if len(self._compared_modules) > _MAX_COMPARED_MODULES:
            self.obstacle = f"the script calls over {_MAX_COMPARED_MODULES} parts of its model one by one"
        return self.compare(partial(call, module), *args, **kwargs)

    def _run_extra_pass(
        self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]
    ) -> list[int] | None:
        """Return the checksums of a call's results with late parameters, or None if it has failed."""
        args = [_copy_if_in_graph(value) for value in args]
        kwargs = {name: _copy_if_in_graph(value) for name, value in kwargs.items()}
        owner = getattr(function, "__self__", function)
        roots = {"program": owner, "model": self._flat.model, "inputs": (args, kwargs)}
        last_bucket = last_buckets(self._buckets)
        with ExitStack() as undo:
            try:
                undo.enter_context(restoring(roots, last_bucket))
            except Exception as error:  # an unusual object of the program must not fail the job
                self.obstacle = f"the program's state cannot be saved for a check of the overlap: {error}"
                return None
            undo.enter_context(redirect_stdout(io.StringIO()))
            undo.enter_context(redirect_stderr(io.StringIO()))
            undo.callback(torch.set_autocast_cache_enabled, torch.is_autocast_cache_enabled())
            torch.set_autocast_cache_enabled(False)
            undo.callback(self._reload)
            self._flat.synchronize()
            for bucket in self._buckets:
                bucket.fill(_WRONG_VALUE)
            self.in_extra_pass = True
            try:
                with FirstUseGuard(last_bucket, partial(self._load, last_bucket, list(self._buckets))):
                    result = function(*args, **kwargs)
                return self._checksums(result)
            except (Exception, SystemExit):  # the ordinary pass shows whether the overlap is the cause
                return None
            finally:
                self.in_extra_pass = False

    def _load(self, last_bucket: dict[int, int], missing: list[Bucket], storage: int | None) -> None:
        count = len(self._buckets) if storage is None else last_bucket[storage]
        while len(self._buckets) - len(missing) < count:
            self._load_bucket(missing.pop(0))

    def _reload(self) -> None:
        self._flat.synchronize()
        for bucket in self._buckets:
            self._load_bucket(bucket)

    def _load_bucket(self, bucket: Bucket) -> None:
        bucket.prepare()
        bucket.load(self._source)
        bucket.use()

    def _checksums(self, result: Any) -> list[int]:
        buffers = [self._flat.tensors(slot)[0] for slot in self._flat.schema.buffer_section]
        tensors = (*_tensors_in(result, _MAX_RESULT_DEPTH), *buffers)
        return [int(fingerprint(tensor)) for tensor in tensors if _is_dense(tensor)]

    def _find_pointers(self) -> None:
        """Look among the program's objects for the address of a late parameter."""
        spans = [(late.data_ptr(), late.data_ptr() + late.nbytes) for late in self._late.values()]
        lowest = min(begin for begin, _ in spans)
        roots = {"model": self._flat.model, "__main__": sys.modules["__main__"], **KEPT_GENERATORS.roots}
        for path, value in program_values(roots):
            address = _address_in(value)
            if address >= lowest and any(begin <= address < end for begin, end in spans):
                self.obstacle = f"the program keeps a parameter's address in {path}"
                return

    def _watch_threads(self) -> None:
        """Give the late parameters a subclass that sees their use in any thread, which a mode cannot."""
        check = self

        class Watched(nn.Parameter):
            def __new__(cls, *args: Any, **kwargs: Any) -> Any:
                return nn.Parameter(*args, **kwargs)  # so that a copy is not watched

            @classmethod
            def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
                if threading.get_ident() != check._thread:
                    check.obstacle = "the program uses parameters in another thread"
                return nn.Parameter.__torch_function__(function, types, args, kwargs or {})  # type: ignore[no-untyped-call]

        # A subclass would turn off the fast path of these modules.
        attention = (nn.MultiheadAttention, nn.TransformerEncoderLayer)
        modules = [module for module in self._flat.model.modules() if isinstance(module, attention)]
        exempt = {id(parameter) for module in modules for parameter in module.parameters()}
        for key in self._late.keys() - exempt:
            self._patches.callback(setattr, self._late[key], "__class__", nn.Parameter)
            self._late[key].__class__ = Watched

    @contextmanager
    def _untimed(self) -> Iterator[None]:
        began = time.monotonic()
        try:
            yield
        finally:
            seconds = time.monotonic() - began
            self.seconds += seconds
            self._watch.began += seconds


def _call_module(call: Callable[..., T], module: nn.Module, /, *args: Any, **kwargs: Any) -> T:
    """Stand in for `Module.__call__`, whose global hooks do not get the keyword arguments."""
    check = None if torch.compiler.is_compiling() else _checks.get(threading.get_ident())
    if check is None:
        return call(module, *args, **kwargs)
    return check.call_module(call, module, *args, **kwargs)


def _copy_if_in_graph(value: Any) -> Any:
    """Copy a result of earlier operations, to whose autograd graph an in-place operation would add."""
    return value.clone() if isinstance(value, Tensor) and not value.is_leaf else value


def _is_dense(tensor: Tensor) -> bool:
    is_special = tensor.is_nested or tensor.is_quantized or tensor.is_conj() or tensor.is_neg()
    return not is_special and bool(storage_of(tensor))


def _tensors_in(value: Any, depth: int) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif depth and not isinstance(value, nn.Module):
        parts = value if isinstance(value, list | tuple | dict) else fields_of(value)
        for part in list(parts.values() if isinstance(parts, dict) else parts):
            yield from _tensors_in(part, depth - 1)


def _address_in(value: Any) -> int:
    """Return the address that a number, an array or a ctypes object may stand for, or 0."""
    kind = type(value)
    if kind is int:
        return int(value)
    if issubclass(kind, np.ndarray):
        return int(value.ctypes.data)
    if issubclass(kind, ctypes.Array | ctypes.c_void_p | ctypes._Pointer):
        return ctypes.cast(value, ctypes.c_void_p).value or 0
    return 0
