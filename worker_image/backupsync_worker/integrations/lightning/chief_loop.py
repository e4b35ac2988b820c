"""The chief's part of `Trainer.fit()`: Lightning's loop runs on an example batch, and workers compute."""

import math
from collections import deque
from collections.abc import Iterable
from functools import partial
from types import ModuleType
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync_worker import chief
from backupsync_worker.chief.distributed.collectives import CALLS
from backupsync_worker.chief.encoding import decode
from backupsync_worker.chief.state.sync import TRAINABLE, chief_state
from backupsync_worker.integrations.lightning.batch_record import BatchRecord, replay
from backupsync_worker.integrations.lightning.published_state import (
    ModelWithState,
    PublishedState,
)
from backupsync_worker.integrations.lightning.user_hooks import overridden, reads_argument


class ChiefLoop:
    """Replaces Lightning's `training_step` and `backward` with the workers' results.

    It runs in the chief, the copy of the script that steps the optimizer but computes no gradients. The
    workers compute all accumulated batches of a step during its first batch. Each batch then gets its own
    logged values and outputs, and the last one gets the mean gradient.
    """

    def __init__(self, lightning: ModuleType, trainer: Any, model: ModelWithState) -> None:
        self._trainer = trainer
        self._model = model
        self._module = trainer.lightning_module
        self._log = partial(lightning.LightningModule.log, self._module)
        self._state = chief_state()
        self._state.share(TRAINABLE)  # a new worker's hooks may freeze other parameters than the chief's did
        self._accumulate = trainer.accumulate_grad_batches
        self._parameters: list[nn.Parameter] = list(self._module.parameters())
        hooks = overridden([self._module, *trainer.callbacks], "on_train_batch_end")
        self._wants_outputs = any(reads_argument(hook, "outputs") is not False for hook in hooks)
        self._batches: deque[list[BatchRecord]] = deque()
        self._gradients: list[Tensor | None] | None = None
        """The workers' mean gradient for each parameter, kept from the first accumulated batch of a step
        until the `backward` of its last; else None."""
        self._loss = math.nan
        self._skipped = False
        """Whether the current optimizer step has no gradient, because the workers skipped all of its
        batches."""

    def before_batch(self) -> None:
        """At a step's first batch, store the Trainer's counters and other state for the workers.

        This must precede `on_train_batch_start`, which the workers run themselves.
        """
        CALLS.restart(accumulating=self._gradients is not None)
        if self._gradients is not None:
            return
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop
        groups = trainer.optimizers[0].param_groups
        list_lengths = {
            name: len(value) for name, value in vars(self._module).items() if isinstance(value, list)
        }
        state = PublishedState(
            global_step=trainer.global_step,
            epoch=trainer.current_epoch,
            batch_idx=loop.batch_idx + 1,
            total_batch_idx=loop.total_batch_idx + 1,
            learning_rates=[float(group.get("lr") or 0.0) for group in groups],
            metrics=scalars(trainer.callback_metrics.items()),
            attributes=self._state.publish(trainer.global_step),
            list_lengths=list_lengths,
            wants_outputs=self._wants_outputs,
        )
        self._model.write(state)

    def training_step(self, training: chief.Training) -> dict[str, Any] | None:
        """Stand in for Lightning's `training_step` in the process that only runs the optimizer.

        At a step's first batch, it has the workers compute the step through `training`. Returns their mean
        loss for this batch and one worker's outputs, or None if they skipped the step and the loss is finite.
        Raises SaveAndExit if this process must save a checkpoint and exit.
        """
        CALLS.restart()
        if self._gradients is None:
            self._exchange(training)
        count = 1 if self._trainer.fit_loop._should_accumulate() else len(self._batches)
        loss = self._loss
        outputs = {}
        for _ in range(min(count, len(self._batches))):
            records = self._batches.popleft()
            self._replay(records)
            loss = sum(record.loss for record in records) / len(records)
            outputs = records[0].outputs
        if self._skipped and math.isfinite(loss):
            self.backward()  # Lightning calls it only for a loss
            return None
        return {**outputs, "loss": torch.tensor(loss, device=self._model.state.device)}

    def _replay(self, records: list[BatchRecord]) -> None:
        first = records[0]
        added = self._state.add_sums((record.sums for record in records), batches=1)
        first.numbers = {name: value for name, value in first.numbers.items() if ("model", name) not in added}
        replay(self._module, self._log, records)
        for name in first.numbers:
            self._state.share(("model", name))
        for name in {name for record in records for name in record.appended}:
            self._state.share(("model", name), shared=False)

    def backward(self) -> None:
        """Add the workers' mean gradient to `.grad`, if this is the last accumulated batch of the step."""
        if self._gradients is None or self._trainer.fit_loop._should_accumulate():
            return
        for parameter, mean in zip(self._parameters, self._gradients, strict=True):
            if mean is not None:
                parameter.grad = mean if parameter.grad is None else parameter.grad.add_(mean)
        self._gradients = None

    def _exchange(self, training: chief.Training) -> None:
        trainer = self._trainer
        if trainer.accumulate_grad_batches != self._accumulate:
            raise ProgramError(
                f"accumulate_grad_batches changed from {self._accumulate} to "
                f"{trainer.accumulate_grad_batches}, but a job's mini-batch size is fixed; keep it constant"
            )
        # Lightning zeroes the gradients after training_step, so the mean is kept apart until backward.
        previous = self._swap_gradients([None] * len(self._parameters))
        try:
            result = training.step(_never_called, step=trainer.global_step)
        finally:
            means = self._swap_gradients(previous)
        self._gradients = means
        self._loss = float(result.loss)
        self._skipped = not result.examples
        records = [decode(output, self._model.state.device, BatchRecord) for output, _ in result.outputs]
        indices = sorted({record.index for record in records})
        self._batches = deque([record for record in records if record.index == index] for index in indices)

    def _swap_gradients(self, gradients: list[Tensor | None]) -> list[Tensor | None]:
        previous = [parameter.grad for parameter in self._parameters]
        for parameter, gradient in zip(self._parameters, gradients, strict=True):
            parameter.grad = gradient
        return previous


def scalars(metrics: Iterable[tuple[str, Any]]) -> dict[str, float]:
    """Return those of Lightning's metrics that are single numbers."""
    tensors = ((name, value) for name, value in metrics if isinstance(value, Tensor))
    return {name: float(value.detach()) for name, value in tensors if value.numel() == 1}


def _never_called(_: Any) -> NoReturn:
    raise AssertionError("the chief computes no gradient")
