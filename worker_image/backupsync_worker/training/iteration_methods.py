"""Runs the methods of a program that precede a gradient: `before_iteration` and `schedule`."""

from contextlib import nullcontext
from typing import Any

from backupsync.errors import ProgramError
from backupsync.protocol.wire.messages import Assign
from backupsync.spec import JobSpec, Mode
from backupsync_worker.checks.optimizer_methods import has_before_iteration
from backupsync_worker.optimizer.program_optimizer import ProgramOptimizer
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.training.before_iteration import BeforeIteration
from backupsync_worker.training.forward_overlap import ForwardOverlap
from backupsync_worker.training.gradient_task import GradientTask
from backupsync_worker.training.iteration import Step
from backupsync_worker.training.program_schedule import ProgramSchedule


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
