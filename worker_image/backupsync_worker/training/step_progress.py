"""What a worker learns from its earlier tickets: when the next one will finish."""

import math
from collections import deque
from statistics import median
from typing import Final

_BACKWARD_COST: Final = 2
"""The time of a backward pass, in forward passes: it computes gradients for both inputs and weights."""
_RECENT_TICKETS: Final = 3
"""Three are the fewest whose median ignores one outlier."""
_ESTIMATE_AFTER_ONE_IN: Final = 3
"""The estimate follows a third of the forward passes, so that the aggregator gets it early."""


class FinishEstimate:
    """Predicts how much longer a gradient will take, from about the first third of its computation."""

    def __init__(self) -> None:
        self._factors: deque[float] = deque(maxlen=_RECENT_TICKETS)
        """For each recent gradient, its actual remaining time divided by the uncorrected estimate."""
        self._computed = 0.0
        self._guess = 0.0

    def is_due(self, forward_passes: int, micro_batches: int) -> bool:
        """Whether to estimate the gradient's remaining time now, after this many of its forward passes."""
        return forward_passes == math.ceil(micro_batches / _ESTIMATE_AFTER_ONE_IN)

    def remaining(self, computed: float, forward_passes: int, micro_batches: int) -> float:
        """Estimate the seconds left, from the `computed` seconds up to the end of these forward passes."""
        self._computed = computed
        total_cost = (1 + _BACKWARD_COST) * micro_batches
        cost_so_far = forward_passes + _BACKWARD_COST * (forward_passes - 1)
        self._guess = computed * (total_cost / cost_so_far - 1)
        return self._guess * median(self._factors or [1.0])

    def finished(self, computed: float) -> None:
        """Calibrate later estimates with the total compute time of the gradient last estimated."""
        if self._guess > 0:
            self._factors.append(max(0.0, computed - self._computed) / self._guess)
