"""Computes the learning rate as schedule × warmup × scaling, so that N and b can change during a job.

One schedule step corresponds to `referenceWorkers` gradients. If the job ends by iterations, every iteration
takes the same share of the schedule, however the job is scaled. If it ends by epochs or examples, the
schedule follows the applied gradients, so with more workers each update takes a larger share. With
examples, a short mini-batch counts as its fraction of a full one, as it does in the job's length.

The schedule is a torch scheduler on a shadow optimizer with the real optimizer's groups. Its state depends
only on the step count, so checkpoints need not store it. Scaling follows the number of accepted gradients,
never N + b (Chen et al., appendix A.2: 0.045·N). The gradients that `adaptiveWait` adds after the N-th
depend on timing, so they count only as progress through a job that ends by epochs or examples.
"""

import inspect
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch

from backupsync.gradient_noise import NoiseMeter, adascale_gain, rate_factor
from backupsync.optim.optimizer import KIND, Group, assign_groups, build, optimizer_classes
from backupsync.spec import JobSpec, Mode, OptimizerSpec, Scaling, ScheduleSpec, TrainingSpec
from backupsync.trace import Header, Line, Pace, Resumed
from backupsync.wire.messages import Keywords
from backupsync_aggregator.tensors.lr_schedulers import (
    BuiltScheduler,
    build_scheduler,
    schedule_config,
    takes_length,
)

Paces = list[tuple[int, Pace | None]]
"""Pairs of first update and pace; the pace is None in traces of version 1."""

_log = logging.getLogger(__name__)


def pace_of(
    spec: JobSpec, workers: int, batches_per_epoch: int | None, batch_size: int | None = None
) -> Pace:
    """Return the pace of a job that started with `workers`, and with `batch_size` if that has changed."""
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
    """Return the pace if an update averages this many gradients."""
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
    """Return the paces of a traced run. Iterations repeated after a restart use the later pace."""
    paces: Paces = []
    for line in lines:
        if isinstance(line, Header):
            paces.append((0, line.pace))
        elif isinstance(line, Resumed):
            paces = [pace for pace in paces if pace[0] < line.iteration]
            paces.append((line.iteration, line.pace))
    return paces


@dataclass(frozen=True, slots=True)
class Rates:
    """The hyperparameters of each parameter group for one update, base group first."""

    groups: tuple[dict[str, Any], ...]

    @property
    def base(self) -> float:
        """Learning rate of the parameters that belong to no group."""
        return float(self.groups[0]["lr"])


class LearningRate:
    """The learning rates of successive updates; by default for a job with `reference_workers` workers."""

    def __init__(self, training: TrainingSpec, reference_workers: int, local_steps: int = 1) -> None:
        self._local_steps = local_steps
        self._local: tuple[Keywords, ...] = ()
        self._ahead: dict[tuple[int | None, int], list[dict[str, Any]]] = {}
        """Schedule values for local steps, by length and step; cached because rewinding is slow."""
        self.examples = 0
        self.extra_examples = 0
        """In a job that ends by iterations, the examples after the N-th gradients, which warmup ignores."""
        self._training = training
        self._reference = reference_workers
        self._paces: Paces = [(0, pace_by(training, reference_workers, reference_workers * local_steps))]
        self._schedule = Schedule(training.optimizer, training.schedule)
        self.updates = 0
        self.gradients: float = 0
        """The applied mini-batches; a smaller one can count as a fraction."""
        self.batch_weight: Callable[[], float] = lambda: 1
        """Returns what a full mini-batch adds to `gradients`, which is 1 unless `batchSize` has changed."""
        self.worth = 0.0
        """The progress made, in equivalent updates of `reference_workers` gradients."""
        self.noise = NoiseMeter()
        optimizer = training.optimizer
        self._classes = [optimizer.name, *(group.name or optimizer.name for group in optimizer.groups)]

    def follow(self, paces: Paces, updates: int = 0, gradients: float = 0) -> None:
        """Set the paces and the job's progress."""
        self._paces = paces
        self.updates = updates
        self.gradients = gradients
        self._local = ()

    def applied(self, gradients: int, sizes: Sequence[int] = (), extra: int = 0, missing: float = 0) -> None:
        """Count an update; `sizes` holds the batch size of each gradient, of which the last are `extra`.

        `missing` is the number of full mini-batches by which `minBatchSize` has made it smaller.
        """
        training = self._training
        pace = self._pace() or Pace()
        self.updates += 1
        self.examples += sum(sizes)
        if extra and training.iterations is not None:
            self.extra_examples += sum(sizes[-extra:])
        if pace.by_examples is True and sizes:
            batches = sum(sizes) / training.batch_size
        elif self._local_steps == 1 or (training.epochs is not None and self._schedule.uses_job_length):
            # An epoch's last ticket is short. It counts in full if the job's length is known in tickets.
            batches = gradients * self._local_steps - missing
        else:
            batches = sum(math.ceil(size / training.batch_size) for size in sizes)
        self.gradients += batches * self.batch_weight()
        self._local = ()
        gain = adascale_gain(gradients - extra, self._reference, self.noise.guess)
        if pace.by_examples is True:
            gain *= batches / (gradients * self._local_steps)
        if training.iterations is None:  # otherwise the schedule counts updates, whatever their size
            gain *= self.batch_weight()
        self.worth += gain

    def leave_out(self, tickets: float) -> None:
        """Count tickets that were not trained on, if the schedule's length includes them."""
        if self._schedule.uses_job_length:
            self.gradients += tickets * self._local_steps * self.batch_weight()
            self._local = ()

    def at(self, examples: int, accepted: int) -> Rates:
        """Return the rates of the next update, after `examples`, for a mean of `accepted` gradients."""
        pace = self._pace()
        self._schedule.advance(self._steps(pace, examples), pace.steps if pace else None)
        warmup = self._warmup(examples - self.extra_examples)
        factors = (warmup * self._scaling(accepted, name) for name in self._classes)
        groups = zip(self._schedule.groups(), factors, strict=True)
        return Rates(tuple(group | {"lr": group["lr"] * factor} for group, factor in groups))

    def local(self, workers: int | None = None) -> tuple[Keywords, ...]:
        """Return the rates of each local step of the next update; empty without local steps.

        The schedule advances as if the gradients of `workers` were applied after each local step.
        """
        if self._local_steps == 1 or self._local:
            return self._local
        pace = self._pace() or Pace()
        first = self._steps(pace, self.examples)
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

    def _pace(self) -> Pace | None:
        return next(pace for begin, pace in reversed(self._paces) if begin <= self.updates)

    def _steps(self, pace: Pace | None, examples: int) -> int:
        if self._training.scaling is Scaling.ADAPTIVE and not self._schedule.uses_job_length:
            return int(self.worth)
        if pace is None:
            return examples // (self._reference * self._training.batch_size)
        if pace.gradients is not None:
            return self.updates * pace.gradients // self._reference
        return int(self.gradients // self._reference)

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


class Schedule:
    """A scheduler on a shadow optimizer, advanced one step at a time so that chained forms are exact."""

    def __init__(self, optimizer: OptimizerSpec, schedule: ScheduleSpec | None) -> None:
        self._optimizer = optimizer
        self._config = schedule_config(schedule) if schedule else None
        self.uses_job_length = self._config is not None and takes_length(self._config)
        """Whether the schedule takes its length from the job."""
        self._shadow = _shadow(assign_groups(optimizer, ()), optimizer)
        self._built: BuiltScheduler | None = None
        self._steps = 0
        self._length: int | None = None
        self._warned = False

    def advance(self, steps: int, length: int | None) -> None:
        """Advance to `steps` in a job of `length` steps. Past its end, a schedule keeps its last rate."""
        if self._config is None:
            return
        length = length if self.uses_job_length else None
        if self.uses_job_length and length is not None:
            steps = min(steps, length - 1)  # the last examples may come in smaller batches than the others
        if self._built is None or length != self._length or steps < self._steps:
            self._shadow = _shadow(assign_groups(self._optimizer, ()), self._optimizer)
            self._built = build_scheduler(self._config, self._shadow, length)
            self._length = length
            self._steps = 0
        if steps > self._built.last and not self._warned:
            self._warned = True
            _log.warning(
                "the learning rate schedule ends at step %d; the rate stays constant from now on",
                self._built.last,
            )
        while self._steps < min(steps, self._built.last):
            self._built.scheduler.step()
            self._steps += 1

    def groups(self) -> list[dict[str, Any]]:
        """Return each group's `lr`, and its momentum if the schedule cycles it."""
        cycles_momentum = self._built is not None and getattr(self._built.scheduler, "cycle_momentum", False)
        return [
            {"lr": group["lr"], **(self._cycled(group) if cycles_momentum else {})}
            for group in self._shadow.param_groups
        ]

    def _cycled(self, group: dict[str, Any]) -> dict[str, Any]:
        """Return the momentum under this group's name for it; torch uses the first group's."""
        momentum = group["betas"][0] if "betas" in self._shadow.defaults else group["momentum"]
        if _has_betas(group.get(KIND, self._optimizer.name)):
            return {"betas": (momentum, *group["betas"][1:])}
        return {"momentum": momentum}


@cache
def _has_betas(optimizer: str) -> bool:
    return "betas" in inspect.signature(optimizer_classes()[optimizer]).parameters


def _shadow(groups: Sequence[Group], spec: OptimizerSpec) -> torch.optim.Optimizer:
    """Return an optimizer with the same groups and one dummy parameter in each."""
    dummies = [torch.zeros(1, 1) for _ in groups]
    alone = [Group((index,), group.keywords) for index, group in enumerate(groups)]
    return build(spec, alone, dummies)
