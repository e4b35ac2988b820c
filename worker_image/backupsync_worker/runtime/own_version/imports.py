"""Imports the job's own version of a module that was edited or deleted, under the module's usual path.

Only the program's directories get another finder, and a module that is unchanged loads as always.
"""

import pkgutil
import sys
from collections.abc import Callable
from importlib.machinery import FileFinder, ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from types import ModuleType
from typing import NoReturn

OwnSource = Callable[[Path], bytes | None]
"""Returns the job's version of a source file if the file differs from it now, and else None."""


def import_own_versions(directory: str, own_source: OwnSource) -> None:
    """Make imports from `directory`, an entry of `sys.path` or of a package's path, use `own_source`."""
    usual = pkgutil.get_importer(directory)
    if usual is None or type(usual) is FileFinder:  # there is none for a deleted package
        sys.path_importer_cache[directory] = _ModuleFinder(directory, usual, own_source)


def run_own_script(script: Path, source: bytes) -> None:
    """Make `runpy.run_path`, with which multiprocessing loads the `script` in a child, run `source`."""
    sys.path_importer_cache[str(script)] = _ScriptFinder(script, source)


class _SourceLoader(SourceFileLoader):
    """Loads `source` as if it were the file at `path`, and neither reads nor writes cached bytecode."""

    def __init__(self, name: str, path: Path, source: bytes) -> None:
        super().__init__(name, str(path))
        self._source = source

    def get_data(self, path: str) -> bytes:
        return self._source if path == self.path else super().get_data(path)

    def path_stats(self, path: str) -> NoReturn:
        raise OSError(f"{path} is not the source of this module")


def _spec_of(name: str, file: Path, source: bytes) -> ModuleSpec | None:
    return spec_from_file_location(name, file, loader=_SourceLoader(name, file, source))


class _ModuleFinder(FileFinder):
    """Finds a directory's modules. It is a FileFinder, because `pkgutil` lists only the modules of those."""

    def __init__(self, directory: str, usual: FileFinder | None, own_source: OwnSource) -> None:
        super().__init__(directory)
        self._usual = usual or FileFinder(directory)
        self._own_source = own_source

    def invalidate_caches(self) -> None:
        self._usual.invalidate_caches()

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        spec = self._find_changed(fullname) or self._usual.find_spec(fullname, target)
        if spec is not None:
            for directory in spec.submodule_search_locations or ():
                import_own_versions(directory, self._own_source)
        return spec

    def _find_changed(self, fullname: str) -> ModuleSpec | None:
        name = fullname.rpartition(".")[2]
        for file in (Path(self.path, name, "__init__.py"), Path(self.path, f"{name}.py")):
            if (source := self._own_source(file)) is not None:
                return _spec_of(fullname, file, source)
        return None


class _ScriptFinder:
    def __init__(self, script: Path, source: bytes) -> None:
        self._spec = _spec_of("__main__", script, source)

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:  # noqa: ARG002
        return self._spec if fullname == "__main__" else None
