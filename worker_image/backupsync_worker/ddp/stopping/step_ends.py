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
    """Calls `on_end` after each step of an optimizer, with the number of iterations trained so far.

    If the script has no optimizer, or one that is compiled or steps inside backward, the call follows each
    backward pass instead.
    """

    def __init__(self, reporter: Reporter, on_end: Callable[[int], None]) -> None:
        self._reporter = reporter
        self._on_end = on_end
        self._has_hook = False
        self._has_seen_step = False

    def after_backward(self) -> None:
        """Call `on_end` at the end of a backward pass, unless a hook will do so after the optimizer's step.

        Call it after each backward pass. The first call installs that hook for all optimizers. Calls from
        inside backward, or from a thread other than the training loop's, do nothing.
        """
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
        """Report the end of a training step for a rank that has run out of data and waits in DDP's `join()`.

        Call it after each iteration of the other ranks, since this one takes no steps of its own.
        """
        self._on_end(self._reporter.iteration)

    def _after_optimizer_step(self, *_: object) -> None:
        if not torch.compiler.is_compiling() and self._in_training_loop():
            self._has_seen_step = True
            self._on_end(self._reporter.iteration)

    def _in_training_loop(self) -> bool:
        return not is_inside_backward() and threading.get_native_id() == self._reporter.thread
