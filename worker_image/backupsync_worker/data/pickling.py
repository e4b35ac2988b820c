"""Pickles a dataset for loader processes without copying its data for each of them.

Large buffers are placed once in shared memory and mapped copy-on-write. Memory-mapped files are mapped again.
Tensors and arrays that share memory still share it afterwards.
"""

import hashlib
import io
import math
import mmap
import os
import pickle
import weakref
from array import array as python_array
from collections import defaultdict, deque
from collections.abc import Callable
from itertools import accumulate
from pathlib import Path
from types import FunctionType
from typing import Any, Final, NamedTuple, TypeVar

import numpy as np
import torch
from torch import Tensor

from backupsync.protocol.wire.messages import Region
from backupsync.protocol.wire.shared_memory import SharedMemory, map_readable
from backupsync.runtime.file_status import exists
from backupsync_worker.data.shared_views import Layout, View, shared_views

_LARGE_BYTES: Final = 1 << 20
"""The size from which an array is sent in shared memory. Below it, a copy is cheaper than a mapping."""
_ALIGNMENT_BYTES: Final = 64
"""Buffers in shared memory are aligned to this, which suits any dtype."""
_BUFFER_TYPES: Final = (bytearray, python_array)
"""Python's own writable buffers, of which `frombuffer` makes views."""
_LOADED_VIEWS: Final = weakref.WeakValueDictionary[int, Any]()
"""The tensors and arrays that this process has unpickled with memory that others share, by `id`."""

_Pickler = TypeVar("_Pickler", bound="ViewPickler")


class BufferLocation(NamedTuple):
    """The location of a large buffer in shared memory."""

    region: Region
    offset: int
    size: int


class Payload(NamedTuple):
    """A pickled value and the locations of its large buffers."""

    data: bytes
    places: tuple[BufferLocation, ...] = ()


class SharedPickle:
    """Pickles a value for loader processes, and owns the shared memory of its large buffers.

    Keep this object alive while processes may still load its `payload`: garbage collection releases the
    memory. `earlier` is a previous pickle of the same value. Its unchanged buffers are reused, so the loader
    pool can compare the two payloads to see whether the value has changed.

    Raises whatever pickle raises. With `cpu_only`, a tensor on a GPU raises PicklingError.
    """

    def __init__(self, value: Any, *, cpu_only: bool = False, earlier: "SharedPickle | None" = None) -> None:
        data, buffers = _DatasetPickler.dump_all(value, _LARGE_BYTES, cpu_only)
        self._memories: list[SharedMemory] = []
        try:
            places = self._share(buffers, earlier) if buffers else ()
        except OSError:  # no shared memory or no free file descriptor: each process gets a copy
            places = ()
            data, _ = _DatasetPickler.dump_all(value, math.inf, cpu_only)
        self.payload: Final = Payload(data, places)

    def _share(self, buffers: list[memoryview], earlier: "SharedPickle | None") -> tuple[BufferLocation, ...]:
        existing_places = [None] * len(buffers) if earlier is None else earlier._places_of(buffers)
        missing = [buffer for buffer, place in zip(buffers, existing_places, strict=True) if place is None]
        new_places = iter(self._copy_to_shared(missing) if missing else [])
        places = tuple(place or next(new_places) for place in existing_places)
        if earlier is not None:
            used = {place.region for place in places}
            self._memories += [memory for memory in earlier._memories if memory.region in used]
        return places

    def _copy_to_shared(self, buffers: list[memoryview]) -> list[BufferLocation]:
        offsets = list(
            accumulate((-(-b.nbytes // _ALIGNMENT_BYTES) * _ALIGNMENT_BYTES for b in buffers), initial=0)
        )
        memory = SharedMemory(offsets.pop())
        for offset, buffer in zip(offsets, buffers, strict=True):
            memory.data[offset : offset + buffer.nbytes] = buffer
        memory.data.close()  # unmaps it here, but keeps the memory
        self._memories.append(memory)
        return [
            BufferLocation(memory.region, offset, buffer.nbytes)
            for offset, buffer in zip(offsets, buffers, strict=True)
        ]

    def _places_of(self, buffers: list[memoryview]) -> list[BufferLocation | None]:
        """Locate an identical copy of each buffer, comparing only the n-th buffers of the same size."""
        places_by_size: defaultdict[int, deque[BufferLocation]] = defaultdict(deque)
        for location in self.payload.places:
            places_by_size[location.size].append(location)
        mapped = {memory.region: map_readable(memory.region) for memory in self._memories}
        locations: list[BufferLocation | None] = []
        for buffer in buffers:
            candidates = places_by_size[buffer.nbytes]
            place = candidates.popleft() if candidates else None
            same = place is not None and np.array_equal(
                np.frombuffer(mapped[place.region], np.uint8, place.size, place.offset),
                np.frombuffer(buffer, np.uint8),
            )
            locations.append(place if same else None)
        return locations


def load_payload(payload: Payload) -> Any:
    """Unpickle a `SharedPickle`'s payload. Raises OSError if its shared memory is gone."""
    mapped = {region: _mapped(region) for region in {place.region for place in payload.places}}
    buffers = [mapped[region][offset : offset + size] for region, offset, size in payload.places]
    return pickle.loads(payload.data, buffers=buffers)  # noqa: S301 -- of our own worker


def survives_pickling(value: Any) -> bool:
    """Whether a value can be pickled and loaded again, and holds no tensor on a GPU."""
    try:
        data, buffers = _DatasetPickler.dump_all(value, 0, cpu_only=True)
        pickle.loads(data, buffers=buffers)  # noqa: S301
    except Exception:  # pickling can raise anything
        return False
    return True


def pickle_digest(value: Any) -> bytes:
    """Return a hash that shows whether a value has changed, apart from the elements of its large arrays."""
    data, _ = _DatasetPickler.dump_all(value, _LARGE_BYTES, cpu_only=False)
    return hashlib.sha256(data).digest()


def have_same_pickle(first: Any, second: Any) -> bool:
    """Whether one value can stand in for the other. A large buffer or a shared view rules that out."""
    pickles = []
    for value in (first, second):
        pickler = _DatasetPickler(_LARGE_BYTES, cpu_only=False)
        pickler.fast = True  # equal strings are then written alike, whether or not they are the same object
        try:
            pickler.dump(value)
        except Exception:  # such as a value that refers to itself
            return False
        if pickler.buffers or any(id(found) in _LOADED_VIEWS for found in pickler.arrays):
            return False
        pickles.append(pickler.stream.getvalue())
    return pickles[0] == pickles[1]


def _mapped(region: Region) -> memoryview:
    descriptor = os.open(region.path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return memoryview(mmap.mmap(descriptor, region.size, access=mmap.ACCESS_COPY))
    finally:
        os.close(descriptor)


class TensorPickler(pickle.Pickler):
    """A pickler that stores plain CPU tensors as raw buffers, which can be passed out of band."""

    def reducer_override(self, obj: Any) -> Any:
        """Pickle a plain CPU tensor as its bytes and their layout; leave anything else to pickle."""
        if not _is_plain_tensor(obj):
            return NotImplemented
        # Unlike `contiguous`, `clone` keeps the order of the dimensions in memory, such as channels_last.
        dense = obj if obj.is_contiguous() else obj.clone()
        flat = dense.as_strided((obj.numel(),), (1,))
        data: Any = flat.view(torch.uint8).numpy() if obj.numel() else np.empty(0, np.uint8)
        return _rebuild, (pickle.PickleBuffer(data), obj.dtype, tuple(obj.shape), dense.stride())


class ViewPickler(TensorPickler):
    """Keeps the views of shared memory, and passes the buffers that `keep` rejects out of band."""

    def __init__(self, stream: io.BytesIO, keep: Callable[[pickle.PickleBuffer], bool]) -> None:
        super().__init__(stream, protocol=5, buffer_callback=keep)
        self.stream: Final = stream
        self.views: dict[Layout, View] = {}
        self.arrays: list[Tensor | np.ndarray[Any, Any]] = []

    def reducer_override(self, obj: Any) -> Any:
        """Pickle a tensor or an array whose layout is in `views` as that view."""
        if isinstance(obj, torch.TypedStorage | torch.UntypedStorage):
            return _reduce_storage(obj)
        if not _can_be_view(obj):
            return super().reducer_override(obj)
        self.arrays.append(obj)
        view = self.views.get(Layout.of(obj)) if self.views else None
        if view is None:
            return super().reducer_override(obj)
        if isinstance(obj, Tensor):
            return _tensor_view, (view.buffer, tuple(view.layout), obj.dtype)
        return _array_view, (view.buffer, tuple(view.layout), obj.dtype, type(obj), obj.flags.writeable)

    def find_views(self) -> dict[Layout, View]:
        """Return the views that the pickled tensors and arrays need in order to keep sharing memory."""
        buffers = []
        if any(map(_may_borrow_memory, self.arrays)):  # only the memo shows a bytearray, and it can be large
            buffers = [value for _, value in self.memo.copy().values() if type(value) in _BUFFER_TYPES]
        return shared_views([Layout.of(found) for found in self.arrays], buffers)


def dump_with_views(value: Any, create_pickler: Callable[[], _Pickler]) -> _Pickler:
    """Return a pickler that has dumped `value`. Views are known only at the end, and need a second dump."""
    first = create_pickler()
    first.dump(value)
    views = first.find_views()
    if not views:
        return first
    first.stream.close()
    second = create_pickler()
    second.views = views
    second.arrays += first.arrays  # keeps their memory alive, also if a `__getstate__` has created them
    second.dump(value)
    return second


class _DatasetPickler(ViewPickler):
    def __init__(self, large_bytes: float, cpu_only: bool) -> None:
        buffers: list[memoryview] = []

        def keep(buffer: pickle.PickleBuffer) -> bool:  # as a method, it would make a reference cycle
            raw = buffer.raw()
            if raw.nbytes < large_bytes:
                return True
            buffers.append(raw)
            return False

        super().__init__(io.BytesIO(), keep)
        self.buffers: Final = buffers
        self._cpu_only = cpu_only

    @classmethod
    def dump_all(cls, value: Any, large_bytes: float, cpu_only: bool) -> tuple[bytes, list[memoryview]]:
        pickler = dump_with_views(value, lambda: cls(large_bytes, cpu_only))
        return pickler.stream.getvalue(), pickler.buffers

    def reducer_override(self, obj: Any) -> Any:
        """Reject GPU tensors if `cpu_only`, and code of `__main__`, which loader processes never run."""
        if isinstance(obj, type | FunctionType) and obj.__module__ == "__main__":
            raise pickle.PicklingError(f"{obj.__qualname__} is defined in the script itself")
        if type(obj) in (np.ndarray, np.memmap) and (mapped_again := _file_behind(obj)):
            return mapped_again
        if self._cpu_only and isinstance(obj, Tensor) and obj.is_cuda:
            raise pickle.PicklingError("it holds tensors on a GPU")
        return super().reducer_override(obj)


def _is_plain_tensor(value: Any) -> bool:
    if type(value) is not Tensor or value.device.type != "cpu" or value.layout != torch.strided:
        return False
    is_special = value.is_nested or value.is_quantized or value.is_neg() or value.is_conj()
    return not (is_special or value.requires_grad)


def _can_be_view(value: Any) -> bool:
    """Whether a value is a tensor or an array that has elements, and whose bytes are all that it pickles."""
    if not isinstance(value, np.ndarray):
        return _is_plain_tensor(value) and value.numel() > 0
    kind = type(value)
    methods = ("__reduce__", "__reduce_ex__", "__setstate__")
    pickles_itself = any(getattr(kind, name) is not getattr(np.ndarray, name) for name in methods)
    return value.nbytes > 0 and not value.dtype.hasobject and not pickles_itself


def _may_borrow_memory(value: Any) -> bool:
    while isinstance(value, np.ndarray):
        value = value.base
    if isinstance(value, Tensor):
        return not value.untyped_storage().resizable()
    return value is not None


def _reduce_storage(storage: torch.TypedStorage | torch.UntypedStorage) -> Any:
    """Pickle the storage of a tensor that is not plain, such as one of a subclass, as a plain tensor."""
    untyped = storage._untyped_storage if isinstance(storage, torch.TypedStorage) else storage
    if untyped.device.type != "cpu" or not untyped.nbytes():
        return NotImplemented
    data = torch.empty(0, dtype=torch.uint8, device="cpu").set_(untyped)
    return _storage_of, (data, getattr(storage, "dtype", None))


def _storage_of(data: Tensor, dtype: torch.dtype | None) -> torch.TypedStorage | torch.UntypedStorage:
    if dtype is None:
        return data.untyped_storage()
    return torch.TypedStorage(  # type: ignore[no-untyped-call]
        wrap_storage=data.untyped_storage(), dtype=dtype, _internal=True
    )


def _tensor_view(buffer: Any, fields: tuple[Any, ...], dtype: torch.dtype) -> Tensor:
    layout = Layout(*fields)
    start, stop = layout.bounds()
    elements = torch.frombuffer(buffer, dtype=dtype, offset=start, count=(stop - start) // layout.item_bytes)
    view = elements.as_strided(layout.shape, [stride // layout.item_bytes for stride in layout.strides])
    _LOADED_VIEWS[id(view)] = view
    return view


def _array_view(
    buffer: Any,
    fields: tuple[Any, ...],
    dtype: np.dtype[Any],
    kind: type[np.ndarray[Any, Any]],
    writeable: bool,
) -> np.ndarray[Any, Any]:
    view = Layout(*fields).over(buffer, dtype).view(kind)
    view.flags.writeable = writeable
    _LOADED_VIEWS[id(view)] = view
    return view


def _rebuild(data: Any, dtype: torch.dtype, shape: tuple[int, ...], strides: tuple[int, ...]) -> Tensor:
    if not len(data):
        return torch.empty(shape, dtype=dtype)
    return torch.frombuffer(data, dtype=dtype).as_strided(shape, strides)


def _file_behind(array: np.ndarray[Any, Any]) -> tuple[Any, ...] | None:
    """Return a `__reduce__` tuple that maps the array's file again, or None if it must be copied."""
    mapped: Any = array
    while mapped is not None and not isinstance(mapped, np.memmap):
        mapped = getattr(mapped, "base", None)
    path = getattr(mapped, "filename", None)
    source = getattr(mapped, "_mmap", None)
    if mapped is None or path is None or source is None or not exists(Path(path)):
        return None
    private = mapped.mode == "c"  # its changes are not in the file
    if private or array.dtype.hasobject or not array.flags.c_contiguous or not array.size:
        return None
    # The array may be a slice of the memmap, so its offset in the file is derived from its address. NumPy
    # starts the mapping at `mapped.offset`, rounded down to the allocation granularity.
    start_address = np.frombuffer(source, np.uint8).ctypes.data
    offset = mapped.offset - mapped.offset % mmap.ALLOCATIONGRANULARITY + array.ctypes.data - start_address
    return _map_file, (Path(path).absolute(), array.dtype, array.shape, offset, array.flags.writeable)


def _map_file(
    path: Path, dtype: np.dtype[Any], shape: tuple[int, ...], offset: int, writeable: bool
) -> np.ndarray[Any, Any]:
    return np.memmap(path, dtype, "r+" if writeable else "r", offset, shape)
