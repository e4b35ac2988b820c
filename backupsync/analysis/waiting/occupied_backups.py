"""Finds the waits that a backup worker would have hidden if no slow worker had occupied it.

While a slow worker's gradients come last, the job waits for every pause of the healthy workers. Replacing the
slow worker removes those waits, so they count against it.
"""

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

_MIN_WAIT_STEP_FRACTION: Final = 0.5
"""A shorter wait is the usual spread of step times, which a slow worker's replacement would have too."""


class Arrivals(NamedTuple):
    """When the accepted gradients arrived, in an iteration that had at least one backup worker."""

    required: int
    seconds: Mapping[int, float]
    """By rank, how long after the start of the iteration its gradient arrived."""


def avoidable_waits(
    arrivals: Arrivals, cured_seconds: Mapping[int, float], counted_seconds: float
) -> dict[int, float]:
    """Return by slow rank the seconds that an iteration lost because no backup worker was free.

    `cured_seconds` says when each slow rank's gradient would have arrived if it were healthy.
    `counted_seconds` is the wait for the slow ranks' own steps, which is left out.
    """
    # A delay that all accepted gradients had, such as a slow shard's, would have hit the slow ranks too.
    earliest_seconds = min(arrivals.seconds.values())
    cured = dict(arrivals.seconds)
    for rank, seconds in cured_seconds.items():
        cured[rank] = max(earliest_seconds, seconds)
    actual_duration = _shortest_duration(arrivals, arrivals.seconds.values())
    cured_duration = _shortest_duration(arrivals, cured.values())
    avoidable_seconds = actual_duration - cured_duration - counted_seconds
    if avoidable_seconds <= _MIN_WAIT_STEP_FRACTION * cured_duration:
        return {}
    return dict.fromkeys(cured_seconds, avoidable_seconds / len(cured_seconds))


def _shortest_duration(arrivals: Arrivals, arrival_seconds: Iterable[float]) -> float:
    ordered = sorted(arrival_seconds)
    accepted = len(arrivals.seconds)
    # With `adaptiveWait`, any count from N on may give the least time per gradient.
    counts = range(min(arrivals.required, accepted), accepted + 1)
    return accepted * min(ordered[count - 1] / count for count in counts)
