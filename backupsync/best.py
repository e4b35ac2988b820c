"""The best value that a metric has had so far. Pure."""

import math
from enum import StrEnum

from msgspec import Struct


class Direction(StrEnum):
    """Which way a metric gets better."""

    MINIMIZE = "Minimize"
    MAXIMIZE = "Maximize"


class Best(Struct, frozen=True):
    """One evaluation's value of a metric."""

    metric: str
    direction: Direction
    value: float
    iteration: int
    """Updates that the evaluated parameters had behind them."""

    def beats(self, other: "Best | None", by: float = 0.0) -> bool:
        """Whether it is better by more than `by`. What was measured in another way does not count."""
        if not math.isfinite(self.value):
            return False
        if other is None or (other.metric, other.direction) != (self.metric, self.direction):
            return True
        gain = self.value - other.value
        return (gain if self.direction is Direction.MAXIMIZE else -gain) > by

    def __str__(self) -> str:
        return f"{self.metric} {self.value:.4g} at iteration {self.iteration}"
