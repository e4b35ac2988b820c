"""Compares the time that a checkpoint takes with the time that a suspension or an eviction leaves for it."""

import math
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.launch_config import PodGracePeriods
from backupsync.reasons import Remark

SHARD_MOVE_SHARE: Final = 1 / 3
"""The fraction of `suspendGraceSeconds` in which a terminating shard may hand its state to a new pod. The
rest of its grace period is kept for writing a checkpoint if that fails."""
_ADVISED_CHECKPOINTS: Final = 2
"""The grace period that a warning recommends, as a multiple of the time that one checkpoint takes. An evicted
shard may spend a third of that period trying to move to a new pod. With 2, the rest still fits a checkpoint
that takes a third longer than measured."""
_ROUNDING_SECONDS: Final = 10
"""A recommended grace period is rounded up to a multiple of this, so that the recommendation does not change
with every checkpoint."""
_POD_FIELD: Final = "spec.{}.template.spec.terminationGracePeriodSeconds"


class CheckpointTime(NamedTuple):
    """How long a checkpoint with the optimizer's state takes."""

    seconds: float
    is_estimate: bool = False
    """Whether it is extrapolated from checkpoint 0, which lacks most of that state."""


def grace_warning(
    checkpoint: CheckpointTime, suspend_seconds: float, pods: PodGracePeriods | None
) -> Remark | None:
    """Return a warning if a stop leaves too little time for a checkpoint. A local job has no `pods`."""
    available = {"a suspension": suspend_seconds}
    if pods is not None:
        available["an eviction of the aggregator"] = pods.aggregator
        if pods.shard is not None:
            move_seconds = SHARD_MOVE_SHARE * suspend_seconds
            available["an eviction of a shard that cannot move"] = max(0.0, pods.shard - move_seconds)
    too_short = [
        f"{round(seconds, 1):g} s for {stop}"
        for stop, seconds in available.items()
        if seconds < checkpoint.seconds
    ]
    if not too_short:
        return None
    takes = "will take about" if checkpoint.is_estimate else "takes"
    fact = (
        f"a checkpoint {takes} {checkpoint.seconds:.1f} s, which is longer than its grace period "
        f"({', '.join(too_short)}), so the iterations since the previous checkpoint may be lost"
    )
    return Remark(reasons.GRACE_PERIOD_TOO_SHORT, fact, _remedy(checkpoint.seconds, suspend_seconds, pods))


def _remedy(checkpoint_seconds: float, suspend_seconds: float, pods: PodGracePeriods | None) -> str:
    """Return advice on which grace periods in the manifest to raise, so that a checkpoint fits.

    It gives one value for all fields, because raising only `suspendGraceSeconds` leaves an evicted shard less
    time.
    """
    needed_seconds = _ROUNDING_SECONDS * math.ceil(
        _ADVISED_CHECKPOINTS * checkpoint_seconds / _ROUNDING_SECONDS
    )
    advised_seconds = max(needed_seconds, suspend_seconds)
    current = {"spec.runPolicy.suspendGraceSeconds": suspend_seconds}
    if pods is not None:
        current[_POD_FIELD.format("aggregator")] = pods.aggregator
        if pods.shard is not None and pods.shard_from_template:
            current[_POD_FIELD.format("shard")] = pods.shard
    fields = [field for field, seconds in current.items() if seconds < advised_seconds]
    if not fields:
        return "suspend and resume the job, so that its shards get the new spec.runPolicy.suspendGraceSeconds"
    remedy = f"set {' and '.join(fields)} to {math.ceil(advised_seconds)}, or use faster storage"
    if pods is not None:
        remedy += "; in a running job, edit runPolicy, suspend the job, edit any template, and resume it"
    return remedy
