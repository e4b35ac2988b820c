"""Records what the chief writes, and keeps a restarted chief from deleting the job's checkpoints."""

import logging
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.chief.files import hooks
from backupsync_worker.chief.files.saved_files import SAVED_FILES
from backupsync_worker.chief.process import must_resume, script_line
from backupsync_worker.chief.start import current_training

_log = logging.getLogger(__name__)


class ChiefFiles:
    """Patches Python's file functions to log which paths the chief writes.

    The chief is the copy of the user's script that runs the optimizer and saves. Workers run the same script,
    so a path is logged before it is written, or a worker might take the file for its own. The hooks also keep
    a restarted chief from deleting the job's checkpoints.
    """

    def __init__(self) -> None:
        self._cleared: set[Path] = set()
        """Directories that the script has called `rmtree` on before its first step. They may still exist,
        because they hold checkpoints or a worker has created them again, so `mkdir` must not fail on them."""
        self._seen: set[tuple[Any, bool]] = set()
        """The paths that the script has opened for writing and that are already in the log of its output
        files, each with whether that was after its first training step."""

    def install(self) -> None:
        """Patch `open`, `mkdir`, `torch.save` and the like, to log the paths that the script writes.

        Call this before the script imports them by name.
        """
        hooks.intercept_open(self._open)
        hooks.intercept_sqlite(_connect)
        hooks.intercept(os, "mkdir", self._mkdir)
        hooks.intercept(os, "chmod", _chmod)
        hooks.intercept(shutil, "rmtree", self._rmtree)
        for name in ("rename", "replace"):
            hooks.intercept(os, name, _rename)
        Patch.WORKER_FILES.wrap(torch, "save", around(_save))
        Patch.WORKER_FILES.wrap(safetensors.torch, "save_file", around(_save))

    def _open(self, original: Function, path: Any, flags: int, *mode: int, **keywords: Any) -> int:
        if hooks.writes(flags) and (os.fspath(path), _has_stepped()) not in self._seen:
            _record(hooks.absolute(path, keywords.get("dir_fd")))
        descriptor: int = original(path, flags, *mode, **keywords)
        if not hooks.writes(flags):
            return descriptor
        from_worker = hooks.is_workers(os.fstat(descriptor))
        key = (os.fspath(path), _has_stepped())
        if key in self._seen and not from_worker:
            return descriptor
        target = hooks.absolute(path, keywords.get("dir_fd"))
        if not _record(target):
            return descriptor
        self._seen.add(key)
        if from_worker and flags & os.O_TRUNC and flags & os.O_CREAT:
            with suppress(OSError):  # the worker may still have the file open, so start a new one
                new_path = target.resolve().with_name(f".backupsync-{os.getpid()}-{descriptor}")
                replacement = original(new_path, flags, *mode)
                new_path.replace(target.resolve())
                os.close(descriptor)
                descriptor = replacement
        _clear_worker_bit(target)
        return descriptor

    def _mkdir(self, original: Function, path: Any, *mode: int, **keywords: Any) -> None:
        target = hooks.absolute(path, keywords.get("dir_fd"))
        if not (_has_stepped() and target.exists()):
            _record(target)
        try:
            original(path, *mode, **keywords)
        except FileExistsError:
            if target not in self._cleared and not _may_be_from_worker(target):
                raise
        self._cleared.discard(target)

    def _rmtree(self, original: Function, path: Any, *arguments: Any, **keywords: Any) -> None:
        if not _has_stepped():
            target = hooks.absolute(path, keywords.get("dir_fd"))
            self._cleared.add(target)  # a worker may be the first to create it again
            if must_resume() and _is_output_directory(target):
                self._cleared.update(Path(directory) for directory, _, _ in os.walk(target))
                _log.warning(
                    "%s: %s is not deleted, because it has this job's checkpoints", script_line(), path
                )
                return
        original(path, *arguments, **keywords)


def _may_be_from_worker(directory: Path) -> bool:
    """Return whether `mkdir` should not fail on an existing directory, as a worker may have created it.

    Workers run the same script as this process, and may get there first. The result is True only before the
    first training step, if all files in the directory are workers', and the script would not catch the error.
    """
    if _has_stepped() or not directory.is_dir() or not hooks.is_unguarded():
        return False
    with suppress(OSError):
        return all(path.is_dir() or hooks.is_workers(path.lstat()) for path in directory.rglob("*"))
    return False


def _is_output_directory(directory: Path) -> bool:
    """Return whether a directory holds the job's checkpoints, so that a restarted script must not delete it.

    The directory of just one of several checkpoints does not count, since that one may be old or incomplete.
    """
    are_inside = [path.is_relative_to(directory) for path in SAVED_FILES.checkpoints()]
    return any(are_inside) and (all(are_inside) or str(directory) not in SAVED_FILES.read("saved"))


def _rename(original: Function, src: Any, dst: Any, **keywords: Any) -> None:
    target = hooks.absolute(dst, keywords.get("dst_dir_fd"))
    is_result = _record(target)
    original(src, dst, **keywords)
    if is_result:
        _clear_worker_bit(target)
        if _has_stepped():
            for path in target.glob("*"):
                _record(path)


def _chmod(original: Function, path: Any, *mode: int, **keywords: Any) -> None:
    """Run `os.chmod`, and then clear the sticky bit, with which BackupSync marks files that workers wrote.

    This runs in the process that saves the script's results. `shutil.copy` would otherwise pass that bit on
    from a worker's file to this process's copy.
    """
    original(path, *mode, **keywords)
    _clear_worker_bit(hooks.absolute(path, keywords.get("dir_fd")))


def _connect(connect: Function, path: str, _may_create: bool) -> Any:
    connection = connect(path)
    _clear_worker_bit(hooks.absolute(path))
    return connection


def _save(save: Function, *arguments: Any, **keywords: Any) -> Any:
    file = hooks.save_target(arguments, keywords)
    is_result = hooks.is_path(file) and _record(hooks.absolute(file))
    result = save(*arguments, **keywords)
    if is_result:
        _clear_worker_bit(hooks.absolute(file))
    return result


def _record(path: Path) -> bool:
    """Add a path to the log of the script's output files, and return whether it belongs there.

    Devices, locks, caches and temporary files are left out, because they are not results of the script.
    """
    if hooks.is_shared(path) or hooks.is_temporary():
        return False
    SAVED_FILES.add("saved" if _has_stepped() else "prepared", str(path))
    return True


def _clear_worker_bit(path: Path) -> None:
    """Clear a file's sticky bit, with which BackupSync marks the files that workers have written.

    It is for a file written by the chief, the copy of the script whose results are kept.
    """
    with suppress(OSError):
        status = path.stat()
        if hooks.is_workers(status):
            path.chmod(status.st_mode & ~hooks.WORKER_BIT)


def _has_stepped() -> bool:
    training = current_training()
    return training is not None and training.stepped
