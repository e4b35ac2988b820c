"""Runs a program's `before_iteration` once per iteration, however many gradients the worker computes in it.

The method's writes are sent with each gradient, like those of `loss`. They are equal in all workers, so the
aggregator's mean has them once. Every gradient begins from the job's values, so a worker's further gradients
of the same iteration get a copy of the writes.
"""

from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.spec import JobSpec
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.seeding import seed_step
from backupsync_worker.tensors.tensor_memory import copy_all
from backupsync_worker.tensors.write_detection import WriteDetector
from backupsync_worker.training.forward_overlap import ForwardOverlap
from backupsync_worker.training.gradient_task import GradientTask
from backupsync_worker.training.iteration import Step


class BeforeIteration:
    """Gives each gradient's model the state in which `method` leaves it."""

    def __init__(self, method: Callable[[nn.Module, Step], Any], spec: JobSpec, flat: FlatModel) -> None:
        assert flat.changes is not None
        self._method = method
        self._seed = spec.training.seed
        self._has_local_steps = spec.aggregation.steps > 1
        self._flat = flat
        self._changes = flat.changes
        self._ran_in: tuple[int, int] | None = None
        """The aggregator's attempt and the iteration that `_values` belong to."""
        self._values: dict[str, Tensor] = {}
        """Copies of all tensors that the method may have written, by their names in the schema."""

    def prepare(self, task: GradientTask, step: Step, overlap: ForwardOverlap | None) -> None:
        """Call the method, or repeat its writes if it has already run in the task's iteration."""
        current = (task.assign.epoch, step.iteration)
        if current == self._ran_in and self._is_still_shared():
            self._repeat_writes()
            return
        self._ran_in = None
        trainable = self._watch_trainable()
        seed_step(self._seed, "iteration", step.iteration)
        with torch.no_grad(), nullcontext() if overlap is None else overlap.guard_reading():
            self._method(self._flat.model, step)
        task.reseed()
        if trainable is not None and (written := trainable.written()):
            raise ProgramError(
                f"parameter {written[0]!r}: is trained, and was written in before_iteration(), but with "
                "spec.aggregation.localSteps the outer optimizer would scale that write; write it in loss(), "
                "or remove localSteps"
            )
        is_loaded = overlap is None or overlap.finish_if_used()
        if task.has_ended:  # its parameters have not arrived
            return
        self._changes.share_early(is_loaded=is_loaded)
        names = [slot.entry.name for slot in self._flat.schema.buffer_section]
        self._values = copy_all({name: self._tensors(name)[0] for name in names}, self._values)
        self._ran_in = current

    def _watch_trainable(self) -> WriteDetector | None:
        """With local steps, watch the trainable parameters, whose writes would be part of the gradient."""
        if not self._has_local_steps:
            return None
        names = [slot.entry.name for slot in self._flat.schema.gradient]
        return WriteDetector(dict(zip(names, self._flat.trainable, strict=True)))

    def _is_still_shared(self) -> bool:
        """Whether the job knows of all writes. Their report can be lost with a connection."""
        sent = {slot.entry.name: slot.entry.shape for slot in self._flat.schema.buffer_section}
        return all(sent.get(name) == value.shape for name, value in self._values.items())

    @torch.no_grad()
    def _repeat_writes(self) -> None:
        for name, value in self._values.items():
            for tensor in self._tensors(name):
                tensor.copy_(value)
        self._flat.state.read()

    def _tensors(self, name: str) -> list[Tensor]:
        return self._flat.places[name].tensors()
