"""The objects whose attributes `loss` may change: the program and all modules. Some of them keep caches."""

import logging
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from operator import is_
from typing import Any, Final

import numpy as np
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

    def __init__(
        self, path: str, value: Any, modules: Iterable[nn.Module], synchronized: Collection[tuple[int, str]]
    ) -> None:
        """`modules` are those within the owner.

        `synchronized` has the `id` of the module and the name of each tensor in the job's model.
        """
        self.path = path
        self.attributes = attributes_of(value)
        self.is_local = False
        self.selects_by_name = False
        """Whether `loss` has replaced a string or a list of strings, such as the name of an adapter."""
        self._id = id(value)
        self._synchronized = synchronized
        self._before: dict[str, Any] = {}
        self._members: dict[str, Any] = {}
        self._modules = list(modules)
        self._first_contents: dict[str, object] = {}
        self._first_setup: list[int] = []
        self._is_shared: dict[str, bool] = {}

    def buffers(self) -> dict[str, Any]:
        """Return the module's own buffers; a program has none."""
        buffers: dict[str, Any] = self.attributes.get("_buffers", {})
        return buffers

    def is_synchronized(self, name: str) -> bool:
        """Whether the job's model has the tensor of that name."""
        return (self._id, name) in self._synchronized

    def record_start(self) -> None:
        """Record the owner's members and their setup before the first mini-batch."""
        self._members = self._current_members()
        self._first_contents = self._contents()
        self._first_setup = self._setup()

    def record_setup(self) -> None:
        """Record the setup again after the first mini-batch, which a later flag does not describe."""
        self._first_setup = self._setup()

    def record(self) -> None:
        """Record the attributes before a mini-batch."""
        self._before = self.attributes.copy()

    def is_as_recorded(self) -> bool:
        """Whether each attribute is the same object as before the mini-batch."""
        now = self.attributes
        return len(now) == len(self._before) and all(map(is_, now.values(), self._before.values()))

    def changed_numbers(self) -> dict[str, Any]:
        """Return the old values of changed numbers that may be shared; none if the owner becomes local."""
        now = self.attributes
        numbers = {}
        replaced = []
        for name in self._before | now:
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
        return {name: old for name, old in numbers.items() if self._may_share(name)}

    def check_members(self, replaced: Collection[str] = (), numbers: Collection[str] = ()) -> None:
        """Become local if a buffer, submodule or attribute was replaced. `numbers` are for the log."""
        members = [name for name, new in self._current_members().items() if self._is_new(name, new)]
        if self.is_local or not (replaced or members):
            return
        self.is_local = True
        self._before = {}
        self._members = {}
        unshared = {*numbers, *(name for name in members if not self.is_synchronized(name))} - {"training"}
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

    def _may_share(self, name: str) -> bool:
        """Whether a number describes nothing that only this worker has. Its first change decides.

        A length may describe a tensor that was filled in place, and a flag a setup such as a hook.
        """
        if name not in self._is_shared and name != "training":
            is_flag = type(self.attributes.get(name)) is bool
            is_set_up = is_flag and self._setup() != self._first_setup
            self._is_shared[name] = not is_set_up and self._contents() == self._first_contents
            if not self._is_shared[name]:
                _log.warning(
                    "%s.%s may describe a cache or a setup of this worker, so each worker keeps its own, "
                    "which no checkpoint saves; to share it, keep it on another module",
                    self.path,
                    name,
                )
        return self._is_shared.get(name, True)

    def _current_members(self) -> dict[str, Any]:
        return {**self.buffers(), **self.attributes.get("_modules", {})}

    def _contents(self) -> dict[str, object]:
        """Return the tensors' versions and the containers' array ids; of a list, only its last item's."""
        contents: dict[str, object] = {}
        for name, value in self.attributes.items():
            items: Iterable[Any] = ()
            if isinstance(value, Tensor) and not value.is_inference():
                contents[name] = value._version
            elif isinstance(value, dict) and name not in ("_parameters", "_buffers"):
                items = value.values()
            elif isinstance(value, list | deque) and value:
                items = [value[-1]]
            if arrays := [id(item) for item in items if _has_array(item)]:
                contents[name] = arrays
        return contents

    def _setup(self) -> list[int]:
        """Return the modes, and the sizes of all containers and tables of hooks, within the owner."""
        setup = _container_sizes(self.attributes)
        for module in self._modules:
            setup += [module.training, *_container_sizes(vars(module))]
            setup += [len(parameter._backward_hooks or ()) for parameter in module.parameters(recurse=False)]
        return setup


def _container_sizes(attributes: dict[str, Any]) -> list[int]:
    """Return the size of each dictionary and set. Of a list, which may be a log, only emptiness counts."""
    containers = (value for value in attributes.values() if isinstance(value, dict | list | set | deque))
    return [len(value) if isinstance(value, dict | set) else bool(value) for value in containers]


def _has_array(value: Any) -> bool:
    """Whether an item is data, as opposed to a logged value such as a loss."""
    parts = value if isinstance(value, tuple) else (value,)
    return any(isinstance(part, Tensor | np.ndarray) and part.ndim > 0 for part in parts)


def _is_names(value: Any) -> bool:
    return isinstance(value, str) or (
        type(value) in (list, tuple) and any(type(item) is str for item in value)
    )


def find_owners(model: nn.Module, program: Any, synchronized: Collection[tuple[int, str]]) -> list[Owner]:
    """Return the program and all modules, except scripted ones, whose attributes live in C++."""
    found: dict[int, tuple[str, Any]] = {}
    for path, value in _objects(model, program):
        if not isinstance(value, torch.jit.ScriptModule):
            found.setdefault(id(value), (path, value))
    all_modules = [value for _, value in found.values() if isinstance(value, nn.Module)]
    return [
        Owner(path, value, all_modules if value is program else value.modules(), synchronized)
        for path, value in found.values()
    ]


def _objects(model: nn.Module, program: Any) -> Iterator[tuple[str, Any]]:
    yield from model.named_modules(prefix="model")
    if isinstance(program, nn.Module):
        yield from program.named_modules(prefix="program")
    elif program is not None:
        yield "program", program
        for name, value in attributes_of(program).items():
            if isinstance(value, nn.Module):
                yield from value.named_modules(prefix=f"program.{name}")
