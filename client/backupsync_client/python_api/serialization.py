"""Serialises the program class and the caller's module and class attributes for the workers."""

import dis
import os
import pickle
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property
from inspect import isfunction, isroutine
from pathlib import Path
from types import ModuleType
from typing import Any, BinaryIO, Final

import cloudpickle

from backupsync.errors import ProgramError
from backupsync.runtime.inherited_attributes import (
    VALUES_SUFFIX,
    AttributeRecord,
    ModuleRecord,
    describe,
    is_installed,
    is_plain,
)

_MODULE: Final = "backupsync_called"
_SOURCE: Final = """
import pathlib, pickle
from backupsync.runtime.inherited_attributes import ASSIGNMENTS
with ASSIGNMENTS.deferred():
    {name} = pickle.loads(pathlib.Path(__file__).with_suffix(".pickle").read_bytes())
"""
_NON_USER_PACKAGES: Final = {
    *sys.stdlib_module_names,
    *("__main__", "__mp_main__", "backupsync", "backupsync_aggregator", "backupsync_client"),
    *("backupsync_operator", "backupsync_worker"),
}
_LARGEST_VALUE_BYTES: Final = 128 << 20
"""The caller cannot know which values it has assigned, so every run writes them all, and must be quick."""
_imported: dict[str, tuple[object, int]] = {}
"""By name, a module's `__spec__` and the mtime that its file had when it was imported."""


def entrypoint_of(program: type) -> str:
    """Return the `module:Class` under which workers import the pickled class. Raises ProgramError."""
    if not isinstance(program, type):
        raise ProgramError(
            f"program = {program!r}: is not a class, but each worker must create its own instance; pass the "
            f"class itself, and its arguments as settings={{'program.args': {{…}}}}"
        )
    return f"{_MODULE}:{re.sub(r'[^A-Za-z0-9_]', '_', program.__name__)}"


def write_program(program: type, folder: Path) -> None:
    """Pickle the class and everything it references into `folder`. Raises ProgramError."""
    try:
        (folder / _MODULE).with_suffix(".pickle").write_bytes(cloudpickle.dumps(program))
    except Exception as error:
        raise ProgramError(
            f"program = {program.__name__}: cannot be sent to the workers: {error}; open files and "
            "connections inside its methods instead of keeping them in variables that it references"
        ) from error
    source = _SOURCE.format(name=entrypoint_of(program).partition(":")[2])
    (folder / _MODULE).with_suffix(".py").write_text(source, encoding="utf-8")


class _ValuePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Refuses a tensor on a GPU, and a large array before pickling has copied it."""

    def reducer_override(self, value: Any) -> Any:
        if any(base.__name__ in ("Tensor", "ndarray") for base in type(value).__mro__):
            is_tensor = hasattr(value, "untyped_storage")
            size = value.untyped_storage().nbytes() if is_tensor else value.nbytes
            if size > _LARGEST_VALUE_BYTES or (is_tensor and not value.is_cpu):
                raise pickle.PicklingError
        return super().reducer_override(value)


class _ValueFile:
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._start = 0

    def add(self, value: object) -> int | None:
        """Pickle a value and return its offset, or None if it is too large or cannot be pickled."""
        self._start = self._file.tell()
        try:
            _ValuePickler(self).dump(value)
        except Exception:
            self._file.seek(self._start)
            self._file.truncate()
            return None
        return self._start

    def write(self, data: bytes) -> None:
        if self._file.tell() - self._start + memoryview(data).nbytes > _LARGEST_VALUE_BYTES:
            raise pickle.PicklingError
        self._file.write(data)


def _classes_and_modules_of(program: type) -> list[object]:
    """Return the user's classes in a program's MRO that workers import again, and their modules.

    Workers would miss what the caller has assigned to them, unlike to a class that is pickled by value.
    """
    classes = [
        kind for kind in program.__mro__ if _package(kind.__module__) not in {*_NON_USER_PACKAGES, "torch"}
    ]
    modules = {kind: sys.modules.get(kind.__module__) for kind in classes}
    named = {kind: module for kind, module in modules.items() if getattr(module, kind.__name__, None) is kind}
    return [*named, *named.values()]


def record_attributes(program: type | None, path: Path) -> None:
    """Write the caller's module and class attributes to `path`, so that workers see what it has assigned.

    This covers the user's own modules and classes, and the model and dataset classes of libraries. If
    `program` is None, workers keep the values that they import, and only warn if the caller's differ.
    """
    own = set(map(id, _classes_and_modules_of(program))) if program else set()
    records = {}
    with path.with_suffix(VALUES_SUFFIX).open("wb") as values_file:
        values = _ValueFile(values_file)
        for name, module in list(sys.modules.items()):
            file = vars(module).get("__file__") if isinstance(module, ModuleType) else None
            if not isinstance(file, str) or _package(name) in _NON_USER_PACKAGES:
                continue
            with suppress(Exception):  # most of these modules have nothing to do with the job
                if owners := list(_owners(module, own, values, sends=program is not None)):
                    records[name] = cloudpickle.dumps(ModuleRecord(os.path.realpath(file), owners))
    path.write_bytes(pickle.dumps(records))


def _owners(module: ModuleType, own: set[int], file: _ValueFile, *, sends: bool) -> Iterator[AttributeRecord]:
    installed = is_installed(module)
    sends = sends and (installed or not _was_edited(module))
    for path, owner in (((), module), *_classes(module, module.__name__)):
        if id(owner) in own:
            assigned = _attributes(owner, file, lambda _: True)
        elif installed and _is_model_or_data(owner):
            assigned = _attributes(owner, file, lambda _: sends, settings_only=True)
        elif installed:
            continue
        else:
            state = set() if path else _state_of(module)
            assigned = _attributes(owner, file, lambda name, state=state: sends and name not in state)  # type: ignore[misc]
        if assigned.plain or assigned.others or not installed:
            yield assigned._replace(owner=path)


def _attributes(
    owner: Any, file: _ValueFile, sends: Callable[[str], bool], *, settings_only: bool = False
) -> AttributeRecord:
    values = {
        name: value
        for name, value in vars(owner).items()
        if not name.startswith("_" if settings_only else "__") and not issubclass(type(value), ModuleType)
    }
    if settings_only:
        values = {name: v for name, v in values.items() if not isroutine(v) and type(v) is not property}
    plain = {name: value for name, value in values.items() if sends(name) and is_plain(value)}
    arrays = isinstance(owner, type)  # at module level they are data, often random
    others = {name: describe(value, arrays=arrays) for name, value in values.items() if name not in plain}
    # What a module has built for itself, such as a cached model, is built again from the job's seed.
    state = _state_of(owner) if isinstance(owner, ModuleType) else set()
    offsets = {}
    for name in others:
        if sends(name) and name not in state and not _is_defined_in(owner, values[name]):
            offset = file.add(values[name])
            if offset is not None:
                offsets[name] = offset
    return AttributeRecord(owner, plain, others, offsets)


def _is_defined_in(owner: Any, value: Any) -> bool:
    """Whether `value` is from the body of `owner`. Workers have it, and its pickle could be large."""
    holders = {property: "fget", cached_property: "func", classmethod: "__func__", staticmethod: "__func__"}
    function = getattr(value, holders[type(value)]) if type(value) in holders else None
    return isfunction(function) and function.__qualname__.rpartition(".")[0] == getattr(
        owner, "__qualname__", None
    )


def _classes(holder: Any, module: str, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], type]]:
    """Yield the classes defined in `holder`, also nested ones, with their attribute paths in `module`."""
    for name, value in list(vars(holder).items()):
        inside = (*path, name)
        is_class = issubclass(type(value), type)
        if is_class and (value.__module__, value.__qualname__) == (module, ".".join(inside)):
            yield inside, value
            yield from _classes(value, module, inside)


def _is_model_or_data(owner: Any) -> bool:
    bases = owner.__mro__ if isinstance(owner, type) else ()
    return any(
        base.__name__ in ("Module", "Dataset") and _package(base.__module__) == "torch" for base in bases
    )


def _state_of(module: ModuleType) -> set[str]:
    """Return the private and `global` variables. In a worker, `_ready = True` would skip the setup."""
    functions = [v for v in vars(module).values() if isfunction(v) and v.__globals__ is vars(module)]
    stored = set()
    for function in functions:
        stored |= {step.argval for step in dis.get_instructions(function) if step.opname == "STORE_GLOBAL"}
    return stored | {name for name in vars(module) if name.startswith("_")}


def _was_edited(module: ModuleType) -> bool:
    """Whether a module's file has changed since it was imported, so that its values here are outdated."""
    current_mtime = int(Path(str(module.__file__)).stat().st_mtime) & 0xFFFFFFFF
    spec, imported_mtime = _imported.get(module.__name__, (None, current_mtime))
    if spec is not module.__spec__:  # a reload creates a new spec
        imported_mtime = current_mtime
        with suppress(OSError, AttributeError, TypeError):
            header = Path(module.__cached__).read_bytes()[4:12]  # PEP 552: flags, then the source's time
            if not sys.dont_write_bytecode and not any(header[:4]):
                imported_mtime = int.from_bytes(header[4:], "little")
        _imported[module.__name__] = module.__spec__, imported_mtime
    return imported_mtime != current_mtime


def _package(module: str) -> str:
    return module.partition(".")[0]
