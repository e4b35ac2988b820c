"""Divides the grace period of a stop between the end of the current step and the script's save."""

from typing import Final

_STEP_SHARE: Final = 1 / 4
"""The part for which a stop waits for a step, if nothing is known about what the script does on SIGTERM."""
_STEP_SHARE_IF_SAVING: Final = 2 / 3
"""The part with `savesOnSigterm`. Such a script saves between two steps, so a signal in the middle of one
gains it nothing, and can leave one rank saving while another waits for it in a collective. The rest is for a
script that never gets there, as in a long evaluation."""


def step_wait_seconds(grace_seconds: float, *, saves_on_sigterm: bool) -> float:
    """Return how long a stop waits for a step to end, before the ranks are signalled wherever they are."""
    return grace_seconds * (_STEP_SHARE_IF_SAVING if saves_on_sigterm else _STEP_SHARE)
