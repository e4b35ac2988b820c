"""Finds the busy threads that a rank's script has and those of its peers lack. A new pod has them too."""

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from statistics import median_low
from typing import Annotated, Final

from msgspec import Meta, Struct

BUSY_SHARE: Final = 0.08
"""The fraction of the time for which a thread of the user's script must use a CPU to count as busy. Less
cannot explain the smallest slowdown of a worker that is reported."""
_BUSIER: Final = 4
"""A thread of a slow rank counts as an extra one only if it uses this many times as much CPU as the matching
thread of another rank. The margin is needed because a slow machine also slows its threads."""
IDLE_SHARE: Final = BUSY_SHARE / _BUSIER
"""Workers do not report a thread that uses a CPU for at most this fraction of the time, because it cannot
affect the comparison of busy threads between ranks."""


class ThreadLoad(Struct, frozen=True, order=True, forbid_unknown_fields=True):
    """How busy a thread is that the user's program runs beside training."""

    share: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """The fraction of the time in which the thread used a CPU. For a thread that keeps holding the GIL, it is
    raised to at least `BUSY_SHARE`, so that the thread counts as busy."""
    line: Annotated[str, Meta(max_length=512)] = ""
    """The source location in the user's program at which the thread was seen running; empty if unknown."""


Threads = Sequence[ThreadLoad]
"""The CPU load of each background thread of one rank, the busiest first."""


def typical_threads(measurements: Iterable[Threads]) -> Threads:
    """Return a rank's typical thread loads, given several measurements that list the busiest first.

    The first entry is the median of each measurement's busiest thread, the next of its second busiest, etc.
    """
    return tuple(map(median_low, zip_longest(*measurements, fillvalue=ThreadLoad())))


def count_extra_threads(own: Threads, peer: Threads) -> int:
    """Return how many more busy background threads one rank (`own`) has than another (`peer`)."""
    return sum(
        thread.share >= max(BUSY_SHARE, _BUSIER * other.share)
        for thread, other in zip_longest(own, peer, fillvalue=ThreadLoad())
    )


def extra_thread_line(own: Threads, peer: Threads) -> str:
    """Return the source location of the busiest thread that a rank has (`own`) and its `peer` lacks.

    Return "" if the rank has no more busy threads than its peer, or the location is unknown.
    """
    if not count_extra_threads(own, peer):
        return ""
    shared_lines = {thread.line for thread in peer}
    return next((thread.line for thread in own if thread.line not in shared_lines), own[0].line)
