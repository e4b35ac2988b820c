"""Divides the grace period of a stop between the end of the current step and the script's save."""

import math
from collections import deque
from statistics import median
from typing import Final

from backupsync import reasons
from backupsync.reasons import Remark

_STEP_SHARE: Final = 1 / 4
"""The share of the grace period for the current step, if nothing is known about the script's handler."""
_STEP_SHARE_IF_SAVING: Final = 2 / 3
"""The share with `savesOnSigterm`. Such a script saves between two steps, so an earlier signal gains it
nothing, and can leave one rank saving while another waits for it. The rest is for a step that does not end in
time, as in a long evaluation.
"""
_JUDGED_ITERATIONS: Final = 5
"""Five is the fewest whose median ignores two long iterations, such as an evaluation and its save."""
_ADVISED_ITERATIONS: Final = 2
"""The advised grace period in iterations. Even a step that takes a third longer then ends in time."""


def step_wait_seconds(grace_seconds: float, *, saves_on_sigterm: bool) -> float:
    """Return how long a DDP job that is told to stop waits for the current training step to end."""
    return grace_seconds * (_STEP_SHARE_IF_SAVING if saves_on_sigterm else _STEP_SHARE)


class GracePeriodCheck:
    """Warns if a job with `savesOnSigterm` has iterations too long to finish and save in its grace period."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque(maxlen=_JUDGED_ITERATIONS)
        self._has_warned = False

    def take(self, iteration_seconds: float, grace_seconds: float) -> Remark | None:
        """Record an iteration's time, and return a warning, only once, if the grace period is too short."""
        self._seconds.append(iteration_seconds)
        if self._has_warned or len(self._seconds) < _JUDGED_ITERATIONS:
            return None
        usual_seconds = median(self._seconds)
        wait_seconds = step_wait_seconds(grace_seconds, saves_on_sigterm=True)
        if usual_seconds <= wait_seconds:
            return None
        self._has_warned = True
        fact = (
            f"an iteration takes {usual_seconds:.1f} s, but a stop waits only {wait_seconds:.1f} s for it "
            f"(spec.runPolicy.suspendGraceSeconds is {grace_seconds:g}), so the script may be killed before "
            "it has saved"
        )
        advised_seconds = math.ceil(_ADVISED_ITERATIONS * usual_seconds)
        remedy = (
            f"set spec.runPolicy.suspendGraceSeconds to {advised_seconds}, or higher if a save takes longer "
            "than an iteration"
        )
        return Remark(reasons.GRACE_PERIOD_TOO_SHORT, fact, remedy)
