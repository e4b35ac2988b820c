"""Skips what a worker saves during training, and explains a file that it misses."""

import builtins
import io
import os
import shutil
import sys
import tempfile
from pathlib import Path
from types import FrameType
from typing import Any, Final

import safetensors.torch
import torch

from backupsync import reasons
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.chief.files.hooks import is_path, save_target
from backupsync_worker.chief.files.overlay import OVERLAY
from backupsync_worker.chief.process import notice
from backupsync_worker.chief.torch_hooks import HOOKS
from backupsync_worker.runtime.program_digests import is_user_file

_WRITERS: Final = (
    *("pathlib.", "shutil.", "contextlib.", "gzip.", "zipfile."),
    *("numpy.", "pandas.", "PIL.", "matplotlib.", "torchvision.utils."),
)
"""Modules that only write the files which their caller names. On a worker, a write through one of them counts
as the script's own, and is skipped like those, since only the copy of the script that runs the optimizer
should change files. Other libraries write caches, which they need."""


class WorkerFiles:
    """Skips the saving that the user's script does on a worker between training steps.

    Only the chief, the copy of the script that runs the optimizer, should save, since it has the current
    state. The dataset and the forward pass may still write files.
    """

    def __init__(self) -> None:
        self._skips_saving = False
        self._skips_writing = False

    def install(self) -> None:
        """Patch `torch.save` and safetensors' `save_file`, so that a worker does not overwrite results.

        A save can then be skipped, or go to the worker's private copy of the file. Call this before the
        script imports those functions by name.
        """
        Patch.WORKER_FILES.wrap(torch, "save", around(self._save))
        Patch.WORKER_FILES.wrap(safetensors.torch, "save_file", around(self._save))

    def skip_saving(self) -> None:
        """Make `torch.save` and safetensors' `save_file` do nothing between this worker's steps from now on.

        Until this is called, a script may use them to cache its data.
        """
        self._skips_saving = True

    def skip_writing(self) -> None:
        """From now on, skip the saves, writes, renames and deletions of the script's own code between steps.

        This is for a worker whose script has its own training loop, with `prepare` and `backward`. Only the
        copy of the script that runs the optimizer should change files.
        """
        self.skip_saving()
        if not self._skips_writing:
            self._skips_writing = True
            Patch.WORKER_FILES.wrap(builtins, "open", around(_open))
            Patch.WORKER_FILES.replace(io, "open", builtins.open)
            for name in ("remove", "rename", "replace", "rmdir", "unlink"):
                Patch.WORKER_FILES.wrap(os, name, around(_change))
            Patch.WORKER_FILES.wrap(shutil, "rmtree", around(_change))

    def _save(self, save: Function, *arguments: Any, **keywords: Any) -> None:
        target = save_target(arguments, keywords)
        to_file = not hasattr(target, "write") or hasattr(target, "name")
        if self._skips_saving and to_file and not HOOKS.in_forward:
            _warn("calls torch.save()" if save.__name__ == "save" else "calls save_file()")
            return
        path = OVERLAY.path_to_write(target) if is_path(target) else target
        if len(arguments) > 1:
            save(arguments[0], path, *arguments[2:], **keywords)
        else:
            file_keyword = "f" if "f" in keywords else "filename"
            save(*arguments, **keywords | {file_keyword: path})


def missing_file_advice(error: BaseException | None) -> str:
    """Return a text that names the missing file behind a worker's `error`, and says how to provide it.

    It is empty if no missing file caused the error.
    """
    while error is not None and not isinstance(error, FileNotFoundError):
        error = error.__cause__
    if error is None:
        return ""
    return (
        f"a worker cannot find a file ({type(error).__name__}: {error}); if the chief prepares it, read it "
        "after a barrier, pass a name with the time in it through backupsync.broadcast(), and on a cluster "
        "put it on shared storage, because each pod has its own directory"
    )


def _open(original: Function, file: Any, mode: str = "r", *arguments: Any, **keywords: Any) -> Any:
    writes = not set(mode).isdisjoint("wax") and not isinstance(file, int)
    if writes and _is_script_between_steps() and not os.fsdecode(file).startswith("/dev/"):
        _warn(f"writes {os.fsdecode(file)}")
        keywords["opener"] = _open_nameless_file
    return original(file, mode, *arguments, **keywords)


def _change(original: Function, *arguments: Any, **keywords: Any) -> None:
    if _is_script_between_steps():
        _warn(f"calls {original.__module__}.{original.__name__}()")
    else:
        original(*arguments, **keywords)


def _open_nameless_file(_path: str, _flags: int) -> int:
    """Open a nameless temporary file in place of the one asked for, to discard what a worker writes.

    Unlike /dev/null, it supports `seek` and `fsync`.
    """
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _is_script_between_steps() -> bool:
    """Return whether the user's own code called the patched file function, outside a forward pass.

    A call through a module in `_WRITERS`, such as `pathlib` or NumPy, counts too.
    """
    if HOOKS.in_forward:
        return False
    frame: FrameType | None = sys._getframe(3)  # frame 1 is the hook, and frame 2 the wrapper of `around`
    while frame is not None and f"{frame.f_globals.get('__name__')}.".startswith(_WRITERS):
        frame = frame.f_back
    if frame is None:
        return False
    path = Path(frame.f_code.co_filename)
    return path.is_absolute() and is_user_file(path)


def _warn(action: str) -> None:
    notice(
        reasons.SAVED_ON_WORKER,
        f"the script {action} on the workers too, where that is skipped, because only the chief has the "
        "current model and the optimizer's state",
        "put evaluation, logging and saving under `if backupsync.is_chief():`",
    )


WORKER_FILES: Final = WorkerFiles()
