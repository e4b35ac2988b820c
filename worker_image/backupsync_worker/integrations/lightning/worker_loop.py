"""A worker's part of `Trainer.fit()`: it runs `training_step` at the position that the chief publishes."""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any, NoReturn

import torch

from backupsync import reasons
from backupsync_worker import chief
from backupsync_worker.chief.distributed.collectives import CALLS
from backupsync_worker.chief.encoding import encode
from backupsync_worker.chief.state.sync import worker_state
from backupsync_worker.integrations.lightning.batch_record import Recorder
from backupsync_worker.integrations.lightning.published_state import (
    ModelWithState,
    PublishedState,
)
from backupsync_worker.integrations.lightning.user_hooks import (
    ignoring_writes,
    overridden,
    training_callbacks,
)


class WorkerLoop:
    """Replaces Lightning's training loop on a worker, and runs `training_step` at the job's current step.

    The real loop runs on the chief, the copy of the script that steps the optimizer. A worker runs only the
    hooks that prepare an epoch or a batch, because the others need results that only the chief has. It thus
    reaches any step without walking through the steps before it.
    """

    def __init__(self, lightning: ModuleType, trainer: Any, model: ModelWithState) -> None:
        self._trainer = trainer
        self._model = model
        self._module = trainer.lightning_module
        self._call = import_module(f"{lightning.__name__}.trainer.call")
        data = import_module(f"{lightning.__name__}.utilities.data")
        self._recorder = Recorder(trainer, data.extract_batch_size)
        worker_state().reason = reasons.LIGHTNING_CHANGE_NOT_SENT
        self._next_epoch = 0
        self._step = -1
        self._batches = 0
        """How many batches this worker has begun in the current optimizer step, to number its accumulated
        batches."""

    def run(self, training: chief.Training) -> NoReturn:
        """Compute gradients with `training.step` until the job ends, which raises SystemExit."""
        first_step = training.chief_step()
        while True:
            training.step(partial(self._forward, training), step=first_step)

    def _forward(self, training: chief.Training, batch: Any) -> chief.Loss | None:
        trainer = self._trainer
        state = self._model.read()
        if state.global_step != self._step:
            self._step = state.global_step
            self._batches = 0
        index = self._batches % trainer.accumulate_grad_batches
        self._batches += 1
        if index == 0:
            is_new_epoch = state.epoch >= self._next_epoch
            self._follow(state)
            has_new_data = worker_state().apply(state.attributes, self._step)
            # The epoch's hooks may have changed the dataset. Loader processes see a change only then.
            if is_new_epoch or (has_new_data and training.data and not training.data.workers):
                training.start_epoch()
                batch = training.ticket_batch(0)
        batch_idx = self._move_to_batch(state, index)
        batch = self._module._on_before_batch_transfer(trainer.precision_plugin.convert_input(batch))
        batch = trainer.strategy.batch_to_device(batch)
        self._run_hook("on_train_batch_start", batch, batch_idx)
        result = self._recorder.run(self._training_step(batch, batch_idx), batch, index)
        if result is None:
            return None
        loss, record = result
        if not state.wants_outputs:
            record.outputs = {}
        return chief.Loss(loss, output=encode(record))

    def _training_step(self, batch: Any, batch_idx: int) -> Callable[[], Any]:
        arguments = self._trainer.fit_loop.epoch_loop._build_kwargs({}, batch, batch_idx).values()
        return lambda: self._call._call_strategy_hook(self._trainer, "training_step", *arguments)

    def _follow(self, state: PublishedState) -> None:
        """Give this worker's Trainer the job's current step, epoch, metrics and learning rates.

        They come from the chief, whose Trainer runs the optimizer. This also runs `on_train_epoch_start` for
        every epoch that the worker has not seen yet.
        """
        trainer = self._trainer
        optimization = trainer.fit_loop.epoch_loop.automatic_optimization
        optimization.optim_progress.optimizer.step.total.completed = self._step
        trainer.callback_metrics.update({name: torch.tensor(value) for name, value in state.metrics.items()})
        for epoch in range(self._next_epoch, state.epoch + 1):
            self._move_to_epoch(epoch)
            self._run_hook("on_train_epoch_start")
        self._next_epoch = max(self._next_epoch, state.epoch + 1)
        self._move_to_epoch(state.epoch)
        self._recorder.trim_lists(state.list_lengths)
        for group, rate in zip(trainer.optimizers[0].param_groups, state.learning_rates, strict=False):
            group["lr"] = rate
        for config in trainer.lr_scheduler_configs:
            config.scheduler._last_lr = state.learning_rates

    def _move_to_epoch(self, epoch: int) -> None:
        progress = self._trainer.fit_loop.epoch_progress.current
        progress.completed = epoch
        progress.processed = epoch

    def _move_to_batch(self, state: PublishedState, index: int) -> int:
        """Set the Trainer's batch counters for the step's accumulated batch `index`, and return `batch_idx`.

        `state` has the counters at the step's first batch. `batch_idx` is capped at the epoch's last batch,
        so an epoch's last step may get the same value twice.
        """
        last = self._trainer.num_training_batches - 1
        batch_idx = int(min(state.batch_idx + index, last))
        progress = self._trainer.fit_loop.epoch_loop.batch_progress
        progress.current.ready = batch_idx + 1
        progress.total.ready = state.total_batch_idx + batch_idx - state.batch_idx + 1
        progress.is_last_batch = batch_idx == last
        return batch_idx

    def _run_hook(self, name: str, *arguments: Any) -> None:
        CALLS.restart()  # a worker repeats hooks within a step
        user_hooks = overridden([self._module, *training_callbacks(self._trainer)], name)
        with ignoring_writes(self._module) if user_hooks else nullcontext():
            self._call._call_callback_hooks(self._trainer, name, *arguments)
            self._call._call_lightning_module_hook(self._trainer, name, *arguments)
