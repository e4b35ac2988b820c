"""Decides which values are small enough to send, and summarizes the others for a comparison."""

import math
import zlib
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from enum import Enum
from itertools import islice
from operator import is_
from types import FunctionType
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn

from backupsync_worker.chief.state.source import index_class, is_users_class

PLAIN: Final = frozenset({type(None), bool, int, float, str, bytes})
MAX_ITEMS: Final = 256
"""The most items in a list, set or dict attribute of the script's objects that is still sent to the workers
when it changes in the chief, the copy of the script that runs the optimizer. A longer one counts as data, and
is only compared between the copies."""
_MAX_ELEMENTS: Final = 2048
"""The most elements in a tensor or array attribute of the script's objects that is still sent to the workers
when the process that runs the optimizer changes it. A larger one is only compared between the processes."""
_SAMPLES: Final = 32
"""About how many items are sampled from a large list, dict or array to tell whether it has changed, or
differs between the processes that run the user's script."""
_FINGERPRINT_DEPTH: Final = 3
_FINGERPRINT_PARTS: Final = 1024
"""The most numbers and strings that are read from a value to compute its fingerprint, the summary by which it
is compared between the processes that run the user's script. This bounds the cost."""
_WEIGHT_PERIOD: Final = 7
"""The number of different weights in the weighted sum by which a value's floats are compared between
processes. A float's weight depends on its position modulo this, so that the sum changes if they are
reordered."""
_ROUNDING_TOLERANCE: Final = 1e-4
"""The relative difference up to which a value's floats, compared by their weighted sum, count as equal in two
processes that run the user's script. Machines may round differently."""

Fingerprint = tuple[int, float]
"""A summary of a value, for comparing it between the processes that run the user's script: a checksum of its
exact parts, and a weighted sum of its floating-point numbers, which machines may round differently."""


def is_dense(value: Any) -> bool:
    """Return whether `value` is an ordinary tensor that does not require grad, or an array of numbers."""
    if type(value) is Tensor:
        special = value.requires_grad or value.is_meta or value.is_nested or value.is_quantized
        return value.layout is torch.strided and not special and not value.is_complex()
    return type(value) is np.ndarray and value.dtype.kind in "biuf"


def is_simple(value: Any) -> bool:
    """Return whether `value` is plain data that is small enough to send to the workers when it changes.

    That is None, a number, a flag, a string, or a small list, set, tuple, tensor or array of such.
    """
    if type(value) in (list, set):
        return len(value) <= MAX_ITEMS and all(map(is_constant, value))
    return is_constant(value) or (is_dense(value) and math.prod(value.shape) <= _MAX_ELEMENTS)


def is_constant(value: Any) -> bool:
    """Return whether `value` is immutable plain data: a number, a string, None, or a short tuple of such."""
    if type(value) in (tuple, frozenset, torch.Size):
        return len(value) <= MAX_ITEMS and all(map(is_constant, value))
    return type(value) in PLAIN or isinstance(value, np.number | np.bool_ | range)


def detached(value: Any) -> Any:
    """Detach `value` if it is a scalar tensor, such as a loss, and return any other value as it is."""
    return value.detach() if type(value) is Tensor and not value.dim() else value


def is_metric(value: Any) -> bool:
    """Return whether `value` is a metric of torchmetrics."""
    return isinstance(value, nn.Module) and "_update_count" in vars(value)


def version_of(value: Any) -> Any:
    """Return a cheap token for detecting that `value` has changed in place; None for an unsupported type.

    It covers only a sample of a large collection or array, and of a dict only the size and keys.
    """
    if isinstance(value, Tensor):
        return None if isinstance(value, nn.Parameter) or value.is_inference() else value._version
    if isinstance(value, list):
        stride = len(value) // _SAMPLES if len(value) > MAX_ITEMS else 1
        return len(value), value[::stride]
    if isinstance(value, set | deque | dict):
        return len(value), list(islice(value, _SAMPLES))
    if is_dense(value):
        stride = 1 if value.size <= _MAX_ELEMENTS else value.size // MAX_ITEMS
        return value.flat[::stride].tobytes()
    return value._update_count if is_metric(value) else None


def has_version(value: Any, version: Any) -> bool:
    """Return whether `value` seems unchanged since `version_of` returned `version`.

    Only a sample of a large value is compared, so a change can be missed.
    """
    if type(value) is Tensor and version is not None:
        return bool(value._version == version)
    current = version_of(value)
    if isinstance(current, tuple):  # == would compare the elements of tensors
        return current[0] == version[0] and all(map(is_, current[1], version[1]))
    return bool(current == version)


def fingerprint(value: Any, names: Collection[str] = ()) -> Fingerprint:
    """Return a checksum and a floating-point sum of a sample of `value`, to compare it between processes.

    Of the attributes of a user's object, only those in `names` count.
    """
    checksum = 0
    total = 0.0
    parts: list[Any] = []
    with suppress(Exception):  # an unusual object must not fail a job, since the comparison only warns
        parts += islice(_parts(value, names, _FINGERPRINT_DEPTH), _FINGERPRINT_PARTS)
    for position, part in enumerate(parts):
        if isinstance(part, float) and math.isfinite(part):
            # The sign changes the weight instead of the term's sign, because terms must not cancel out.
            weight = 1 + position % _WEIGHT_PERIOD + (part < 0)
            total += abs(part) * weight
        else:
            checksum = zlib.crc32(ascii(part).encode(), checksum)
    return checksum, total


def matches(first: Fingerprint, second: Fingerprint) -> bool:
    """Return whether two values' fingerprints (checksum and float sum) are equal, apart from rounding."""
    first_checksum, first_total = first
    second_checksum, second_total = second
    return first_checksum == second_checksum and math.isclose(
        first_total, second_total, rel_tol=_ROUNDING_TOLERANCE
    )


def _parts(value: Any, names: Collection[str], depth: int) -> Iterator[Any]:
    if isinstance(value, str):
        yield value.rpartition("/")[2]  # each machine may keep its files in another directory
    elif type(value) in PLAIN or isinstance(value, range | Enum):
        yield value
    elif isinstance(value, np.number | np.bool_):
        yield value.item()
    elif is_dense(value):
        yield from _sample(value)
    else:
        yield value.__qualname__ if isinstance(value, FunctionType) else type(value).__name__
        if depth:
            for item in _items(value, names):
                yield from _parts(item, names, depth - 1)


def _sample(array: Any) -> list[Any]:
    size = math.prod(array.shape)
    stride = size // (2 * _SAMPLES) | 1  # odd, and so never 0
    positions = np.arange(0, size, stride)
    if not isinstance(array, Tensor):
        elements = array.flat[positions]
    elif array.is_contiguous() or not array.dim():
        elements = array.view(-1)[positions]
    else:
        elements = array[np.unravel_index(positions, array.shape)]
    return [size, *elements.tolist()]


def _items(value: Any, names: Collection[str]) -> list[Any]:
    if isinstance(value, list | tuple | deque):
        items = [value[index] for index in range(0, len(value), len(value) // _SAMPLES + 1)]
        has_activations = any(isinstance(item, Tensor) and item.requires_grad for item in items)
        return [] if has_activations else [len(value), *items]
    if isinstance(value, dict):
        named = [value[name] for name in sorted(names) if name in value]
        keys = sorted(value, key=str) if len(value) <= MAX_ITEMS else []
        return named or [len(value), *(value[key] for key in keys)]
    return [len(value)] if isinstance(value, set) else _attributes(value, names)


def _attributes(value: Any, names: Collection[str]) -> list[Any]:
    kind: type = type(value)
    package = str(kind.__module__).partition(".")[0]
    members = getattr(value, "__dict__", {})
    if is_metric(value):
        return [value._update_count]
    if (package, kind.__name__) == ("pandas", "DataFrame"):
        return list(value.index[:_SAMPLES])
    if package == "datasets" and members.get("_indices") is not None:
        return list(value._indices.column(0)[:_SAMPLES].to_pylist())
    index_class(kind)
    if isinstance(value, nn.Module):
        if not value._parameters:
            members = {**members, **value._buffers}
        used = (name for name in sorted(members) if name in names or not is_users_class(kind))
        return [*(members[name] for name in used if name[0] != "_" and name != "training"), *value.children()]
    if is_users_class(kind) or kind.__name__.endswith("Namespace"):
        return [members[name] for name in sorted(names) if name in members]
    return []
