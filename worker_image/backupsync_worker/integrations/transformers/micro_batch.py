"""Runs the Trainer's own `training_step` on a worker, and turns its result into a weighted loss.

The Trainer divides each micro-batch's loss by the labelled tokens of the whole step (`num_items_in_batch`) or
by the number of micro-batches. A worker cannot know the tokens of the step, because the aggregator chooses
its mini-batches later. So it computes as if all micro-batches were like this one, and sends the number of
tokens as the weight. The weighted mean is the Trainer's loss.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

import torch
from torch import Tensor

from backupsync.runtime.patches import Patch, replaced
from backupsync_worker import chief
from backupsync_worker.tensors.loss_scaling import backward_scaled


@dataclass
class _CountUse:
    """Whether the loss of the current micro-batch has used its `num_items_in_batch`."""

    is_used: bool = False


_COUNT: Final = _CountUse()
"""Compiled code repeats an assignment to this object in every call, but not one to a tensor class."""


def weighted_loss(trainer: Any, original: Any, model: Any, batch: Any) -> tuple[Tensor, float]:
    """Return a micro-batch's mean loss and its weight. `original` has the methods of the user's class."""
    accumulate = trainer.args.gradient_accumulation_steps
    (inputs,), items = original.get_batch_samples(iter([batch]), 1, trainer.args.device)
    count = None if items is None else torch.as_tensor(items * accumulate).as_subclass(_WatchedCount)
    _COUNT.is_used = False
    run = _without_backward if _ends_with_backward(trainer) else _with_backward
    with replaced(trainer, "current_gradient_accumulation_steps", accumulate):
        loss_share = run(trainer, lambda: original.training_step(model, inputs, count))
    by_items = _COUNT.is_used and trainer.args.average_tokens_across_devices
    return loss_share * accumulate, float(items) if by_items else 1.0


def factor_under_torchrun(trainer: Any, count: Any) -> int:
    """Return the factor that the original `compute_loss` has just left out, because it ran as one process.

    It multiplies the loss by the number of processes, to undo the division by the tokens of all of them. It
    does that even for a model that ignores their `count`, such as T5.
    """
    ignored = isinstance(count, _WatchedCount) and not _COUNT.is_used
    return chief.world_size() if ignored and trainer.args.average_tokens_across_devices else 1


class _WatchedCount(Tensor):
    """A `num_items_in_batch` that records whether the loss uses it.

    Many models and overrides of `compute_loss` accept it and ignore it. Their micro-batches count equally.
    """

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.to:
            return super().__torch_function__(func, types, args, kwargs)  # type: ignore[no-untyped-call]
        with torch._C.DisableTorchFunctionSubclass():
            result = func(*args, **(kwargs or {}))
        reads_value = func.__name__ != "__get__" or isinstance(result, Tensor)
        if reads_value and not _compiler_inspects_inputs():
            _COUNT.is_used = True
        return result


def _compiler_inspects_inputs() -> bool:
    """Return whether the caller is torch.compile itself, and not the code that it traces."""
    return torch.compiler.is_compiling() and not torch.compiler.is_dynamo_compiling()


def _ends_with_backward(trainer: Any) -> bool:
    """Return whether `training_step` is known to do nothing with the gradients after its one backward."""
    owners = [kind for kind in type(trainer).__mro__[2:] if "training_step" in vars(kind)]
    are_libraries = all(kind.__module__.startswith(("transformers.", "trl.trainer.")) for kind in owners)
    return are_libraries and not getattr(trainer.args, "activation_offloading", False)


def _without_backward(trainer: Any, training_step: Callable[[], Tensor]) -> Tensor:
    """Leave backward to the job, which sends the gradient while backward is still running."""
    losses: list[Tensor] = []
    with Patch.TRAINER.replace(trainer.accelerator, "backward", lambda loss, **_: losses.append(loss)):
        training_step()
    (loss,) = losses
    return loss


def _with_backward(trainer: Any, training_step: Callable[[], Tensor]) -> Tensor:
    """Let an override run backward and change the gradients; return a loss that has exactly those."""
    parameters = list(trainer.model.parameters())
    accumulated = [parameter.grad for parameter in parameters]

    def backward(loss: Tensor, **options: Any) -> None:
        if trainer.accelerator.mixed_precision != "fp16":
            loss.backward(**options)  # type: ignore[no-untyped-call]
        else:
            backward_scaled(loss, parameters, lambda scaled, _: torch.autograd.backward(scaled, None, True))

    try:
        for parameter in parameters:
            parameter.grad = None
        with Patch.TRAINER.replace(trainer.accelerator, "backward", backward):
            value = training_step().detach()
        trained = [parameter for parameter in parameters if parameter.requires_grad]
        gradients = [parameter.grad for parameter in trained]
    finally:
        for parameter, gradient in zip(parameters, accumulated, strict=True):
            parameter.grad = gradient
    loss: Tensor = _KnownGradients.apply(value, gradients, *trained)
    return loss


class _KnownGradients(torch.autograd.Function):
    """A loss whose value and gradients have already been computed."""

    @staticmethod
    def forward(ctx: Any, value: Tensor, gradients: list[Tensor | None], *_: Tensor) -> Tensor:
        ctx.gradients = gradients
        return value.clone()

    @staticmethod
    def backward(ctx: Any, scale: Tensor) -> Any:
        return None, None, *(None if gradient is None else gradient * scale for gradient in ctx.gradients)
