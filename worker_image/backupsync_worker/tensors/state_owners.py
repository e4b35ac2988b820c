"""The objects whose attributes `loss` may change: the program and all modules. Some of them keep caches."""

import logging
from collections import deque
from collections.abc import Collection, Iterator
from operator import is_
from typing import Any, Final

import torch
from torch import Tensor, nn

from backupsync_worker.tensors.number_encoding import encode, is_number
from backupsync_worker.tensors.references import attributes_of

MISSING: Final = object()
"""The value of an attribute that an object does not have, or has only through its class."""

_log = logging.getLogger(__name__)


class Owner:
    """The program or a module. It becomes local once `loss` replaces a tensor or another object on it.

    That object is taken for a cache, which the owner's numbers and non-persistent buffers may describe, as
    the cached length does in a rotary embedding. Another worker has no such cache, and must not get them.
    """

    def __init__(self, path: str, value: Any, synchronized: Collection[tuple[int, str]]) -> None:
        """`synchronized` has the `id` of the module and the name of each tensor in the job's model."""
        self.path = path
        self.attributes = attributes_of(value)
        self.is_local = False
        self.selects_by_name = False
        """Whether `loss` has replaced a string or a list of strings, such as the name of an adapter."""
        self._id = id(value)
        self._synchronized = synchronized
        self._before: dict[str, Any] = {}
        self._members: dict[str, Any] = {}
        self._fill_levels: dict[str, int] = {}
        self._lazy_flags: set[str] = set()
        self._changed_flags: set[str] = set()

    def buffers(self) -> dict[str, Any]:
        """Return the module's own buffers; a program has none."""
        buffers: dict[str, Any] = self.attributes.get("_buffers", {})
        return buffers

    def is_synchronized(self, name: str) -> bool:
        """Whether the job's model has the tensor of that name."""
        return (self._id, name) in self._synchronized

    def record_start(self) -> None:
        """Record the owner's buffers, submodules and containers before the first mini-batch."""
        self._members = self._current_members()
        self._fill_levels = self._current_fill_levels()

    def record(self) -> None:
        """Record the attributes before a mini-batch."""
        self._before = self.attributes.copy()

    def is_as_recorded(self) -> bool:
        """Whether each attribute is the same object as before the mini-batch."""
        now = self.attributes
        return len(now) == len(self._before) and all(map(is_, now.values(), self._before.values()))

    def changed_numbers(self) -> dict[str, Any]:
        """Return the previous values of the numbers that the mini-batch has changed, and that may be shared.

        If it has replaced another object, the owner becomes local, and there are none.
        """
        now = self.attributes
        numbers = {}
        replaced = []
        for name in (self._before | now).keys() - {"training"}:
            old = self._before.get(name, MISSING)
            new = now.get(name, MISSING)
            if old is new or (type(old) is type(new) is str and old == new):
                continue
            if not all(value is MISSING or is_number(value) for value in (old, new)):
                replaced.append(name)
                self.selects_by_name |= _is_names(new)
            elif old is MISSING or new is MISSING or encode(old) != encode(new):
                numbers[name] = old
        if numbers or replaced:
            self.check_members(replaced, numbers)
        if self.is_local:
            return {}
        return {name: old for name, old in numbers.items() if not self._is_lazy_flag(name)}

    def check_members(self, replaced: Collection[str] = (), numbers: Collection[str] = ()) -> None:
        """Become local if a buffer or submodule was replaced, or if any attributes were `replaced`.

        `numbers` names those that have changed meanwhile, for the log.
        """
        members = [name for name, new in self._current_members().items() if self._is_new(name, new)]
        if self.is_local or not (replaced or members):
            return
        self.is_local = True
        self._before = {}
        self._members = {}
        unshared = {*numbers, *(name for name in members if not self.is_synchronized(name))}
        if unshared:
            _log.warning(
                "%s.%s was replaced during training, so it is taken for a cache, and each worker keeps its "
                "own %s, which no checkpoint saves; if that is no cache, change it in place, or keep the "
                "cache on another object",
                self.path,
                min([*replaced, *members]),
                ", ".join(sorted(unshared)),
            )

    def set(self, name: str, value: Any) -> None:
        """Set an attribute without the class's `__setattr__`; MISSING removes it."""
        if value is MISSING:
            self.attributes.pop(name, None)
        else:
            self.attributes[name] = value

    def _is_new(self, name: str, new: Any) -> bool:
        """Whether a member was replaced. A buffer of the job's model may be, unless its shape changes."""
        old = self._members.get(name)
        is_shared = self.is_synchronized(name) and isinstance(old, Tensor) and isinstance(new, Tensor)
        return old is not new and not (is_shared and old.shape == new.shape)  # type: ignore[union-attr]

    def _is_lazy_flag(self, name: str) -> bool:
        """Whether a flag seems to say that this worker has filled a container or a tensor in place."""
        if type(self.attributes.get(name)) is bool and name not in self._changed_flags:
            self._changed_flags.add(name)
            if self._current_fill_levels() != self._fill_levels:
                self._lazy_flags.add(name)
        return name in self._lazy_flags

    def _current_members(self) -> dict[str, Any]:
        return {**self.buffers(), **self.attributes.get("_modules", {})}

    def _current_fill_levels(self) -> dict[str, int]:
        """Return the length of each container that is not empty, and the version of each plain tensor."""
        levels = {}
        for name, value in self.attributes.items():
            if isinstance(value, dict | list | set | deque) and value:
                levels[name] = len(value)
            elif isinstance(value, Tensor) and not value.is_inference():
                levels[name] = value._version
        return levels


def _is_names(value: Any) -> bool:
    return isinstance(value, str) or (type(value) in (list, tuple) and any(type(one) is str for one in value))


def find_owners(model: nn.Module, program: Any, synchronized: Collection[tuple[int, str]]) -> list[Owner]:
    """Return the model's modules, the program, and the modules that only the program holds.

    A scripted module is left out, because its attributes live in C++.
    """
    owners: dict[int, Owner] = {}
    for path, value in _objects(model, program):
        if id(value) not in owners and not isinstance(value, torch.jit.ScriptModule):
            owners[id(value)] = Owner(path, value, synchronized)
    return list(owners.values())


def _objects(model: nn.Module, program: Any) -> Iterator[tuple[str, Any]]:
    yield from model.named_modules(prefix="model")
    if isinstance(program, nn.Module):
        yield from program.named_modules(prefix="program")
    elif program is not None:
        yield "program", program
        for name, value in attributes_of(program).items():
            if isinstance(value, nn.Module):
                yield from value.named_modules(prefix=f"program.{name}")
