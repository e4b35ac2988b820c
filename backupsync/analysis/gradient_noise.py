"""Estimates the gradient noise scale, which tells how many gradients an update should average.

Each worker's gradient differs from the expected gradient G by mini-batch noise of variance S, and a mean of N
gradients has variance S/N. The noise scale is S/|G|², in mini-batches: beyond that many workers, more hardly
help (McCandlish et al., "An Empirical Model of Large-Batch Training"). Both terms are estimated from the
norms of the gradients and of their mean.
"""

import math
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

_HORIZON: Final = 64
"""The length of the moving average. It is limited because the true gradient shrinks during training."""
_MIN_SAMPLES: Final = 8
"""The fewest estimates that are averaged before their ratio is taken. A single one may even be negative."""
MAX_NOISE_SCALE: Final = 1e9
"""The noise scale of pure noise, where progress grows in proportion to the number of gradients."""


class NoiseSample(Struct, frozen=True):
    """One update's estimates of S and |G|². Either may be negative, and only their means are meaningful."""

    variance: float
    """S, for a mini-batch with the mean weight."""
    signal: float


class NoiseScale(Struct, frozen=True):
    """The gradient noise scale, in mini-batches of the job's batch size."""

    value: float
    error: float
    """The standard error of the noise scale's `value`, assuming independent updates."""

    def __str__(self) -> str:
        """Format as value ± error, with two significant digits of the error."""
        digits = max(0, 1 - math.floor(math.log10(self.error))) if self.error > 0 else 1
        return f"{self.value:,.{digits}f} ± {self.error:,.{digits}f}"


def sample_noise(norms: Sequence[float], weights: Sequence[float], mean_norm: float) -> NoiseSample | None:
    """Estimate S and |G|² from one update; None with fewer than two weights, or a non-finite value."""
    total = math.fsum(weights)
    count = sum(weight > 0 for weight in weights)
    if count < 2:
        return None
    shares = [weight / total for weight in weights]
    # A gradient with less weight has fewer examples and is noisier in proportion, so the mean has variance
    # S/k.
    remaining_noise = 1 / count
    mean_square = math.fsum(share * norm * norm for share, norm in zip(shares, norms, strict=True))
    variance = (mean_square - mean_norm * mean_norm) / (1 - remaining_noise)
    return (
        NoiseSample(variance, mean_square - variance)
        if math.isfinite(variance * variance + mean_square * mean_square)
        else None
    )


def adascale_gain(gradients: float, reference: int, noise_scale: float) -> float:
    """Return the progress of an update of `gradients` gradients, relative to one of `reference`."""
    return gradients * (reference + noise_scale) / (reference * (gradients + noise_scale))


def rate_factor(gradients: int, reference: int, noise_scale: float, optimizer: str) -> float:
    """Return the factor for a learning rate that was tuned for `reference` gradients."""
    if "SGD" in optimizer:
        return adascale_gain(gradients, reference, noise_scale)
    # Nearly all other optimizers, such as Adam, Lion and Lamb, divide by the gradient's magnitude.
    return math.sqrt(gradients / reference)


def mean_noise_scale(samples: Sequence[tuple[int, NoiseSample]]) -> float | None:
    """Return the noise scale over a period, from (number of gradients, sample) pairs; None if all are 0.

    The scale grows during training, so each group of samples is weighted by its progress. With the result n,
    the number of updates needed for the period is proportional to 1 + n/N.
    """
    progress = 0.0
    lost = 0.0
    for begin in range(0, len(samples), _MIN_SAMPLES):
        part = samples[begin : begin + _MIN_SAMPLES]
        square = math.fsum(sample.signal + sample.variance / k for k, sample in part) / len(part)
        if square > 0:
            progress += max(0.0, math.fsum(sample.signal for _, sample in part)) / square
            lost += max(0.0, math.fsum(sample.variance for _, sample in part)) / square
    if not progress:
        return MAX_NOISE_SCALE if lost else None
    return min(MAX_NOISE_SCALE, lost / progress)


class NoiseMeter(Struct, omit_defaults=True):
    """Estimates the gradient noise scale from a moving average of each update's variance and signal."""

    weight: float = 0.0
    """The sum of the weights of all per-update samples in the noise scale's exponential moving average."""
    squares: float = 0.0
    """The sum of the squared weights. The effective number of samples is `weight`² divided by this."""
    sums: tuple[float, float, float, float, float] = (0.0, 0.0, 0.0, 0.0, 0.0)
    """The exponentially weighted sums of S, |G|², S², |G|⁴ and S·|G|²."""

    def add(self, sample: NoiseSample) -> None:
        """Add one update's estimates of gradient variance and squared norm to the moving average."""
        variance = sample.variance
        signal = sample.signal
        keep = 1 - 1 / _HORIZON
        self.weight = keep * self.weight + 1
        self.squares = keep * keep * self.squares + 1
        variance_sum, signal_sum, variance_squares, signal_squares, products = self.sums
        self.sums = (
            keep * variance_sum + variance,
            keep * signal_sum + signal,
            keep * variance_squares + variance * variance,
            keep * signal_squares + signal * signal,
            keep * products + variance * signal,
        )

    @property
    def guess(self) -> float:
        """The best estimate, however uncertain; `MAX_NOISE_SCALE` without samples or signal."""
        variance, signal = self.sums[:2]
        return min(MAX_NOISE_SCALE, max(0.0, variance) / signal) if signal > 0 else MAX_NOISE_SCALE

    @property
    def scale(self) -> NoiseScale | None:
        """The estimated gradient noise scale; None with too few samples or too large an error."""
        samples = self.weight * self.weight / self.squares if self.squares else 0.0
        if samples < _MIN_SAMPLES:
            return None
        variance, signal, variances, signals, products = (value / self.weight for value in self.sums)
        if variance <= 0 or signal <= 0:
            return None
        spread = (
            (variances - variance**2) / variance**2
            + (signals - signal**2) / signal**2
            - 2 * (products - variance * signal) / (variance * signal)
        )
        error = math.sqrt(max(0.0, spread) / samples)
        ratio = variance / signal
        return NoiseScale(ratio, ratio * error) if error < 1 else None
