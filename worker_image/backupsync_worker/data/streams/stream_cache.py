"""Keeps a stream's most recent mini-batches within a limit on the memory that they really take."""

import dataclasses
import sys
from collections import OrderedDict
from collections.abc import Hashable, Mapping
from typing import Any, Final
from weakref import WeakValueDictionary

import numpy as np
import torch

from backupsync_worker.data.example_copies import copy_example
from backupsync_worker.data.streams.stream_sampler import StreamSample

CACHE_BYTES: Final = 256 << 20
"""The memory limit for a worker's cache of a stream's recent mini-batches. The cache includes those that it
has read past, because it may be assigned one whose worker was late or lost."""
_UNKNOWN_TYPE_BYTES: Final = 1 << 20
"""The smallest size that the cache of mini-batches assumes for an object of unknown type, which may hold
memory that Python does not see."""
_TENSOR_BYTES: Final = 640
"""The estimated memory of a tensor besides its elements: the Python object, and the tensor and its storage in
C++."""
_ARRAY_BYTES: Final = 192
"""The estimated memory of a NumPy array or scalar besides its elements."""
_ALLOCATION_BYTES: Final = 16
"""The estimated memory that the allocator adds to the size of each Python object."""
_ENTRY_BYTES: Final = 256
"""The estimated memory that the cache of a stream's mini-batches needs for the bookkeeping of each one,
besides its examples."""
_PIXEL_BYTES: Final = 4
"""The bytes in which PIL stores a colour pixel."""
_EMPTY_DICT_BYTES: Final = sys.getsizeof({})
_SCALARS: Final = (int, str, float, bytes, bytearray, type(None))


class StreamExamples(list[Any]):
    """A mini-batch's examples from an iterable dataset, with their epoch, which only its reader knows."""

    epoch = 0
    samples: tuple[StreamSample, ...] = ()
    """The hashes of the reader's recent mini-batches, for the worker's data checks."""

    def copied(self) -> "StreamExamples":
        """Return copies of the examples, for a `collate` that may modify them."""
        examples = StreamExamples(map(copy_example, self))
        examples.epoch = self.epoch
        return examples


class BatchCache:
    """A cache of the mini-batches that a worker has read most recently from a stream, up to `CACHE_BYTES`."""

    def __init__(self) -> None:
        self._batches: OrderedDict[Hashable, tuple[int, StreamExamples]] = OrderedDict()
        self._bytes = 0

    def get(self, key: Hashable) -> StreamExamples | None:
        """Return the examples of the mini-batch that was added under `key`; None if they are not cached."""
        _, examples = self._batches.get(key, (0, None))
        return examples

    def add(self, key: Hashable, examples: StreamExamples) -> None:
        """Cache a mini-batch under `key`, unless that key is taken, and evict the oldest ones if needed."""
        if key in self._batches:
            return
        size = _ENTRY_BYTES + size_of(examples)
        self._batches[key] = size, examples
        self._bytes += size
        while self._bytes > CACHE_BYTES:
            _, (size, _) = self._batches.popitem(last=False)
            self._bytes -= size


_counted_bases: Final[WeakValueDictionary[int, Any]] = WeakValueDictionary()
"""The arrays and storages whose whole size was already counted for one of their views, by `id`. Further views
of them count only their own bytes towards the cache's limit."""


def size_of(example: Any) -> int:
    """Estimate the bytes that an example keeps in memory; an unknown type counts as at least 1 MiB."""
    kind = type(example)  # a worker measures every example of the job, so the usual kinds come first
    if kind is torch.Tensor and example._base is None and example.layout is torch.strided:
        return _TENSOR_BYTES + int(example.nbytes)
    if kind is tuple or kind is list:
        return sys.getsizeof(example) + _ALLOCATION_BYTES + sum(map(size_of, example))
    if isinstance(example, _SCALARS):
        return sys.getsizeof(example) + _ALLOCATION_BYTES
    if kind is dict or isinstance(example, Mapping):
        own_bytes = max(sys.getsizeof(example), _EMPTY_DICT_BYTES)
        return own_bytes + sum(map(size_of, example)) + sum(map(size_of, example.values()))
    if isinstance(example, torch.Tensor) and example.layout == torch.strided:
        return _TENSOR_BYTES + example.nbytes + _base_bytes(example.untyped_storage(), example.nbytes)
    if isinstance(example, np.ndarray | np.generic):
        items = sum(map(size_of, example.flat)) if example.dtype.hasobject else 0
        return _ARRAY_BYTES + example.nbytes + items + _base_bytes(example.base, example.nbytes)
    if isinstance(example, list | tuple | set | frozenset):
        return sys.getsizeof(example) + _ALLOCATION_BYTES + sum(map(size_of, example))
    return _object_bytes(example)


def _base_bytes(base: Any, view_bytes: int) -> int:
    """Return the extra bytes that a cached view of `view_bytes` keeps alive through its array or storage.

    Only the first view of `base` counts it, and later ones get 0, as does a view of all of it or of a memmap.
    It counts for at most half of the cache, so that the first row of a large file does not evict all others.
    """
    if isinstance(base, np.memmap) or not isinstance(base, np.ndarray | torch.UntypedStorage):
        return 0
    size: int = base.nbytes if isinstance(base, np.ndarray) else base.nbytes()
    if size <= view_bytes or id(base) in _counted_bases:
        return 0
    _counted_bases[id(base)] = base
    return min(size, CACHE_BYTES // 2)


def _object_bytes(example: Any) -> int:
    if isinstance(example, torch.Tensor):  # a sparse one has no `nbytes`
        return _UNKNOWN_TYPE_BYTES
    if isinstance(size := getattr(example, "nbytes", None), int):
        return _TENSOR_BYTES + size
    if hasattr(example, "getbands"):  # a PIL image
        return max(_UNKNOWN_TYPE_BYTES, _PIXEL_BYTES * int(example.width * example.height))
    attributes = list(getattr(example, "__dict__", {}).values())
    if dataclasses.is_dataclass(example):
        attributes = [getattr(example, field.name, None) for field in dataclasses.fields(example)]
    # Other attributes may refer to the whole dataset, or back to the example.
    data = [value for value in attributes if isinstance(value, torch.Tensor | np.ndarray | str | bytes)]
    return max(_UNKNOWN_TYPE_BYTES, sum(map(size_of, data)))
