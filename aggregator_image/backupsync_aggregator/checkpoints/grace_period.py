"""Compares the time that a checkpoint takes with the time that an eviction leaves for it."""

import math
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.protocol.launch_config import PodGracePeriods
from backupsync.reasons import Remark

SHARD_MOVE_SHARE: Final = 1 / 3
"""The share of `suspendGraceSeconds` for a shard's move. The rest is for a checkpoint if that fails."""
_ADVISED_CHECKPOINTS: Final = 2
"""The recommended grace period, in checkpoint times. An evicted shard may spend a third of it on a move, and
the rest still fits a checkpoint that takes a third longer than measured.
"""
_ROUNDING_SECONDS: Final = 10
"""The recommendation is rounded up to this, so that it does not change with every checkpoint."""
_POD_FIELD: Final = "spec.{}.template.spec.terminationGracePeriodSeconds"


class CheckpointTime(NamedTuple):
    """How long a checkpoint with the optimizer's state takes."""

    seconds: float
    is_estimate: bool = False
    """Whether the time is extrapolated from checkpoint 0, which lacks most of the optimizer's state."""


def _seconds_by_eviction(suspend_seconds: float, pods: PodGracePeriods | None) -> dict[str, float]:
    """Return the seconds that each kind of eviction leaves, by its phrase; none for a local job."""
    if pods is None:
        return {}
    available = {"an eviction of the aggregator": float(pods.aggregator)}
    if pods.shard is not None:
        move_seconds = SHARD_MOVE_SHARE * suspend_seconds
        available["an eviction of a shard that cannot move"] = max(0.0, pods.shard - move_seconds)
    return available


def eviction_seconds(suspend_seconds: float, pods: PodGracePeriods | None) -> float:
    """Return the least seconds that an eviction leaves for a checkpoint; locally, `suspend_seconds`."""
    return min(_seconds_by_eviction(suspend_seconds, pods).values(), default=suspend_seconds)


def grace_warning(
    checkpoint: CheckpointTime, suspend_seconds: float, pods: PodGracePeriods | None
) -> Remark | None:
    """Return a warning if an eviction leaves too little time for a checkpoint, or None."""
    too_short = [
        f"{round(seconds, 1):g} s for {stop}"
        for stop, seconds in _seconds_by_eviction(suspend_seconds, pods).items()
        if seconds < checkpoint.seconds
    ]
    if pods is None or not too_short:
        return None
    takes = "will take about" if checkpoint.is_estimate else "takes"
    fact = (
        f"a checkpoint {takes} {checkpoint.seconds:.1f} s, which is longer than its grace period "
        f"({', '.join(too_short)}), so the iterations since the previous checkpoint may be lost"
    )
    return Remark(reasons.GRACE_PERIOD_TOO_SHORT, fact, _remedy(checkpoint.seconds, suspend_seconds, pods))


def _remedy(checkpoint_seconds: float, suspend_seconds: float, pods: PodGracePeriods) -> str:
    """Advise one value for all fields. Raising only `suspendGraceSeconds` leaves a shard less time."""
    needed_seconds = _ROUNDING_SECONDS * math.ceil(
        _ADVISED_CHECKPOINTS * checkpoint_seconds / _ROUNDING_SECONDS
    )
    advised_seconds = max(needed_seconds, suspend_seconds)
    current = {
        "spec.runPolicy.suspendGraceSeconds": suspend_seconds,
        _POD_FIELD.format("aggregator"): pods.aggregator,
    }
    if pods.shard is not None and pods.shard_from_template:
        current[_POD_FIELD.format("shard")] = pods.shard
    fields = [field for field, seconds in current.items() if seconds < advised_seconds]
    if not fields:
        return "suspend and resume the job, so that its shards get the new spec.runPolicy.suspendGraceSeconds"
    return (
        f"set {' and '.join(fields)} to {math.ceil(advised_seconds)}, or use faster storage; in a running "
        "job, suspend it for the edit"
    )
