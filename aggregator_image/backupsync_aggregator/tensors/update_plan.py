"""Decides the scalars of an update: learning rates, the clipping factor and the gradient noise sample.

It needs no gradient's elements, so an aggregator can plan an update that its shards carry out.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from backupsync.gradient_noise import NoiseSample, sample_noise
from backupsync.spec import JobSpec, Scaling
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.learning_rate import LearningRate, Rates

_NOISE_EVERY: Final = 8
"""Updates between two samples of the gradient noise, which cost as much as averaging."""
_EPSILON: Final = 1e-6
"""What `torch.nn.utils.clip_grad_norm_` adds to the norm."""


@dataclass(frozen=True, slots=True)
class UpdatePlan:
    """The settings of one optimizer step."""

    learning_rate: float
    """The learning rate of the parameters that belong to no group."""
    groups: tuple[dict[str, Any], ...] = ()
    """The hyperparameters of each group; empty with local steps, whose outer optimizer has no schedule."""
    scale: float = 1.0
    """Factor by which the mean is clipped."""


def depends_on_norm(spec: JobSpec) -> bool:
    """Whether an update can only be planned once the norm of its mean is known."""
    return spec.training.clip_mean_norm is not None or spec.training.scaling is Scaling.ADAPTIVE


def needs_norm(spec: JobSpec, updates: int, gradients: Sequence[WeightedGradient]) -> bool:
    """Whether to compute the mean's norm, an extra pass: for clipping, or for a noise sample."""
    if spec.training.clip_mean_norm is not None:
        return True
    acted_on = spec.training.scaling is Scaling.ADAPTIVE or spec.aggregation.chooses
    due = acted_on or not updates % _NOISE_EVERY
    return due and len(gradients) > 1 and gradients[0].norm is not None


def record_noise(
    rate: LearningRate, gradients: Sequence[WeightedGradient], mean_norm: float | None
) -> NoiseSample | None:
    """Add a sample to the gradient noise estimate if all norms are known, and return it."""
    norms = [gradient.norm * gradient.scale for gradient in gradients if gradient.norm is not None]
    if mean_norm is None or len(norms) != len(gradients):
        return None
    if (noise := sample_noise(norms, [gradient.share for gradient in gradients], mean_norm)) is not None:
        rate.noise.add(noise)
    return noise


def plan_update(
    spec: JobSpec,
    rate: LearningRate,
    sizes: Sequence[int],
    examples_before: int,
    norm: float | None,
    extra: int = 0,
    missing: float = 0,
    mini_batches: int | None = None,
) -> UpdatePlan:
    """Plan the update from gradients with these batch `sizes`, and advance the schedule past it.

    The learning rate follows the number of `mini_batches`, which is one per gradient by default.
    """
    count = mini_batches or len(sizes)
    if spec.aggregation.steps > 1:  # the workers have applied the schedule and clipped
        plan = UpdatePlan(Rates(rate.local()[-1]).base)
    else:
        rates = rate.at(examples_before, count - extra)
        largest = spec.training.clip_mean_norm
        scale = 1.0 if largest is None or norm is None else min(1.0, largest / (norm + _EPSILON))
        plan = UpdatePlan(rates.base, rates.groups, scale)
    rate.applied(count, sizes, extra, missing)
    return plan
