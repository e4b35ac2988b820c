"""One process's share of a ticket. All processes run the same passes and synchronize after each."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor

from backupsync.protocol.wire.messages import Abandoned, Exhausted
from backupsync_worker.multiprocess.all_reduce import GradientCombiner, PartialLoss
from backupsync_worker.telemetry.logged_values import ProcessLog
from backupsync_worker.tensors.accumulation import Accumulation, ComputedGradient
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.local_optimizer import KeptState
from backupsync_worker.training.gradient_task import GradientTask, TaskPhase
from backupsync_worker.training.local_steps_task import LocalStepsTask
from backupsync_worker.training.loss_weights import WeightedMean


class MultiProcessAccumulation(Accumulation):
    """Accumulates one process's gradient until all of them all-reduce it, and the leader sends it."""

    def __init__(self, combiner: GradientCombiner, *arguments: Any, **keywords: Any) -> None:
        labels = combiner.group.local_rank.seed_labels
        super().__init__(*arguments, defers_sending=True, stream=labels, **keywords)
        self._combiner = combiner
        self.own_examples = 0  # without skipped ones, over all local steps

    def all_reduce(self, weight: float | None, *, handed_out: bool) -> float | None:
        """All-reduce the gradient, and return the sum of all loss weights, or None without weights."""
        self._check()
        loss = 0.0 if self._loss is None else float(self._loss)
        own = PartialLoss(loss, self._examples - self._stepped, weight, self._left_out, self.has_left_out)
        combined = self._combiner.mini_batch(own, handed_out=handed_out)
        self.own_examples += own.examples - own.left_out
        self._left_out = combined.left_out
        self.has_left_out = combined.has_left_out
        self._examples = self._stepped + combined.examples
        self._loss = None if combined.weight == 0 else torch.tensor(combined.loss, dtype=torch.float64)
        return combined.weight

    def renormalize(self, remaining: int) -> float:  # noqa: ARG002
        """Return 1, since `all_reduce` later corrects for the skipped examples of all processes."""
        return 1.0

    def finish_steps(self) -> ComputedGradient:
        """Average and send the differences, since the program may have written to each process's own."""
        self._combiner.gradients(self.own_examples / self._examples)
        return self.finish()

    def finish(self) -> ComputedGradient:
        """Send the gradient from the leader. A follower only checks its model, and reports zeros."""
        if not self._combiner.group.local_rank.process:
            self._flat.gradient.begin(self._deliver)
            return super().finish()
        self._changes.check_new_parameters()
        self._flat.gradient.abort()
        self._changes.settle(())
        return ComputedGradient(0.0, finite=True, absent=(), loss=0.0, examples=self._examples)


class MultiProcessTask(GradientTask):
    """Computes one process's portion of a gradient, in a worker with several processes, as for its GPUs."""

    def __init__(self, combiner: GradientCombiner, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._combiner = combiner
        self._group = combiner.group
        self._micro_batches_per_step *= self._group.local_rank.processes
        self._all_logs: list[ProcessLog] = []

    def _create_accumulation(self, flat: FlatModel) -> Accumulation:
        assert flat.changes is not None
        flat.changes.merge = self._merge
        seed = self._training.seed
        float16 = self._training.autocast == "float16"
        self._group_accumulation = MultiProcessAccumulation(
            self._combiner,
            flat,
            seed,
            self.assign.ticket,
            self._send_chunk,
            self.check,
            float16=float16,
            repeatable_in=self._repeatable_in,
        )
        return self._group_accumulation

    def _backward(self, loss: Tensor | None, weight: float | None, *, last: bool) -> None:
        if self.batches is None or self.batches[self._pushed - 1].examples:
            super()._backward(loss, weight, last=last)
        elif weight is not None or self._weights:  # padding, but the last pass normalizes the weighted mean
            super()._backward(loss, 0.0, last=last)
        if not last:
            self._group.all_gather("micro-batch", None)
            return
        own_weight = None if self._weights is None else self._weights.total
        total_weight = self._group_accumulation.all_reduce(own_weight, handed_out=self.taken)
        if total_weight is not None:
            self._weights = self._weights or WeightedMean()
            self._weights.total = total_weight

    def _merge(self) -> None:
        log = self._logged.take(self.assign.ticket)
        self._all_logs = self._combiner.written(self._group_accumulation.own_examples, log)
        self._logged.prune(self._all_logs[0])

    def _logs(self) -> list[ProcessLog]:
        return self._all_logs

    def _commit(self, computed: ComputedGradient, done_with_parameters: bool) -> None:
        if self._group.local_rank.process:
            self.phase = TaskPhase.SENT
        else:
            super()._commit(computed, done_with_parameters)

    def _abandon_message(self) -> Abandoned | Exhausted:
        if self._group.returned is None:
            return super()._abandon_message()
        self._member.inbox.allow_reassignment()
        return self._group.returned


class MultiProcessLocalStepsTask(MultiProcessTask, LocalStepsTask):
    """Local steps that every process takes alike, with the gradient summed over all of them."""


def task_factory(
    combiner: GradientCombiner, steps: int, optimizer_state: KeptState | None
) -> Callable[..., GradientTask]:
    """Return the constructor of this process's tasks. With `steps` = 1 they take no local step."""
    if steps == 1:
        return partial(MultiProcessTask, combiner)
    return partial(MultiProcessLocalStepsTask, combiner, optimizer_state=optimizer_state)
