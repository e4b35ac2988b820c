"""Keeps old import paths working. `_compat.txt` lists the modules that moved and the names that changed.

A moved module is the same object under both paths. A renamed class, function or constant is looked up when
its module does not have the name.
"""

import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final

_CLIENT_PACKAGES: Final = ("cli", "cluster", "local", "plotting", "simulate")
"""Packages of `backupsync_client` that can also be imported from `backupsync`."""


class _AliasFinder(MetaPathFinder):
    def __init__(self, table: str) -> None:
        self._moved: dict[str, str] = {}
        self._renamed: dict[str, dict[str, str]] = {}
        for line in table.splitlines():
            match line.partition("#")[0].split():
                case [module, "<-", *old_paths]:
                    self._moved.update(dict.fromkeys(old_paths, module))
                case [module, *pairs]:
                    self._renamed[module] = dict(pair.split("=") for pair in pairs)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a module that moved or has renamed members; None for any other."""
        current = self._current_path(fullname)
        if current != fullname:
            current_spec = find_spec(current)
            if current_spec is None:
                return None
            is_package = current_spec.submodule_search_locations is not None
            return ModuleSpec(
                fullname, _AliasLoader(current_spec), origin=current_spec.origin, is_package=is_package
            )
        if fullname not in self._renamed:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec is not None and spec.loader is not None:
            execute = partial(_execute, spec.loader.exec_module, self._renamed[fullname])
            setattr(spec.loader, "exec_module", execute)  # noqa: B010
        return spec

    def _current_path(self, module: str) -> str:
        top, _, inside = module.partition(".")
        if top == "backupsync" and inside.partition(".")[0] in _CLIENT_PACKAGES:
            module = f"backupsync_client.{inside}"
        return self._moved.get(module, module)


class _AliasLoader(Loader):
    def __init__(self, current: ModuleSpec) -> None:
        self._current = current

    def exec_module(self, module: ModuleType) -> None:
        """Import the module from its new path, and register it in `sys.modules` under the old one.

        It replaces the empty `module` there, because an import takes its result from `sys.modules`.
        """
        sys.modules[module.__name__] = import_module(self._current.name)
        package, _, name = module.__name__.rpartition(".")
        if callable(getattr(sys.modules[package], name, None)):
            sys.modules[package].__class__ = _PackageKeepingFunctions

    def get_code(self, _: str) -> CodeType | None:
        """Return the code of the module at its new path, so that `python -m` works with the old one."""
        assert isinstance(self._current.loader, InspectLoader)
        return self._current.loader.get_code(self._current.name)


class _PackageKeepingFunctions(ModuleType):
    """A package whose functions are not overwritten when a submodule of the same name is imported.

    An import normally binds the submodule as an attribute of its package, which would hide the function.
    """

    def __setattr__(self, name: str, value: Any) -> None:
        if not (isinstance(value, ModuleType) and callable(getattr(self, name, None))):
            super().__setattr__(name, value)


def _execute(exec_module: Callable[[ModuleType], None], renamed: dict[str, str], module: ModuleType) -> None:
    exec_module(module)
    module.__dict__["__getattr__"] = partial(_look_up, renamed, module)


def _look_up(renamed: dict[str, str], module: ModuleType, name: str) -> Any:
    if name not in renamed:
        raise AttributeError(f"module {module.__name__!r} has no attribute {name!r}", name=name, obj=module)
    path, _, name = renamed[name].rpartition(":")
    return attrgetter(name)(import_module(path) if path else module)


def install_aliases() -> None:
    """Install an import hook that keeps the old paths of moved modules and renamed members working."""
    if not any(isinstance(finder, _AliasFinder) for finder in sys.meta_path):
        table = Path(__file__).with_suffix(".txt").read_text(encoding="utf-8")
        sys.meta_path.insert(0, _AliasFinder(table))
