"""Gives a worker a copy-on-write view of the files that no worker has created.

What it overwrites goes to a private copy, and what it deletes is only hidden from it. New files and appended
lines are real, so that downloads are shared. Subprocesses and native code, except SQLite, bypass it.
"""

import errno
import os
import secrets
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import safetensors.torch

from backupsync import reasons
from backupsync.launch_config import WorkerLaunch
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.chief.files import hooks
from backupsync_worker.chief.files.saved_files import SAVED_FILES
from backupsync_worker.chief.process import current_job, notice, run_directory, script_frames, script_line
from backupsync_worker.chief.torch_hooks import HOOKS

_LARGEST_COPY_BYTES: Final = 256 << 20
"""The largest shared file that a worker copies when its script opens it for updating, so that the change
stays private. A larger one is opened directly, because `numpy.memmap` opens datasets for updating by
default."""
_CLOCK_TICK_SECONDS: Final = 0.02
"""The seconds by which a file's timestamps may lag behind `time.time()`, allowed for when comparing the
two."""


class _Change(NamedTuple):
    """A file overwrite or deletion by a worker's script, which only that worker sees.

    The real file stays untouched, because it may belong to the chief, the copy of the script that saves the
    results.
    """

    copy: Path | None
    """The path of the worker's private version of the file; None if the worker has deleted the file."""
    modified: int | None
    """The shared file's modification time in nanoseconds when the worker overwrote or deleted it in its own
    view only; None if there was no such file."""
    position: object
    """The worker's (barrier count, training step) at the time of this overwrite or deletion, which only that
    worker sees. Once either has advanced, the change may expire, so that the worker sees the real file
    again."""
    is_scratch: bool = False
    """Whether the worker's private copy of a shared file was written by the dataset or the forward pass, and
    not by the script between steps."""


class FileOverlay:
    """Patches Python's file functions in a worker, so that its script cannot harm the chief's files.

    The chief is the copy of the same script that runs the optimizer and saves. What a worker overwrites goes
    to a private copy, and what it deletes is only hidden from it. A file that no worker has created must
    never be overwritten or deleted for real.

    A process has one, `OVERLAY`, whose `install` is called before the script is imported. From then on, any
    thread that opens, renames or deletes a file goes through it.
    """

    def __init__(self) -> None:
        self.barriers = 0
        """How many `torch.distributed` barriers this worker has passed, plus the subprocesses it has started.
        A worker that has overwritten a shared file reads its private copy. Once this count has risen, it
        reads the real file again if another process has rewritten that."""
        self._step: Callable[[], object] = lambda: None
        self._is_local = False
        self.leave_rank_zero: Callable[[str], None] | None = None
        """A function that restarts the worker as rank 1, given the reason. It is set only while the worker's
        script believes that it is rank 0. The script then repeats the file operations of the real rank 0, the
        chief."""
        self._changes: dict[Path, _Change] = {}
        self._names: set[str] = set()
        """The base names of the paths that the worker has overwritten or deleted in its own view of the files
        only. A path that contains none of them can be read without resolving it first."""
        self._own_trees: set[Path] = set()
        self._created: set[Path] = set()
        """The directories and links that this worker has created, and may therefore change for real. Regular
        files need no list, because a worker marks those that it creates with the sticky bit."""
        self._first_subprocess_at: float | None = None
        """The `time.time()` at which the worker's script first started a subprocess; None before that, and on
        a cluster. Newer files count as that subprocess's, so the worker may change them for real, unless the
        chief (the script's rank 0) has logged writing them."""

    def install(self, launch: WorkerLaunch, step: Callable[[], object]) -> None:
        """Patch the file functions of `os`, `shutil` and others, before the script imports them by name.

        `step` returns the script's current training step.
        """
        self._step = step
        self._is_local = bool(launch.run_directory)
        own_directories = (launch.run_directory, launch.working_directory, _copies())
        self._own_trees = {Path(directory).resolve() for directory in own_directories if directory}
        hooks.intercept_open(self._open)
        hooks.intercept_sqlite(self._connect)
        hooks.intercept(shutil, "rmtree", self._rmtree)
        hooks.intercept(safetensors.torch, "load_file", self._read)
        functions: dict[str, Function] = {
            "stat lstat chmod utime": self._stat,
            "remove unlink rmdir": self._remove,
            "rename replace": self._rename,
            "link symlink": self._link,
            "mkdir": self._mkdir,
            "truncate": self._truncate,
            "listdir": self._listdir,
            "scandir": self._scandir,
        }
        for names, hook in functions.items():
            for name in names.split():
                hooks.intercept(os, name, hook)
        Patch.WORKER_FILES.wrap(os, "system", around(self._start_subprocess))
        Patch.WORKER_FILES.wrap(subprocess.Popen, "__init__", around(self._start_subprocess))

    def path_to_write(self, path: Any) -> Any:
        """Return where a writer that bypasses Python's `open`, such as `torch.save`, must write `path`.

        If the file may belong to the chief, the copy of the script that saves the results, that is a private
        copy for this worker. Otherwise it is `path` itself.
        """
        with suppress(OSError):  # the writer reports it in its own way
            os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666))
        return self._redirect(path)

    def _start_subprocess(self, original: Function, *arguments: Any, **keywords: Any) -> Any:
        if any(script_frames()) and not hooks.is_importing():
            if self.leave_rank_zero and hooks.is_direct() and not HOOKS.in_forward:
                self.leave_rank_zero("starts a subprocess")  # which could delete what the chief has written
            # The command is the only argument of os.system, and follows `self` in Popen.__init__.
            command = keywords.get("args") or arguments[:2][-1:]
            hooks.unintercepted(self._expose_copies, str(command))
            self.barriers += 1
            if self._is_local and os.access(SAVED_FILES.root, os.W_OK):  # else it may lack the chief's log
                self._first_subprocess_at = self._first_subprocess_at or time.time() - _CLOCK_TICK_SECONDS
        return original(*arguments, **keywords)

    def _expose_copies(self, command: str) -> None:
        """Before a worker starts a subprocess, really write the files that its dataset or forward pass wrote.

        Writes to shared files have so far gone to the worker's private copies, which a subprocess cannot see.
        This also warns that `command` may read another process's file.
        """
        for path, change in list(self._changes.items()):
            if change.is_scratch and change.copy and change.copy.is_file():
                shutil.copyfile(change.copy, path)
                self._drop(path)
            if change.is_scratch or (change.copy and path.suffix and path.name in command):
                fact = f"{script_line()}: a worker's subprocess may read what another process wrote to {path}"
                notice(reasons.SUBPROCESS_SEES_OTHER_FILE, fact, "create the file with tempfile instead")

    def _read(self, original: Function, path: Any, *arguments: Any, **keywords: Any) -> Any:
        return original(self._redirect(path, keywords.get("dir_fd")), *arguments, **keywords)

    def _stat(self, original: Function, path: Any, *arguments: Any, **keywords: Any) -> Any:
        if self._may_be_changed(path) and self._is_hidden(hooks.absolute(path, keywords.get("dir_fd"))):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), os.fspath(path))
        return self._read(original, path, *arguments, **keywords)

    def _listdir(self, original: Function, path: Any) -> list[Any]:
        return [name for name in self._read(original, path) if self._is_listed(path, name)]

    def _scandir(self, original: Function, path: Any) -> Any:
        entries = self._read(original, path)
        if not self._changes:
            return entries
        with entries:
            return _Entries([entry for entry in entries if self._is_listed(path, entry.name)])

    def _open(
        self, original: Function, path: Any, flags: int, mode: int = 0o777, *, dir_fd: int | None = None
    ) -> Any:
        path = self._redirect(path, dir_fd)
        if not hooks.writes(flags):
            return original(path, flags, mode, dir_fd=dir_fd)
        target = hooks.absolute(path, dir_fd)
        if self._is_exempt(target):
            return original(path, flags, mode, dir_fd=dir_fd)
        if self._is_hidden(target) and flags & os.O_CREAT and os.path.lexists(target):
            return original(self._new_copy(target), flags, mode)
        if flags & os.O_CREAT:
            with suppress(FileExistsError):
                descriptor = original(path, flags | os.O_EXCL, mode | hooks.WORKER_BIT, dir_fd=dir_fd)
                self._changes.pop(target, None)
                return descriptor
        real = target.resolve()
        is_chiefs = real.is_file() and not flags & os.O_EXCL and self._is_protected(real)
        if not is_chiefs:
            return original(path, flags, mode, dir_fd=dir_fd)
        repeats_chief = self.leave_rank_zero and not HOOKS.in_forward
        only_appends = flags & os.O_APPEND and flags & os.O_WRONLY
        if repeats_chief and only_appends and real in SAVED_FILES:
            # The chief appends the same lines, so these go to a file that is never read.
            return original(self._new_copy(_copies() / "appended"), flags | os.O_CREAT, mode)
        stays_shared = flags & os.O_APPEND or real.stat().st_size > _LARGEST_COPY_BYTES
        if stays_shared and not flags & os.O_TRUNC:
            return original(path, flags, mode, dir_fd=dir_fd)
        copy = self._new_copy(target)
        if not flags & os.O_TRUNC:
            shutil.copyfile(real, copy)
        return original(copy, flags | os.O_CREAT, mode)

    def _connect(self, connect: Function, path: str, may_create: bool) -> Any:
        """Open an SQLite database on a worker, and mark it as the worker's own file if it is new.

        Returns the connection that `connect(path)` opens. `may_create` is False if the caller's mode requires
        an existing database. An existing one stays shared with the other processes, because SQLite locks it.
        """
        if may_create:
            with suppress(OSError):  # with O_EXCL, because closing an open database would release its locks
                os.close(self._open(os.open, path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))
        return connect(self._redirect(path))

    def _truncate(self, original: Function, path: Any, length: int) -> None:
        target = hooks.absolute(self._redirect(path))
        if self._is_protected(target.resolve()):
            target = Path(shutil.copyfile(target if length else os.devnull, self._new_copy(target)))
        original(target, length)

    def _mkdir(self, original: Function, path: Any, mode: int = 0o777, *, dir_fd: int | None = None) -> None:
        path = self._redirect(path, dir_fd)
        target = hooks.absolute(path, dir_fd)
        try:
            self._create(target, lambda: original(path, mode, dir_fd=dir_fd))
        except FileExistsError:  # the chief fails if the directory is not from this job
            if not (target.is_dir() and hooks.is_unguarded()):
                raise
        if hooks.is_temporary():
            self._own_trees.add(target)

    def _link(self, original: Function, src: Any, dst: Any, *arguments: Any, **keywords: Any) -> None:
        target = hooks.absolute(dst, keywords.get("dir_fd", keywords.get("dst_dir_fd")))
        self._create(target, lambda: original(src, dst, *arguments, **keywords))

    def _create(self, target: Path, create: Callable[[], None]) -> None:
        try:
            create()
            self._created.add(target)
        except FileExistsError:
            if target not in self._changes or self._changes[target].copy is not None:
                raise
        self._changes.pop(target, None)

    def _remove(self, original: Function, path: Any, *, dir_fd: int | None = None) -> None:
        target = hooks.absolute(path, dir_fd)
        actual = Path(self._redirect(target))
        is_directory = actual.is_dir() and not actual.is_symlink()
        is_wrong_function = is_directory != (original.__name__ == "rmdir")
        would_fail = is_wrong_function or (is_directory and self._listdir(os.listdir, actual))
        if not would_fail and self._is_protected(actual):
            self._record_change(target, None)
            return
        original(actual)
        self._created.discard(target)
        if actual != target:
            self._record_change(target, None)

    def _rmtree(self, original: Function, path: Any, *arguments: Any, **keywords: Any) -> None:
        target = hooks.absolute(path, keywords.get("dir_fd"))
        if self._is_exempt(target) or target.is_symlink() or target.is_file():
            original(path, *arguments, **keywords)
            self._own_trees.discard(target)
            self._created.discard(target)
            return
        # The chief's own directories may also hold the results of its subprocesses.
        since = self._first_subprocess_at
        self._first_subprocess_at = None if target in SAVED_FILES else since
        try:
            self._remove_tree(target)
        finally:
            self._first_subprocess_at = since

    def _remove_tree(self, target: Path) -> None:
        for directory, directories, files in os.walk(target, topdown=False):
            for name in (*files, *directories):
                with suppress(OSError):  # such as a directory, or a file that the chief has just deleted
                    self._remove(os.unlink, Path(directory, name))
            with suppress(OSError):
                self._remove(os.rmdir, directory)
        self._record_change(target, None)

    def _rename(self, original: Function, src: Any, dst: Any, **keywords: Any) -> None:
        named_source = hooks.absolute(src, keywords.get("src_dir_fd"))
        source = Path(self._redirect(named_source))
        target = hooks.absolute(dst, keywords.get("dst_dir_fd"))
        if named_source == target or not os.path.lexists(source):
            original(src, dst, **keywords)
            return
        # A directory that the chief has not written to may come from the worker's own subprocess.
        keeps_source = self._is_protected(source)
        if keeps_source and self._is_local and source.is_dir():
            keeps_source = source in SAVED_FILES
        if keeps_source and source.is_dir():
            self._record_change(target, source)
            for path in source.rglob("*"):
                self._record_change(path, None)
        else:
            self._move(source, target, shutil.copyfile if keeps_source else original)
        if keeps_source or source != named_source:
            self._record_change(named_source, None)

    def _move(self, source: Path, target: Path, move: Function) -> None:
        if self._is_protected(target):
            target = self._new_copy(target)
        else:
            self._changes.pop(target, None)
        if move is not shutil.copyfile and any(path.is_relative_to(_copies()) for path in (source, target)):
            move = shutil.move  # the copies may be on another file system
        move(source, target)

    def _is_exempt(self, path: Path) -> bool:
        real = path.resolve()
        return not self._own_trees.isdisjoint((real, *real.parents)) or hooks.is_shared(path)

    def _is_protected(self, path: Path) -> bool:
        """Return whether a path exists and may be the chief's, so that no worker may change it.

        The chief is the copy of the script that runs the optimizer and saves.
        """
        try:
            status = path.lstat()
            if hooks.is_workers(status) or self._is_exempt(path):
                return False
        except OSError:
            return False
        since = self._first_subprocess_at
        is_new = since is not None and status.st_ctime >= since and not path.is_symlink()
        if is_new or path in self._created or (str(path.parent) == tempfile.tempdir and not path.is_dir()):
            return path in SAVED_FILES
        return True

    def _new_copy(self, path: Path) -> Path:
        _copies().mkdir(exist_ok=True)
        copy = _copies() / f"{secrets.token_hex(8)}{path.suffix}"
        self._record_change(path, copy)
        return copy

    def _record_change(self, path: Path, copy: Path | None) -> None:
        self._drop(path)
        is_scratch = bool(copy) and HOOKS.in_forward
        self._changes[path] = _Change(copy, _modified(path), self._position(), is_scratch)
        self._names.add(path.name)

    def _drop(self, path: Path) -> None:
        change = self._changes.pop(path, None)
        if change and change.copy and change.copy.parent == _copies():
            with suppress(OSError):
                change.copy.unlink()

    def _position(self) -> object:
        return self.barriers, self._step()

    def _may_be_changed(self, path: Any) -> bool:
        return bool(self._changes) and not self._names.isdisjoint(os.fsdecode(path).split("/"))

    def _redirect(self, path: Any, dir_fd: int | None = None) -> Any:
        """Return the path of the worker's private copy of a file if it has one, and else `path` itself.

        `dir_fd` is as in `os.open`. A copy is discarded if the real file has changed and the worker has since
        passed a step or a barrier.
        """
        if not self._may_be_changed(path):
            return path
        target = hooks.absolute(path, dir_fd)
        for changed in (target, *target.parents):
            change = self._changes.get(changed)
            if change and change.copy and os.path.lexists(change.copy):
                if change.position == self._position() or change.modified == _modified(changed):
                    return str(change.copy / target.relative_to(changed))
                self._drop(changed)
        return path

    def _is_hidden(self, path: Path) -> bool:
        """Return whether a path must look deleted to this worker, whose deletion left the real file in place.

        That lasts until the worker's next step or barrier, or until the real file changes.
        """
        change = self._changes.get(path)
        if change is None:
            return False
        is_current = (change.modified, change.position) == (_modified(path), self._position())
        return change.copy is None and is_current

    def _is_listed(self, directory: Any, name: Any) -> bool:
        return name not in self._names or not self._is_hidden(hooks.absolute(Path(directory, name)))


class _Entries(Iterator[os.DirEntry[Any]]):
    """Stands in for the result of `os.scandir` on a worker, without the files that look deleted to it."""

    def __init__(self, entries: list[os.DirEntry[Any]]) -> None:
        self._entries = iter(entries)

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)

    def __enter__(self) -> Self:
        return self

    def close(self, *_: object) -> None:
        """End the iteration over the directory's entries, like `close()` on the result of `os.scandir`."""
        self._entries = iter(())

    __exit__ = close


def _copies() -> Path:
    """Return the directory for the private copies that a worker writes in place of shared files."""
    job = current_job()
    working_directory = None if job is None else job.launch.working_directory
    return Path(working_directory or run_directory(), ".backupsync-copies")


def _modified(path: Path) -> int | None:
    try:
        return path.lstat().st_mtime_ns
    except OSError:
        return None


OVERLAY: Final = FileOverlay()
