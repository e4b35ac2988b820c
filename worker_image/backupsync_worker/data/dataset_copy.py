"""Copies a map-style dataset for reads that are not trained on, because a read may change the dataset.

The copy is complete, or there is none. A copy that shared a buffer or an open file with the original could
move it, while the original still remembers its old position.
"""

import gc
import io
import pickle
import weakref
from collections.abc import Callable
from contextlib import suppress
from types import FunctionType, ModuleType
from typing import Any, Final, TypeVar

import numpy as np
from torch import Tensor

from backupsync_worker.data.pickling import ViewPickler, dump_with_views
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.references import is_library
from backupsync_worker.tensors.seeding import fork_rng

MAX_PICKLE_BYTES: Final = 16 << 20
"""The largest pickle, without its arrays. Python objects of this size take about a second to copy."""
MAX_INSTANCES: Final = 50_000
"""The most arrays, tensors and instances of other classes. So many take one or two seconds to copy."""
MAX_ARRAY_BYTES: Final = 256 << 20
"""The most memory for the copy's arrays. The cache of a stream takes as much permanently."""

_Result = TypeVar("_Result")


def read_copy(dataset: Any, read: Callable[[Any], _Result]) -> _Result:
    """Call `read` on a copy of the dataset, or on the original if it cannot be copied."""
    try:
        with fork_rng():  # copying a generator draws a seed
            copy = _copy_of(dataset)
    except Exception:  # pickling can raise anything
        copy = dataset
    if copy is dataset:
        return read(dataset)
    result = read(copy)
    with suppress(TypeError):  # a list has no weak references
        reference = weakref.ref(copy)
        del copy
        if reference() is not None:
            gc.collect()  # closes the files that it has opened; LMDB refuses to open one twice
    return result


def chooses_what_to_pickle(value: Any) -> bool:
    """Whether the program defines `__getstate__`, so that a pickled copy may lack something."""
    method = getattr(type(value), "__getstate__", None)
    return not is_library(getattr(method, "__globals__", {}))


def _copy_of(dataset: Any) -> Any:
    pickler = dump_with_views(dataset, _CopyPickler)
    pickler.stream.seek(0)
    return _CopyUnpickler(pickler).load()


class _LimitedStream(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + len(data) > MAX_PICKLE_BYTES:
            raise pickle.PicklingError("it has too many objects")
        return super().write(data)


def _shared_object(index: int) -> Any:
    """Stands for a shared object in the pickle. `_CopyUnpickler` replaces it with a lookup."""
    raise NotImplementedError


class _CopyPickler(ViewPickler):
    """Pickles a dataset, but shares its classes, functions, modules and the generators that are restored."""

    def __init__(self) -> None:
        super().__init__(_LimitedStream(), self._keep_buffer)
        self.shared: list[Any] = []
        self.buffers: list[memoryview] = []
        self._buffer_bytes = 0
        self._instances = 0
        self._generator_ids = set(map(id, (*KEPT_GENERATORS.reseeded(), *KEPT_GENERATORS.seeded.values())))

    def reducer_override(self, obj: Any) -> Any:
        if obj is _shared_object:
            return NotImplemented
        kind = type(obj)
        if issubclass(kind, type | FunctionType | ModuleType) or id(obj) in self._generator_ids:
            self.shared.append(obj)
            return _shared_object, (len(self.shared) - 1,)
        self._instances += 1
        if self._instances > MAX_INSTANCES:
            raise pickle.PicklingError("it has too many objects")
        # The `__del__` of a copy may close or delete what the original still uses.
        if hasattr(kind, "__del__") or chooses_what_to_pickle(obj):
            raise pickle.PicklingError(f"it holds a {kind.__name__}")
        if issubclass(kind, Tensor) and not obj.is_cpu:
            raise pickle.PicklingError("it holds tensors on a GPU")
        if issubclass(kind, np.ndarray | Tensor):  # pickling may copy it before any limit is checked
            self._check_room(obj.nbytes)
        return super().reducer_override(obj)

    def _keep_buffer(self, buffer: pickle.PickleBuffer) -> bool:
        raw = buffer.raw()
        self._check_room(raw.nbytes)
        self._buffer_bytes += raw.nbytes
        self.buffers.append(raw)
        return False

    def _check_room(self, size_bytes: int) -> None:
        if self._buffer_bytes + size_bytes > MAX_ARRAY_BYTES:
            raise pickle.PicklingError("its arrays are too large")


class _CopyUnpickler(pickle.Unpickler):
    def __init__(self, pickler: _CopyPickler) -> None:
        super().__init__(pickler.stream, buffers=map(bytearray, pickler.buffers))
        self._shared = pickler.shared

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self._shared.__getitem__ if found is _shared_object else found
