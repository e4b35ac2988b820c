"""Decides the scalars of an update: learning rates, the clipping factor and the gradient noise sample.

It needs no gradient's elements, so an aggregator can plan an update that its shards carry out.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from backupsync.gradient_noise import NoiseSample, sample_noise
from backupsync.spec import JobSpec, Scaling
from backupsync.wire.messages import GroupValues
from backupsync.wire.schema import Schema
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.learning_rate import LearningRate, Rates

_NOISE_EVERY: Final = 8
"""The number of updates between two samples of the gradient noise, each of which costs as much as averaging.
A job that acts on the noise, or clips the mean's norm, samples at every update."""
_EPSILON: Final = 1e-6
"""The constant that `torch.nn.utils.clip_grad_norm_` adds to the norm before dividing by it, so that clipping
here matches it."""


@dataclass(frozen=True, slots=True)
class UpdatePlan:
    """The settings of one optimizer step."""

    learning_rate: float
    """The learning rate of the first parameter group that has a trainable tensor."""
    groups: GroupValues = ()
    """The learning rate, and any other scheduled values, of each parameter group. Empty if workers take local
    steps, since the outer optimizer that merges those has no schedule."""
    scale: float = 1.0
    """The factor by which the mean gradient is multiplied to clip its norm; 1 if it is not clipped."""


def depends_on_norm(spec: JobSpec) -> bool:
    """Whether the optimizer step needs the mean gradient's norm first, for clipping or adaptive scaling."""
    return spec.training.clip_mean_norm is not None or spec.training.scaling is Scaling.ADAPTIVE


def needs_norm(spec: JobSpec, updates: int, gradients: Sequence[WeightedGradient]) -> bool:
    """Whether this update must spend an extra pass on the mean gradient's norm, to clip or sample noise.

    `updates` is the number of earlier updates, which decides whether a sample of the gradient noise is due.
    """
    if spec.training.clip_mean_norm is not None:
        return True
    acted_on = spec.training.scaling is Scaling.ADAPTIVE or spec.aggregation.chooses
    due = acted_on or not updates % _NOISE_EVERY
    return due and len(gradients) > 1 and gradients[0].norm is not None


def record_noise(
    rate: LearningRate, gradients: Sequence[WeightedGradient], mean_norm: float | None
) -> NoiseSample | None:
    """Add one update's sample to the gradient noise estimate, and return it.

    Returns None if the norm of a gradient or of their mean is unknown, or if they give no sample.
    """
    norms = [gradient.norm * gradient.scale for gradient in gradients if gradient.norm is not None]
    if mean_norm is None or len(norms) != len(gradients):
        return None
    if (noise := sample_noise(norms, [gradient.share for gradient in gradients], mean_norm)) is not None:
        rate.noise.add(noise)
    return noise


def plan_update(
    spec: JobSpec,
    rate: LearningRate,
    schema: Schema,
    sizes: Sequence[int],
    examples_before: int,
    norm: float | None,
    extra: int = 0,
    missing: float = 0,
    mini_batches: int | None = None,
    scheduled: GroupValues = (),
) -> UpdatePlan:
    """Return the learning rates and the clipping factor of one update, and advance the schedule past it.

    `sizes` are the batch sizes of its gradients, and `norm` is the norm of their mean, if known.
    `examples_before` counts the examples of all earlier updates. The learning rate follows the number of
    `mini_batches`, which is one per gradient by default, less the `extra` ones that arrived when the update
    already had enough. `missing` is the number of full mini-batches by which the update fell short, because
    slower workers got smaller batches. `scheduled` has the changes of the program's `schedule` method.
    """
    count = mini_batches or len(sizes)
    reported = rate.reported_group(schema)
    if spec.aggregation.steps > 1:  # the workers have applied the schedule and clipped
        plan = UpdatePlan(Rates(rate.local()[-1], reported).base)
    else:
        rates = Rates(rate.at(examples_before, count - extra, scheduled).groups, reported)
        largest = spec.training.clip_mean_norm
        scale = 1.0 if largest is None or norm is None else min(1.0, largest / (norm + _EPSILON))
        plan = UpdatePlan(rates.base, rates.groups, scale)
    rate.applied(count, sizes, extra, missing)
    return plan
