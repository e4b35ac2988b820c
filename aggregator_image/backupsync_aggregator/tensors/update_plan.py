"""Decides the scalars of an update: learning rates, the clipping factor and the gradient noise sample.

It needs no gradient's elements, so an aggregator can plan an update that its shards carry out.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from backupsync.analysis.gradient_noise import NoiseSample, sample_noise
from backupsync.protocol.wire.messages import GroupValues
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import JobSpec, Scaling
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.learning_rate import LearningRate, Rates

_NOISE_EVERY: Final = 8
"""The updates between two samples of the gradient noise, each of which costs as much as averaging."""
_EPSILON: Final = 1e-6
"""What `torch.nn.utils.clip_grad_norm_` adds to the norm, so that clipping here matches it."""


@dataclass(frozen=True, slots=True)
class UpdatePlan:
    """The settings of one optimizer step."""

    learning_rate: float
    """The learning rate of the first parameter group that has a trainable tensor."""
    groups: GroupValues = ()
    """Each group's scheduled values. Empty with local steps, as the outer optimizer has no schedule."""
    scale: float = 1.0
    """The factor by which the mean gradient is multiplied to clip its norm; 1 if it is not clipped."""


def depends_on_norm(spec: JobSpec) -> bool:
    """Whether the optimizer step needs the mean gradient's norm first, for clipping or adaptive scaling."""
    return spec.training.clip_mean_norm is not None or spec.training.scaling is Scaling.ADAPTIVE


def needs_norm(spec: JobSpec, updates: int, gradients: Sequence[WeightedGradient]) -> bool:
    """Whether this update must spend an extra pass on the mean's norm, to clip or to sample noise."""
    if spec.training.clip_mean_norm is not None:
        return True
    acted_on = spec.training.scaling is Scaling.ADAPTIVE or spec.aggregation.chooses
    due = acted_on or not updates % _NOISE_EVERY
    return due and len(gradients) > 1 and gradients[0].norm is not None


def record_noise(
    rate: LearningRate, gradients: Sequence[WeightedGradient], mean_norm: float | None
) -> NoiseSample | None:
    """Add one update's sample to the gradient noise estimate and return it, if the norms give one."""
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

    `sizes` are its gradients' batch sizes, and `norm` is their mean's, if known. The rate follows the number
    of `mini_batches`, by default one per gradient. See `LearningRate.applied` for `extra` and `missing`.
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
