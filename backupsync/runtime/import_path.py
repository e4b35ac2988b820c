"""Locates the program's directory and puts it on `sys.path`, without shadowing BackupSync's imports.

`python train.py` searches the script's directory before the standard library, and a program must see the same
here. BackupSync's own imports, however, must never find such a file.
"""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.machinery import PathFinder
from pathlib import Path
from types import ModuleType
from typing import Final

from backupsync.errors import BackupSyncError
from backupsync.runtime.file_status import is_symlink

_SHADOWABLE: Final = frozenset(
    {"decimal", "faulthandler", "fractions", "html", "mimetypes", "resource", "secrets"}
    | {"socketserver", "statistics", "wsgiref", "zoneinfo"}
)
"""Standard modules that BackupSync loads but torch does not, so a plain PyTorch program may shadow them."""
_program_directories: Final[set[str]] = set()


def standard_library_first() -> None:
    """Prevent files in the working directory or on PYTHONPATH from shadowing the standard library."""
    library = str(Path(os.__file__).parent)
    sys.path.sort(key=lambda place: place not in (library, f"{library}/lib-dynload"))


def resolve_links(path: Path | str) -> Path:
    """Resolve a path's links, except those that the kubelet maintains in the volume of a ConfigMap.

    They lead to a directory such as `..2026_01_31_12_00_00.123`, which the next edit deletes.
    """
    resolved = Path(path).resolve()
    for folder in (resolved, *resolved.parents):
        if folder.name.startswith("..") and is_symlink(folder.parent / "..data"):
            return folder.parent / resolved.relative_to(folder)
    return resolved


def prepend_import_path(directory: Path | str) -> None:
    """Put `directory` first on `sys.path`, so that imports resolve as they do for a script in it.

    BackupSync must be fully imported before. A standard module that only BackupSync has loaded is dropped
    from `sys.modules` if the directory or PYTHONPATH has one of its name. Those that torch needs stay loaded:
    shadowing them would also break plain PyTorch.
    """
    program = str(resolve_links(directory))
    python_path = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    given = [str(Path(place).absolute()) for place in python_path if place]
    rest = [place for place in sys.path if place != program]
    rest.sort(key=lambda place: place not in given)
    sys.path[:] = [program, *rest]
    _program_directories.add(program)
    forget_shadowed_modules([program, *given])


def forget_shadowed_modules(directories: list[str]) -> None:
    """Drop each standard module that only BackupSync has loaded, if the directories have one of its name."""
    for name in _SHADOWABLE & sys.modules.keys():
        if _is_found_in(name, directories):
            del sys.modules[name]


@contextmanager
def hide_program_directories() -> Iterator[None]:
    """Take the program's directories off `sys.path`, so that a new interpreter's imports are not shadowed."""
    original = sys.path[:]
    sys.path[:] = [place for place in original if place not in _program_directories]
    standard_library_first()
    try:
        yield
    finally:
        sys.path[:] = original


@contextmanager
def hide_main_module() -> Iterator[None]:
    """Keep multiprocessing from importing `__main__` in a new process, which would run the script again."""
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        yield
    finally:
        sys.modules["__main__"] = main


def module_name_conflict(name: str, directory: Path | str) -> str:
    """Return an error if module `name` in `directory` is shadowed by one already loaded; else ""."""
    top = name.partition(".")[0]
    place = str(Path(directory).resolve())
    if top not in sys.modules or not _is_found_in(top, [place]):
        return ""
    loaded = getattr(sys.modules[top], "__file__", None)
    # The module may be a symlink, or have been found through another path to the directory.
    if loaded:
        paths = (Path(loaded).absolute(), Path(loaded).resolve())
        if any(path.is_relative_to(place) for path in paths):
            return ""
    return f"{top} is also the name of a standard or installed Python module: rename your module"


def _is_found_in(name: str, places: list[str]) -> bool:
    """Whether a module is in these directories. Namespace packages never shadow, so they do not count."""
    spec = PathFinder.find_spec(name, places)
    return spec is not None and spec.origin is not None


def program_directory_of(manifest: Path) -> Path:
    """Return the manifest's directory or, for a manifest from a pipe, the working directory."""
    folder = manifest.parent.absolute()
    return Path.cwd() if folder.parts[1:2] in (("dev",), ("proc",)) else folder


def require_utf8_paths(*places: Path) -> None:
    """Raise BackupSyncError for a path that is not valid UTF-8, since paths are stored in JSON."""
    for place in places:
        try:
            str(place.absolute()).encode()
        except UnicodeEncodeError:
            raise BackupSyncError(
                f"{str(place.absolute())!r}: this path is not valid UTF-8: rename the directory"
            ) from None
