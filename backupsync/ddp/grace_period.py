"""Divides the grace period of a stop between the end of the current step and the script's save."""

import math
from collections import deque
from statistics import median
from typing import Final

from backupsync import reasons
from backupsync.reasons import Remark

_STEP_SHARE: Final = 1 / 4
"""The part for which a stop waits for a step, if nothing is known about what the script does on SIGTERM."""
_STEP_SHARE_IF_SAVING: Final = 2 / 3
"""The part with `savesOnSigterm`. Such a script saves between two steps, so a signal in the middle of one
gains it nothing, and can leave one rank saving while another waits for it in a collective. The rest is for a
script that never gets there, as in a long evaluation."""
_JUDGED_ITERATIONS: Final = 5
"""The fewest whose median ignores two long ones, such as an evaluation and the save that follows it."""
_ADVISED_ITERATIONS: Final = 2
"""The grace period to advise, in iterations. A step that is a third longer then still fits its part."""


def step_wait_seconds(grace_seconds: float, *, saves_on_sigterm: bool) -> float:
    """Return how long a stop waits for a step to end, before the ranks are signalled wherever they are."""
    return grace_seconds * (_STEP_SHARE_IF_SAVING if saves_on_sigterm else _STEP_SHARE)


class GracePeriodCheck:
    """Notices that the iterations of a job with `savesOnSigterm` are longer than a stop waits for them."""

    def __init__(self) -> None:
        self._seconds: deque[float] = deque(maxlen=_JUDGED_ITERATIONS)
        self._has_warned = False

    def take(self, iteration_seconds: float, grace_seconds: float) -> Remark | None:
        """Count an iteration, and return the warning when it first applies."""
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
