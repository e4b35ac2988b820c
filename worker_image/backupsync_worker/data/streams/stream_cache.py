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
"""The cache also keeps mini-batches that were read past, as a late or lost worker's may be assigned."""
_UNKNOWN_TYPE_BYTES: Final = 1 << 20
"""The least size of an object of unknown type, which may hold memory that Python does not see."""
_TENSOR_BYTES: Final = 640
"""The memory of a tensor besides its elements: the Python object, and the tensor and its storage in C++."""
_ARRAY_BYTES: Final = 192  # the same for a NumPy array or scalar
_ALLOCATION_BYTES: Final = 16  # what the allocator adds to each Python object
_ENTRY_BYTES: Final = 256  # the cache's own memory for each mini-batch
_PIXEL_BYTES: Final = 4  # PIL's memory for a colour pixel
_EMPTY_DICT_BYTES: Final = sys.getsizeof({})
_SCALARS: Final = (int, str, float, bytes, bytearray, type(None))


class StreamExamples(list[Any]):
    """A mini-batch's examples from an iterable dataset, with their epoch, which only its reader knows."""

    epoch = 0
    samples: tuple[StreamSample, ...] = ()  # of the reader's recent mini-batches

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
"""The arrays and storages whose whole size was already counted for one of their views, by `id`."""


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
    """Return the extra bytes that a view keeps alive through its `base`, which only the first one counts.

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
