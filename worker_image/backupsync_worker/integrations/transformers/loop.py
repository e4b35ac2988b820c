"""One call of `Trainer.train()` on the chief and on a worker.

Every process runs the Trainer's own loop on placeholders, which advances its counters and calls its
callbacks. The last `training_step` before each optimizer step is the job's step: a worker computes its real
micro-batches there, and the chief receives the mean gradient.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import msgspec
import torch
from accelerate import Accelerator
from torch.optim.lr_scheduler import LambdaLR
from transformers import TrainerCallback
from transformers.trainer_utils import has_length

from backupsync.errors import ProgramError
from backupsync.runtime.patches import Patch, replaced
from backupsync_worker import chief
from backupsync_worker.chief.loaders.training_data import TrainingData
from backupsync_worker.chief.state.source import index_class, is_users_class
from backupsync_worker.chief.state.sums import encode_sums
from backupsync_worker.chief.state.sync import chief_state, own_state, worker_state
from backupsync_worker.integrations.transformers import statistics
from backupsync_worker.integrations.transformers.arguments import as_single_process
from backupsync_worker.integrations.transformers.checkpoints import Checkpoint, Checkpoints
from backupsync_worker.integrations.transformers.data import PlaceholderLoader, share_of_process_zero
from backupsync_worker.integrations.transformers.micro_batch import weighted_loss

_OPTIMIZER_EVENTS: Final = ("on_pre_optimizer_step", "on_optimizer_step")
_LOOP_EVENTS: Final = ("on_epoch_begin", "on_step_begin", "on_substep_end", "on_step_end", "on_epoch_end")
_NO_RESULTS: Final = ("_runtime", "_per_second", "_preparation_time", "epoch", "num_input_tokens_seen")


class TrainingLoop(ABC):
    """The base class for running one Hugging Face `Trainer.train()` call in one of a job's processes.

    Workers compute the gradients, and one more copy of the script, the chief, runs the optimizer. In both,
    the Trainer's own loop runs on dummy batches, and its `training_step` takes the job's step.
    """

    def __init__(self, trainer: Any, original: Any) -> None:
        """Set up the job's handling of one `trainer.train()` call.

        `original` has the methods of the user's Trainer class, without the job's overrides.
        """
        self._trainer = trainer
        self._original = original
        self._loader: Any = None
        self._loader_share: Any = None
        self._epoch_number: int | None = None
        self._training: chief.Training

    @abstractmethod
    def checkpoint(self, requested: Any) -> Any:
        """Return what the Trainer should resume from, given the script's `resume_from_checkpoint`."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Wrap `Trainer.train()`, and intercept its callback events to join the job and follow epochs."""
        handler = self._trainer.callback_handler
        self._trainer.args.ignore_data_skip = False  # it costs nothing, and keeps all epochs aligned
        with Patch.TRAINER.replace(handler, "call_event", partial(self._on_event, handler.call_event)):
            yield

    @property
    def needs_loader(self) -> bool:
        """Whether the current `Trainer.train()` call has yet to ask for its training DataLoader."""
        return self._loader is None

    def take_loader(self, loader: Any) -> PlaceholderLoader:
        """Keep the script's DataLoader for the job, and return a loader of dummy batches for the Trainer."""
        share = share_of_process_zero(loader, self._trainer.args.device)
        self._loader = loader
        self._loader_share = share
        return PlaceholderLoader.like(self._loader_share, statistics.main_input_name(self._trainer))

    def stop_if_finished(self) -> bool:
        """Stop the Trainer if it has resumed from its final checkpoint, and return whether it has.

        This default returns False, because workers load no checkpoints. Only the chief, which runs the
        optimizer, does.
        """
        return False

    def step(self, model: Any) -> torch.Tensor:
        """Stand in for the Trainer's `training_step`, and return a loss for its log.

        At the last accumulated batch, workers compute the whole step, and the process that runs the optimizer
        (the chief) receives the mean gradient. The other batches do nothing and return 0, since the Trainer
        adds up the results.
        """
        trainer = self._trainer
        loss = self._take_step(model).loss if trainer.accelerator.sync_gradients else 0.0
        return torch.tensor(loss, device=trainer.args.device)

    def _take_step(self, model: Any) -> chief.StepResult:
        return self._training.step(partial(self._forward, model), step=self._trainer.state.global_step)

    def _forward(self, model: Any, batch: Any) -> chief.Loss:
        with as_single_process(), statistics.collect(self._trainer, batch, self._flos) as collected:
            with worker_state().forward_pass(scan=False) as changes:
                loss, weight = weighted_loss(self._trainer, self._original, model, batch)
            collected.sums = encode_sums(changes)
        return chief.Loss(loss, weight, msgspec.to_builtins(collected, builtin_types=[bytes]))

    def _on_event(self, call_event: Callable[..., Any], event: str, *arguments: Any, **keywords: Any) -> Any:
        if event == "on_train_begin":
            self._trainer.callback_handler.train_dataloader = self._loader_share
            self._watch()
        control = call_event(event, *arguments, **keywords)
        if event == "on_train_begin":
            self._start()  # only now, because a callback may have changed the model
        elif event == "on_epoch_begin":
            self._start_epoch()
        return control

    def _watch(self) -> None:
        state = own_state()
        trainer = self._trainer
        callbacks = [
            callback for callback in trainer.callback_handler.callbacks if is_users_class(callback.__class__)
        ]
        for callback in callbacks:  # first, as their source shows which attributes of the others to watch
            index_class(callback.__class__)
        state.watch(model=trainer.model)
        state.watch_data(TrainingData.of(self._loader))
        state.watch(trainer=trainer)
        state.watch_callbacks(callbacks)

    def _start_epoch(self) -> None:
        training = self._training
        assert training.data is not None
        resumed_epoch = self._trainer.state.global_step // (training.steps_per_epoch or 1)
        self._epoch_number = resumed_epoch if self._epoch_number is None else self._epoch_number + 1
        training.data.set_epoch(self._epoch_number)
        training.start_epoch(self._epoch_number)

    def _start(self) -> None:
        trainer = self._trainer
        self._flos = statistics.FlosCounter(trainer)
        self._training = chief.start_training(
            trainer.model,
            self._loader,
            accumulate=trainer.args.gradient_accumulation_steps,
            loss_scaling=trainer.accelerator.mixed_precision == "fp16",
        )


class ChiefLoop(TrainingLoop):
    """Runs `Trainer.train()` in the chief, the copy of the script that computes no gradients.

    It steps the optimizer with the workers' mean gradient, and evaluates, logs and saves.
    """

    def __init__(self, trainer: Any, original: Any) -> None:
        super().__init__(trainer, original)
        self.checkpoints = Checkpoints(trainer)
        self.resumed: Checkpoint | None = self.checkpoints.newest()
        """This job's newest complete checkpoint, from which the Trainer resumes; None if the job has none
        yet."""

    def checkpoint(self, requested: Any) -> Any:
        """Return the checkpoint to resume from: this job's newest, or else the one the script `requested`.

        Raises ProgramError if this process, which runs the optimizer, was restarted and finds no checkpoint
        of this job, so that training would start over.
        """
        if self.resumed is not None:
            return str(self.resumed.path)
        if chief.must_resume():
            raise chief.starts_over_error(
                f"output_dir ({self._trainer.args.output_dir}) has no complete checkpoint of this job, so "
                "lower save_steps, remove save_only_model, and keep output_dir on durable storage"
            )
        return requested

    def stop_if_finished(self) -> bool:
        """Stop the Trainer if it has resumed from its final checkpoint, and return whether it has.

        It would otherwise take at least one more step.
        """
        if self.resumed is None or not self.resumed.finished:
            return False
        self._trainer.control.should_training_stop = True
        return True

    def commit_checkpoint(self) -> None:
        """If the Trainer has just saved a checkpoint, mark it as complete, and report it to the job."""
        if (saved := self.checkpoints.commit()) is not None:
            self._training.report(checkpoint=saved.step)

    def _start(self) -> None:
        super()._start()
        self._training.steps_done = self._trainer.state.global_step  # for reports before the first step
        self._trainer.add_callback(_ReportEvaluations(self._training))
        self._training.report(
            total_steps=self._trainer.state.max_steps, checkpoint=self.resumed.step if self.resumed else None
        )

    def _take_step(self, model: Any) -> chief.StepResult:
        trainer = self._trainer
        model.train()
        if callable(getattr(trainer.optimizer, "train", None)):
            trainer.optimizer.train()  # a schedule-free optimizer swaps in its training parameters
        try:
            result = super()._take_step(model)
        except chief.SaveAndExit:
            self._save(model)
            raise
        accepted = [msgspec.convert(output, statistics.Statistics) for output, _ in result.outputs]
        chief_state().add_sums((batch.sums for batch in accepted), self._training.accumulate)
        statistics.record(trainer, accepted)
        return result

    def _save(self, model: Any) -> None:
        """Save a complete checkpoint of the current step, whatever the script's `save_strategy` is.

        This does nothing at step 0, or if the step already has one.
        """
        trainer = self._trainer
        newest = self.checkpoints.newest()
        if trainer.state.global_step == (newest.step if newest else 0):
            return
        with replaced(trainer.args, "save_only_model", False):
            trainer._save_checkpoint(model, None)
        trainer.control = trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)
        self.commit_checkpoint()


class _ReportEvaluations(TrainerCallback):  # type: ignore[misc]
    """Shows the results of the Trainer's evaluations in the job's status, also those after `train()`."""

    def __init__(self, training: chief.Training) -> None:
        self._training = training

    def on_evaluate(self, *_: Any, metrics: dict[str, Any], **__: Any) -> None:
        results = {name: value for name, value in metrics.items() if not name.endswith(_NO_RESULTS)}
        self._training.report(evaluation=results)


class WorkerLoop(TrainingLoop):
    """A worker's side of `Trainer.train()`, which computes gradients until the job ends the process."""

    _skipped = False

    def checkpoint(self, requested: Any) -> None:
        """Return None, so that a worker loads no checkpoint: its parameters and step come from the job."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Wrap `Trainer.train()` on a worker, which does not evaluate and is not the main process."""
        self._trainer.args.eval_on_start = False
        # Only now: before training, TRL lets the main process prepare files that all others read.
        for name in ("is_main_process", "is_local_main_process"):
            Patch.ACCELERATE.replace(Accelerator, name, False)
        with super().running():
            yield

    def _on_event(self, call_event: Callable[..., Any], event: str, *arguments: Any, **keywords: Any) -> Any:
        trainer = self._trainer
        if event in _OPTIMIZER_EVENTS:
            return trainer.control  # only the chief has the gradients and the optimizer's state
        if event == "on_train_end":
            raise ProgramError(
                f"a worker's Trainer ran out of epochs after step {trainer.state.global_step}, but the "
                "chief's continues: give all processes the same data, and end epochs early on all or on none"
            )
        if event == "on_step_end" and self._skipped:
            trainer.state.epoch = self._epoch()
        control = super()._on_event(call_event, event, *arguments, **keywords)
        control.should_evaluate = False
        control.should_save = False
        control.should_training_stop = False
        if event == "on_step_end" and not self._skipped and self._training.chief_ended_epoch():
            control.should_epoch_stop = True  # an event that only the chief has may have ended it early
        return control

    def _start(self) -> None:
        """Join the job, and advance this Trainer's `global_step` to one before the job's current step.

        Its step counter is left alone if one of the script's callbacks must see every step.
        """
        super()._start()
        trainer = self._trainer
        if any(map(_watches_loop, trainer.callback_handler.callbacks)):
            return
        # The loop runs the step before the chief's, which brings the epoch and the learning rate up to date.
        step = self._training.chief_step() - 1
        if step > 0:
            trainer.state.global_step = step
            self._skipped = True
            if isinstance(trainer.lr_scheduler, LambdaLR):
                trainer.lr_scheduler.last_epoch = step

    def _epoch(self) -> float:
        """Compute the fractional epoch from `global_step`.

        The Trainer's own count is too low on a worker that has jumped ahead to the job's current step.
        """
        state = self._trainer.state
        accumulate = self._trainer.args.gradient_accumulation_steps
        batches = len(self._loader_share) if has_length(self._loader_share) else state.max_steps * accumulate
        epochs, steps = divmod(state.global_step, math.ceil(batches / accumulate))
        return float(epochs + steps * accumulate / batches)


def _watches_loop(callback: Any) -> bool:
    """Whether a Trainer callback is the user's own and handles events of the training loop.

    Such a callback may change a worker's computation at some step, such as by unfreezing parameters.
    """
    if type(callback).__module__.startswith("transformers."):
        return False
    return any(
        getattr(getattr(callback, event), "__func__", None) is not getattr(TrainerCallback, event)
        for event in _LOOP_EVENTS
    )
