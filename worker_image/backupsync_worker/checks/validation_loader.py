"""Notices DataLoaders that every step reads with gradients enabled, but that may only serve validation."""

import sys
from contextlib import ExitStack
from typing import Any, Final

import torch
from torch import nn
from torch.nn.modules.module import register_module_forward_pre_hook

from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.runtime.compilation import has_compiled

_DECORATORS: Final = "torch.utils._contextlib"
"""The module that turns gradients off for a function with the decorator `@torch.no_grad()`."""


class ValidationLoader:
    """Watches the model's first call after a mini-batch, for one step.

    If that has no gradients, the script may train on other data. It may also label the mini-batch first, and
    then train on it, so the job can be sure of neither. The calls of a compiled model cannot be watched, so
    then any use of `torch.no_grad()` in the step counts, unless the loader reads the attached dataset.
    """

    def __init__(self) -> None:
        self.model: nn.Module | None = None
        self._watched: set[int] = set()
        self._may_validate = False
        self._hook = ExitStack()

    def watch(self, loader_ids: set[int], *, reads_attached_dataset: bool) -> None:
        """Watch the next call, unless the last watched step has read the same loaders."""
        if loader_ids == self._watched:
            return
        self._watched = loader_ids
        self._may_validate = False
        if not has_compiled():  # a hook would make torch compile again
            self._watch_model()
        elif not reads_attached_dataset:
            self._watch_grad_mode()

    def _watch_grad_mode(self) -> None:
        def enter(original: Function, mode: object) -> Any:
            result = original(mode)
            if not torch.compiler.is_compiling() and not torch.is_grad_enabled():
                caller = sys._getframe(2).f_globals.get("__name__", "")
                self._may_validate |= caller == _DECORATORS or not caller.startswith(("torch.", "backupsync"))
            return result

        for mode in (torch.no_grad, torch.inference_mode, torch.set_grad_enabled):
            self._hook.enter_context(Patch.VALIDATION_LOADER.wrap(mode, "__enter__", around(enter)))

    def _watch_model(self) -> None:
        def on_call(module: nn.Module, _: Any) -> None:
            if not torch.compiler.is_compiling() and module is self.model:
                self._may_validate = not torch.is_grad_enabled()
                self.stop()

        handle = Patch.VALIDATION_LOADER.add_hook(register_module_forward_pre_hook, on_call)
        self._hook.callback(handle.remove)

    def stop(self) -> None:
        """Stop watching, as a script need not call the model itself."""
        self._hook.close()

    def may_be(self, loader_ids: set[int]) -> bool:
        """Whether a step that reads these loaders may train on none of them."""
        return self._may_validate and loader_ids == self._watched
