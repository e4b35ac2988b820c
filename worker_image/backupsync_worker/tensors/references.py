"""Follows the references of a program's objects, classes and modules, without running any of their code."""

import dataclasses
import heapq
import logging
import random
import sys
import sysconfig
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from types import BuiltinMethodType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

import numpy as np
import torch

MAX_ITEMS: Final = 1000
"""The most items of one container that a search follows. A longer one may hold millions of examples."""
MAX_OBJECTS: Final = 50_000
"""The most objects that a search visits, in under a second. A model has about a dozen per module."""
_ARRAY_GENERATORS: Final = (
    np.random.Generator,
    np.random.RandomState,
    np.random.BitGenerator,
    np.random.SeedSequence,
    torch.Generator,
)
GENERATORS: Final = (*_ARRAY_GENERATORS, random.Random)
_LEAVES: Final = (str, bytes, int, float, type(None), np.generic, torch.Tensor, logging.Logger)
_IMPORT_MACHINERY: Final = ("__builtins__", "__loader__", "__spec__")
_STANDARD_LIBRARY: Final = sysconfig.get_path("stdlib")

_Members = Iterator[tuple[object, Any]]


class Reference(NamedTuple):
    """An object found by following references, with its attribute path and the object that holds it."""

    path: str
    value: Any
    holder: "Reference | None"


def reachable(
    roots: Mapping[str, Any],
    ends: tuple[type, ...] = (),
    limit: int = MAX_OBJECTS,
    follows: Callable[[Any], bool] | None = None,
) -> Iterator[Reference]:
    """Yield the values of `roots` and the objects that they refer to, directly or not, up to about `limit`.

    Each has an attribute path, which starts with its root's key or with a module's name. Strings, numbers,
    tensors and loggers are left out unless they are roots, and it does not look into arrays, random
    generators or instances of `ends`. Beyond the roots, it looks only into what `follows` accepts.

    The items of large and nested containers come last, so that data does not use up the limit.
    """
    seen = {id(root): root for root in roots.values()}
    waiting = [(1, -len(roots) + index, Reference(*root, None)) for index, root in enumerate(roots.items())]
    while waiting:
        siblings, _, reference = heapq.heappop(waiting)
        yield reference
        path, value, holder = reference
        if holder is not None and follows is not None and not follows(value):
            continue
        if len(seen) >= limit or issubclass(type(value), (*ends, np.ndarray, *GENERATORS)):
            continue
        if issubclass(type(value), ModuleType):
            path = attributes_of(value).get("__name__", path)
        siblings *= max(1, sum(1 for _ in _items(value)))
        for name, member in members_of(value):
            if id(member) not in seen and not issubclass(type(member), _LEAVES):
                seen[id(member)] = member
                heapq.heappush(waiting, (siblings, len(seen), Reference(f"{path}.{name}", member, reference)))


def is_library(namespace: Mapping[str, Any]) -> bool:
    """Whether these are the globals of a module of Python, of BackupSync or of an installed package."""
    file = namespace.get("__file__")
    package, _, _ = str(namespace.get("__name__")).partition(".")
    if not isinstance(file, str) or package in ("backupsync", "backupsync_client", "backupsync_worker"):
        return True
    return file.startswith(_STANDARD_LIBRARY) or "/site-packages/" in file or "/dist-packages/" in file


def members_of(value: Any) -> _Members:
    """Yield the names and values of the objects that `value` refers to directly."""
    kind = type(value)  # `isinstance` would make a lazy proxy load its target
    if issubclass(kind, ModuleType):
        yield from _variables(attributes_of(value), of_library=is_library(attributes_of(value)))
    elif issubclass(kind, type):
        module = sys.modules.get(value.__module__)
        yield from _variables(vars(value), of_library=is_library(attributes_of(module)))
        yield from enumerate((module, *value.__bases__))
    elif kind is FunctionType:
        yield from _function_members(value)
    elif kind is MethodType:
        yield from enumerate((value.__self__, value.__func__))
    elif kind is BuiltinMethodType:
        yield "__self__", value.__self__
    elif kind is partial:
        yield from enumerate((value.func, value.args, value.keywords))
    elif kind.__module__ != "backupsync_worker.session":  # the worker's own state differs between processes
        yield from _items(value)
        yield from list(attributes_of(value).items())
        yield from _slots(value)
        yield "__class__", kind


def _variables(namespace: Mapping[str, Any], *, of_library: bool) -> _Members:
    """Of a library, yield only NumPy's and torch's generators, as its `random.Random` may name files."""
    for name, value in list(namespace.items()):
        if issubclass(type(value), _ARRAY_GENERATORS) or not (of_library or name in _IMPORT_MACHINERY):
            yield name, value


def _function_members(function: FunctionType) -> _Members:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # the cell is empty
            yield name, cell.cell_contents
    yield from enumerate((function.__defaults__, function.__kwdefaults__))
    yield "__module__", sys.modules.get(function.__module__)


def _items(value: Any) -> _Members:
    if issubclass(type(value), dict):
        for index, (key, item) in enumerate(list(islice(dict.items(value), MAX_ITEMS))):
            yield key if isinstance(key, str) else index, item
    for sequence in (list, tuple, deque):
        if issubclass(type(value), sequence):
            yield from enumerate(list(islice(sequence.__iter__(value), MAX_ITEMS)))


def _slots(value: Any) -> _Members:
    for base in type(value).__mro__:
        if "__slots__" in vars(base):
            for name, slot in list(vars(base).items()):
                if type(slot) is MemberDescriptorType:
                    with suppress(AttributeError):  # the slot is empty
                        yield name, slot.__get__(value)


def attributes_of(value: Any) -> dict[str, Any]:
    """Return an object's `__dict__`, bypassing its own attribute lookup."""
    try:
        attributes = object.__getattribute__(value, "__dict__")
    except Exception:  # it has none, or it is a proxy
        return {}
    return attributes if isinstance(attributes, dict) else {}


def fields_of(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass, even one with slots, or else an object's `__dict__`."""
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    return attributes_of(value)
