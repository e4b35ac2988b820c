"""Copies examples, so that later writes by the dataset or by `collate` do not reach them.

A DataLoader collates a batch before it reads the next one, so a dataset may reuse its memory. A worker keeps
examples for longer. Copying a large image takes time, so memory that nobody else can write is left alone.
"""

import copy
import dataclasses
import sys
from collections.abc import Mapping
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor

from backupsync_worker.tensors.references import fields_of
from backupsync_worker.tensors.tensor_memory import owns_storage

_IMMUTABLE: Final = frozenset({int, float, bool, str, bytes, type(None), np.int64, np.float32, np.float64})
_MAX_DEPTH: Final = 8
"""No example has more deeply nested containers, unless it refers to itself."""
_DATASET_ITEMS: Final = 100_000
_DATASET_BYTES: Final = 256 << 20
"""From these sizes, an example's attribute is taken for the whole dataset, and is not copied."""


def isolate(examples: list[Any], first: int = 0) -> None:
    """Copy the examples from `first` on, except memory that is read-only or has no other reference."""
    for index in range(first, len(examples)):
        is_private = _count_references(examples, index) == _PRIVATE_REFERENCES
        examples[index] = _copy(examples[index], is_private, _MAX_DEPTH)


def copy_example(example: Any) -> Any:
    """Copy an example. What cannot be copied stays shared, as does what seems to be the whole dataset."""
    return _copy(example, False, _MAX_DEPTH)


def _count_references(container: Any, key: Any) -> int:
    return sys.getrefcount(container[key])


_PRIVATE_REFERENCES: Final = _count_references([object()], 0)


def _copy(value: Any, is_private: bool, depth: int) -> Any:
    """Copy the writable parts. If only our list refers to `value`, memory that it alone owns is kept."""
    kind = type(value)
    if kind in _IMMUTABLE or not depth:
        return value
    if kind is tuple or kind is list:
        return kind(_copy_items(value, is_private, depth))
    if issubclass(kind, Tensor):
        return value if is_private and _owns_memory(value) else value.clone()
    if issubclass(kind, dict):
        return _copy_dict(value, is_private, depth)
    if issubclass(kind, np.ndarray):
        is_safe = (is_private and value.flags.owndata) or _is_read_only(value)
        return value if is_safe else value.copy(order="K")
    return _copy_other(value, is_private, depth)


def _copy_items(items: Any, is_private: bool, depth: int) -> Any:
    if _IMMUTABLE.issuperset(map(type, items)):  # such as thousands of tokens
        return items
    copies = []
    for index in range(len(items)):
        is_item_private = is_private and _count_references(items, index) == _PRIVATE_REFERENCES
        copies.append(_copy(items[index], is_item_private, depth - 1))
    return copies


def _copy_dict(items: dict[Any, Any], is_private: bool, depth: int) -> dict[Any, Any]:
    copies = {}
    for key in items:  # noqa: PLC0206 -- `items()` would add a reference
        is_item_private = is_private and _count_references(items, key) == _PRIVATE_REFERENCES
        copies[key] = _copy(items[key], is_item_private, depth - 1)
    if type(items) is dict:
        return copies
    try:
        same_type = copy.copy(items)
        for key, item in copies.items():
            same_type[key] = item
    except Exception:  # the class may forbid changes
        return items
    return same_type


def _copy_other(value: Any, is_private: bool, depth: int) -> Any:
    if isinstance(value, tuple):
        return value._make(_copy_items(value, is_private, depth)) if hasattr(value, "_make") else value
    if isinstance(value, bytearray | set):
        return value.copy()
    if hasattr(value, "getbands"):  # a PIL image, which is read-only if it is not loaded or not its own
        is_unloaded = bool(getattr(value, "tile", None))
        return value if is_private and (is_unloaded or not value.readonly) else value.copy()
    data = {name: member for name, member in fields_of(value).items() if _is_example_data(member)}
    if not data or callable(value):
        return value
    try:
        same_type = copy.copy(value)
        for name, member in data.items():
            object.__setattr__(same_type, name, _copy(member, False, depth - 1))
    except Exception:  # an object of any class may raise anything
        return value
    return same_type


def _is_example_data(member: Any) -> bool:
    if isinstance(member, np.ndarray) or (isinstance(member, Tensor) and member.layout is torch.strided):
        return member.nbytes < _DATASET_BYTES
    if isinstance(member, Mapping | list | tuple | bytearray):
        return len(member) < _DATASET_ITEMS
    return dataclasses.is_dataclass(member)


def _owns_memory(tensor: Tensor) -> bool:
    """Whether no tensor or array shares its memory. NumPy makes a shared storage non-resizable."""
    if type(tensor) is not Tensor or tensor._base is not None or tensor.layout is not torch.strided:
        return False
    return owns_storage(tensor) and tensor.untyped_storage().resizable()


def _is_read_only(array: np.ndarray[Any, Any]) -> bool:
    """Whether the array is a view of memory that cannot be written, such as a file or an Arrow table."""
    while isinstance(array.base, np.ndarray):
        array = array.base
    return not array.flags.writeable
