"""Keeps the position in the learning-rate schedule across aggregator restarts.

The schedule counts mini-batches of the size with which the job started. After a resume with another size, a
gradient counts as more or less than one, so the rate at each example stays what it would have been.
"""

import math
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from backupsync.analysis.gradient_noise import NoiseMeter
from backupsync.spec import JobSpec, ManifestError
from backupsync.trace import Noticed, Pace, read_trace
from backupsync_aggregator.store.parameter_store import ParameterStore
from backupsync_aggregator.tensors.group_listing import unused_rate
from backupsync_aggregator.tensors.learning_rate import LearningRate, pace_of, paces_of
from backupsync_aggregator.tensors.schedule_checks import (
    learning_rate_warning,
    length_problems,
)


class SchedulePosition:
    """Fits the learning-rate schedule to the job's length, and keeps its progress across restarts."""

    def __init__(
        self,
        spec: JobSpec,
        progress: Mapping[str, Any],
        replay_file: str | None,
        batches_per_epoch: Callable[[], int | None] = lambda: None,
    ) -> None:
        """Restore the position from a checkpoint's `progress`, or follow the schedule of `replay_file`."""
        self._spec = spec
        saved = progress.get("schedule", {})
        self._workers: int | None = saved.get("workers")
        self._gradients: float = saved.get("gradients", 0)
        self._unscheduled: float = saved.get("unscheduled", 0)
        self._worth: float | None = saved.get("worth")
        self._extra_examples: int = saved.get("extra_examples", 0)
        self._noise = msgspec.convert(saved.get("noise", {}), NoiseMeter)
        self._examples: int = progress.get("examples", 0)
        size = spec.training.batch_size
        self._saved_batch_size: int = progress.get("batching", {}).get("batch_size", size)
        self._batch_size: int = saved.get("batch_size", self._saved_batch_size) if self._examples else size
        """The batch size with which the job started."""
        self._per_epoch: int | None = saved.get("batches_per_epoch") if spec.training.epochs else None
        """The mini-batches per epoch, in a job that ends by epochs."""
        self._current_per_epoch = batches_per_epoch
        self._replayed = Path(replay_file) if replay_file else None
        self._rate: LearningRate | None = None
        self.pace: Pace | None = None
        """The schedule's length and its advance per iteration, for the trace; None until `configure`."""

    def configure(self, store: ParameterStore, batches_per_epoch: int | None) -> None:
        """Fit the schedule to the job's length and progress. Raises ManifestError if it lacks a length."""
        training = store.spec.training
        self._rate = store.rate
        if training.epochs and batches_per_epoch and not self._per_epoch:
            self._per_epoch = math.ceil(batches_per_epoch * self._saved_batch_size / self._batch_size)
        store.rate.batch_weight = self._batch_weight
        store.rate.noise = self._noise
        store.rate.examples = self._examples
        store.rate.extra_examples = self._extra_examples
        store.rate.unscheduled = self._unscheduled
        store.rate.worth = self._worth or self._gradients / store.spec.reference_workers
        if self._replayed is not None:
            paces = paces_of(read_trace(self._replayed))
            self.pace = paces[0][1]
            store.rate.follow(paces, store.parameters.updates, self._gradients)
            return
        if self._workers is None:  # by default a job is tuned for the N that it starts with
            named = self._spec.training.reference_workers is not None
            self._workers = self._spec.aggregation.workers if named else store.spec.reference_workers
        self.pace = pace_of(store.spec, self._workers, self._per_epoch, self._batch_size)
        if problems := length_problems(training.schedule, self.pace.steps):
            raise ManifestError("manifest", problems)
        store.rate.follow([(0, self.pace)], store.parameters.updates, self._gradients)

    def _batch_weight(self) -> float:
        """Return how many of the job's original mini-batches a current one counts as in the schedule."""
        if self._per_epoch and (current := self._current_per_epoch()):
            return self._per_epoch / current  # an epoch's short last mini-batch counts in full
        return self._spec.training.batch_size / self._batch_size

    def warnings(self, store: ParameterStore, at: float) -> list[Noticed]:
        """Return the warnings about the learning rate and its schedule; none in a replay."""
        if self._replayed is not None:
            return []
        training = store.spec.training
        parameters = store.parameters
        steps = self.pace.steps if self.pace else None
        warnings = [
            learning_rate_warning(
                training, steps, store.spec.reference_workers, parameters.program_optimizer
            ),
            unused_rate(training.optimizer, parameters.schema) if training.optimizer else None,
        ]
        return [
            Noticed(
                at=at,
                iteration=parameters.updates,
                reason=warning.reason,
                fact=warning.fact,
                remedy=warning.remedy,
            )
            for warning in filter(None, warnings)
        ]

    def state(self) -> dict[str, Any]:
        """Return the learning-rate schedule's progress and the gradient noise estimate, for a checkpoint."""
        return {
            "workers": self._workers,
            "gradients": self._rate.gradients if self._rate else 0,
            "unscheduled": self._rate.unscheduled if self._rate else 0,
            "batch_size": self._batch_size,
            "batches_per_epoch": self._per_epoch,
            "worth": self._rate.worth if self._rate else 0.0,
            "extra_examples": self._rate.extra_examples if self._rate else 0,
            "noise": msgspec.to_builtins(self._noise),
        }
