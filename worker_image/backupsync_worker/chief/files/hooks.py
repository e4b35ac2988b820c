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

from backupsync_startup.import_callbacks import after_import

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
"""The libraries whose writes on a worker go to the path that they name, and are not redirected to a private
copy of the file. They coordinate their own caches between processes, and often read them from native code."""
_SHARED_PATH: Final = re.compile(r"^/(dev(?!/shm/)|proc|sys)/|/__pycache__\b|[/._-]lock(file)?$")
_PATH_ARGUMENTS: Final = ("path", "src", "filename", "database")
_OPENER_INDEX: Final = 7
"""The position of `opener` among the positional arguments of the built-in `open`, counted from 0."""


class _Thread(threading.local):
    """Thread-local flag that says whether a file hook is running, whose own file operations pass through."""

    in_hook = False


_thread: Final = _Thread()


class _Unbound(staticmethod):  # type: ignore[type-arg]
    """A function that, like a built-in one, gets no `self` when a class has it as an attribute."""

    __wrapped__: Any = None  # that of staticmethod is read-only

    def __reduce__(self) -> str:
        return self.__name__


def unintercepted(function: Function, /, *arguments: Any, **keywords: Any) -> Any:
    """Call `function` and return its result, without intercepting its file operations in this thread."""
    try:
        _thread.in_hook = True
        return function(*arguments, **keywords)
    finally:
        _thread.in_hook = False


def intercept(owner: ModuleType, name: str, hook: Function) -> None:
    """Patch the file function `owner.name`, so that calls with a path go to `hook(original, path, ...)`.

    File operations within a hook are not intercepted.
    """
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
    """Patch `os.open` to call `hook(original, path, ...)`, and make the built-in `open` go through it."""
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
    """Patch `sqlite3.connect` to call `hook(connect, path, may_create)` for a database in a file.

    `connect(path)` opens a database with the caller's other arguments. `may_create` is False for a URI with
    `mode=ro` or `mode=rw`. SQLite opens files in native code, which the hook on `open` does not see.
    """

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
    """Return the path or file object that a call of `torch.save` or safetensors' `save_file` writes to."""
    return arguments[1] if len(arguments) > 1 else keywords.get("f", keywords.get("filename"))


def is_path(value: Any) -> bool:
    """Return whether `value` is a file's path, and not a descriptor or a file object."""
    return isinstance(value, str | bytes | os.PathLike)


def writes(flags: int) -> bool:
    """Return whether `os.open` with these flags may create or change the file at its path."""
    return bool(flags & (os.O_WRONLY | os.O_RDWR | os.O_TRUNC | os.O_CREAT)) and not flags & os.O_DIRECTORY


def absolute(path: Any, dir_fd: int | None = None) -> Path:
    """Return the absolute path, with symbolic links resolved in all but its last component.

    A relative `path` starts at the directory with the descriptor `dir_fd`, or else at the working directory.
    """
    full_path = Path("" if dir_fd is None else f"/proc/self/fd/{dir_fd}", os.fsdecode(path))
    return full_path.resolve() if full_path.name == ".." else full_path.parent.resolve() / full_path.name


def is_workers(status: os.stat_result) -> bool:
    """Return whether a file belongs to a worker, as the sticky bit in its `os.stat` result shows.

    That is so if the script has created it on a worker, and the chief, the copy of the script that runs the
    optimizer, has not written to it.
    """
    return stat.S_ISREG(status.st_mode) and bool(status.st_mode & WORKER_BIT)


def is_shared(path: Path) -> bool:
    """Return whether the file operation in progress is on a device, a lock file or a library's cache.

    All of a job's processes use those directly, so a worker's writes are not redirected to a private copy.
    """
    if _SHARED_PATH.search(str(path)):
        return True
    callers = list(_library_callers())
    is_cache = any(name.startswith(_CACHING_MODULES) for name in callers)
    return is_cache and not any("save_to_disk" in name for name in callers)


def is_temporary() -> bool:
    """Return whether the intercepted file operation in progress was called by `tempfile`."""
    return any(name.startswith("tempfile.") for name in _library_callers())


def is_importing() -> bool:
    """Return whether the intercepted file operation in progress is part of importing a library."""
    return any(name.endswith(".<module>") for name in _library_callers())


def is_unguarded() -> bool:
    """Return whether the user's script made the intercepted file operation itself, outside any `try`.

    An error of the operation would then end the script.
    """
    frames = list(script_frames())
    return bool(frames) and is_direct() and not any(map(catches_errors, frames))


def is_direct() -> bool:
    """Return whether the user's script made the intercepted operation itself, and not through a library."""
    standard = ("os.", "pathlib.", "subprocess.", "backupsync.runtime.patches.", f"{__package__}.")
    return all(name.startswith(standard) for name in _library_callers())


def _library_callers() -> Iterator[str]:
    """Yield `module.function` for each stack frame between this call and the user's own code."""
    script = next(script_frames(), None)
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame is not script:
        yield f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        frame = frame.f_back
