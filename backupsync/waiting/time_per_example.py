"""Whether leaving out a late gradient lowers the time per trained example.

DDP mode asks this before a skip, and the parameter server before it waits for a backup worker's gradient.
"""

from typing import Final

MIN_SECONDS: Final = 0.005
"""The least time that leaving out a late gradient must save to be worthwhile. A smaller delay is scheduling
noise."""
_MARGIN: Final = 1.05
"""Leaving out a late gradient must save this multiple of its examples' proportional share of the iteration's
time. The margin is needed because the saving is only an estimate."""


def break_even(seconds: float, share: float) -> float:
    """Return the seconds that an iteration must get shorter to make up for leaving out some examples.

    The iteration takes `seconds`, and `share` is the fraction of its examples that is left out. The result
    includes a safety margin, and is at least `MIN_SECONDS`.
    """
    return max(MIN_SECONDS, _MARGIN * share * seconds)


def pays(saved: float, seconds: float, share: float) -> bool:
    """Whether leaving out some of an iteration's examples clearly lowers the time per trained example.

    The iteration takes `seconds`. Leaving out the fraction `share` of its examples shortens it by `saved`
    seconds, which must exceed `break_even`.
    """
    return saved > break_even(seconds, share)
