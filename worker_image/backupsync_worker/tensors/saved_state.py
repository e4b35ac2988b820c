"""Undoes what a call of the program's code does to the program's own objects."""

import io
import random
import sys
from argparse import Namespace
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from enum import Enum
from functools import partial
from itertools import chain
from operator import is_
from pathlib import PurePath
from types import (
    BuiltinMethodType,
    FunctionType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, Final

import numpy as np
import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from backupsync_worker.runtime.stacks import read_stacks, user_line
from backupsync_worker.tensors.generator_states import save_generator
from backupsync_worker.tensors.kept_generators import KEPT_GENERATORS
from backupsync_worker.tensors.lazy_parameters import storage_of
from backupsync_worker.tensors.references import (
    GENERATORS,
    attributes_of,
    is_library,
    members_of,
    reachable,
)
from backupsync_worker.tensors.seeding import save_rng_state

COPIED_BYTES: Final = 64 << 20
"""How many bytes of a program's tensors and arrays are copied in advance, the smallest first. That covers
what is written in ways that cannot be intercepted, such as BatchNorm's statistics. The rest is mostly data
and frozen weights, for a copy of which there may be no memory."""
_CONTAINERS: Final = (OrderedDict, dict, list, deque, set)
_CODE: Final = (type, ModuleType, FunctionType, MethodType, BuiltinMethodType, partial)
_OPEN: Final = (*_CONTAINERS, *_CODE, tuple, nn.Module, SimpleNamespace, Namespace)
_SCALARS: Final = (str, bytes, int, float, type(None), Enum, PurePath, np.generic)
_DATA: Final = (*_SCALARS, *GENERATORS, np.ndarray, Tensor)
_OPERATORS: Final = "add sub mul truediv div floordiv mod pow matmul and or xor lshift rshift"
_WRITING_OPERATORS: Final = frozenset({"__setitem__", *(f"__i{name}__" for name in _OPERATORS.split())})
_MISSING: Final = object()


class CannotRestoreError(Exception):
    """The program has state that could not be restored. The message names it."""


def program_values(roots: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the path and value of all that `roots` refer to, without looking into a library's machinery."""
    for path, value, holder in reachable(roots, follows=_has_members):
        yield path, value
        if holder is None or _has_members(value):
            for name, member in members_of(value):
                if issubclass(type(member), Tensor | int):  # which `reachable` leaves out
                    yield f"{path}.{name}", member


def _has_members(value: Any) -> bool:
    """Whether to look into `value`. Most of a model's objects are empty dictionaries for hooks."""
    return bool(value) if type(value) in _CONTAINERS else _is_program_state(value)


def _is_program_state(value: Any, depth: int = 2) -> bool:
    """Whether `value` is the program's own object, or a library's that holds only data, `depth` levels deep.

    Other objects, such as a queue or a logging client, may be changed by their own threads at any time.
    """
    kind = type(value)
    if issubclass(kind, _OPEN):
        return True
    package, _, _ = kind.__module__.partition(".")
    if not is_library(attributes_of(sys.modules.get(kind.__module__))):
        return True
    if package in sys.stdlib_module_names or package.startswith("backupsync"):
        return False
    parts = (member for _, member in members_of(value) if not issubclass(type(member), _DATA))
    return depth > 0 and all(_is_program_state(part, depth - 1) for part in parts)


@contextmanager
def restoring(roots: Mapping[str, Any], skipped_storages: Collection[int]) -> Iterator[None]:
    """On exit, restore the random generators, and the attributes, items and tensors that `roots` refer to.

    The contents of `skipped_storages` are left to the caller. Raises CannotRestoreError before the block.
    """
    for stack in read_stacks().values():
        if line := user_line([frame for frame in stack.frames if not frame.module.startswith("backupsync")]):
            raise CannotRestoreError(f"another thread runs {line}")
    values = {id(value): (path, value) for path, value in program_values(roots)}
    for path, value in values.values():
        kind = type(value)
        if issubclass(kind, Iterator) and not issubclass(kind, io.IOBase):
            raise CannotRestoreError(f"{path} is an iterator")
    with ExitStack() as undo:
        undo.callback(save_rng_state())
        undo.enter_context(KEPT_GENERATORS.forking_seeded())
        memories: dict[int, Tensor | np.ndarray[Any, Any]] = {}
        for _, value in values.values():
            if type(value) is Tensor or issubclass(type(value), nn.Parameter):
                if (storage := _save_tensor(value, undo)) and storage not in skipped_storages:
                    memories[storage] = _bytes_of_storage(value)
            elif type(value) is np.ndarray:
                if value.flags.writeable and not value.dtype.hasobject:
                    memories[id(value)] = value
            elif type(value) in _CONTAINERS:
                undo.callback(_restore_items, value, type(value), _items_of(value, type(value)))
            else:
                _save_object(value, undo, is_root=any(value is root for root in roots.values()))
        _save_memories(memories, undo)
        yield


def _save_object(value: Any, undo: ExitStack, *, is_root: bool) -> None:
    kind = type(value)
    if issubclass(kind, GENERATORS):
        if not issubclass(kind, random.SystemRandom):
            undo.callback(save_generator(value))
    elif issubclass(kind, type | ModuleType):
        module = sys.modules.get(value.__module__) if issubclass(kind, type) else value
        if not is_library(attributes_of(module)):
            undo.callback(_restore_variables, value, dict(vars(value)))
    elif is_root or _is_program_state(value):
        for container in (value, attributes_of(value)):
            if base := next((base for base in _CONTAINERS if issubclass(type(container), base)), None):
                undo.callback(_restore_items, container, base, _items_of(container, base))
        _save_cells_and_slots(value, undo)


def _save_cells_and_slots(value: Any, undo: ExitStack) -> None:
    if type(value) is FunctionType:
        for cell in value.__closure__ or ():
            with suppress(ValueError):  # the cell is empty
                undo.callback(setattr, cell, "cell_contents", cell.cell_contents)
    for base in type(value).__mro__:
        for slot in vars(base).values() if "__slots__" in vars(base) else ():
            if type(slot) is MemberDescriptorType:
                with suppress(AttributeError):  # the slot is empty
                    undo.callback(_restore_slot, slot, value, slot.__get__(value))


def _restore_slot(slot: MemberDescriptorType, owner: Any, value: Any) -> None:
    if slot.__get__(owner) is not value:
        slot.__set__(owner, value)


def _restore_variables(owner: Any, variables: Mapping[str, Any]) -> None:
    """Restore the variables of a class or module. What was imported meanwhile stays."""
    for name, value in list(vars(owner).items()):
        if name not in variables and not issubclass(type(value), ModuleType):
            delattr(owner, name)
    for name, value in variables.items():
        if vars(owner).get(name, _MISSING) is not value:
            setattr(owner, name, value)


def _items_of(container: Any, base: Any) -> list[Any]:
    """Return a container's items, or a dictionary's keys and values in turn, as the class `base` has them."""
    return list(
        chain.from_iterable(base.items(container)) if issubclass(base, dict) else base.__iter__(container)
    )


def _restore_items(container: Any, base: Any, items: list[Any]) -> None:
    now = _items_of(container, base)
    if len(now) == len(items) and all(map(is_, now, items)):
        return
    base.clear(container)
    if issubclass(base, dict):
        for key, value in zip(items[::2], items[1::2], strict=True):
            base.__setitem__(container, key, value)
    elif base is set:
        set.update(container, items)
    else:
        base.extend(container, items)


def _save_tensor(tensor: Tensor, undo: ExitStack) -> int | None:
    """Save which memory, shape and gradient a tensor has; return its storage's address if it has one."""
    if tensor.is_inference() or tensor.is_nested or tensor.is_meta or not (storage := storage_of(tensor)):
        return None
    alias = tensor.data
    needs_gradient = tensor.requires_grad
    gradient = tensor.grad if tensor.is_leaf else None
    gradient_copy = None if gradient is None else gradient.clone()

    def restore() -> None:
        if tensor.dtype is not alias.dtype or not tensor.is_set_to(alias):
            tensor.data = alias
        if tensor.is_leaf:
            tensor.requires_grad_(needs_gradient)
            if gradient is not None and gradient_copy is not None:
                gradient.data.copy_(gradient_copy)
            tensor.grad = gradient
        elif not needs_gradient:  # an in-place operation has made it part of a graph
            with suppress(RuntimeError):  # a view cannot be detached
                tensor.detach_()

    undo.callback(restore)
    return storage


def _bytes_of_storage(tensor: Tensor) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=tensor.device).set_(tensor.untyped_storage())


def _save_memories(memories: Mapping[int, Tensor | np.ndarray[Any, Any]], undo: ExitStack) -> None:
    """Copy the small memories now. A large tensor is copied if it is written, and a large array is locked."""
    total_bytes = 0
    large: dict[int | None, Tensor] = {}
    for key, memory in sorted(memories.items(), key=lambda item: item[1].nbytes):
        total_bytes += memory.nbytes
        if isinstance(memory, Tensor):
            if total_bytes <= COPIED_BYTES:
                undo.callback(_save_bytes(memory))
            else:
                large[key] = memory
        elif total_bytes <= COPIED_BYTES:
            undo.callback(_restore_array, memory, memory.copy())
        elif memory.flags.owndata:
            memory.setflags(write=False)
            undo.callback(memory.setflags, write=True)
    if large:
        undo.enter_context(_CopyBeforeWrite(large, undo.enter_context(ExitStack())))


def _save_bytes(memory: Tensor) -> Callable[[], None]:
    copy = memory.to("cpu", copy=True)

    def restore() -> None:
        if not torch.equal(memory.cpu(), copy):  # unchanged memory may be a read-only mapping
            memory.copy_(copy)

    return restore


def _restore_array(array: np.ndarray[Any, Any], copy: np.ndarray[Any, Any]) -> None:
    if array.tobytes() != copy.tobytes():
        array[...] = copy


class _CopyBeforeWrite(TorchFunctionMode):
    """Saves each of `memories`, by its address, before the first torch function that writes to it."""

    def __init__(self, memories: dict[int | None, Tensor], undo: ExitStack) -> None:
        super().__init__()
        self._memories = memories
        self._undo = undo

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name = getattr(function, "__name__", "")
        is_in_place = name in _WRITING_OPERATORS or (name.endswith("_") and not name.endswith("__"))
        written = args[0] if args and (is_in_place or kwargs.get("inplace")) else kwargs.get("out")
        for tensor in written if isinstance(written, list | tuple) else (written,):
            memory = self._memories.pop(storage_of(tensor), None) if isinstance(tensor, Tensor) else None
            if memory is not None:
                self._undo.callback(_save_bytes(memory))
        return function(*args, **kwargs)
