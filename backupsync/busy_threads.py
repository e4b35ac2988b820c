"""Finds the busy threads that a rank's script has and those of its peers lack. A new pod has them too."""

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from statistics import median_low
from typing import Annotated, Final

from msgspec import Meta, Struct

BUSY_SHARE: Final = 0.08
"""A thread that is busy for less of the time cannot explain the smallest slowdown that is reported."""
_BUSIER: Final = 4
"""A thread must be this many times as busy as the peer's, because a slow machine also slows its threads."""
IDLE_SHARE: Final = BUSY_SHARE / _BUSIER
"""A thread that is no busier changes no comparison, so workers do not report it."""


class ThreadLoad(Struct, frozen=True, order=True, forbid_unknown_fields=True):
    """How busy a thread is that the user's program runs beside training."""

    share: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """The share of the time in which it used a CPU; at least `BUSY_SHARE` if it keeps holding the GIL."""
    line: Annotated[str, Meta(max_length=512)] = ""
    """The program's line at which it was seen, if any."""


Threads = Sequence[ThreadLoad]
"""The threads of one rank, the busiest first."""


def typical_threads(measurements: Iterable[Threads]) -> Threads:
    """Return the median of the busiest threads, that of the second busiest ones, and so on."""
    return tuple(map(median_low, zip_longest(*measurements, fillvalue=ThreadLoad())))


def count_extra_threads(own: Threads, peer: Threads) -> int:
    """Return how many more busy threads a rank has than its peer."""
    return sum(
        thread.share >= max(BUSY_SHARE, _BUSIER * other.share)
        for thread, other in zip_longest(own, peer, fillvalue=ThreadLoad())
    )


def extra_thread_line(own: Threads, peer: Threads) -> str:
    """Return the line of the busiest extra thread, if that is known."""
    if not count_extra_threads(own, peer):
        return ""
    shared_lines = {thread.line for thread in peer}
    return next((thread.line for thread in own if thread.line not in shared_lines), own[0].line)
