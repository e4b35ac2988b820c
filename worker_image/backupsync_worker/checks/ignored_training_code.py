"""Refuses training code that a job would ignore: optimizers, schedulers, clipping and loss scaling.

The manifest defines all of these, or a Program's methods the first two. Hooks in torch detect when a
program still applies its own to the attached model, which is accepted if the manifest does the same.
"""

import functools
import inspect
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

import torch
from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad
from torch.optim import lr_scheduler
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync.reasons import Notice
from backupsync.runtime.patches import Function, Patch
from backupsync.spec import JobSpec
from backupsync.spec.suggestions import kept_by_ddp_mode
from backupsync_worker.checks.bytecode_search import receivers_in_running_loops
from backupsync_worker.checks.manifest_counterparts import (
    KEPT,
    Counterparts,
    Difference,
    is_declarable,
    only_measures,
)
from backupsync_worker.data.module_settings import nested_codes
from backupsync_worker.optimizer.description import USE_SCHEDULE
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer
from backupsync_worker.tensors.model_checks import graph_leaves, graph_nodes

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
"""The prefixes of the hooks that a Lightning Trainer calls during training."""
_NOT_TRAINING: Final = ("validation_", "test_", "predict_", "on_validation_", "on_test_", "on_predict_")
_NAMED_PARAMETERS: Final = 5
_SCALED: Final = "backupsync_scaled"
"""The key in the metadata of an autograd node that marks it as a GradScaler's multiplication."""


def report_missing_trainer(model: nn.Module, notice: Notice) -> None:
    """Warn if a LightningModule reads `global_step` or `current_epoch`, or overrides a training hook."""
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
                used_names.update(_names_in(member))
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
                "keep the Trainer and run its script in DDP mode (spec.program.ddp: true), or count the "
                "steps yourself and move the code of the hooks into the loss function",
            )


def refusal_for(differences: Iterable[Difference], notice: Notice) -> ProgramError | None:
    """Return the error for the first of `differences` that is sure. If none is, warn of the first one."""
    doubt = None
    for difference in differences:
        if difference.is_sure:
            return ProgramError(f"{difference.fact}; {difference.remedy}")
        doubt = doubt or difference
    if doubt is not None:
        notice(reasons.OPTIMIZER_IGNORED, doubt.fact, doubt.remedy)
    return None


def first_rates(optimizer: Optimizer) -> list[float]:
    """Return the learning rates with which an optimizer's parameter groups were created."""
    return _optimizers.get(optimizer, [])


def _names_in(member: object) -> Iterator[str]:
    function = member.fget if isinstance(member, property) else member
    if inspect.isfunction(function):
        for code in nested_codes(inspect.unwrap(function).__code__):
            yield from code.co_names


class IgnoredCodeCheck:
    """Fails the job if the program's optimizer, scheduler, clipping or GradScaler is not the manifest's."""

    def __init__(
        self,
        model: nn.Module,
        spec: JobSpec,
        notice: Notice,
        replaced: Sequence[Optimizer] = (),
        optimizer: ProgramOptimizer | None = None,
    ) -> None:
        """`replaced` are optimizers that nothing steps, and `optimizer` is the job's, if the program's."""
        self._notice = notice
        self._spec = spec
        self._replaced = replaced
        self._optimizer = optimizer
        self._has_loss = False
        self._counterparts = Counterparts(model, spec.training)
        self.closed = False
        self._refusal: ProgramError | None = None
        self._parameters = {id(parameter): parameter for parameter in model.parameters()}
        self._rates: weakref.WeakKeyDictionary[Optimizer, list[float]] = weakref.WeakKeyDictionary()
        """The latest learning rates of each of the program's optimizers; none for that of another model."""
        self._compared_schedulers: dict[int, Any] = {}
        self._reached: set[int] = set()
        """The ids of the parameters that the latest loss depends on; empty if its graph was not searched."""
        self._searches_graph = True
        self._clipped_by_value: set[int] = set()
        self.has_scaled = False
        replicas = spec.aggregation.workers * spec.worker.process_count
        self._synchronized_norms = {
            name: module
            for name, module in model.named_modules()
            if replicas > 1 and isinstance(module, nn.SyncBatchNorm)
        }
        self._hook = Patch.IGNORED_CODE.add_hook(register_optimizer_step_pre_hook, self._on_optimizer_step)
        _watching[:] = [*(other for other in _watching if not other.closed), self]
        report_missing_trainer(model, notice)
        if isinstance(model, DistributedDataParallel):
            self._check_ddp()

    def close(self) -> None:
        """Stop checking after the loop. Saving an optimizer that has never stepped still warns."""
        self._hook.remove()
        self.closed = True

    def _refuse(self, differences: Iterable[Difference]) -> None:
        self._refusal = self._refusal or refusal_for(differences, self._notice)
        if self._refusal is not None:
            raise self._refusal

    def check_between_steps(self) -> None:
        """Check what the program has done in its step, and raise any refusal again that it has caught."""
        if self.closed:
            return
        self._refuse(self._changed_rates() if self._has_loss else ())
        clipped = self._clipped_by_value
        self._clipped_by_value = set()
        if clipped:
            self._check_clipped("clip_grad_value_", clipped)

    # ---- Optimizers and schedulers

    def _on_optimizer_step(
        self, optimizer: Optimizer, arguments: tuple[Any, ...], keywords: dict[str, Any]
    ) -> None:
        model_parameters = self._model_parameters_of(optimizer)
        if not model_parameters:
            return
        if self._optimizer is not None and optimizer in self._optimizer.optimizers:
            fact = f"{type(optimizer).__name__}.step(): the job steps the program's optimizer itself"
            self._refuse([Difference(fact, "remove the call")])
        closure = next(iter(arguments[1:]), None) or keywords.get("closure")  # arguments[0] is the optimizer
        if closure is not None or any(parameter.grad is not None for parameter in model_parameters):
            raise ProgramError(
                f"{type(optimizer).__name__}.step(): would change the model's parameters on this worker "
                "alone; call session.push(loss) instead, or return the loss from a Program's loss(), and "
                f"configure the optimizer in spec.training.optimizer. That loses a closure. {KEPT}"
            )
        self._refuse(self._counterparts.of_optimizer(optimizer, first_rates(optimizer)))
        if self._reached:
            self._refuse(self._counterparts.of_coverage([optimizer, *_optimizers], self._reached))

    def on_scheduler_step(self, scheduler: Any) -> None:
        """Compare the program's scheduler with the manifest, if its optimizer is for the job's model."""
        optimizer = getattr(scheduler, "optimizer", None)
        if self._optimizer is not None and not self.closed and self._model_parameters_of(optimizer):
            fact = f"the program's {type(scheduler).__name__} is an LRScheduler, which counts its own steps"
            self._refuse([Difference(f"{fact} in each worker", USE_SCHEDULE)])
        is_being_created = getattr(scheduler, "last_epoch", None) == -1
        if is_being_created or id(scheduler) in self._compared_schedulers:
            return
        if not self.closed and self._model_parameters_of(optimizer):
            self._compared_schedulers[id(scheduler)] = scheduler
            self._refuse(self._counterparts.of_scheduler(scheduler))
        elif self._is_idle(optimizer):  # the program may now train with it, but more likely has an outer loop
            doubts = (each._replace(is_sure=False) for each in self._counterparts.of_scheduler(scheduler))
            refusal_for(doubts, self._notice)

    def _check_first_loss(self) -> None:
        """Compare what need not wait until it runs, such as a scheduler that steps only after an epoch."""
        if self._replaced:
            self._refuse(self._counterparts.of_coverage(self._replaced, self._reached))
        if any(self._rates.values()):
            for receiver in receivers_in_running_loops("step"):
                if isinstance(receiver, lr_scheduler.LRScheduler):
                    self.on_scheduler_step(receiver)

    def _report_ungrouped(self) -> None:
        ungrouped = {} if self._optimizer is None else self._optimizer.ungrouped
        if names := [name for parameter, name in ungrouped.items() if parameter.requires_grad]:
            more = f" and {len(names) - _NAMED_PARAMETERS} more" if len(names) > _NAMED_PARAMETERS else ""
            self._notice(
                reasons.PARAMETERS_IN_NO_GROUP,
                f"no group of the program's optimizer has {', '.join(names[:_NAMED_PARAMETERS])}{more}, so "
                "the job does not train them",
                "add them to a group in optimizer(), or freeze them with requires_grad_(False)",
            )

    def _is_idle(self, optimizer: Any) -> bool:
        if self._optimizer is not None:
            return optimizer in self._optimizer.optimizers
        return isinstance(optimizer, Optimizer) and bool(self._rates.get(optimizer)) and not optimizer.state

    def _changed_rates(self) -> Iterator[Difference]:
        """Compare the changes of learning rates that no scheduler explains, as through `group["lr"]`."""
        if self._optimizer is not None:
            self._optimizer.check_untouched()
            return
        explained = [each.optimizer for each in self._compared_schedulers.values() if is_declarable(each)]
        for optimizer in list(_optimizers):
            before = self._rates.get(optimizer)
            if before == []:
                continue
            rates = _rates_of(optimizer.param_groups)
            self._rates[optimizer] = rates if before or self._model_parameters_of(optimizer) else []
            if before and optimizer not in explained:
                what = f"the code that changes the learning rate of the program's {type(optimizer).__name__}"
                for change in zip(before, rates, strict=False):
                    yield from self._counterparts.of_rates(what, change)

    def on_state_dict(self, optimizer: Optimizer) -> None:
        """Warn if the program saves an optimizer for the job's model that has no state."""
        if self._is_idle(optimizer):
            self._notice(
                reasons.OPTIMIZER_IGNORED,
                f"the program's {type(optimizer).__name__}.state_dict() is empty, because the job's "
                "optimizer applies all updates",
                f"remove it; the job's checkpoints have that state. {kept_by_ddp_mode('optimizer')}",
            )

    def _model_parameters_of(self, optimizer: Any) -> list[Tensor]:
        groups = getattr(optimizer, "param_groups", ())
        return [p for group in groups for p in group["params"] if id(p) in self._parameters]

    # ---- Clipping

    def on_clip(self, function: str, parameters: list[Tensor], limit: float, norm_type: float | None) -> None:
        """Compare a call that would clip the job's gradients with the manifest.

        `norm_type` is None for clipping by value. Gradients that exist are from the program's own backward
        pass, so clipping them has its effect.
        """
        own = [each for each in parameters if id(each) in self._parameters and each.requires_grad]
        if self.closed or not own or only_measures(limit) or any(each.grad is not None for each in own):
            return
        self._refuse(self._counterparts.of_clipping(function, limit, norm_type))
        if norm_type is None:  # several calls have the effect of one
            self._clipped_by_value.update(map(id, own))
        else:
            self._check_clipped(function, set(map(id, own)))

    def _check_clipped(self, function: str, clipped: set[int]) -> None:
        if len(clipped) < sum(parameter.requires_grad for parameter in self._parameters.values()):
            self._searches_graph = True
            self._refuse(self._counterparts.of_partial_clipping(function, self._reached - clipped))

    # ---- The loss

    def check_loss(self, loss: Any) -> Any:
        """Return a pushed loss without a GradScaler's scaling, and warn if it is divided by `accumulate`."""
        self._refuse(self._changed_rates())
        self._refuse(self._local_norms())
        self._report_ungrouped()
        self._reached = set()
        if not isinstance(loss, Tensor):
            return loss
        if self._searches_graph:
            self._searches_graph = False
            self._reached = set(map(id, graph_leaves(loss)))
        if not self._has_loss:
            self._has_loss = True
            self._check_first_loss()
        unscaled = self._unscale(loss) if self.has_scaled else loss
        accumulate = self._spec.training.accumulate
        if accumulate > 1 and _divisor_of(unscaled) == accumulate:
            self._notice(
                reasons.LOSS_DIVIDED_TWICE,
                f"the program divides its loss by {accumulate}, which is the value of "
                "spec.training.accumulate",
                "if the division is for gradient accumulation, remove it: the job averages micro-batches "
                "itself",
            )
        return unscaled

    def _unscale(self, loss: Tensor) -> Tensor:
        self.has_scaled = False
        scaler, unscaled = getattr(loss, "_backupsync_scaled", (None, loss))
        if any(_SCALED in node.metadata for node in graph_nodes(unscaled)):
            fact = "the loss is computed from a result of GradScaler.scale(), so the job cannot unscale it"
            remedy = "remove the scaler; spec.training.autocast: float16 scales the loss"
            self._refuse([Difference(fact, remedy)])
        if scaler is None:
            return loss
        autocast = self._spec.training.autocast
        if autocast != "float16" and _may_use_float16(unscaled, autocast):
            fact = (
                "the program's GradScaler has no effect, so small float16 gradients would become zero, as "
                f"spec.training.autocast is {autocast}"
            )
            remedy = (
                "on GPUs, set spec.training.autocast to float16, which scales the loss; or remove the scaler"
            )
            self._refuse([Difference(fact, remedy)])
        scaler._enabled = False  # otherwise its step() fails, because the gradients are gone
        return unscaled

    def _local_norms(self) -> Iterator[Difference]:
        for name, module in self._synchronized_norms.items():
            if module.training or not module.track_running_stats:
                yield Difference(
                    f"module {name!r}: is a SyncBatchNorm, but the job's processes share no activations, so "
                    "it would normalize over each one's own mini-batch",
                    "use BatchNorm to accept that, as by removing convert_sync_batchnorm(); its running "
                    f"statistics are averaged. {kept_by_ddp_mode('SyncBatchNorm')}",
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
_optimizers: weakref.WeakKeyDictionary[Optimizer, list[float]] = weakref.WeakKeyDictionary()
"""All of the program's optimizers, with the learning rates that their groups were created with."""


@functools.cache
def install_torch_hooks() -> None:
    """Patch optimizers, schedulers, GradScaler and clipping, before the program imports them by name."""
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
    wrap(nn.utils, "clip_grads_with_norm_", _hook_clipping)


def _divisor_of(loss: Any) -> float | None:
    operation = getattr(loss, "grad_fn", None)
    if operation is None or not operation.name().lower().startswith("div"):
        return None
    divisor = getattr(operation, "_saved_other", None)
    return float(divisor) if isinstance(divisor, Tensor) and divisor.numel() == 1 else None


def _may_use_float16(loss: Tensor, autocast: str) -> bool:
    """Whether the backward pass of `loss` may compute in float16, the only dtype that needs loss scaling."""
    nodes = list(graph_nodes(loss))
    dtypes = {metadata.dtype for node in nodes for metadata in node._input_metadata}
    hides_operations = any(isinstance(node, BackwardCFunction) for node in nodes)  # as compiled code does
    uses_bfloat16 = autocast == "bfloat16" or torch.bfloat16 in dtypes
    return torch.float16 in dtypes or (hides_operations and not uses_bfloat16)


def _rates_of(groups: Iterable[dict[str, Any]]) -> list[float]:
    return [float(group.get("lr") or 0.0) for group in groups]


def _hook_scale(original: Function) -> Function:
    def scale(scaler: torch.amp.GradScaler, outputs: Any) -> Any:
        scaled = original(scaler, outputs)
        if isinstance(scaled, Tensor) and scaled is not outputs:
            scaled._backupsync_scaled = scaler, outputs  # type: ignore[attr-defined]
            if scaled.grad_fn is not None:
                scaled.grad_fn.metadata[_SCALED] = True  # type: ignore[index]
            for check in _watching:
                check.has_scaled = True
        return scaled

    return scale


def _hook_add_group(original: Function) -> Function:
    def add_group(optimizer: Optimizer, param_group: dict[str, Any]) -> None:
        original(optimizer, param_group)
        _optimizers.setdefault(optimizer, []).extend(_rates_of([param_group]))

    return add_group


def _notify_first(notify: Callable[[IgnoredCodeCheck, Any], None], original: Function) -> Function:
    def method(self: Any, *arguments: Any, **keywords: Any) -> Any:
        for check in _watching:
            notify(check, self)
        return original(self, *arguments, **keywords)

    return method


def _hook_clipping(original: Function) -> Function:
    signature = inspect.signature(original)
    name = original.__name__.lstrip("_")

    def clip(parameters: Any, *arguments: Any, **keywords: Any) -> Any:
        tensors = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        given = signature.bind(tensors, *arguments, **keywords).arguments
        by_value = "clip_value" in given
        limit = float(given["clip_value" if by_value else "max_norm"])
        norm_type = None if by_value else float(given.get("norm_type", 2))
        for check in _watching:
            check.on_clip(name, tensors, limit, norm_type)
        if by_value and all(tensor.grad is None for tensor in tensors):
            return None  # torch would raise an error
        return original(tensors, *arguments, **keywords)

    return clip
