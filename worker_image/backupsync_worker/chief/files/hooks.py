"""Intercepts Python's file operations, and tells the workers' files from the chief's.

A worker creates its files with the sticky bit, which Linux ignores on a regular file. Unlike an entry in a
list, the bit is set atomically, and every machine that shares the volume sees it.
"""

import builtins
import bz2
import glob
import io
import os
import re
import stat
import sys
import tarfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, Final
from urllib.parse import quote, unquote, urlsplit

from backupsync_lightning_hook.import_callbacks import after_import

from backupsync.runtime.patches import Function, Patch
from backupsync_worker.chief.process import script_frames
from backupsync_worker.chief.script_source import catches_errors

WORKER_BIT: Final = stat.S_ISVTX

_CACHING_MODULES: Final = (
    *("filelock.", "huggingface_hub.file_download.", "datasets.", "evaluate.", "torchvision.datasets."),
    *("transformers.dynamic_module_utils.", "torch.hub.", "torch.utils.cpp_extension.", "torch._inductor."),
    *("torch._dynamo.convert_frame.", "triton.", "numba.", "multiprocessing.util."),
    *("backupsync_worker.telemetry.", "backupsync.runtime.termination_message."),
)
"""Modules that coordinate their own files between processes, and often read them from native code."""
_SHARED_PATH: Final = re.compile(r"^/(dev(?!/shm/)|proc|sys)/|/__pycache__\b|[/._-]lock(file)?$")
_PATH_ARGUMENTS: Final = ("path", "src", "filename", "database")
_OPENER_INDEX: Final = 7
"""The position of `opener` among the arguments of the built-in `open`."""


class _Thread(threading.local):
    """The state of one thread."""

    in_hook = False


_thread: Final = _Thread()


class _Unbound(staticmethod):  # type: ignore[type-arg]
    """A function that, like a built-in one, gets no `self` when a class has it as an attribute."""

    __wrapped__: Any = None  # that of staticmethod is read-only

    def __reduce__(self) -> str:
        return self.__name__


def unintercepted(function: Function, /, *arguments: Any, **keywords: Any) -> Any:
    """Call a function that sees the real files."""
    try:
        _thread.in_hook = True
        return function(*arguments, **keywords)
    finally:
        _thread.in_hook = False


def intercept(owner: ModuleType, name: str, hook: Function) -> None:
    """Call `hook(original, path, ...)` instead of a function. Within a hook, nothing is intercepted."""
    original = getattr(owner, name)

    @_Unbound
    def intercepted(*arguments: Any, **keywords: Any) -> Any:
        arguments = arguments or tuple(keywords.pop(key) for key in _PATH_ARGUMENTS if key in keywords)
        if _thread.in_hook or not arguments or not is_path(arguments[0]):
            return original(*arguments, **keywords)
        return unintercepted(hook, original, *arguments, **keywords)

    Patch.WORKER_FILES.wrap(owner, name, lambda _: intercepted)
    intercepted.__module__ = owner.__name__  # where pickle looks for it
    for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if original in functions:
            functions.add(intercepted)
    globber = getattr(glob, "_StringGlobber", None)  # since Python 3.13, `Path.glob` keeps its own references
    if getattr(globber, name, None) is original:
        Patch.WORKER_FILES.replace(globber, name, intercepted)


def intercept_open(hook: Function) -> None:
    """Intercept `os.open`, and make the built-in `open` use it."""
    original: Function = builtins.open

    @_Unbound
    def open_file(*arguments: Any, **keywords: Any) -> Any:
        has_opener = len(arguments) > _OPENER_INDEX or keywords.get("opener") is not None
        if not has_opener:
            keywords["opener"] = lambda path, flags: os.open(path, flags, 0o666)
        return original(*arguments, **keywords)

    intercept(os, "open", hook)
    Patch.WORKER_FILES.wrap(builtins, "open", lambda _: open_file)
    open_file.__module__ = "io"
    for module, name in ((io, "open"), (tarfile, "bltn_open"), (bz2, "_builtin_open")):
        Patch.WORKER_FILES.replace(module, name, open_file)


def intercept_sqlite(hook: Callable[[Function, str, bool], Any]) -> None:
    """Call `hook(connect, path, may_create)` for a database in a file, which SQLite opens natively."""

    def connect(original: Function, database: Any, *arguments: Any, **keywords: Any) -> Any:
        path = os.fsdecode(database)
        query = ""
        is_uri = path.startswith("file:")
        if is_uri:
            uri = urlsplit(path)
            path = unquote(uri.path)
            query = uri.query

        def connect_to(file: str) -> Any:
            name = f"file:{quote(file)}?{query}" if is_uri else file
            return original(database if file == path else name, *arguments, **keywords)

        if path in ("", ":memory:") or re.search("mode=memory|vfs=memdb", query):
            return connect_to(path)
        return hook(connect_to, path, not re.search(r"mode=r[ow]\b", query))

    def patch(sqlite3: ModuleType) -> None:
        intercept(sqlite3, "connect", connect)
        Patch.WORKER_FILES.replace(sqlite3.dbapi2, "connect", sqlite3.connect)

    after_import("sqlite3", patch)


def save_target(arguments: tuple[Any, ...], keywords: dict[str, Any]) -> Any:
    """Return the file among the arguments of `torch.save` or safetensors' `save_file`."""
    return arguments[1] if len(arguments) > 1 else keywords.get("f", keywords.get("filename"))


def is_path(value: Any) -> bool:
    """Return whether a value names a file, unlike a descriptor or a file object."""
    return isinstance(value, str | bytes | os.PathLike)


def writes(flags: int) -> bool:
    """Return whether `os.open` may change a named file with these flags."""
    return bool(flags & (os.O_WRONLY | os.O_RDWR | os.O_TRUNC | os.O_CREAT)) and not flags & os.O_DIRECTORY


def absolute(path: Any, dir_fd: int | None = None) -> Path:
    """Return a path whose directories are not symbolic links."""
    full_path = Path("" if dir_fd is None else f"/proc/self/fd/{dir_fd}", os.fsdecode(path))
    return full_path.resolve() if full_path.name == ".." else full_path.parent.resolve() / full_path.name


def is_workers(status: os.stat_result) -> bool:
    """Return whether a worker has created a file, and the chief has not written to it."""
    return stat.S_ISREG(status.st_mode) and bool(status.st_mode & WORKER_BIT)


def is_shared(path: Path) -> bool:
    """Return whether the current operation is on a device, a lock or a library's cache."""
    if _SHARED_PATH.search(str(path)):
        return True
    callers = list(_library_callers())
    is_cache = any(name.startswith(_CACHING_MODULES) for name in callers)
    return is_cache and not any("save_to_disk" in name for name in callers)


def is_temporary() -> bool:
    """Return whether `tempfile` has called the current operation."""
    return any(name.startswith("tempfile.") for name in _library_callers())


def is_importing() -> bool:
    """Return whether the current operation is part of importing a library."""
    return any(name.endswith(".<module>") for name in _library_callers())


def is_unguarded() -> bool:
    """Return whether the script itself has called the current operation, and would fail with its error."""
    frames = list(script_frames())
    return bool(frames) and is_direct() and not any(map(catches_errors, frames))


def is_direct() -> bool:
    """Return whether the script itself has called the current operation, and not a library."""
    standard = ("os.", "pathlib.", "subprocess.", "backupsync.runtime.patches.", f"{__package__}.")
    return all(name.startswith(standard) for name in _library_callers())


def _library_callers() -> Iterator[str]:
    """Yield the names of the functions between the script's code and this call."""
    script = next(script_frames(), None)
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame is not script:
        yield f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        frame = frame.f_back
