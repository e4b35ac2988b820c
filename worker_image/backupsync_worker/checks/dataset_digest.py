"""Tells whether the datasets of two processes are built alike, without reading an example."""

import hashlib
import pickle
from types import FunctionType
from typing import Any, Final

import numpy as np
from torch import Tensor

from backupsync_worker.data.module_settings import variables_read_by

_SAMPLED_ELEMENTS: Final = 4096
"""About how many evenly spaced elements of an array are hashed, since it may be a large mapped file."""
_MAX_BYTES: Final = 1 << 28
"""The size of a pickle at which hashing gives up, so that it delays training by seconds at most."""


def dataset_digest(dataset: Any) -> bytes:
    """Return a hash of a dataset and of the variables that its code names; empty if that is not possible."""
    sink = _HashedFile()
    try:
        _SamplingPickler(sink, protocol=5).dump((dataset, variables_read_by(dataset)))
    except Exception:  # pickling can raise anything
        return b""
    return sink.hash.digest()


class _HashedFile:
    def __init__(self) -> None:
        self.hash = hashlib.sha256()
        self._bytes = 0

    def write(self, data: Any) -> None:
        self._bytes += memoryview(data).nbytes
        if self._bytes > _MAX_BYTES:
            raise pickle.PicklingError("it is too large")
        self.hash.update(data)


class _SamplingPickler(pickle.Pickler):
    """Writes a pickle that is never loaded, and so may describe lambdas and leave out most of an array."""

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, Tensor):
            sample = obj.detach().flatten()[:: _odd_stride(obj.numel())]
            return list, ((tuple(obj.shape), sample.tolist()),)
        if isinstance(obj, np.ndarray):
            return list, ((obj.shape, obj.flat[:: _odd_stride(obj.size)].tolist()),)
        if isinstance(obj, FunctionType) and "<" in obj.__qualname__:
            closure = [cell.cell_contents for cell in obj.__closure__ or ()]
            return list, ((obj.__qualname__, obj.__defaults__, obj.__kwdefaults__, closure),)
        return NotImplemented


def _odd_stride(elements: int) -> int:
    return (elements // _SAMPLED_ELEMENTS) | 1
