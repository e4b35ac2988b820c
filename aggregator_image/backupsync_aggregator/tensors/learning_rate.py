"""Computes the learning rate as schedule × warmup × scaling, so that N and b can change during a job.

One schedule step corresponds to `referenceWorkers` gradients. If the job ends by iterations, every iteration
takes the same share of the schedule, however the job is scaled. If it ends by epochs or examples, the
schedule follows the applied gradients, so with more workers each update takes a larger share. With
examples, a short mini-batch counts as its fraction of a full one, as it does in the job's length.

The schedule is a torch scheduler on a shadow optimizer with the real optimizer's groups. Its state depends
only on the step count, so checkpoints need not store it. A program's `schedule` method runs in the workers
instead, and its values come with the gradients.

Scaling follows the number of accepted gradients, never N + b (Chen et al., appendix A.2: 0.045·N). The
gradients that `adaptiveWait` adds after the N-th depend on timing, so they count only as progress through a
job that ends by epochs or examples.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any

from backupsync.analysis.gradient_noise import NoiseMeter, adascale_gain, rate_factor
from backupsync.optim.optimizer import assign_groups
from backupsync.protocol.wire.messages import GroupValues, Keywords
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.schema import Schema
from backupsync.runtime.formatting import format_count
from backupsync.spec import (
    JobSpec,
    ManifestError,
    Mode,
    OptimizerSpec,
    Problem,
    Scaling,
    ScheduleSpec,
    TrainingSpec,
)
from backupsync.trace import Header, Line, Pace, Resumed
from backupsync.trace.migration import recorded_pace
from backupsync_aggregator.tensors.shadow_schedule import Schedule

Paces = list[tuple[int, Pace]]
"""Pairs of an update number, and the pace that applies from that update on."""


def pace_of(
    spec: JobSpec, workers: int, batches_per_epoch: int | None, batch_size: int | None = None
) -> Pace:
    """Return the pace of a job that started with N `workers`, and with `batch_size` if that has changed."""
    training = spec.training.model_copy(update={"batch_size": batch_size}) if batch_size else spec.training
    tickets_per_update = 1 if spec.aggregation.mode is Mode.ASYNC else workers
    steps = spec.aggregation.steps  # mini-batches per ticket
    return pace_by(
        training,
        spec.reference_workers,
        tickets_per_update * steps,
        batches_per_epoch and batches_per_epoch * steps,
    )


def pace_by(
    training: TrainingSpec,
    reference_workers: int,
    gradients_per_update: int,
    batches_per_epoch: int | None = None,
) -> Pace:
    """Return a schedule's length, if it is known, and how far each update advances it."""
    if training.iterations is not None:
        return Pace(
            steps=math.ceil(training.iterations * gradients_per_update / reference_workers),
            gradients=gradients_per_update,
        )
    if training.examples is not None:
        return Pace(
            steps=math.ceil(training.examples / (training.batch_size * reference_workers)), by_examples=True
        )
    if training.epochs is None or batches_per_epoch is None:
        return Pace()
    return Pace(steps=math.ceil(training.epochs * batches_per_epoch / reference_workers))


def paces_of(lines: Iterable[Line]) -> Paces:
    """Return a trace's paces. Iterations that were repeated after a restart get the repetition's."""
    paces: Paces = []
    for line in lines:
        if isinstance(line, Header):
            paces.append((0, recorded_pace(line)))
        elif isinstance(line, Resumed):
            paces = [pace for pace in paces if pace[0] < line.iteration]
            paces.append((line.iteration, recorded_pace(line)))
    return paces


@dataclass(frozen=True, slots=True)
class Rates:
    """The learning rate, and any other scheduled values, of each parameter group for one update.

    The first group of the manifest's optimizer has the parameters that match none of its `groups`.
    """

    groups: GroupValues
    reported: int = 0
    """The index of the group whose rate the job reports."""

    @property
    def base(self) -> float:
        """The learning rate that the job reports."""
        return float(self.groups[self.reported]["lr"])


class LearningRate:
    """Computes a job's learning rates, and assumes N `reference_workers` until `follow` sets the pace."""

    def __init__(
        self,
        training: TrainingSpec,
        reference_workers: int,
        local_steps: int = 1,
        program_optimizer: OptimizerDescription | None = None,
    ) -> None:
        """`program_optimizer` is None if the manifest has an optimizer. Raises as `change_optimizer` does."""
        self._local_steps = local_steps
        self._local: tuple[Keywords, ...] = ()
        self._ahead: dict[tuple[int | None, int], list[dict[str, Any]]] = {}
        """The values of future local steps by (schedule length, step), as rewinding a scheduler is slow."""
        self.examples = 0
        self.extra_examples = 0
        """The examples beyond N gradients, which the warmup of a job that ends by iterations ignores."""
        self._training = training
        self._reference = reference_workers
        self._paces: Paces = [(0, pace_by(training, reference_workers, reference_workers * local_steps))]
        self.updates = 0
        self.gradients: float = 0
        """The mini-batches applied so far. A smaller one can count as a fraction."""
        self.unscheduled: float = 0
        """The mini-batches, such as skipped ones, that have used up epochs without counting in `gradients`.
        It does not grow while the manifest's schedule ends with the job, and so counts them.
        """
        self.batch_weight: Callable[[], float] = lambda: 1
        """Returns how much a full mini-batch counts, which is 1 unless a resume has changed `batchSize`."""
        self.worth = 0.0
        """The progress in updates of the reference workers, by AdaScale's estimate. With `scaling: Adaptive`,
        it is the step number of a schedule that does not depend on the job's length.
        """
        self.noise = NoiseMeter()
        optimizer = program_optimizer or training.optimizer
        assert optimizer is not None, "neither the manifest nor the program has an optimizer"
        self.change_optimizer(optimizer)

    def change_optimizer(self, optimizer: OptimizerSpec | OptimizerDescription) -> None:
        """Compute the rates for `optimizer` from now on. Raises ManifestError if the schedule doesn't fit."""
        schedule = Schedule(optimizer, self._training.schedule)
        if isinstance(optimizer, OptimizerDescription):
            _try_on_program_groups(schedule, self._training.schedule, len(optimizer.groups))
        self._schedule = schedule
        self._optimizer = optimizer
        self._classes = _class_names(optimizer)
        self._reported: dict[bytes, int] = {}

    def reported_group(self, schema: Schema) -> int:
        """Return the index of the first parameter group that has a trainable tensor of `schema`."""
        if schema.hash not in self._reported:
            if isinstance(self._optimizer, OptimizerSpec):
                is_used = [
                    bool(group.positions) for group in assign_groups(self._optimizer, schema.trainable)
                ]
            else:
                trainable = {entry.name for entry in schema.trainable}
                is_used = [not trainable.isdisjoint(group.parameters) for group in self._optimizer.groups]
            self._reported[schema.hash] = is_used.index(True) if any(is_used) else 0
        return self._reported[schema.hash]

    def follow(self, paces: Paces, updates: int = 0, gradients: float = 0) -> None:
        """Set the paces, and the numbers of updates and mini-batches that have been applied so far."""
        self._paces = paces
        self.updates = updates
        self.gradients = gradients
        self._local = ()

    def applied(self, gradients: int, sizes: Sequence[int] = (), extra: int = 0, missing: float = 0) -> None:
        """Advance the schedule past one update of `gradients` gradients with these batch `sizes`.

        The last `extra` came after the N-th. Smaller batches left the update `missing` full mini-batches
        short.
        """
        training = self._training
        pace = self._pace()
        self.updates += 1
        self.examples += sum(sizes)
        if extra and training.iterations is not None:
            self.extra_examples += sum(sizes[-extra:])
        if pace.by_examples is True and sizes:
            batches = sum(sizes) / training.batch_size
        elif self._local_steps == 1:
            batches = gradients - missing
        else:
            batches = sum(math.ceil(size / training.batch_size) for size in sizes)
            if training.epochs is not None:  # its length is in tickets, of which an epoch's last is short
                self._use_up(gradients * self._local_steps - batches)
        self.gradients += batches * self.batch_weight()
        self._local = ()
        gain = adascale_gain(gradients - extra, self._reference, self.noise.guess)
        if pace.by_examples is True:
            gain *= batches / (gradients * self._local_steps)
        if training.iterations is None:  # otherwise the schedule counts updates, whatever their size
            gain *= self.batch_weight()
        self.worth += gain

    def leave_out(self, tickets: float) -> None:
        """Advance the job's progress by skipped tickets, and the schedule if it ends with the job."""
        self._use_up(tickets * self._local_steps)

    def _use_up(self, batches: float) -> None:
        if self._schedule.uses_job_length:
            self.gradients += batches * self.batch_weight()
            self._local = ()
        else:
            self.unscheduled += batches * self.batch_weight()

    def progress(self) -> float | None:
        """Return the next update's share of a schedule that ends with the job; None without a length."""
        pace = self._pace()
        if not pace.steps:
            return None
        step = self._position(pace, self.gradients + self.unscheduled) // self._reference
        return min(step, pace.steps - 1) / pace.steps

    def share_done(self) -> float | None:
        """Return `progress` for an evaluation. A step that has begun counts as done, so that it reaches 1."""
        pace = self._pace()
        if not pace.steps:
            return None
        steps = math.ceil(self._position(pace, self.gradients + self.unscheduled) / self._reference)
        return min(steps, pace.steps) / pace.steps

    def at(self, examples: int, accepted: int, scheduled: GroupValues = ()) -> Rates:
        """Return the rates after `examples`, for `accepted` gradients and what the program `scheduled`."""
        pace = self._pace()
        self._schedule.advance(self._steps(pace), pace.steps)
        warmup = self._warmup(examples - self.extra_examples)
        factors = (warmup * self._scaling(accepted, name) for name in self._classes)
        values = self._schedule.groups()
        if scheduled:
            values = [group | changes for group, changes in zip(values, scheduled, strict=True)]
        groups = zip(values, factors, strict=True)
        return Rates(tuple(group | {"lr": group["lr"] * factor} for group, factor in groups))

    def local(self, workers: int | None = None) -> tuple[Keywords, ...]:
        """Return the groups' values for each local step of the next update, as if `workers` took it."""
        if self._local_steps == 1 or self._local:
            return self._local
        pace = self._pace()
        first = self._steps(pace)
        built = []
        workers = workers or self._reference
        gradients_per_step = (
            pace.gradients // self._local_steps if pace.gradients else workers * self.batch_weight()
        )
        self._ahead = {key: groups for key, groups in self._ahead.items() if key[1] >= first}
        for index in range(self._local_steps):
            step = first + int(index * gradients_per_step // self._reference)
            if (pace.steps, step) not in self._ahead:
                self._schedule.advance(step, pace.steps)
                self._ahead[pace.steps, step] = self._schedule.groups()
            factor = self._warmup(self.examples + index * workers * self._training.batch_size)
            built.append(
                tuple(group | {"lr": group["lr"] * factor} for group in self._ahead[pace.steps, step])
            )
        self._local = tuple(built)
        return self._local

    def _pace(self) -> Pace:
        return next(pace for begin, pace in reversed(self._paces) if begin <= self.updates)

    def _steps(self, pace: Pace) -> int:
        if self._training.scaling is Scaling.ADAPTIVE and not self._schedule.uses_job_length:
            return int(self.worth)
        skipped = self.unscheduled if self._schedule.uses_job_length else 0
        return int(self._position(pace, self.gradients + skipped) // self._reference)

    def _position(self, pace: Pace, batches: float) -> float:
        """Return how many gradients the updates so far count as: `batches`, unless all count the same."""
        return batches if pace.gradients is None else self.updates * pace.gradients

    def _warmup(self, examples: int) -> float:
        warmup = self._training.warmup
        if warmup is None:
            return 1.0
        return warmup.start_factor + (1 - warmup.start_factor) * min(1.0, examples / warmup.examples)

    def _scaling(self, accepted: int, optimizer: str) -> float:
        match self._training.scaling:
            case Scaling.NONE:
                return 1.0
            case Scaling.LINEAR:
                return accepted / self._reference
            case Scaling.SQRT:
                return math.sqrt(accepted / self._reference)
            case Scaling.ADAPTIVE:
                return rate_factor(accepted, self._reference, self.noise.guess, optimizer)


def _class_names(optimizer: OptimizerSpec | OptimizerDescription) -> list[str]:
    if isinstance(optimizer, OptimizerSpec):
        return [optimizer.name, *(group.name or optimizer.name for group in optimizer.groups)]
    return [optimizer.optimizers[group.optimizer].name for group in optimizer.groups]


def _try_on_program_groups(schedule: Schedule, spec: ScheduleSpec | None, groups: int) -> None:
    """Raise ManifestError if the manifest's schedule rejects the groups, as a list of too few rates does."""
    if spec is None:
        return
    try:
        schedule.advance(0, None)
    except Exception as error:  # each class raises its own exception types
        why = (
            f"is rejected by {spec.name} for the {format_count(groups, 'parameter group')} of the program's "
            f"optimizer: {error}; give one value for all groups, or a list with one for each in their order"
        )
        raise ManifestError(
            "manifest", [Problem("spec.training.schedule", repr(spec.keywords), why)]
        ) from error
