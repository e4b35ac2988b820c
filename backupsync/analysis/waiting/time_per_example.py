"""Whether leaving out a late gradient lowers the time per trained example.

DDP mode asks this before a skip, and the parameter server before it waits for a backup worker's gradient.
"""

from typing import Final

MIN_SECONDS: Final = 0.005
"""The least saving that is worthwhile. A smaller delay is scheduling noise."""
_MARGIN: Final = 1.05
"""How much more than its examples' share of the time a skip must save, as the saving is an estimate."""


def break_even(seconds: float, share: float) -> float:
    """Return what an iteration of `seconds` must save to make up for losing `share` of its examples."""
    return max(MIN_SECONDS, _MARGIN * share * seconds)


def pays(saved: float, seconds: float, share: float) -> bool:
    """Whether leaving out some of an iteration's examples clearly lowers the time per trained example."""
    return saved > break_even(seconds, share)
