"""Gives loader processes the variables of the program's modules and classes, as the worker has them.

A loader process imports those modules afresh, so it would lack what the program has set since, and what it
has drawn at random while importing. Only variables that the dataset's code names are sent, because a module
may also hold a model or other data. Of installed packages, it gets the variables that the program assigns.
"""

import dis
import functools
import gc
import importlib
import os
import pickle
import sys
import threading
import types
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import torch

from backupsync.runtime.inherited_attributes import is_plain
from backupsync_worker.data.library_settings import assigned_library_variables
from backupsync_worker.data.pickling import have_same_pickle, survives_pickling
from backupsync_worker.tensors.references import attributes_of, is_library, reachable

_DYNAMIC_LOOKUPS: Final = frozenset({"getattr", "globals", "vars", "__dict__"})
"""Code with one of these names can look up any variable, so loader processes get all with a simple value."""
_WORKER_METHODS: Final = frozenset({"model", "dataset", "loss", "evaluate"})
"""The methods of a `Program` that loader processes never call. They get the object only for `collate`."""
_are_ignored: Final = threading.Event()
_MISSING: Final = object()
_METHOD_WRAPPERS: Final = (staticmethod, classmethod, property)


class _Variables(NamedTuple):
    owner: str | type  # a module's name, or a class
    values: dict[str, Any]
    unsent: list[str]  # those that cannot be pickled
    flags: list[str]
    """The booleans that the dataset's own code assigns, such as `IS_OPEN`."""


class _Contents(NamedTuple):
    """The attributes and items of an object that cannot be pickled whole, as when it holds a lambda."""

    attributes: dict[str, Any]
    items: dict[Any, Any] | None


class _OnLoad:
    """Makes a call when it is unpickled, and thus before whatever follows it in the same pickle."""

    def __init__(self, function: Callable[..., None], *arguments: Any) -> None:
        self._call = (function, arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return self._call


@contextmanager
def ignored_settings() -> Iterator[None]:
    """Unpickle a dataset in the worker itself, without the settings meant for loader processes."""
    _are_ignored.set()
    try:
        yield
    finally:
        _are_ignored.clear()


def settings_for(*roots: Any) -> tuple[object, ...]:
    """Return an object whose unpickling gives a loader process the settings that `roots` may read."""
    code = _UsedCode(roots, includes_script=False)
    modules = [name for name in list(sys.modules) if name in code.modules]
    owners: list[ModuleType | type] = [
        *(sys.modules[name] for name in modules),
        *filter(survives_pickling, code.classes),
    ]
    variables = [_variables_of(owner, code) for owner in owners]
    for owner, values in assigned_library_variables().items():
        sendable = {
            name: value for name, value in values.items() if survives_pickling((value, _key_of(owner)))
        }
        if sendable:
            variables.append(_Variables(_key_of(owner), sendable, [], []))
        if sendable and isinstance(owner, ModuleType):
            modules.append(owner.__name__)
    return (
        _OnLoad(_prepare_process, dict(os.environ), modules),
        _OnLoad(_assign_all, variables, torch.get_default_dtype()),
    )


def variables_read_by(root: Any) -> list[Any]:
    """Return the program's variables that `root`'s code names, also the script's, but no code or modules."""
    code = _UsedCode((root,), includes_script=True)
    owners: list[ModuleType | type] = [*(sys.modules[name] for name in sorted(code.modules)), *code.classes]
    values = (value for owner in owners for name, value in vars(owner).items() if name in code.names)
    return [value for value in values if not callable(value) and not issubclass(type(value), ModuleType)]


def names_used_by(root: Any) -> set[str]:
    """Return the global and attribute names in the program's code that `root` may run."""
    return _UsedCode((root,), includes_script=True).names


class _UsedCode:
    """Finds the program's modules and classes that objects refer to, and the names that their code uses."""

    def __init__(self, roots: tuple[Any, ...], *, includes_script: bool) -> None:
        self._includes_script = includes_script
        self.names: set[str] = set()
        self.assigned_names: set[str] = set()
        self.modules: set[str] = set()
        self.classes: list[type] = []
        seen: dict[int, Any] = {}
        pending = list(roots)
        while pending:  # the variables that the code names may lead to more code
            numbered = {str(number): value for number, value in enumerate(pending)}
            for reference in reachable(numbered, ends=(ModuleType,)):
                self._add(reference.value)
            seen |= {id(value): value for value in pending}
            for name in self.names:  # such as an import inside a function
                self._add_module(name)
            for name in sorted(self.modules):
                _resolve_lazy_imports(sys.modules[name], self.names)
            namespaces = (vars(sys.modules[module]) for module in sorted(self.modules))
            named = (space[name] for space in namespaces for name in sorted(self.names & space.keys()))
            pending = list({id(value): value for value in named if id(value) not in seen}.values())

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
            for code in () if _runs_only_in_worker(value) else nested_codes(value.__code__):
                self.names.update(code.co_names)
                self.assigned_names.update(_assigned_in(code))

    def _add_module(self, name: Any) -> bool:
        """Record a module and return True if it is the program's. Loaders cannot import the script."""
        is_wanted = isinstance(name, str) and (name != "__main__" or self._includes_script)
        module = sys.modules.get(name) if is_wanted else None
        if module is None or is_library(attributes_of(module)):
            return False
        self.modules.add(name)
        return True


def _resolve_lazy_imports(module: ModuleType, names: set[str]) -> None:
    """Replace the placeholders that `lazy import` has left under `names`, which hide what they stand for."""
    placeholder_type = getattr(types, "LazyImportType", None)  # since Python 3.15
    for name in sorted(names & vars(module).keys()):
        if type(vars(module).get(name)) is placeholder_type:
            with suppress(Exception):  # the program gets the error if it ever uses the name
                getattr(module, name)


def _runs_only_in_worker(function: FunctionType) -> bool:
    class_name, _, name = function.__qualname__.rpartition(".")
    owner = function.__globals__.get(class_name)
    return name in _WORKER_METHODS and hasattr(owner, "model") and hasattr(owner, "loss")


def nested_codes(code: CodeType) -> Iterator[CodeType]:
    """Yield `code` and that of the functions, classes and comprehensions within it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from nested_codes(constant)


@functools.lru_cache(maxsize=4096)
def _assigned_in(code: CodeType) -> list[str]:
    return [
        step.argval for step in dis.get_instructions(code) if step.opname in ("STORE_GLOBAL", "STORE_ATTR")
    ]


def _key_of(owner: ModuleType | type) -> str | type:
    return owner if isinstance(owner, type) else owner.__name__


def _variables_of(owner: ModuleType | type, code: _UsedCode) -> _Variables:
    reads_any = isinstance(owner, type) or not code.names.isdisjoint(_DYNAMIC_LOOKUPS)
    variables = _Variables(_key_of(owner), {}, [], [])
    for name, value in list(vars(owner).items()):
        is_wanted = name in code.names or (reads_any and is_plain(value))
        if not is_wanted or name.startswith("__") or issubclass(type(value), ModuleType):
            continue
        try:
            variables.values[name] = _sendable(value)
        except (pickle.PicklingError, RecursionError):
            variables.unsent.append(name)
        if type(value) is bool and name in code.assigned_names:
            variables.flags.append(name)
    return variables


def _sendable(value: Any) -> Any:
    if survives_pickling(value):
        return value
    if callable(value) or not (issubclass(type(value), dict) or attributes_of(value)):
        raise pickle.PicklingError(type(value).__name__)
    items = _sendable_members(value) if issubclass(type(value), dict) else None
    return _Contents(_sendable_members(attributes_of(value)), items)


def _sendable_members(members: dict[Any, Any]) -> dict[Any, Any]:
    """Functions are left out, as the import defines them. Any other failure leaves out the whole object."""
    return {key: _sendable(member) for key, member in dict.items(members) if type(member) is not FunctionType}


def _prepare_process(environment: dict[str, str], modules: list[str]) -> None:
    """Run before the dataset is unpickled, since the program may patch a library before importing it."""
    if _are_ignored.is_set():
        return
    os.environ.update(environment)
    for name in modules:
        with suppress(ImportError):  # it was loaded from a path; unpickling reports it if that matters
            importlib.import_module(name)


def _assign_all(all_variables: list[_Variables], default_dtype: torch.dtype) -> None:
    if _are_ignored.is_set():
        return
    torch.set_default_dtype(default_dtype)
    for owner, values, unsent, flags in all_variables:
        target = sys.modules.get(owner) if isinstance(owner, str) else owner
        if target is None:
            continue
        # A flag such as IS_OPEN must not claim that this process has the file that could not be sent.
        lacks_something = any(vars(target).get(name) is None for name in unsent)
        for name, value in values.items():
            current = vars(target).get(name, _MISSING)
            merged = current if lacks_something and name in flags else _merged(current, value)
            if merged is not current:
                with suppress(AttributeError, TypeError):  # such as the member of an enum
                    setattr(target, name, merged)


def _merged(current: Any, value: Any) -> Any:
    """Return `current` if it is equal or can be updated in place, so that references to it stay valid."""
    if type(value) is _Contents:
        _update(attributes_of(current), value.attributes)
        if value.items is not None and isinstance(current, dict):
            _update(current, value.items)
        return current
    if type(current) is not type(value):
        return value
    if current is value or have_same_pickle(current, value):
        return current
    if type(value) is dict:
        current.clear()
        current.update(value)
        return current
    return value


def _update(current: dict[Any, Any], values: dict[Any, Any]) -> None:
    for key, value in values.items():
        merged = _merged(dict.get(current, key, _MISSING), value)
        if merged is not _MISSING:
            dict.__setitem__(current, key, merged)
