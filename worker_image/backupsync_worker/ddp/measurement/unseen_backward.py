"""Counts and times the iterations of a script whose backward passes no hook sees.

Megatron-LM calls the autograd engine directly, and other scripts use `torch.autograd.grad`. An iteration then
lasts from one step of an optimizer to its next, if the rank has communicated in between. Apart from data
loaders and collectives, all of it is timed as a backward pass, the only phase in which the collectives of
torch's autograd threads are timed too.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

import torch
import torch.distributed as dist
from torch.optim.optimizer import Optimizer, register_optimizer_step_post_hook

from backupsync.runtime.patches import Patch
from backupsync_worker.ddp.connection import observation_failed
from backupsync_worker.ddp.graph import count_collectives, is_inside_backward, tensors_in
from backupsync_worker.ddp.measurement.without_ddp import OBSERVATION_ERRORS, StepObserver, is_only_rank
from backupsync_worker.ddp.reporter import Reporter

_STEPS_BEFORE_TIMING: Final = 2
"""How many steps an optimizer must take before its iterations are timed. One is not enough: torch's
distributed checkpoints take a step to create the optimizer's state. Once timing starts, these first steps are
reported as iterations too, but without their times."""


class _Communication(NamedTuple):
    """How many collectives, and how many point-to-point sends and receives, a rank has started so far."""

    collectives: int | None
    """The number of collectives that the rank has started; None if it is unknown."""
    messages: int


class UnseenBackwardObserver:
    """Times iterations by the optimizer's steps, in a script that bypasses `torch.autograd.backward`.

    It reports them through `steps`, until a backward pass or a DDP model is seen. `on_training` is called
    once, with the device on which the script trains. `on_step` follows each optimizer's step until `stop`.
    """

    def __init__(
        self,
        reporter: Reporter,
        steps: StepObserver,
        on_training: Callable[[torch.device], None],
        on_step: Callable[[], None],
    ) -> None:
        self._reporter = reporter
        self._steps = steps
        self._on_training = on_training
        self._after_step = on_step
        self._step_hook = ExitStack()
        self._device = torch.device("cpu")
        self._has_failed = False
        self._at_last_step: WeakKeyDictionary[Optimizer, _Communication] = WeakKeyDictionary()
        self._is_timing = False
        self._counted_optimizers: WeakSet[Optimizer] = WeakSet()
        """The optimizer whose steps count as the ends of iterations, in a weak set so that it can be freed.
        While the set is empty, any of the script's optimizers may become that one."""

    def install(self) -> None:
        """Hook the `step()` of all optimizers, to time a script that bypasses `torch.autograd.backward`."""
        hook = Patch.DDP_STEPS.add_hook(register_optimizer_step_post_hook, self._on_step)
        self._step_hook.callback(hook.remove)

    def stop(self) -> None:
        """Stop for good. Do not call this from an optimizer's hook, while torch iterates over the hooks."""
        self._step_hook.close()
        if self._is_timing:
            self._is_timing = False
            self._reporter.discard_forward()

    def after_fetch(self, batch: object) -> None:
        """Count a data loader's batch as input of the iteration, unless it is for an evaluation."""
        if self._is_timing and torch.is_grad_enabled():
            self._reporter.add_inputs(tensors_in(batch))

    def _on_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling() or self._has_failed:
            return
        self._after_step()
        try:
            if self._record_step(optimizer):
                self._report_iteration(optimizer)
        except OBSERVATION_ERRORS as error:
            self._has_failed = True
            self._is_timing = False
            self._reporter.host.phase = "other"
            self._reporter.connection.warn(observation_failed("iterations", error))

    def _record_step(self, optimizer: Optimizer) -> bool:
        """Note a call of `optimizer.step()`, and return whether it ends an iteration.

        Only one optimizer's steps do, and only if the rank has communicated since its previous step or is the
        only rank.
        """
        is_captured = _uses_gpu() and torch.cuda.is_current_stream_capturing()
        if is_captured or is_inside_backward() or not dist.is_initialized():
            return False
        if self._counted_optimizers and optimizer not in self._counted_optimizers:
            return False
        before = self._at_last_step.get(optimizer)
        now = _Communication(count_collectives(), self._steps.messages)
        self._at_last_step[optimizer] = now
        if before is None:
            return False
        return now != before or now.collectives is None or is_only_rank()

    def _report_iteration(self, optimizer: Optimizer) -> None:
        if not self._is_timing:
            self._is_timing = True
            if _uses_gpu():  # the optimizer's own parameters may be offloaded to the CPU
                self._device = torch.device("cuda", torch.cuda.current_device())
            self._on_training(self._device)
            self._begin_iteration()
        iterations = 1 if self._counted_optimizers else _STEPS_BEFORE_TIMING
        self._counted_optimizers.add(optimizer)
        for _ in range(iterations):
            self._steps.report_iteration(loss=None)
            self._begin_iteration()

    def _begin_iteration(self) -> None:
        self._reporter.before_forward(self._device, "")
        self._reporter.switch("backward")


def _uses_gpu() -> bool:
    return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]
