"""Finds the busy threads that a rank's script has and those of its peers lack. A new pod has them too."""

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from statistics import median_low
from typing import Annotated, Final

from msgspec import Meta, Struct

BUSY_SHARE: Final = 0.08
"""The share of a CPU from which a thread is busy. Less cannot explain the smallest reported slowdown."""
_BUSIER: Final = 4
"""How many times as busy as its match an extra thread must be. A slow machine also slows its threads."""
IDLE_SHARE: Final = BUSY_SHARE / _BUSIER
"""A thread with at most this share cannot affect the comparison, and is not reported."""


class ThreadLoad(Struct, frozen=True, order=True, forbid_unknown_fields=True):
    """How busy a thread is that the user's program runs beside training."""

    share: Annotated[float, Meta(ge=0, le=1)] = 0.0
    """The share of a CPU that it used; at least `BUSY_SHARE` for a thread that keeps holding the GIL."""
    line: Annotated[str, Meta(max_length=512)] = ""
    """The source location in the user's program at which the thread was seen running; empty if unknown."""


Threads = Sequence[ThreadLoad]
"""The CPU load of each background thread of one rank, the busiest first."""


def typical_threads(measurements: Iterable[Threads]) -> Threads:
    """Return the median of each measurement's busiest thread, then of its second busiest, and so on."""
    return tuple(map(median_low, zip_longest(*measurements, fillvalue=ThreadLoad())))


def count_extra_threads(own: Threads, peer: Threads) -> int:
    """Return how many more busy background threads one rank (`own`) has than another (`peer`)."""
    return sum(
        thread.share >= max(BUSY_SHARE, _BUSIER * other.share)
        for thread, other in zip_longest(own, peer, fillvalue=ThreadLoad())
    )


def extra_thread_line(own: Threads, peer: Threads) -> str:
    """Return the source location, if known, of the busiest thread that a rank has and its `peer` lacks."""
    if not count_extra_threads(own, peer):
        return ""
    shared_lines = {thread.line for thread in peer}
    return next((thread.line for thread in own if thread.line not in shared_lines), own[0].line)
