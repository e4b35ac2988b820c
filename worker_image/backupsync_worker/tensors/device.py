"""Moves batches to the worker's device, and copies gradients from it."""

import copy
import ctypes
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from itertools import islice
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from backupsync.errors import ProgramError
from backupsync.protocol.wire.schema import ITEM_BYTES

DTYPES: Final[dict[str, torch.dtype]] = {name: getattr(torch, name) for name in ITEM_BYTES}
"""The dtypes that can be sent, by their names in a schema."""

_LARGE_BYTES: Final = 1 << 20
"""The size from which `memmove` copies a CPU tensor, instead of torch's `copy_`."""
_PAGE_BYTES: Final = 4096
_ALIASING_BYTES: Final = 1024
_NAMED_SHAPES: Final = 6
_LONGEST_KEY: Final = 40
"""The most characters of a key in a list of shapes, which must fit into a pod's termination message."""

Bytes = np.ndarray[tuple[int], np.dtype[np.uint8]]


def autocast_dtype(autocast: str, device: torch.device) -> torch.dtype | None:
    """Return None if autocast is off. Raises ProgramError for float16 without CUDA."""
    if autocast == "None":
        return None
    if autocast == "float16" and device.type != "cuda":
        raise ProgramError(
            f"spec.training.autocast = 'float16' on device {device.type}: float16 is supported only on "
            "CUDA; set autocast to bfloat16 or None"
        )
    return DTYPES[autocast]


def to_device(data: Any, device: torch.device, pin_memory: bool = False) -> Any:
    """Move the tensors in nested `data`. With `pin_memory`, copies to a GPU are asynchronous."""

    def move(value: Any) -> Any:
        if pin_memory and device.type == "cuda" and _can_pin(value):
            return _pin(value).to(device, non_blocking=True)
        return value.to(device)

    return _apply(move, data)


def pinned(data: Any, device: torch.device) -> Any:
    """Return nested `data` with its tensors in pinned memory. Any thread may call it."""
    with torch.cuda.device(device):  # otherwise a new thread creates a CUDA context on GPU 0
        return _apply(lambda value: _pin(value) if _can_pin(value) else value, data)


def count_elements(data: Any) -> int:
    """Return the number of elements of all tensors in nested tuples, lists and mappings."""
    if isinstance(data, Tensor):
        return data.numel()
    if isinstance(data, Mapping):
        return sum(map(count_elements, data.values()))
    if isinstance(data, tuple | list):
        return sum(map(count_elements, data))
    return 0


def describe_shapes(data: Any) -> str:
    """Name the shapes of the first tensors in nested tuples, lists and mappings; empty if there are none."""
    shapes = list(islice(_shapes(data, ""), _NAMED_SHAPES + 1))
    if len(shapes) > _NAMED_SHAPES:
        shapes[-1] = "..."
    return f"the shape{'s' if len(shapes) > 1 else ''} {', '.join(shapes)}" if shapes else ""


def _shapes(data: Any, name: str) -> Iterator[str]:
    if isinstance(data, Tensor) and not data.is_nested:
        yield f"{name} {list(data.shape)}".lstrip()
    elif isinstance(data, Mapping):
        for key, value in data.items():
            yield from _shapes(value, repr(key)[:_LONGEST_KEY])
    elif isinstance(data, tuple | list):
        for value in data:
            yield from _shapes(value, name)


def _can_pin(value: object) -> bool:
    return type(value) is Tensor and value.is_cpu and value.layout == torch.strided and not value.is_nested


def _pin(tensor: Tensor) -> Tensor:
    """Return the tensor in pinned memory, even an expanded one, for which `Tensor.pin_memory` raises."""
    return tensor if tensor.is_pinned() else torch.empty_like(tensor, pin_memory=True).copy_(tensor)


def _apply(function: Callable[[Any], Any], data: Any) -> Any:
    """Return nested `data` with `function` applied to every item that has a `.to()`, such as a tensor."""
    if hasattr(data, "to"):
        return function(data)
    if isinstance(data, Mapping):
        return _mapping(data, {key: _apply(function, value) for key, value in data.items()})
    if isinstance(data, tuple) and hasattr(data, "_fields"):
        return type(data)(*(_apply(function, value) for value in data))
    if type(data) in (tuple, list):
        return type(data)(_apply(function, value) for value in data)
    return data


def _mapping(like: Mapping[Any, Any], moved: dict[Any, Any]) -> Mapping[Any, Any]:
    """Return `moved` with the type of a mutable `like`, and with its factory if it is a defaultdict."""
    if type(like) is dict or not isinstance(like, MutableMapping):
        return moved
    clone = copy.copy(like)
    clone.update(moved)
    return clone


def bytes_of(tensor: Tensor) -> Bytes:
    """Return the memory of a contiguous CPU tensor as a NumPy array of bytes, without a copy."""
    flat = tensor.detach().view(-1)
    if flat.numel() == 1:
        flat = flat.as_strided((1,), (1,))  # any stride is contiguous, but only 1 can change the dtype
    return flat.view(torch.uint8).numpy()


def _copy_memory(target: int, source: int, size: int) -> None:
    """Copy bytes with the C library, which unlike torch can bypass the cache.

    That is five times slower if the target's page offset is less than a kilobyte after the source's (4K
    aliasing). In that case, copy in pieces small enough to go through the cache.
    """
    step = _LARGE_BYTES // 2
    if size <= step or not 0 < (target - source) % _PAGE_BYTES < _ALIASING_BYTES:
        ctypes.memmove(target, source, size)
        return
    for offset in range(0, size, step):
        ctypes.memmove(target + offset, source + offset, min(step, size - offset))


def copy_on_host(target: Tensor, source: Tensor) -> None:
    """Copy `source` to `target`, casting if their dtypes differ."""
    alike = source.dtype is target.dtype and source.shape == target.shape
    if alike and source.nbytes >= _LARGE_BYTES and source.is_contiguous() and target.is_contiguous():
        _copy_memory(target.data_ptr(), source.data_ptr(), source.nbytes)
    else:
        target.copy_(source)


class CudaCopier:
    """A separate stream that copies one GPU's gradients to the host while backward continues.

    The caller keeps the gradients alive until the copy has finished, so they need no `record_stream`.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
        self._producers: set[torch.cuda.Stream] = set()

    def note_gradient(self) -> None:
        """Record that the current stream computes a gradient; a model may use several streams."""
        self._producers.add(torch.cuda.current_stream(self._device))

    @contextmanager
    def copying(self) -> Iterator[torch.cuda.Event]:
        """Run the block on the copy stream, after those of `note_gradient`. The event marks its end."""
        while self._producers:
            self._stream.wait_stream(self._producers.pop())
        event = torch.cuda.Event()  # type: ignore[no-untyped-call]
        with torch.cuda.stream(self._stream):
            yield event
            event.record(self._stream)
