"""What a worker learns from its earlier tickets: when the next will finish, and which ones get dropped."""

import math
from collections import deque
from statistics import median
from typing import Final

from backupsync import reasons
from backupsync.reasons import Notice
from backupsync.run_warnings.counters import RunningStats

_BACKWARD_COST: Final = 2
"""The time of a backward pass, in forward passes: it computes gradients for both inputs and weights."""
_RECENT_TICKETS: Final = 3
"""How many recent gradients' actual times correct the estimate of when the current one will finish. Three are
the fewest whose median ignores one outlier."""
_ESTIMATE_AFTER_ONE_IN: Final = 3
"""A worker estimates when its gradient will finish after one in this many of its forward passes, that is,
after a third. The aggregator thus gets the estimate early."""

_MIN_BATCHES: Final = 8
"""How many mini-batches must have been dropped as late, and how many trained on, before a worker checks
whether the dropped ones are larger. With fewer, the standard error is unreliable."""
_MIN_FACTOR: Final = 1.15
"""One condition for the warning that mini-batches dropped as late are larger than those trained on: they must
be more than this many times as large, so that a negligible bias causes no warning."""
_MIN_STANDARD_ERRORS: Final = 4
"""One condition for the warning that mini-batches dropped as late are larger than those trained on: the
difference must exceed this many standard errors. They are many, because this is tested after every
mini-batch."""


class FinishEstimate:
    """Predicts how much longer a gradient will take, from about the first third of its computation."""

    def __init__(self) -> None:
        self._factors: deque[float] = deque(maxlen=_RECENT_TICKETS)
        """For each recent gradient, its actual remaining time divided by the uncorrected estimate. Their
        median corrects the next estimate."""
        self._computed = 0.0
        self._guess = 0.0

    def is_due(self, forward_passes: int, micro_batches: int) -> bool:
        """Whether to estimate the gradient's remaining time now, after this many of its forward passes.

        The whole gradient accumulates `micro_batches` forward and backward passes.
        """
        return forward_passes == math.ceil(micro_batches / _ESTIMATE_AFTER_ONE_IN)

    def remaining(self, computed: float, forward_passes: int, micro_batches: int) -> float:
        """Estimate the seconds until a gradient that accumulates `micro_batches` backward passes is complete.

        `computed` is the compute time so far in seconds, up to the end of forward pass number
        `forward_passes`.
        """
        self._computed = computed
        total_cost = (1 + _BACKWARD_COST) * micro_batches
        cost_so_far = forward_passes + _BACKWARD_COST * (forward_passes - 1)
        self._guess = computed * (total_cost / cost_so_far - 1)
        return self._guess * median(self._factors or [1.0])

    def finished(self, computed: float) -> None:
        """Calibrate later estimates with the actual time of the gradient that `remaining` last estimated.

        `computed` is that gradient's total compute time in seconds.
        """
        if self._guess > 0:
            self._factors.append(max(0.0, computed - self._computed) / self._guess)


class DiscardedSizes:
    """Warns once if the mini-batches that are dropped as late are clearly larger than those trained on."""

    def __init__(self, notice: Notice, instruction: str) -> None:
        self._instruction = instruction
        """Advice for the warning: how to change the manifest so that the job also trains on the mini-batches
        that it drops as late."""
        self._notice: Notice | None = notice
        """Reports the warning that the dropped mini-batches are larger than the others; None once it has been
        given."""
        self._applied = RunningStats()
        """The logarithms of the sizes, in tensor elements, of the mini-batches that were trained on."""
        self._dropped = RunningStats()
        """The logarithms of the sizes, in tensor elements, of the mini-batches that were dropped as late."""

    def add(self, size: int, *, dropped: bool) -> None:
        """Record the size, in tensor elements, of a mini-batch that was `dropped` as late or trained on.

        This warns once if the dropped ones are clearly larger.
        """
        if not size or self._notice is None:
            return
        log_sizes = self._dropped if dropped else self._applied
        log_sizes.add(math.log(size))
        excess = self._dropped.mean - self._applied.mean
        noise = _MIN_STANDARD_ERRORS * math.hypot(self._dropped.error, self._applied.error)
        enough = min(self._dropped.count, self._applied.count) >= _MIN_BATCHES
        if enough and excess > max(math.log(_MIN_FACTOR), noise):
            self._notice(
                reasons.SLOW_BATCHES_DIFFER,
                f"the mini-batches that were discarded for being late were {math.exp(excess):.1f} times as "
                "large as the others, so long examples are underrepresented in training",
                f"{self._instruction} to train on them, or set backupWorkers: 0 to drop none",
            )
            self._notice = None
