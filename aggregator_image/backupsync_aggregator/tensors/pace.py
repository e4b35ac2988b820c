"""How the schedule of the learning rate follows the job, so that it ends with it.

A step of a schedule is an update of the job for which the rate was tuned: `referenceWorkers` gradients. A job
that ends by iterations takes the same share of the schedule with each, however many workers it is scaled to.
One that ends by epochs or examples goes by the gradients that were applied: with more workers it has fewer
updates, and each takes more of the schedule.
"""

import math
from collections.abc import Iterable

from backupsync.spec import JobSpec, Mode, TrainingSpec
from backupsync.trace import Header, Line, Pace, Resumed

Paces = list[tuple[int, Pace | None]]
"""From which update on, and which pace; None is that of traces of version 1."""


def pace_of(spec: JobSpec, workers: int, batches_per_epoch: int | None) -> Pace:
    """Return the pace of a job that began with `workers`."""
    each = 1 if spec.aggregation.mode is Mode.ASYNC else workers
    steps = spec.aggregation.steps  # a ticket has so many mini-batches
    return pace_by(
        spec.training, spec.reference_workers, each * steps, batches_per_epoch and batches_per_epoch * steps
    )


def pace_by(
    training: TrainingSpec, reference_workers: int, each: int, batches_per_epoch: int | None = None
) -> Pace:
    """Return the pace where an update averages `each` gradients."""
    if training.iterations is not None:
        return Pace(steps=math.ceil(training.iterations * each / reference_workers), gradients=each)
    if training.examples is not None:
        return Pace(steps=math.ceil(training.examples / (training.batch_size * reference_workers)))
    if training.epochs is None or batches_per_epoch is None:
        return Pace()
    return Pace(steps=math.ceil(training.epochs * batches_per_epoch / reference_workers))


def paces_of(lines: Iterable[Line]) -> Paces:
    """Return the paces that a traced run had; what a later aggregator did again has the later one's."""
    paces: Paces = []
    for line in lines:
        if isinstance(line, Header):
            paces.append((0, line.pace))
        elif isinstance(line, Resumed):
            paces = [pace for pace in paces if pace[0] < line.iteration]
            paces.append((line.iteration, line.pace))
    return paces
