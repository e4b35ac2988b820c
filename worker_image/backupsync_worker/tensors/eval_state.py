"""Gives the model's own objects the state of the evaluation copy for a while.

A program refers to its model in many ways: `self.net`, a layer, a weight, a list that a hook fills, a dict
keyed by module. Those references cannot be redirected to the copy, so the objects change instead.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

Pair = tuple[Any, Any]
"""An object that the model holds, and its counterpart in the model's copy for evaluation."""

CONTAINERS: Final = (list, set, deque, dict, OrderedDict, defaultdict, Counter)
_REFERENCES: Final = (partial, RemovableHandle)
"""The types that hold only references. An evaluation uses the model's instance in place of its copy."""
_COPY_METHODS: Final = ("__new__", "__getstate__", "__setstate__", "__reduce__", "__deepcopy__")


def is_plain_instance(value: Any) -> bool:
    """Whether all of an object's state is in its `__dict__`, and its class does not customize copying."""
    kind = type(value)
    is_default = all(getattr(kind, name, None) is getattr(object, name, None) for name in _COPY_METHODS)
    return is_default and bool(kind.__dictoffset__) and not getattr(kind, "__slots__", ())


@contextmanager
def use_copied_state(pairs: Iterable[Pair]) -> Iterator[None]:
    """Give each original its copy's state for the block. Only the copies keep the block's changes."""
    instances: list[Pair] = []
    containers: list[Pair] = []
    tensors: list[Pair] = []
    originals: dict[int, Any] = {}
    copies: dict[int, Any] = {}
    for original, copy in pairs:
        if isinstance(original, Tensor):
            tensors.append((original, copy))
            continue
        if type(original) in CONTAINERS:
            containers.append((original, copy))
        elif type(original) is SimpleNamespace:
            containers.append((vars(original), vars(copy)))
        elif isinstance(original, nn.Module) or is_plain_instance(original):
            instances.append((original, copy))
        elif type(original) not in _REFERENCES:
            continue
        originals[id(copy)] = original
        copies[id(original)] = copy
    with ExitStack() as undo:
        for original, copy in containers:
            undo.callback(_fill, original, original.copy(), {})
            undo.callback(_fill, copy, original, copies)
            _fill(original, copy, originals)
        for original, copy in instances:
            attributes = vars(copy)
            undo.callback(_restore_instance, original, type(original), vars(original))
            undo.callback(_fill, attributes, attributes, copies)
            _fill(attributes, attributes, originals)
            object.__setattr__(original, "__dict__", attributes)
        for original, copy in tensors:
            if _can_share_memory(original, copy):
                undo.callback(setattr, original, "data", original.data)
                original.data = copy.data
        yield


def _fill(target: Any, source: Any, replacements: Mapping[int, Any]) -> None:
    """Replace the items of `target` with those of `source`, swapping any whose id is in `replacements`."""

    def replace(item: Any) -> Any:
        return replacements.get(id(item), item)

    items: Any
    if isinstance(source, dict):
        items = {replace(key): replace(value) for key, value in source.items()}
    else:
        items = [replace(item) for item in source]
    target.clear()
    if isinstance(target, dict | set):
        target.update(items)
    else:
        target.extend(items)


def _restore_instance(instance: Any, kind: type, attributes: Mapping[str, Any]) -> None:
    object.__setattr__(instance, "__dict__", attributes)
    if type(instance) is not kind:  # a parametrization changes the class
        object.__setattr__(instance, "__class__", kind)


def _can_share_memory(original: Tensor, copy: Tensor) -> bool:
    is_plain = type(original) in (Tensor, nn.Parameter) and original.layout is torch.strided
    return is_plain and not original.is_inference() and original.dtype is copy.dtype
