"""Decides which buffers are averaged, both between workers and between the processes of one worker."""

from collections.abc import Iterable
from typing import Final

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import FLOATING, elements

_STATISTICS: Final = ("running_mean", "running_var")
_MAX_UNCHANGED_SHARE: Final = 0.01
"""The share of its elements that a buffer may keep, and still count as changed as a whole. In a large running
mean, such as DINO's centre, a few elements are rounded to their previous values in most steps."""


def is_statistic(entry: TensorEntry) -> bool:
    """Whether a buffer holds the statistics of a normalization layer, which are always averaged."""
    return entry.dtype in FLOATING and entry.name.endswith(_STATISTICS)


def is_averaged(entry: TensorEntry, changed_counts: Iterable[int]) -> bool:
    """Whether a buffer is averaged, given how many of its elements each mini-batch has changed.

    If not, each element comes from the first mini-batch that has changed it.
    """
    least = (1 - _MAX_UNCHANGED_SHARE) * elements(entry)
    is_whole = all(count >= least for count in changed_counts if count)
    return is_statistic(entry) or (entry.dtype in FLOATING and is_whole)
