"""One call of `Trainer.fit()` in a job, on the chief or on a worker."""

import copy
import math
from collections.abc import Callable
from contextlib import ExitStack
from functools import cached_property, partial
from types import ModuleType
from typing import Any, Final, NoReturn

from torch.utils.data import DataLoader

from backupsync.errors import ProgramError
from backupsync.runtime.patches import Patch
from backupsync_worker import chief
from backupsync_worker.chief.state.sync import own_state
from backupsync_worker.integrations.lightning.checkpoints import Checkpoints
from backupsync_worker.integrations.lightning.checks import check_epoch_ends
from backupsync_worker.integrations.lightning.chief_loop import ChiefLoop, scalars
from backupsync_worker.integrations.lightning.data import ExampleBatches
from backupsync_worker.integrations.lightning.published_state import ModelWithState
from backupsync_worker.integrations.lightning.user_hooks import (
    ignoring_writes,
    overridden,
    training_callbacks,
)
from backupsync_worker.integrations.lightning.worker_loop import WorkerLoop

_TRANSFER_HOOKS: Final = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")

RunFit = Callable[[Any], None]
"""A function that runs Lightning's original `fit()`, given the `ckpt_path` to resume from."""


class Fit:
    """The base class for running Lightning's `Trainer.fit()` in one of a job's processes.

    Workers compute the gradients, and one more copy of the script, the chief, runs the optimizer. Both keep
    the training DataLoader and join the job through this class.
    """

    def __init__(self, lightning: ModuleType, trainer: Any) -> None:
        self._lightning = lightning
        self._trainer = trainer
        self._loader: DataLoader[Any] | None = None

    def replace_loader(self, loader: Any) -> ExampleBatches:
        """Keep the training DataLoader for the job, and return a placeholder for Lightning's loop.

        Raises ProgramError if the job cannot use the loader.
        """
        if self._loader is not None:
            raise ProgramError(
                "train_dataloader holds several loaders, but a job draws its batches from one dataset; "
                "combine the datasets, for example with torch.utils.data.StackDataset"
            )
        batches = ExampleBatches(loader, self._example_batch)
        check_epoch_ends(self._trainer, loader)
        self._loader = loader
        return batches

    def watch_attributes(self) -> None:
        """Start watching the module, the datamodule and the callbacks for changed attributes.

        The chief, the copy of the script that runs the optimizer, sends such changes to the workers. This
        must precede loading a checkpoint, while the values are still those that a new worker has.
        """
        state = own_state()
        trainer = self._trainer
        if "model" not in state.attributes.roots:
            state.watch(model=trainer.lightning_module, datamodule=trainer.datamodule)
            state.watch_callbacks(training_callbacks(trainer))

    def _example_batch(self) -> Any:
        return None

    @cached_property
    def _model(self) -> ModelWithState:
        return ModelWithState(self._trainer.lightning_module, self._trainer.strategy.root_device)

    @cached_property
    def _training(self) -> chief.Training:
        """The object through which this process takes training steps. The first access joins the job.

        That happens as late as possible, because hooks may still add layers or move the model.
        """
        assert self._loader is not None
        trainer = self._trainer
        training = chief.start_training(
            self._model,
            self._loader,
            accumulate=trainer.accumulate_grad_batches,
            loss_scaling=trainer.precision == "16-mixed",
        )
        training.sends_attributes = False  # they must follow a worker's on_train_epoch_start
        return training


class WorkerFit(Fit):
    """Runs `Trainer.fit()` on a worker, which loads no checkpoint and never validates."""

    def run(self, fit: RunFit, _: Any) -> None:
        """Run Lightning's `fit()` without a checkpoint. It never returns: the process exits with the job."""
        self._trainer.ckpt_path = None
        self._trainer.num_sanity_val_steps = 0
        fit(None)

    def on_train_start(self) -> NoReturn:
        """Run the worker's own gradient loop in place of Lightning's, until the job ends the process."""
        WorkerLoop(self._lightning, self._trainer, self._model).run(self._training)


class ChiefFit(Fit):
    """Runs `Trainer.fit()` in the chief, the process that steps the optimizer with the workers' gradients.

    It resumes from the job's checkpoints, and reports progress to the aggregator.
    """

    def __init__(self, lightning: ModuleType, trainer: Any) -> None:
        super().__init__(lightning, trainer)
        self.checkpoints = Checkpoints(trainer)
        self.loop: ChiefLoop | None = None
        self._continuing = False
        """Whether `fit()` has just resumed from the checkpoint of a suspension, so that its next batch is the
        interrupted one, whose `on_train_batch_start` has already run."""
        self._repeated_hooks = ExitStack()

    def run(self, fit: RunFit, ckpt_path: Any) -> None:
        """Run Lightning's `fit()`, from this job's newest checkpoint if there is one, or else `ckpt_path`.

        This process is the chief, which runs the optimizer and saves the checkpoints. Raises ProgramError if
        it was restarted and has no checkpoint of this job, so that training would start over.
        """
        self.checkpoints.load_newest()
        if self.checkpoints.resumed_path is not None:
            self._trainer.ckpt_path = None
        elif chief.must_resume():
            raise chief.starts_over_error(
                "keep a ModelCheckpoint without save_weights_only, and let it save early and often with "
                "every_n_train_steps or train_time_interval"
            )
        self._continuing = self.checkpoints.resumes_suspension
        replace = Patch.LIGHTNING.replace
        epoch_loop = self._trainer.fit_loop.epoch_loop
        with (
            replace(epoch_loop, "on_run_start", partial(self._start_batches, epoch_loop.on_run_start)),
            self._repeated_hooks,
            _without_negative_total(self._trainer),
        ):
            fit(self.checkpoints.resumed_path or ckpt_path)
        self.checkpoints.remove_outdated()

    def on_train_start(self) -> None:
        """Join the job as the process that runs the optimizer, and report the total steps for its status."""
        trainer = self._trainer
        self.loop = ChiefLoop(self._lightning, trainer, self._model)
        steps = trainer.estimated_stepping_batches
        self._training.report(
            total_steps=int(steps) if 0 < steps < math.inf else None,
            checkpoint=trainer.global_step if self.checkpoints.resumed_path else None,
        )

    def _start_batches(self, start: Callable[[Any], None], fetcher: Any) -> None:
        """Wrap the `on_run_start` of Lightning's epoch loop, and tell the job that an epoch begins.

        After a suspension, Lightning must not count as restarting: it would then repeat or skip a validation
        and a step of the schedulers.
        """
        start(fetcher)
        batches_done = self._trainer.fit_loop.epoch_loop.batch_progress.current.completed
        self._training.start_epoch(
            self._trainer.current_epoch, batches_done // self._trainer.accumulate_grad_batches
        )
        if self._continuing:
            self._trainer.fit_loop.epoch_loop.restarting = False
            self._trainer.fit_loop._restarting = False

    def before_batch_hooks(self) -> None:
        """Record the Trainer's counters and other state for the workers, just before `on_train_batch_start`.

        When a suspended job resumes, that hook is repeated for the interrupted batch. Its writes to the model
        are then ignored, because the checkpoint already has them.
        """
        assert self.loop is not None
        self.loop.before_batch()
        if self._continuing:
            self._continuing = False
            self._repeated_hooks.enter_context(ignoring_writes(self._trainer.lightning_module))

    def after_batch_hooks(self) -> None:
        """After `on_train_batch_start`, stop ignoring writes to the model.

        Writes are ignored only when a suspended job resumes, while that hook is repeated for the interrupted
        batch.
        """
        self._repeated_hooks.close()

    def training_step(self) -> dict[str, Any] | None:
        """Stand in for `training_step` in the chief, the process that only runs the optimizer.

        Returns the loss and the outputs that the workers have computed for this batch; None if they skipped
        the step. If the job is being suspended or stopped, this saves a checkpoint and raises SaveAndExit.
        """
        assert self.loop is not None
        try:
            return self.loop.training_step(self._training)
        except chief.SaveAndExit:
            self.checkpoints.save_for_suspension()
            raise

    def on_validation_end(self) -> None:
        """Send the metrics of Lightning's validation run to the aggregator, for the job's status."""
        if self.loop is None:
            return
        metrics = self._trainer._results.metrics(on_step=False)["callback"]
        if metrics:
            self._training.report(evaluation=scalars(metrics.items()))

    def save_checkpoint(self, checkpoint: dict[str, Any], path: str, storage_options: Any) -> None:
        """Write a Lightning checkpoint and, if the job can resume from it, show its step in the status."""
        if self.checkpoints.save(checkpoint, path, storage_options) and self.loop is not None:
            self._training.report(checkpoint=self._trainer.global_step)

    def _example_batch(self) -> Any:
        example, has_hooks = self._example
        return copy.deepcopy(example) if has_hooks else example

    @cached_property
    def _example(self) -> tuple[Any, bool]:
        """A placeholder batch for Lightning's loop, and whether the user overrides a batch transfer hook.

        This process only runs the optimizer, and the workers load the real batches. Such a hook may change
        the placeholder in place, so it must then be copied for each use.
        """
        trainer = self._trainer
        example = self._training.example_batch()
        if any(overridden([trainer.lightning_module, trainer.datamodule], name) for name in _TRANSFER_HOOKS):
            return example, True
        device = trainer.strategy.root_device
        return trainer.lightning_module.transfer_batch_to_device(example, device, 0), False


def _without_negative_total(trainer: Any) -> ExitStack:
    """Keep RichProgressBar from showing `Epoch 0/-2` when the number of epochs has no limit.

    Returns a context manager that undoes this patch on exit.
    """
    bar = trainer.progress_bar_callback
    name = "_get_train_description"
    if (describe := getattr(bar, name, None)) is None:
        return ExitStack()
    return Patch.LIGHTNING.replace(bar, name, lambda epoch: describe(epoch).replace("/-2", "   "))
