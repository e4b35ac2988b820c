"""Hooks in torch that let one script run as the chief and as the workers.

A worker has no gradients after a step and no optimizer state, so its optimizer must not step. Workers scale
float16 losses themselves, so no process uses a GradScaler.
"""

import functools
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from types import MethodType
from typing import Any, Final

import torch
from torch.optim import LBFGS, Optimizer
from torch.utils.data import BatchSampler, DataLoader

from backupsync.errors import ProgramError
from backupsync.runtime.patches import Function, Patch, around
from backupsync_worker.chief.training import Training
from backupsync_worker.chief.unused_gradients import UnusedGradientCheck

_REEVALUATES: Final = (
    "evaluates the loss several times per step, but a job computes one mean gradient per step; use another "
    "optimizer, such as AdamW or SGD"
)


class TorchHooks:
    """Patches torch's optimizers and GradScaler, so that only one copy of the script updates the model.

    That copy is the chief; the others are workers, which compute gradients. Once `attach` is called, `step()`
    of the model's optimizers does nothing on a worker, and is checked for mistakes on the chief. GradScalers
    are disabled everywhere.
    """

    def __init__(self) -> None:
        self.scales_loss = False
        """Whether the script has created a GradScaler that would have been enabled."""
        self.join: Callable[[], None] | None = None
        """A function that connects this process to the job unless it has already joined; set by the script's
        call of `prepare`. It is called before `optimizer.step(closure)`, because the script's first training
        step may be inside that closure."""
        self._training: Training | None = None
        self._on_worker = False
        self._unused: UnusedGradientCheck | None = None
        self._parameters: set[int] = set()
        self._optimizers: list[weakref.ref[Optimizer]] = []
        self._stepping: tuple[Optimizer, int] | None = None
        """While the script's `optimizer.step()` runs: that optimizer, and how many of the workers' mean
        gradients its closure has asked for. More than one is an error. Always None on a worker, whose
        optimizer never steps."""
        self._measured: weakref.WeakValueDictionary[int, BatchSampler] = weakref.WeakValueDictionary()

    def install(self) -> None:
        """Patch torch's optimizers, GradScaler and BatchSampler. Call this before the script starts."""
        Patch.OWN_OPTIMIZER.wrap(Optimizer, "__init__", around(self._init_optimizer))
        Patch.OWN_OPTIMIZER.wrap(torch.amp.GradScaler, "__init__", around(self._init_scaler))
        Patch.LOOP_CHECKS.wrap(BatchSampler, "__len__", around(self._measure))

    def _measure(self, length: Function, sampler: BatchSampler) -> Any:
        self._measured[id(sampler)] = sampler
        return length(sampler)

    @property
    def in_forward(self) -> bool:
        """Whether a worker is reading data, or is in its forward or backward pass."""
        return self._training is not None and self._training.in_forward

    def was_measured(self, loader: DataLoader[Any]) -> bool:
        """Return whether the script has called `len()` on this loader, or on one with its batch sampler."""
        return id(loader.batch_sampler) in self._measured

    def has_scheduler(self) -> bool:
        """Return whether the script has created a learning rate scheduler that counts steps or epochs."""
        optimizers = filter(None, (reference() for reference in self._optimizers))
        return any("initial_lr" in group for optimizer in optimizers for group in optimizer.param_groups)

    def attach(self, training: Training, *, on_worker: bool) -> None:
        """From now on, make `step()` of the model's optimizers update nothing if this process is a worker.

        In the chief, the one copy of the script that does update the model, the steps are checked for
        mistakes instead. Raises ProgramError for an optimizer that cannot work in a job, such as LBFGS.
        """
        self._training = training
        self._on_worker = on_worker
        self._unused = None if on_worker else UnusedGradientCheck(training.model)
        self._parameters = {id(parameter) for parameter in training.model.parameters()}
        for optimizer in self._own_optimizers():
            _refuse_line_search(optimizer)

    def on_step(self) -> None:
        """Check the script's use of its optimizer, before it asks for the workers' next mean gradient.

        Raises ProgramError if one `optimizer.step()` asks for a second gradient, or if nothing has used the
        earlier gradients.
        """
        if self._unused is not None:
            self._unused.before_step(has_optimizer=self._has_optimizer())
        if self._stepping is not None:
            optimizer, steps = self._stepping
            if steps:
                raise ProgramError(f"the optimizer {type(optimizer).__name__} {_REEVALUATES}")
            self._stepping = optimizer, steps + 1

    def on_mean(self, *, skipped: bool) -> None:
        """Note that the workers' mean gradient has arrived, to check that the script's optimizer uses it.

        `skipped` means that the workers skipped all micro-batches. The optimizer is then kept from changing
        the model.
        """
        if skipped:
            self._prevent_update()
        if self._unused is not None:
            self._unused.after_step(skipped=skipped)

    def on_end(self) -> None:
        """At the script's end, raise ProgramError if its optimizer has only stepped without gradients."""
        if self._unused is not None:
            self._unused.at_end()

    def _has_optimizer(self) -> bool:
        return any(reference() for reference in self._optimizers)

    def _prevent_update(self) -> None:
        """Keep the script's update from changing the model, in a step for which no worker gave a gradient.

        If the script has an optimizer, all-zero gradients become None, or it would still apply momentum and
        weight decay. A script that updates the parameters by hand needs tensors, and gets zeros.
        """
        assert self._training is not None
        has_optimizer = self._has_optimizer()
        for parameter in self._training.model.parameters():
            if parameter.requires_grad and (parameter.grad is None or not parameter.grad.any()):
                parameter.grad = None if has_optimizer else torch.zeros_like(parameter)

    def learning_rate(self) -> float | None:
        """Return the learning rate of the first parameter group of the model's newest optimizer.

        Returns None if there is no optimizer, or it has no learning rate.
        """
        for reference in reversed(self._optimizers):
            optimizer = reference()
            if optimizer and self._trains_model(optimizer):
                rate = optimizer.param_groups[0].get("lr")
                return None if rate is None else float(rate)
        return None

    def _own_optimizers(self) -> list[Optimizer]:
        optimizers = filter(None, (reference() for reference in self._optimizers))
        return [optimizer for optimizer in optimizers if self._trains_model(optimizer)]

    def _trains_model(self, optimizer: Optimizer) -> bool:
        return any(
            id(parameter) in self._parameters
            for group in optimizer.param_groups
            for parameter in group["params"]
        )

    def _init_optimizer(self, init: Function, optimizer: Optimizer, *arguments: Any, **keywords: Any) -> None:
        init(optimizer, *arguments, **keywords)
        if self._trains_model(optimizer):
            _refuse_line_search(optimizer)
        self._optimizers = [reference for reference in self._optimizers if reference() is not None]
        self._optimizers.append(weakref.ref(optimizer))

        @functools.wraps(type(optimizer).step)
        def step(own: Optimizer, *arguments: Any, **keywords: Any) -> Any:
            return self._step(own, *arguments, **keywords)

        Patch.OWN_OPTIMIZER.replace(optimizer, "step", MethodType(step, optimizer))

    def _step(self, optimizer: Optimizer, *arguments: Any, **keywords: Any) -> Any:
        closure = next(iter(arguments), keywords.get("closure"))
        if callable(closure) and self.join is not None:
            self.join()
        if self._training is None or self._stepping is not None or not self._trains_model(optimizer):
            with self._checking(optimizer, closure):
                return type(optimizer).step(optimizer, *arguments, **keywords)
        if self._training.in_forward:
            raise ProgramError(
                f"{type(optimizer).__name__}.step() is called during the forward or backward pass, which "
                "runs on the workers, but only the chief may change the model; step after the backward pass"
            )
        if self._on_worker:
            with torch.enable_grad():
                return closure() if callable(closure) else None
        self._stepping = optimizer, 0
        try:
            with self._checking(optimizer, closure):
                result = type(optimizer).step(optimizer, *arguments, **keywords)
        finally:
            self._stepping = None
        if batches := self._training.micro_batch:  # only now, because a closure may have completed the step
            raise ProgramError(
                f"{type(optimizer).__name__}.step() was called after {batches} of the "
                f"{self._training.accumulate} batches of a step, when there is no mean gradient yet; step "
                "after the last one, as in `if (i + 1) % accumulate == 0`, or use accelerator.accumulate()"
            )
        return result

    def _checking(self, optimizer: Optimizer, closure: Any) -> AbstractContextManager[None]:
        """Return a context manager for `optimizer.step()` that checks that the optimizer has gradients.

        The check is turned off for good by a step with a closure, whose gradients only arrive during the
        step, and under torch.compile, whose graph it would break.
        """
        if callable(closure) or torch.compiler.is_compiling():
            self._unused = None
        return nullcontext() if self._unused is None else self._unused.stepping(optimizer)

    def _init_scaler(self, init: Function, scaler: Any, *arguments: Any, **keywords: Any) -> None:
        init(scaler, *arguments, **keywords)
        self.scales_loss = self.scales_loss or scaler.is_enabled()
        scaler._enabled = False


def _refuse_line_search(optimizer: Optimizer) -> None:
    if isinstance(optimizer, LBFGS):
        raise ProgramError(f"the optimizer {type(optimizer).__name__} {_REEVALUATES}")


HOOKS: Final = TorchHooks()
