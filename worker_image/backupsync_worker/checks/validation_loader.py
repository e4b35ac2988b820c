"""Notices a DataLoader that every step reads with gradients enabled, but that may only serve validation."""

from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from backupsync.runtime.patches import Patch
from backupsync_worker.runtime.compilation import has_compiled


class ValidationLoader:
    """Watches the model's first call after one mini-batch.

    If that has no gradients, the script may train on other data. It may also label the mini-batch first, and
    then train on it, so the job can be sure of neither.
    """

    def __init__(self) -> None:
        self.model: nn.Module | None = None
        self.loader_id: int | None = None
        """The loader whose mini-batch the model was called after without gradients, if it was."""
        self._has_watched = False
        self._hook = ExitStack()

    def watch(self, loader_id: int) -> None:
        """Watch the next call, unless one was watched before."""
        if self._has_watched or has_compiled():  # a hook would make torch compile again
            return
        self._has_watched = True

        def on_call(module: nn.Module, _: Any) -> None:
            if not torch.compiler.is_compiling() and module is self.model:
                self.loader_id = None if torch.is_grad_enabled() else loader_id
                self.stop()

        handle = Patch.VALIDATION_LOADER.add_hook(register_module_forward_pre_hook, on_call)
        self._hook.callback(handle.remove)

    def stop(self) -> None:
        """Stop watching, as a script need not call the model itself."""
        self._hook.close()
