"""Axes of times: their unit, and where they end though a few iterations were very slow."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from backupsync_client import figures

_FAR: Final = 3
"""Iterations of more than this many times the 90th percentile do not stretch the axis."""


class Unit(NamedTuple):
    """What an axis of times is in."""

    name: str
    per_second: int

    def of(self, seconds: Sequence[float]) -> list[float]:
        """Return times in this unit."""
        return [value * self.per_second for value in seconds]


def unit_up_to(longest: float) -> Unit:
    """Return the unit in which an axis up to `longest` seconds is read best."""
    return Unit("milliseconds", 1000) if longest < 1 else Unit("seconds", 1)


def usual_end(quantiles: Sequence[float]) -> float:
    """Return the longest of the times that are not far beyond the 90th percentile."""
    return max(seconds for seconds in quantiles if seconds <= _FAR * quantiles[90])


def beyond(quantiles: Sequence[float], end: float) -> str:
    """Say what share of iterations took longer than `end`, and how long; empty where none did."""
    percent = sum(seconds > end for seconds in quantiles)
    return f"beyond: slowest {percent}%, up to {figures.seconds(quantiles[-1])}" if percent else ""
