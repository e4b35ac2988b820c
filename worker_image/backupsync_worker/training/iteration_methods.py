"""Runs the methods of a program that precede a gradient: `before_iteration` and `schedule`."""

import math
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor, nn

from backupsync.errors import ProgramError
from backupsync.optim.plain_values import from_plain
from backupsync.protocol.wire.messages import Assign, GroupValues
from backupsync.spec import JobSpec, Mode
from backupsync_worker.checks.optimizer_methods import has_before_iteration
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer
from backupsync_worker.runtime.program_errors import is_transient
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.seeding import seed_step
from backupsync_worker.tensors.tensor_memory import copy_all
from backupsync_worker.tensors.write_detection import WriteDetector
from backupsync_worker.training.forward_overlap import ForwardOverlap
from backupsync_worker.training.gradient_task import GradientTask
from backupsync_worker.training.iteration import Step


class IterationMethods:
    """Calls those of the two methods that a program has."""

    def __init__(
        self, program: Any, optimizer: ProgramOptimizer | None, spec: JobSpec, flat: FlatModel
    ) -> None:
        """`program` is None for a script. Raises ProgramError if the job's mode rules a method out."""
        self._before_iteration: BeforeIteration | None = None
        if has_before_iteration(program, flat.model):
            _refuse_async(spec, "before_iteration", "use current_iteration() in loss()")
            self._before_iteration = BeforeIteration(program.before_iteration, spec, flat)
        self._schedule: ProgramSchedule | None = None
        if optimizer is not None and optimizer.description.has_schedule:
            _refuse_async(spec, "schedule", "use spec.training.schedule")
            self._schedule = ProgramSchedule(program.schedule, optimizer)
        self.running_for: Assign | None = None
        """The assignment for which the methods are running; None at other times."""

    def run(self, task: GradientTask, overlap: ForwardOverlap | None) -> None:
        """Call the methods for a task that has begun, before its first forward pass."""
        if self._before_iteration is None and self._schedule is None:
            return
        self.running_for = task.assign
        step = Step(task.assign.iteration, task.assign.progress)
        try:
            with task.guarded():
                if self._before_iteration is not None:
                    self._before_iteration.prepare(task, step, overlap)
                if self._schedule is not None:
                    with nullcontext() if overlap is None else overlap.guard_reading():
                        task.scheduled = self._schedule.values(step)
        finally:
            self.running_for = None


def _refuse_async(spec: JobSpec, method: str, alternative: str) -> None:
    if spec.aggregation.mode is Mode.ASYNC:
        raise ProgramError(
            f"spec.aggregation.mode = Async: a worker does not know which update its gradient will be part "
            f"of, so it cannot call the program's {method}() for that update; remove the mode, or remove "
            f"the method and {alternative}"
        )


class BeforeIteration:
    """Runs a program's `before_iteration` once per iteration, however many gradients the worker computes.

    Its writes are sent with each gradient, like those of `loss`. They are equal in all workers, so the mean
    has them once. Every gradient begins from the job's values, so further ones get a copy of the writes.
    """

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


class ProgramSchedule:
    """Runs a program's `schedule` on its own optimizer objects, and checks the values that it has set."""

    def __init__(self, method: Callable[[Any, Step], Any], optimizer: ProgramOptimizer) -> None:
        self._method = method
        self._optimizer = optimizer
        self._unused_result: str | None = None
        """What the method last returned without changing a group."""

    def values(self, step: Step) -> GroupValues:
        """Return the settings that the method changes in each group, or raise ProgramError."""
        self._optimizer.reset()
        result = self._call(step)
        changes = self._optimizer.changes()
        if not any(changes):
            self._check_unused(result)
            return ()
        for index, values in enumerate(changes):
            self._check_group(index, values, step)
        return changes

    def _call(self, step: Step) -> Any:
        try:
            return self._method(self._optimizer.returned, step)
        except Exception as error:
            if isinstance(error, ProgramError) or is_transient(error):
                raise
            raise ProgramError(
                f"the program's schedule(optimizer, step) raised {type(error).__name__} in iteration "
                f"{step.iteration}: {error}; it gets what optimizer() has returned, and a step with only "
                "`iteration` and `progress`"
            ) from error

    def _check_unused(self, result: object) -> None:
        """Refuse a method whose result changes while the groups do not, like the function of a `LambdaLR`."""
        if not isinstance(result, int | float | dict | list | tuple) or result is self._optimizer.returned:
            return
        shown = f"{result!r:.200}"
        if self._unused_result not in (None, shown):
            raise ProgramError(
                f"the program's schedule() has returned {shown} without changing a group, but its result is "
                'ignored; set group["lr"] in each of the optimizer\'s param_groups, and return nothing'
            )
        self._unused_result = shown

    def _check_group(self, index: int, changes: dict[str, Any], step: Step) -> None:
        settings = self._optimizer.description.groups[index].settings
        for key in changes.keys() & settings.keys():
            first = from_plain(settings[key])
            new = from_plain(changes[key])
            if not _may_replace(first, new):
                raise ProgramError(
                    f"the program's schedule() has set {key} of parameter group {index} to {new!r} in "
                    f"iteration {step.iteration}; set finite numbers of at least 0, in the form of its first "
                    f"value, {first!r}"
                )


def _may_replace(first: Any, new: Any) -> bool:
    """Whether a setting's numbers are still numbers, finite, and not negative unless they were at first."""
    if isinstance(first, tuple | list):
        is_alike = isinstance(new, tuple | list) and len(new) == len(first)
        return is_alike and all(map(_may_replace, first, new))
    if type(first) not in (int, float) or not math.isfinite(first):
        return not (isinstance(new, float) and math.isnan(new))
    return type(new) in (int, float) and math.isfinite(new) and (new >= 0 or first < 0)
