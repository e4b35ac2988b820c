"""Gives loader processes the variables of the program's modules and classes, as the worker has them.

A loader process imports those modules afresh, so it would lack what the program has set since, and what it
has drawn at random while importing. Only variables that the dataset's code names are sent, because a module
may also hold a model or other data.
"""

import gc
import importlib
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import torch

from backupsync.runtime.inherited_attributes import is_plain
from backupsync_worker.data.pickling import can_pickle
from backupsync_worker.tensors.references import attributes_of, is_library, reachable

_DYNAMIC_LOOKUPS: Final = frozenset({"getattr", "globals", "vars", "__dict__"})
"""Code that uses one of these may read any variable, so it gets all that have simple values."""
_WORKER_METHODS: Final = frozenset({"model", "dataset", "loss", "evaluate"})
"""Of a Program, which loader processes get for its `collate`, they never call these."""
_METHOD_WRAPPERS: Final = (staticmethod, classmethod, property)


class _Variables(NamedTuple):
    """The variables of one module or class."""

    owner: str | type
    """The class, or the module's name."""
    values: dict[str, Any]
    unsent: list[str]
    """The names of those that cannot be pickled."""


class _OnLoad:
    """Makes a call when it is unpickled, and thus before whatever follows it in the same pickle."""

    def __init__(self, function: Callable[..., None], *arguments: Any) -> None:
        self._call = (function, arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


def settings_for(*roots: Any) -> tuple[object, ...]:
    """Return an object whose unpickling gives a process the settings that the code of `roots` can read."""
    code = _UsedCode()
    code.search(roots)
    modules = [name for name in list(sys.modules) if name in code.modules]
    owners: list[ModuleType | type] = [
        *(sys.modules[name] for name in modules),
        *filter(can_pickle, code.classes),
    ]
    variables = [_variables_of(owner, code.names) for owner in owners]
    return (
        _OnLoad(_prepare_process, dict(os.environ), modules),
        _OnLoad(_assign_all, variables, torch.get_default_dtype()),
    )


class _UsedCode:
    """The program's modules and classes that some objects lead to, and the names that their code uses."""

    def __init__(self) -> None:
        self.names: set[str] = set()
        self.modules: set[str] = set()
        self.classes: list[type] = []
        self._seen: dict[int, Any] = {}

    def search(self, roots: tuple[Any, ...]) -> None:
        """Add what `roots` refer to, and then the variables that the code found so far names."""
        pending = list(roots)
        while pending:
            numbered = {str(number): value for number, value in enumerate(pending)}
            for reference in reachable(numbered, ends=(ModuleType,)):
                self._add(reference.value)
            self._seen |= {id(value): value for value in pending}
            for name in self.names:  # such as an import inside a function
                self._add_module(name)
            namespaces = (vars(sys.modules[module]) for module in sorted(self.modules))
            named = (space[name] for space in namespaces for name in sorted(self.names & space.keys()))
            pending = list({id(value): value for value in named if id(value) not in self._seen}.values())

    def _add(self, value: Any) -> None:
        kind = type(value)
        if issubclass(kind, ModuleType):
            self._add_module(attributes_of(value).get("__name__"))
        elif issubclass(kind, type) and value not in self.classes and self._add_module(value.__module__):
            self.classes.append(value)
            for member in vars(value).values():
                for function in gc.get_referents(member) if isinstance(member, _METHOD_WRAPPERS) else ():
                    self._add(function)
        elif kind is FunctionType and self._add_module(value.__globals__.get("__name__")):
            self.names.update(() if _runs_only_in_worker(value) else _names_in(value.__code__))

    def _add_module(self, name: Any) -> bool:
        """Add a module if it is one of the program's that a loader process can import, and say if it is."""
        module = sys.modules.get(name) if isinstance(name, str) and name != "__main__" else None
        if module is None or is_library(attributes_of(module)):
            return False
        self.modules.add(name)
        return True


def _runs_only_in_worker(function: FunctionType) -> bool:
    class_name, _, name = function.__qualname__.rpartition(".")
    owner = function.__globals__.get(class_name)
    return name in _WORKER_METHODS and hasattr(owner, "model") and hasattr(owner, "loss")


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _variables_of(owner: ModuleType | type, used_names: set[str]) -> _Variables:
    reads_any = not used_names.isdisjoint(_DYNAMIC_LOOKUPS)
    variables = _Variables(owner if isinstance(owner, type) else owner.__name__, {}, [])
    for name, value in list(vars(owner).items()):
        is_wanted = name in used_names or ((reads_any or isinstance(owner, type)) and is_plain(value))
        # A bare object is a sentinel, which must stay the one that the module's functions know.
        if not is_wanted or name.startswith("__") or type(value) is object or isinstance(value, ModuleType):
            continue
        if can_pickle(value):
            variables.values[name] = value
        else:
            variables.unsent.append(name)
    return variables


def _prepare_process(environment: dict[str, str], modules: list[str]) -> None:
    """Import the program before its data, since it may patch a library before it imports that."""
    os.environ.update(environment)
    for name in modules:
        with suppress(ImportError):  # it was loaded from a path; unpickling reports it if that matters
            importlib.import_module(name)


def _assign_all(all_variables: list[_Variables], default_dtype: torch.dtype) -> None:
    torch.set_default_dtype(default_dtype)
    for owner, values, unsent in all_variables:
        target = sys.modules.get(owner) if isinstance(owner, str) else owner
        if target is None:
            continue
        # A flag such as IS_OPEN must not claim that this process has the file that could not be sent.
        keeps_flags = any(vars(target).get(name) is None for name in unsent)
        for name, value in values.items():
            if not (keeps_flags and type(value) is bool):
                _assign(target, name, value)


def _assign(target: Any, name: str, value: Any) -> None:
    """Set a variable. A simple dict or list is updated in place, since a default argument may be the same."""
    current: Any = vars(target).get(name)
    if current is value:
        return
    if type(current) is type(value) and type(value) in (dict, list) and is_plain(value):
        current.clear()
        (current.update if type(value) is dict else current.extend)(value)
        return
    with suppress(AttributeError, TypeError):  # such as the member of an enum
        setattr(target, name, value)
