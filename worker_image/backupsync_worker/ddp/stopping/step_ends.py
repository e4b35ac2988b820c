"""Finds the end of each training step, at the same place in the script of every rank."""

import threading
from collections.abc import Callable

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from backupsync.runtime.patches import Patch
from backupsync_worker.ddp.graph import is_inside_backward
from backupsync_worker.ddp.measurement.without_ddp import has_instances
from backupsync_worker.ddp.reporter import Reporter


class StepEnds:
    """Calls `on_end` with the iterations so far after each optimizer's step, or else each backward pass.

    The latter is for a script without an optimizer, or with one that is compiled or steps inside backward.
    """

    def __init__(self, reporter: Reporter, on_end: Callable[[int], None]) -> None:
        self._reporter = reporter
        self._on_end = on_end
        self._has_hook = False
        self._has_seen_step = False

    def after_backward(self) -> None:
        """Call `on_end`, unless the hook on the optimizers' steps, which the first call installs, will."""
        if not self._in_training_loop():
            return
        if not self._has_hook:  # only now, so that it runs after the hook in which `without_ddp` counts
            self._has_hook = True
            Patch.DDP_STEPS.add_hook(register_optimizer_step_post_hook, self._after_optimizer_step)
        if self._has_seen_step:
            return
        first_step_is_due = self._reporter.iteration <= 1 and has_instances(Optimizer)
        if not first_step_is_due:
            self._on_end(self._reporter.iteration)

    def after_joined_iteration(self) -> None:
        """End a step for a rank that waits in DDP's `join()`, and so takes no steps of its own."""
        self._on_end(self._reporter.iteration)

    def _after_optimizer_step(self, *_: object) -> None:
        if not torch.compiler.is_compiling() and self._in_training_loop():
            self._has_seen_step = True
            self._on_end(self._reporter.iteration)

    def _in_training_loop(self) -> bool:
        return not is_inside_backward() and threading.get_native_id() == self._reporter.thread
