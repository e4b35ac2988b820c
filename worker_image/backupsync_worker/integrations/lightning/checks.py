"""Refuses the features of Lightning that a job cannot run, and warns about those that it changes."""

import inspect
from collections.abc import Iterator, Sized
from typing import Any, Final

from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import DataLoader

from backupsync import reasons
from backupsync.errors import ProgramError
from backupsync_worker import chief
from backupsync_worker.integrations.lightning.user_hooks import (
    is_lightnings,
    overridden,
    reads_argument,
    training_callbacks,
)

_TUNE_FIRST: Final = "run the Tuner with `python`, and pass its result to the job"
_SHARDS: Final = "it shards the model, but every worker needs all of it; remove the plugin"
_REFUSED: Final = {
    "GradientAccumulationScheduler": "a job's mini-batch size is fixed; set accumulate_grad_batches instead",
    "BatchSizeFinder": f"a job's mini-batch size is fixed; {_TUNE_FIRST}",
    "LearningRateFinder": f"it takes the model back to an earlier step; {_TUNE_FIRST}",
    "ModelPruning": "it replaces parameters during training; prune the model before or after fit()",
    "DeepSpeedPrecision": _SHARDS,
    "FSDPPrecision": _SHARDS,
}
"""The Lightning callbacks and plugins that cannot be used in a job, by class name, each with the reason and
the fix for the error message."""


def check_trainer(trainer: Any) -> None:
    """Raise ProgramError if the Lightning Trainer or its module uses a feature that a job cannot run.

    This also warns if `on_train_batch_end` reads its batch. That is only a placeholder in the chief, the
    process that runs the optimizer and computes no gradients.
    """
    if problems := [*_module_problems(trainer.lightning_module), *_trainer_problems(trainer)]:
        raise ProgramError("\n".join(problems))
    owners = [trainer.lightning_module, *training_callbacks(trainer)]
    for hook in overridden(owners, "on_train_batch_end"):
        if reads_argument(hook, "batch"):
            chief.notice(
                reasons.LIGHTNING_BATCH_IS_EXAMPLE,
                f"{hook.__qualname__}() reads `batch`, but on the chief that is always the same example, "
                "not the batch that `outputs` belongs to",
                "return what the hook needs from training_step, and read it from `outputs`",
            )


def _module_problems(module: Any) -> Iterator[str]:
    name = type(module).__name__
    if not module.automatic_optimization:
        yield (
            f"{name}.automatic_optimization = False: workers run training_step, but only the chief can step "
            "an optimizer; return one loss from training_step and one optimizer from configure_optimizers, "
            "with parameter groups if their settings differ"
        )
    if "dataloader_iter" in inspect.signature(module.training_step).parameters:
        yield (
            f"{name}.training_step(dataloader_iter): the job chooses each worker's batches; take `batch` "
            "instead"
        )
    if overridden([module], "backward"):
        yield (
            f"{name}.backward(): the job runs the backward pass itself; remove the method, and change "
            "gradients in on_after_backward"
        )


def _trainer_problems(trainer: Any) -> Iterator[str]:
    if epochs := trainer.reload_dataloaders_every_n_epochs:
        yield (
            f"Trainer(reload_dataloaders_every_n_epochs={epochs}): a job trains on one dataset, which it "
            "reshuffles for every epoch; remove the argument"
        )
    if batches := trainer.overfit_batches:
        yield (
            f"Trainer(overfit_batches={batches}): a job draws its batches from the whole dataset; train on a "
            "torch.utils.data.Subset instead"
        )
    has_batch_norm = any(isinstance(module, _BatchNorm) for module in trainer.lightning_module.modules())
    for part in (*trainer.callbacks, trainer.precision_plugin):
        for base in filter(is_lightnings, type(part).__mro__):
            if base.__name__ in _REFUSED:
                yield f"{type(part).__name__}: {_REFUSED[base.__name__]}"
            elif base.__name__ == "StochasticWeightAveraging" and has_batch_norm:
                yield (
                    f"{type(part).__name__}: it updates the BatchNorm statistics in an epoch without "
                    "gradients, which workers cannot run; use the WeightAveraging callback instead"
                )


def check_epoch_ends(trainer: Any, loader: DataLoader[Any]) -> None:
    """Raise ProgramError if the Trainer needs an epoch to end, but the training dataset has no length."""
    if isinstance(loader.dataset, Sized) or isinstance(trainer.limit_train_batches, int):
        return
    validates_by_epoch = trainer.enable_validation and isinstance(trainer.val_check_interval, float)
    if trainer.max_steps == -1 or validates_by_epoch:
        raise ProgramError(
            f"train_dataloader: its {type(loader.dataset).__name__} has no length, and workers read it "
            "separately, so an epoch would never end; set limit_train_batches to the batches per epoch"
        )
