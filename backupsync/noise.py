"""How noisy gradients are: what tells how many of them an update should average.

The expected gradient G is the same for every worker; what one sends differs from it by the noise of its
mini-batch, of variance S. A mean over N of them has S/N left of that. Their ratio S/|G|² is the noise scale,
in mini-batches: up to about as many workers, each brings the training further; beyond, hardly (McCandlish et
al., "An Empirical Model of Large-Batch Training").

Both come from norms alone: the norms that k gradients bring, and that of their mean.
"""

import math
from collections.abc import Sequence
from typing import Final

from msgspec import Struct

_HORIZON: Final = 64
"""Samples that a figure is made of: G shrinks while a model learns."""
_FEWEST: Final = 8
ENDLESS: Final = 1e9
"""The noise scale of gradients that are all noise: each further one counts in full."""
_NORMALIZING: Final = (
    "Adam",
    "RMSprop",
    "Adagrad",
    "Adadelta",
    "NAdam",
    "RAdam",
    "Adafactor",
    "Muon",
    "Rprop",
)
"""Optimizers that divide by the size of gradients."""


class NoiseSample(Struct, frozen=True):
    """One update's word on both. Either may be negative by chance: only their means tell."""

    variance: float
    """S: the expected squared distance of one gradient from G, of a mini-batch of mean weight."""
    signal: float
    """|G|²."""


class NoiseScale(Struct, frozen=True):
    """The ratio, in mini-batches of the job's size."""

    value: float
    error: float
    """Standard error, as if updates were independent."""

    def __str__(self) -> str:
        """Return both, with two digits of the error."""
        digits = max(0, 1 - math.floor(math.log10(self.error))) if self.error > 0 else 1
        return f"{self.value:,.{digits}f} ± {self.error:,.{digits}f}"


def sample_of(norms: Sequence[float], weights: Sequence[float], mean_norm: float) -> NoiseSample | None:
    """Return what the `norms` of an update's gradients say, and that of their mean by `weights`.

    One gradient says nothing of its noise: then it is None, as where a figure is not finite.
    """
    total, count = math.fsum(weights), sum(weight > 0 for weight in weights)
    if count < 2:
        return None
    shares = [weight / total for weight in weights]
    # A gradient that weighs less is of fewer examples, and as much noisier: so the mean has S/k left.
    left = 1 / count
    square = math.fsum(share * norm * norm for share, norm in zip(shares, norms, strict=True))
    variance = (square - mean_norm * mean_norm) / (1 - left)
    return (
        NoiseSample(variance, square - variance)
        if math.isfinite(variance * variance + square * square)
        else None
    )


def worth(gradients: int, reference: int, noise_scale: float) -> float:
    """Return how many updates of `reference` gradients one of so many is worth: AdaScale's gain."""
    return gradients * (reference + noise_scale) / (reference * (gradients + noise_scale))


def rate_factor(gradients: int, reference: int, noise_scale: float, optimizer: str) -> float:
    """Return the factor of a rate that was tuned for `reference` gradients; Adam's kin goes by the root."""
    if optimizer.startswith(_NORMALIZING):
        return math.sqrt(gradients / reference)
    return worth(gradients, reference, noise_scale)


def over_training(samples: Sequence[tuple[int, NoiseSample]]) -> float | None:
    """Return the noise scale of a stretch of training, from samples with the number k of their gradients.

    The scale grows while a model learns. Each part counts by the progress that was made in it, which is the
    share of the signal in its updates: with that mean, the whole stretch takes 1 + n/N updates.
    """
    progress = lost = 0.0
    for begin in range(0, len(samples), _FEWEST):
        part = samples[begin : begin + _FEWEST]
        square = math.fsum(sample.signal + sample.variance / k for k, sample in part) / len(part)
        if square > 0:
            progress += max(0.0, math.fsum(sample.signal for _, sample in part)) / square
            lost += max(0.0, math.fsum(sample.variance for _, sample in part)) / square
    if not progress:
        return ENDLESS if lost else None
    return min(ENDLESS, lost / progress)


class NoiseMeter(Struct, omit_defaults=True):
    """Mean of the samples, of which later ones count more."""

    weight: float = 0.0
    """Of all samples."""
    squares: float = 0.0
    """Sum of the squares of their weights."""
    sums: tuple[float, float, float, float, float] = (0.0, 0.0, 0.0, 0.0, 0.0)
    """Of S, |G|², S², |G|⁴ and S·|G|², by weight."""

    def add(self, sample: NoiseSample) -> None:
        """Take an update into account."""
        variance, signal = sample.variance, sample.signal
        keep = 1 - 1 / _HORIZON
        self.weight = keep * self.weight + 1
        self.squares = keep * keep * self.squares + 1
        one, two, three, four, five = self.sums
        self.sums = (
            keep * one + variance,
            keep * two + signal,
            keep * three + variance * variance,
            keep * four + signal * signal,
            keep * five + variance * signal,
        )

    @property
    def guess(self) -> float:
        """The noise scale however uncertain it is, for who has to act on it."""
        variance, signal = self.sums[:2]
        return min(ENDLESS, max(0.0, variance) / signal) if signal > 0 else ENDLESS

    @property
    def scale(self) -> NoiseScale | None:
        """The noise scale; None before there are some samples, and while the signal is lost in the noise."""
        samples = self.weight * self.weight / self.squares if self.squares else 0.0
        if samples < _FEWEST:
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
