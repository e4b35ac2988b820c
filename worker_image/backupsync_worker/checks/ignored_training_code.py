"""Warns about training code that has no effect in a job: optimizers, schedulers, clipping, Lightning hooks.

The manifest defines all of these. Hooks in torch detect when a program still uses its own on the attached
model.
"""

import functools
import inspect
import weakref
from collections.abc import Callable, Iterable, Iterator
from types import CodeType
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad
from torch.optim import lr_scheduler
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.reasons import Notice
from backupsync.runtime.patches import Function, Patch
from backupsync.spec.suggestions import kept_by_ddp_mode

_PACKAGES: Final = ("lightning", "pytorch_lightning")
_COUNTERS: Final = ("global_step", "current_epoch")
_HOOKS: Final = (
    "on_fit_",
    "on_train_",
    "on_before_",
    "on_after_",
    "backward",
    "optimizer_step",
    "optimizer_zero_grad",
    "configure_gradient_clipping",
    "configure_callbacks",
    "lr_scheduler_step",
    "transfer_batch_to_device",
)
"""The name prefixes of the hooks that a Lightning Trainer calls during training. A model that overrides one
but trains without a Trainer gets a warning."""
_NOT_TRAINING: Final = ("validation_", "test_", "predict_", "on_validation_", "on_test_", "on_predict_")
_KEPT: Final = kept_by_ddp_mode("optimizer and scheduler")
_USE_MANIFEST: Final = (
    "remove the optimizer and scheduler; spec.training.optimizer and spec.training.schedule replace them"
)
_REMOVE_OPTIMIZER: Final = f"{_USE_MANIFEST}. {_KEPT}"


def report_missing_trainer(model: nn.Module, notice: Notice) -> None:
    """Warn if a LightningModule in `model` relies on a Lightning Trainer, which this job does not have.

    That is so if it reads `global_step` or `current_epoch`, or overrides a training hook.
    """
    for kind in dict.fromkeys(type(module) for module in model.modules()):
        bases = [base for base in kind.__mro__ if base.__module__.partition(".")[0] in _PACKAGES]
        if not any(base.__name__ == "LightningModule" for base in bases):
            continue
        members: dict[str, Any] = {}
        for base in reversed(kind.__mro__):
            if base not in bases and base not in nn.Module.__mro__:
                members.update(vars(base))
        used_names: set[str] = set()
        for name, member in members.items():
            if not name.startswith(_NOT_TRAINING):
                used_names.update(names_in(member))
        facts = [f"{name} stays 0" for name in _COUNTERS if name in used_names and name not in members]
        facts += [
            f"{name}() is never called"
            for name in members
            if name.startswith(_HOOKS) and any(name in vars(base) for base in bases)
        ]
        if facts:
            notice(
                reasons.LIGHTNING_TRAINER_MISSING,
                f"{kind.__name__} trains without a Lightning Trainer, so {', '.join(facts)}",
                "keep the Trainer and run its script in DDP mode (spec.program.ddp: true), or count steps in "
                "a buffer and move the code of the hooks into the loss function",
            )


def report_kept_optimizer(program: object, model: nn.Module, notice: Notice) -> None:
    """Warn if a Program keeps its own optimizer or scheduler for `model`, which the job never steps."""
    parameters = {id(parameter) for parameter in model.parameters()}
    for name, value in getattr(program, "__dict__", {}).items():
        optimizer = value.optimizer if isinstance(value, lr_scheduler.LRScheduler) else value
        groups = optimizer.param_groups if isinstance(optimizer, Optimizer) else []
        if any(id(parameter) in parameters for group in groups for parameter in group["params"]):
            fact = (
                f"the {type(value).__name__} in {type(program).__name__}.{name} and its settings have no "
                "effect, because the job's optimizer applies all updates"
            )
            notice(reasons.OPTIMIZER_IGNORED, fact, _REMOVE_OPTIMIZER)
            return


def names_in(member: object) -> Iterator[str]:
    """Yield the names of the attributes and globals that a method or property uses."""
    function = member.fget if isinstance(member, property) else member
    codes = [inspect.unwrap(function).__code__] if inspect.isfunction(function) else []
    while codes:
        code = codes.pop()
        yield from code.co_names
        codes += [inner for inner in code.co_consts if isinstance(inner, CodeType)]


class IgnoredCodeCheck:
    """Warns if the program uses its own optimizer, scheduler, clipping or GradScaler on the job's model.

    Those have no effect in a job whose manifest defines the optimizer.
    """

    def __init__(self, model: nn.Module, workers: int, accumulate: int, notice: Notice) -> None:
        """Start watching for optimizers, schedulers and clipping that the program itself applies to `model`.

        `workers` is the job's number of workers, `accumulate` the micro-batches per mini-batch, and `notice`
        reports a warning. Raises ProgramError if DistributedDataParallel already averages the model's
        gradients.
        """
        self._notice = notice
        self._accumulate = accumulate
        self.closed = False
        self._parameters = {id(parameter): parameter for parameter in model.parameters()}
        self._rates: weakref.WeakKeyDictionary[Optimizer, list[float]] = weakref.WeakKeyDictionary()
        """The learning rates that each of the program's optimizers had when it was first seen, to warn if
        they change. The list is empty for an optimizer of another model."""
        self._training = False
        self._hook = Patch.IGNORED_CODE.add_hook(register_optimizer_step_pre_hook, self._on_optimizer_step)
        _watching[:] = [*(other for other in _watching if not other.closed), self]
        report_missing_trainer(model, notice)
        if isinstance(model, DistributedDataParallel):
            self._check_ddp()
        if workers > 1 and any(isinstance(module, nn.SyncBatchNorm) for module in model.modules()):
            self._notice(
                reasons.SYNC_BATCH_NORM_IS_LOCAL,
                "SyncBatchNorm acts like BatchNorm: it normalizes over each worker's own mini-batch",
                "no action is needed if batchSize is large enough, because running statistics are averaged",
            )

    def close(self) -> None:
        """Stop warning about the program's own optimizer steps and clipping.

        The program may train its model itself after the job's training loop. Saving or scheduling an
        optimizer that has never stepped still gives a warning.
        """
        self._hook.remove()
        self.closed = True
        self._training = False

    def on_scheduler_step(self, scheduler: Any) -> None:
        """Warn that the program's scheduler has no effect, if its optimizer is for the job's model."""
        optimizer = getattr(scheduler, "optimizer", None)
        if (self._training and self._model_parameters_of(optimizer)) or self._is_idle(optimizer):
            fact = f"the program's {type(scheduler).__name__}.step() does not change the job's learning rate"
            self._notice(reasons.OPTIMIZER_IGNORED, fact, _REMOVE_OPTIMIZER)

    def on_state_dict(self, optimizer: Optimizer) -> None:
        """Warn if the program saves an optimizer that never stepped and so has no state."""
        if self._is_idle(optimizer):
            name = type(optimizer).__name__
            fact = (
                f"the program's {name}.state_dict() is empty, because the job's optimizer applies all updates"
            )
            self._notice(
                reasons.OPTIMIZER_IGNORED,
                fact,
                f"{_USE_MANIFEST}, and the job's checkpoints contain their state. {_KEPT}",
            )

    def _is_idle(self, optimizer: Any) -> bool:
        """Return whether this is the program's own optimizer for the job's model, and has never stepped.

        It must have been seen during training, and counts as never stepped if it has no state.
        """
        return isinstance(optimizer, Optimizer) and bool(self._rates.get(optimizer)) and not optimizer.state

    def _model_parameters_of(self, optimizer: Any) -> list[Tensor]:
        """Return those of `optimizer`'s parameters that belong to the model that the job trains."""
        groups = getattr(optimizer, "param_groups", ())
        return [p for group in groups for p in group["params"] if id(p) in self._parameters]

    def compare_rates(self) -> None:
        """Warn if the program has changed its own optimizer's learning rate, which does not affect the job.

        This catches a schedule outside `torch.optim`, such as assignments to `group["lr"]`.
        """
        for optimizer in list(_optimizers):
            before = self._rates.get(optimizer)
            if before == []:
                continue
            rates = [float(group.get("lr") or 0.0) for group in optimizer.param_groups]
            if before is None:
                self._rates[optimizer] = rates if self._model_parameters_of(optimizer) else []
            elif rates != before:
                name = type(optimizer).__name__
                fact = f"the program changes the learning rate of its {name}, which does not affect the job"
                self._notice(reasons.OPTIMIZER_IGNORED, fact, _REMOVE_OPTIMIZER)

    def check_loss(self, loss: Any) -> Any:
        """Check a loss that the program passes to `session.push`; return it without a GradScaler's scaling.

        This warns of such scaling, and of a division by `spec.training.accumulate` (the number of
        micro-batches), since the job does both itself. It also disables that GradScaler.
        """
        self._training = True
        self.compare_rates()
        scaler, unscaled = getattr(loss, "_backupsync_scaled", (None, loss))
        if scaler is not None:
            scaler._enabled = False  # otherwise its step() fails, because the gradients are gone
            self._notice(
                reasons.GRAD_SCALER_IGNORED,
                "the program's GradScaler has no effect: the job uses the unscaled loss",
                "remove it; spec.training.autocast scales the loss when necessary",
            )
        if self._accumulate > 1 and divisor_of(unscaled) == self._accumulate:
            self._notice(
                reasons.LOSS_DIVIDED_TWICE,
                f"the program divides its loss by {self._accumulate}, which is the value of "
                "spec.training.accumulate",
                "if the division is for gradient accumulation, remove it: the job averages micro-batches "
                "itself",
            )
        return unscaled

    def on_clip(self, parameters: Iterable[Any], name: str) -> None:
        """Warn that the program's gradient clipping has no effect, if it applies to the job's model.

        `name` is that of the function that it has called, such as `clip_grad_norm_`.
        """
        if not self.closed and any(id(parameter) in self._parameters for parameter in parameters):
            self._notice(
                reasons.CLIPPING_IGNORED,
                f"the program's {name}() has no effect, because session.push(loss) has already sent the "
                "gradients",
                "remove it and set spec.training.clipMeanNorm or clipMeanValue",
            )

    def _on_optimizer_step(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], keywords: dict[str, Any]
    ) -> None:
        model_parameters = self._model_parameters_of(optimizer)
        if not model_parameters:
            return
        name = type(optimizer).__name__
        closure = next(iter(arguments[1:]), None) or keywords.get("closure")  # arguments[0] is the optimizer
        if closure is not None or any(parameter.grad is not None for parameter in model_parameters):
            raise ProgramError(
                f"{name}.step(): would change the model's parameters on this worker alone; call "
                "session.push(loss) instead, or return the loss from a Program's loss(), and configure the "
                "optimizer in spec.training.optimizer. That loses a closure, and any update rule that "
                f"torch.optim lacks. {_KEPT}"
            )
        self._notice(
            reasons.OPTIMIZER_IGNORED,
            f"the program's {name}.step() has no effect, because the job's optimizer applies all updates",
            _REMOVE_OPTIMIZER,
        )

    def _check_ddp(self) -> None:
        if torch.distributed.get_world_size() > 1:
            raise ProgramError(
                "the model is wrapped in DistributedDataParallel, but BackupSync already averages the "
                "gradients; pass the unwrapped model to attach()"
            )
        self._notice(
            reasons.DATA_PARALLEL_IGNORED,
            "DistributedDataParallel has a process group of one, so it does nothing",
            "pass the unwrapped model to attach(), and remove init_process_group() and DistributedSampler",
        )


_watching: list[IgnoredCodeCheck] = []
_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()


@functools.cache
def install_torch_hooks() -> None:
    """Patch torch's optimizers, schedulers, GradScaler and clipping, to warn that a job ignores them.

    Call this before the program imports those functions by name.
    """
    wrap = Patch.IGNORED_CODE.wrap
    wrap(Optimizer, "add_param_group", _hook_add_group)
    wrap(Optimizer, "state_dict", functools.partial(_notify_first, IgnoredCodeCheck.on_state_dict))
    for kind in vars(lr_scheduler).values():
        if isinstance(kind, type) and kind.__module__ == lr_scheduler.__name__ and "step" in vars(kind):
            wrap(kind, "step", functools.partial(_notify_first, IgnoredCodeCheck.on_scheduler_step))
    wrap(torch.amp.GradScaler, "scale", _hook_scale)
    for module in (clip_grad, nn.utils):
        wrap(module, "clip_grad_norm_", _hook_clipping)
        wrap(module, "clip_grad_value_", _hook_clipping)


def divisor_of(loss: Any) -> float | None:
    """Return the divisor if the last operation on the loss was a division by a scalar, and else None."""
    operation = getattr(loss, "grad_fn", None)
    if operation is None or not operation.name().lower().startswith("div"):
        return None
    divisor = getattr(operation, "_saved_other", None)
    return float(divisor) if isinstance(divisor, Tensor) and divisor.numel() == 1 else None


def _hook_scale(original: Function) -> Function:
    def scale(scaler: torch.amp.GradScaler, outputs: Any) -> Any:
        scaled = original(scaler, outputs)
        if isinstance(scaled, Tensor) and scaled is not outputs:
            scaled._backupsync_scaled = scaler, outputs  # type: ignore[attr-defined]
        return scaled

    return scale


def _hook_add_group(original: Function) -> Function:
    def add_group(optimizer: Optimizer, param_group: dict[str, Any]) -> None:
        original(optimizer, param_group)
        _optimizers.add(optimizer)

    return add_group


def _notify_first(notify: Callable[[IgnoredCodeCheck, Any], None], original: Function) -> Function:
    def method(self: Any, *arguments: Any, **keywords: Any) -> Any:
        for check in _watching:
            notify(check, self)
        return original(self, *arguments, **keywords)

    return method


def _hook_clipping(original: Function) -> Function:
    def clip(parameters: Any, *arguments: Any, **keywords: Any) -> Any:
        tensors = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        for check in _watching:
            check.on_clip(tensors, original.__name__)
        return original(tensors, *arguments, **keywords)

    return clip
