"""Reapplies in a worker the class and module attributes that the caller of `backupsync.run` has set.

Workers import these modules afresh. The caller writes their attributes to a file, and a worker compares each
module with that record after importing it. Values that differ are set again, or else reported.
"""

import os
import pickle
import sys
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import is_dataclass
from enum import Enum
from functools import partial, reduce
from importlib.machinery import ModuleSpec, SourceFileLoader
from inspect import isfunction, isroutine
from itertools import islice
from numbers import Number
from pathlib import Path, PurePath
from types import MappingProxyType, ModuleType, SimpleNamespace
from typing import Any, Final, NamedTuple

from backupsync import reasons
from backupsync.reasons import Notice
from backupsync.runtime.patches import Patch

VARIABLE: Final = "BACKUPSYNC_ASSIGNED"
"""Names the file with a pickled dict of pickled `ModuleRecord`s, by module name."""
VALUES_SUFFIX: Final = ".values"
"""The suffix of a second file with the other values' pickles, each read only if the worker's differs."""

_MOST_ITEMS: Final = 1000
"""The longest collection that is copied to the workers. A longer one is data, not a setting."""
_DESCRIBED_ITEMS: Final = 64
"""A collection that cannot be copied is compared by its length and this many leading items."""
_REASON: Final = reasons.ASSIGNED_IN_THE_CALLER
_REMEDY: Final = 'pass such values as settings={"program.args": …}'


class AttributeRecord(NamedTuple):
    """The attributes of a class or module in the process that called `backupsync.run`."""

    owner: Any
    """The class or module or, inside a `ModuleRecord`, the attribute names that lead to it."""
    plain: dict[str, object]
    others: Collection[str]
    """The other names, perhaps mapped to descriptions. One without any always counts as different."""
    offsets: Mapping[str, int] = MappingProxyType({})
    """For those of `others` that can be sent, where their pickles begin in the file of values."""


class ModuleRecord(NamedTuple):
    """The attributes of one module and its classes in the caller. `file` is the module's real path."""

    file: str
    owners: list[AttributeRecord]


def is_plain(value: object, depth: int = 4) -> bool:
    """Whether a value is simple enough to be copied to the workers."""
    if type(value) in (list, tuple, set, frozenset, dict) and isinstance(value, Collection):
        if not depth or len(value) > _MOST_ITEMS:
            return False
        items = [*value, *value.values()] if isinstance(value, dict) else value
        return all(is_plain(item, depth - 1) for item in items)
    if type(value).__module__ == "torch":
        return type(value).__name__ in ("dtype", "device")
    return value is None or issubclass(type(value), str | Number | PurePath | Enum)


def describe(value: Any, *, arrays: bool = False, depth: int = 3) -> str:
    """Return a text by which a value is compared across processes; with `arrays`, also small tensors."""
    kind = type(value)
    inner = partial(describe, arrays=arrays, depth=depth - 1)
    with suppress(Exception):  # a user-defined object may raise anywhere here
        if kind in (set, frozenset) and len(value) <= _MOST_ITEMS:
            return str(sorted(map(inner, value)))
        if kind in (list, tuple, dict) and (depth > 0 or is_plain(value)):
            items = value.items() if kind is dict else zip(value)
            first = islice(items, None if is_plain(value) else _DESCRIBED_ITEMS)
            return f"{kind.__name__} {len(value)} {[list(map(inner, item)) for item in first]}"
        if is_plain(value):
            return repr(value)
        if kind in (staticmethod, classmethod):
            return inner(value.__func__)
        if kind is partial:
            return inner([value.func, value.args, value.keywords])
        if issubclass(kind, type) or isroutine(value):
            return f"{value.__module__}.{value.__qualname__}{inner(_default_settings(value))}"
        if kind.__name__ in ("Tensor", "ndarray"):
            return _describe_array(value, with_contents=arrays)
        if depth > 0 and _holds_settings(kind):
            public = {name: member for name, member in vars(value).items() if name[0] != "_"}
            return f"{kind.__name__} {inner(public)}"
    return kind.__name__


def _default_settings(function: object) -> list[object]:
    """Return the settings objects among a function's defaults, which an assignment does not replace."""
    if not isfunction(function):
        return []
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    return [value for value in defaults if _holds_settings(type(value))]


def _describe_array(array: Any, *, with_contents: bool) -> str:
    contents = ""
    if with_contents:
        flat = array.reshape(-1)
        if len(flat) <= _MOST_ITEMS:
            contents = str(flat.tolist())
    return f"{array.dtype} {tuple(array.shape)} {contents}"


def is_installed(module: ModuleType | None) -> bool:
    """Return whether a module belongs to Python or to an installed package, and so not to the user."""
    file = vars(module).get("__file__") if isinstance(module, ModuleType) else None
    if not isinstance(file, str):
        return True
    places = {"site-packages", "dist-packages"}
    return file.startswith(str(Path(os.__file__).parent)) or not places.isdisjoint(PurePath(file).parts)


def _holds_settings(kind: type) -> bool:
    """Whether objects of this type hold the user's settings. Loggers and the like always differ."""
    if is_dataclass(kind) or kind in (SimpleNamespace, Namespace) or kind.__module__.startswith("torch.nn."):
        return True
    return not is_installed(sys.modules.get(kind.__module__))


def take_over(assigned: list[AttributeRecord], notice: Notice, values_file: Path | None = None) -> None:
    """Set the attributes to the caller's values, and report those that could not be sent or set."""
    for owner, plain, others, offsets in assigned:
        in_worker = vars(owner)
        # A module's arrays are data, often random, so only the arrays of a class are compared by content.
        text_of = partial(describe, arrays=isinstance(owner, type))
        in_caller = others if isinstance(others, Mapping) else dict.fromkeys(others)
        changed = {
            name: value
            for name, value in plain.items()
            if name not in in_worker or text_of(in_worker[name]) != text_of(value)
        }
        lacking = [
            name for name in in_caller if name not in in_worker or text_of(in_worker[name]) != in_caller[name]
        ]
        for name in lacking:
            if values_file is not None and name in offsets:
                with suppress(Exception), values_file.open("rb") as file:  # unpickling may run any code
                    file.seek(offsets[name])
                    value = pickle.load(file)  # noqa: S301 -- the caller's own
                    if text_of(value) == in_caller[name]:  # a function, for one, is pickled only by its name
                        changed[name] = value
        lacking = [name for name in lacking if name not in changed]
        # An attribute that was not sent may still be a placeholder here, such as DATA = None. Setting a flag
        # such as LOADED = True without it would be inconsistent, so all of this owner's changes are withheld.
        if any(is_plain(in_worker.get(name)) for name in lacking):
            lacking = [*lacking, *changed]
            changed = {}
        for name, value in changed.items():
            try:
                setattr(owner, name, value)
            except (AttributeError, TypeError):
                lacking.append(name)
        if lacking:
            fact = (
                f"each worker imports {owner.__name__} afresh, so the workers lack these attributes that "
                "your code set at run time: "
            )
            notice(_REASON, fact + ", ".join(lacking), _REMEDY)


class AttributeImportHook:
    """An import hook that gives each imported module the attribute values from `backupsync.run`'s caller."""

    def __init__(self) -> None:
        self._records: dict[str, bytes] = {}
        self._values_file: Path | None = None
        self._imported: list[str] = []  # These modules have run, but their records are not applied yet.
        self._depth = 0  # This counts the nested `deferred` blocks.
        self._facts: list[str] = []  # These differences were found before `report_to` was called.
        self._notice: Notice | None = None

    def install(self) -> None:
        """Install this hook, if the job was started by `backupsync.run`."""
        if (file := os.environ.get(VARIABLE)) is None:
            return
        self._records = pickle.loads(Path(file).read_bytes())  # noqa: S301 -- the caller's own
        self._values_file = Path(file).with_suffix(VALUES_SUFFIX)
        Patch.INHERITED_ATTRIBUTES.replace(sys, "meta_path", [self, *sys.meta_path])
        with self.deferred():
            self._imported += [name for name in self._records if name in sys.modules]

    def report_to(self, notice: Notice) -> None:
        """Report differing attributes to `notice`: those found so far, and later ones as they come."""
        self._notice = notice
        if self._facts:
            notice(_REASON, "; ".join(self._facts)[:1024], _REMEDY)

    @contextmanager
    def deferred(self) -> Iterator[None]:
        """Delay setting attributes until the outermost import ends, as modules assign to each other."""
        self._depth += 1
        try:
            yield
            while self._depth == 1 and self._imported:
                self._apply(self._imported.pop(0))
        finally:
            self._depth -= 1

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the other finders' spec with a loader that also sets attributes; None if it has none."""
        if name not in self._records:
            return None
        finders = [finder for finder in sys.meta_path if finder is not self and hasattr(finder, "find_spec")]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in finders)), None)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            # Each module has its own loader instance, so this override affects no other import.
            vars(spec.loader)["exec_module"] = partial(self._execute, name, spec.loader)
        return spec

    def _execute(self, name: str, loader: SourceFileLoader, module: ModuleType) -> None:
        del vars(loader)["exec_module"]
        with self.deferred():
            loader.exec_module(module)
            self._imported.append(name)

    def _apply(self, name: str) -> None:
        module = sys.modules.get(name)
        if name not in self._records or not isinstance(module, ModuleType):
            return
        record: ModuleRecord = pickle.loads(self._records.pop(name))  # noqa: S301
        if os.path.realpath(vars(module).get("__file__") or "") != record.file:
            return  # another module of the same name
        for assigned in record.owners:
            with suppress(AttributeError):  # the class was removed from the file
                owner = reduce(getattr, assigned.owner, module)
                take_over([assigned._replace(owner=owner)], self._notice or self._remember, self._values_file)

    def _remember(self, _: str, fact: str, __: str) -> None:
        self._facts.append(fact)


ASSIGNMENTS: Final = AttributeImportHook()
"""Worker processes and their data loader processes install it."""
