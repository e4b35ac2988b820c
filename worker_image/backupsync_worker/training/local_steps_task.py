"""Runs the local steps of one ticket, and sends the parameter difference."""

import math
from dataclasses import replace
from typing import Any

from msgspec import UNSET, UnsetType
from torch import Tensor

from backupsync.protocol.wire.messages import SKIPPED_BATCH
from backupsync_worker.tensors.device import to_device
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.local_optimizer import InnerOptimizer, KeptState
from backupsync_worker.training.gradient_task import GradientTask


class LocalStepsTask(GradientTask):
    """Runs `aggregation.localSteps` optimizer steps and sends the parameter difference as its gradient.

    A non-finite gradient ends the task early, and the aggregator refuses the result.
    """

    def __init__(self, *arguments: Any, optimizer_state: KeptState | None) -> None:
        """`optimizer_state` is what the optimizer keeps between tasks; None starts it afresh."""
        super().__init__(*arguments)
        self._optimizer_state = optimizer_state

    def begin(self, flat: FlatModel) -> None:
        """Create the local optimizer, and copy the parameters, from which the difference is later sent."""
        super().begin(flat)
        kept = self._optimizer_state
        if kept is not None and self._training.autocast == "float16" and self._repeatable_in is not None:
            kept.begin_repeatable(self.assign.ticket)
        self._optimizer = InnerOptimizer(flat, self._training, {} if kept is None else kept.current)
        self._losses: list[tuple[float, float]] = []
        """The loss and the weight of each local step."""
        self._has_weights = False

    def take(self) -> Any:
        """Move only the next micro-batch to the device, since those of all local steps may not fit."""
        return to_device(super().take(), self._flat.device, self._training.loader.pin_memory)

    def _push(self, loss: Tensor | None, weight: float | None, done_with_parameters: bool) -> None:
        assert self._accumulation is not None, "the gradient computation was used before begin() was called"
        self._restore_gradients()
        self._pushed += 1
        last = self._pushed == self.count
        ends_local_step = last or self._pushed % self._training.accumulate == 0
        self._backward(loss, weight, last=ends_local_step)
        if not ends_local_step:
            self._stash_gradients()
            return
        finite = self._step()
        if finite and not last:
            return
        if not finite and self._optimizer_state is not None:
            self._optimizer_state.current.clear()  # bad momentum would spoil the next ticket too
        if not self._accumulation.kept:
            self.leave_out(SKIPPED_BATCH)
            return
        self._delay_before_backward()
        self._delay_after_backward()
        self._optimizer.store_difference()
        computed = self._accumulation.finish_steps()
        mean_loss = self._mean_loss() if finite else math.nan
        self._member.enter("push")
        self._commit(replace(computed, loss=mean_loss), done_with_parameters)

    def _mean_loss(self) -> float:
        return math.fsum(loss * weight for loss, weight in self._losses) / (self._total_weight() or 1)

    def _total_weight(self) -> float:
        return sum(weight for _, weight in self._losses)

    def _step(self) -> bool:
        """Take one optimizer step; return whether its gradient and loss were finite."""
        assert self._accumulation is not None
        assert self.assign.rates, "the aggregator sent no learning rates for the local steps"
        rates = self.assign.rates[len(self._losses)]
        loss, examples = self._accumulation.close_step()
        self._losses.append((loss, self._weights.total if self._weights else examples))
        self._has_weights = self._has_weights or self._weights is not None
        self._weights = None
        if not examples:  # the program has skipped them all
            return True
        return self._optimizer.step(rates) and math.isfinite(loss)

    def _weight(self) -> float | UnsetType:
        return self._total_weight() if self._has_weights else UNSET
