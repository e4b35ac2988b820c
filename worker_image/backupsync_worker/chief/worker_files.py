"""Keeps a worker from overwriting the chief's files, with which it shares a directory in a local job."""

import builtins
import io
import os
import sys
import tempfile
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final

import safetensors.torch
import torch

from backupsync import reasons
from backupsync.runtime.patches import Function, Patch
from backupsync_worker.chief.process import notice
from backupsync_worker.chief.torch_hooks import HOOKS
from backupsync_worker.runtime.program_digests import is_user_file

_WRITERS: Final = (
    *("pathlib", "shutil", "contextlib", "gzip", "zipfile"),
    *("numpy", "pandas", "PIL", "matplotlib", "torchvision.utils"),
)
"""Modules that write the files which their caller names. Other libraries write caches, which they need."""


class WorkerFiles:
    """Skips what a worker writes between its steps. The dataset and the forward pass may write files."""

    def __init__(self) -> None:
        self._skips_saving = self._skips_writing = False

    def install(self) -> None:
        """Patch the functions that save tensors. Call this before the script imports them by name."""
        Patch.WORKER_FILES.wrap(torch, "save", partial(self._guard_save, name="torch.save"))
        Patch.WORKER_FILES.wrap(safetensors.torch, "save_file", partial(self._guard_save, name="save_file"))

    def skip_saving(self) -> None:
        """Skip those functions from now on. Until then a script may download and cache its data."""
        self._skips_saving = True

    def skip_writing(self) -> None:
        """Also skip what the script's own code writes, renames and deletes, for a plain loop."""
        self.skip_saving()
        if not self._skips_writing:
            self._skips_writing = True
            Patch.WORKER_FILES.wrap(builtins, "open", _guard_open)
            Patch.WORKER_FILES.replace(io, "open", builtins.open)
            for name in ("remove", "rename", "replace", "rmdir", "unlink"):
                Patch.WORKER_FILES.wrap(os, name, _guard_change)

    def _guard_save(self, save: Function, name: str) -> Function:
        def guarded(*arguments: Any, **keywords: Any) -> None:
            target = arguments[1] if len(arguments) > 1 else keywords.get("f", keywords.get("filename"))
            to_file = not hasattr(target, "write") or hasattr(target, "name")
            if self._skips_saving and to_file and not HOOKS.in_forward:
                _warn(f"calls {name}()")
            else:
                save(*arguments, **keywords)

        return guarded


def _guard_open(original: Function) -> Function:
    def guarded(file: Any, mode: str = "r", *arguments: Any, **keywords: Any) -> Any:
        writes = not set(mode).isdisjoint("wax") and not isinstance(file, int)
        if writes and _is_script_between_steps() and not os.fsdecode(file).startswith("/dev/"):
            _warn(f"writes {os.fsdecode(file)}")
            keywords["opener"] = _open_nameless_file
        return original(file, mode, *arguments, **keywords)

    return guarded


def _guard_change(original: Function) -> Function:
    def guarded(*arguments: Any, **keywords: Any) -> None:
        if _is_script_between_steps():
            _warn(f"calls os.{original.__name__}()")
        else:
            original(*arguments, **keywords)

    return guarded


def _open_nameless_file(_path: str, _flags: int) -> int:
    """Open a file that, unlike /dev/null, supports `seek` and `fsync`."""
    with tempfile.TemporaryFile() as file:
        return os.dup(file.fileno())


def _is_script_between_steps() -> bool:
    """Return whether the script's own code has called the guarded function, perhaps through `_WRITERS`."""
    if HOOKS.in_forward:
        return False
    frame: FrameType | None = sys._getframe(2)
    while frame is not None and _is_writer(str(frame.f_globals.get("__name__"))):
        frame = frame.f_back
    return frame is not None and (path := Path(frame.f_code.co_filename)).is_absolute() and is_user_file(path)


def _is_writer(module: str) -> bool:
    return any(module == name or module.startswith(f"{name}.") for name in _WRITERS)


def _warn(action: str) -> None:
    notice(
        reasons.SAVED_ON_WORKER,
        f"the script {action} on the workers too, where that is skipped, because only the chief has the "
        "current model and the optimizer's state",
        "put evaluation, logging and saving under `if backupsync.is_chief():`",
    )


WORKER_FILES: Final = WorkerFiles()
