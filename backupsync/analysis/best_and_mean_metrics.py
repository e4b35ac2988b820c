"""The best value of an evaluation metric, and weighted means of logged metrics."""

import math
from collections.abc import Mapping, Sequence
from enum import StrEnum

from msgspec import Struct


class Direction(StrEnum):
    """Whether lower or higher values of a metric are better."""

    MINIMIZE = "Minimize"
    MAXIMIZE = "Maximize"


class Best(Struct, frozen=True):
    """The value of a metric in one evaluation, as a candidate for a job's best result so far."""

    metric: str
    direction: Direction
    value: float
    iteration: int
    """Number of updates applied to the evaluated parameters."""

    def beats(self, other: "Best | None", by: float = 0.0) -> bool:
        """Whether this value is finite, and better than `other` by more than `by` or of another metric."""
        if not math.isfinite(self.value):
            return False
        if other is None or (other.metric, other.direction) != (self.metric, self.direction):
            return True
        gain = self.value - other.value
        return (gain if self.direction is Direction.MAXIMIZE else -gain) > by

    def __str__(self) -> str:
        return f"{self.metric} {self.value:.4g} at iteration {self.iteration}"


def mean_of(
    logged: Sequence[Mapping[str, float]], weights: Sequence[float] | None = None
) -> dict[str, float]:
    """Return each metric's weighted mean. Weights of 0 count only for a metric that has no others."""
    samples: dict[str, list[tuple[float, float]]] = {}
    for values, weight in zip(logged, weights or [1.0] * len(logged), strict=True):
        for name, value in values.items():
            samples.setdefault(name, []).append((value, weight))
    return {name: _mean(pairs) for name, pairs in samples.items()}


def _mean(pairs: list[tuple[float, float]]) -> float:
    pairs = [pair for pair in pairs if pair[1]] or [(value, 1.0) for value, _ in pairs]
    if len({value for value, _ in pairs}) == 1:  # a constant, such as a learning rate, is not rounded
        return pairs[0][0]
    return sum(value * weight for value, weight in pairs) / sum(weight for _, weight in pairs)
