"""Finds the part of a parameter server's iteration in which training paused for an evaluation."""

from collections import deque
from collections.abc import Sequence
from statistics import median_low
from typing import Final

from backupsync.trace import Evaluation, Gradient, Iteration
from backupsync.waiting.steps import NOISE_SECONDS

_USUAL_CHIEF_STEPS: Final = 9
"""How many recent steps of the chief (the process that runs the script's optimizer) give its median step
time, against which an evaluation's pause is measured. A few evaluations among them do not change it."""


class EvaluationPauses:
    """Measures how long evaluations hold up each update of a parameter server job."""

    def __init__(self) -> None:
        self._ended: Evaluation | None = None
        self._chief_steps: deque[float] = deque(maxlen=_USUAL_CHIEF_STEPS)

    @property
    def has_ended(self) -> bool:
        """Whether an evaluation has ended in the current iteration."""
        return self._ended is not None

    def take(self, line: Evaluation) -> None:
        """Record that an evaluation has ended in the current iteration, from its trace record."""
        self._ended = line

    def end_iteration(self, update: Iteration, accepted: Sequence[Gradient]) -> float:
        """Return the seconds by which an evaluation has delayed this update, and start the next iteration.

        `accepted` holds the trace records of the update's gradients, in the order of their arrival.
        """
        evaluation = self._ended
        self._ended = None
        if update.chief_seconds:
            return self._measure_chief_pause(update.chief_seconds, has_evaluated=evaluation is not None)
        if evaluation is None or not accepted:
            return 0.0
        last = accepted[-1]
        if last.at - (last.busy_seconds or 0.0) < evaluation.at - NOISE_SECONDS:
            return 0.0  # the other workers have trained meanwhile
        longest_step = max(gradient.busy_seconds or 0.0 for gradient in accepted)
        idle_seconds = update.seconds - longest_step - update.apply_seconds
        until_its_end = evaluation.at - (update.at - update.seconds)
        return max(0.0, min(idle_seconds, until_its_end))

    def _measure_chief_pause(self, seconds: float, *, has_evaluated: bool) -> float:
        """Estimate how much of the chief's step, which took `seconds`, went to an evaluation.

        The chief is the copy of the script that runs the optimizer and evaluates. It does not time its
        evaluations, so this is the excess over its median step. A step without an evaluation is recorded for
        that median, and gives 0.
        """
        if has_evaluated and self._chief_steps:
            return max(0.0, seconds - median_low(self._chief_steps))
        self._chief_steps.append(seconds)
        return 0.0
