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
    """Records whether the loss of the current micro-batch has used the Trainer's `num_items_in_batch`."""

    is_used: bool = False


_COUNT: Final = _CountUse()
"""Records whether the current micro-batch's loss has used the Trainer's `num_items_in_batch`. The flag is on
an object of its own, because code from torch.compile repeats an assignment to such an object in every call,
but not one to an attribute of a tensor class."""


def weighted_loss(trainer: Any, original: Any, model: Any, batch: Any) -> tuple[Tensor, float]:
    """Run the Trainer's `training_step` on a micro-batch, and return its mean loss and that loss's weight.

    The weight is the number of labelled tokens if the loss is averaged over those, and else 1. `original` has
    the methods of the user's Trainer class, without the job's overrides.
    """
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
    """Return the factor by which the Trainer's `compute_loss` would differ under torchrun; usually 1.

    Under torchrun, the Trainer multiplies the loss by the number of processes, to undo the division by the
    tokens of all of them (`count`). It does that even for a model that ignores `count`, such as T5. In a job
    it runs as one process and leaves that factor out, so the caller must apply it.
    """
    ignored = isinstance(count, _WatchedCount) and not _COUNT.is_used
    return chief.world_size() if ignored and trainer.args.average_tokens_across_devices else 1


class _WatchedCount(Tensor):
    """A tensor to pass as `num_items_in_batch`, which records whether the loss uses it.

    Many models and overrides of `compute_loss` accept it and ignore it. Their micro-batches are then weighted
    equally, and not by tokens.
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
    """Return whether the Trainer's `training_step` is known to end with its only backward pass.

    That holds for the implementations in Transformers and TRL, unless they offload activations. The worker
    can then leave that backward pass out, and run it itself.
    """
    owners = [kind for kind in type(trainer).__mro__[2:] if "training_step" in vars(kind)]
    are_libraries = all(kind.__module__.startswith(("transformers.", "trl.trainer.")) for kind in owners)
    return are_libraries and not getattr(trainer.args, "activation_offloading", False)


def _without_backward(trainer: Any, training_step: Callable[[], Tensor]) -> Tensor:
    """Run `training_step` with its backward pass left out, and return the loss that it would have used.

    The job runs backward itself, so that it can send the gradient while backward is still running.
    """
    losses: list[Tensor] = []
    with Patch.TRAINER.replace(trainer.accelerator, "backward", lambda loss, **_: losses.append(loss)):
        training_step()
    (loss,) = losses
    return loss


def _with_backward(trainer: Any, training_step: Callable[[], Tensor]) -> Tensor:
    """Run a custom `training_step` including its backward pass, since it may change the gradients.

    Returns a stand-in loss whose own backward pass gives exactly those gradients.
    """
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
    """An autograd function for a loss that was already computed: its backward returns given gradients."""

    @staticmethod
    def forward(ctx: Any, value: Tensor, gradients: list[Tensor | None], *_: Tensor) -> Tensor:
        ctx.gradients = gradients
        return value.clone()

    @staticmethod
    def backward(ctx: Any, scale: Tensor) -> Any:
        return None, None, *(None if gradient is None else gradient * scale for gradient in ctx.gradients)
