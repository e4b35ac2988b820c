"""Finds the Warning events of jobs that a test has not allowed with the marker `allow_warnings`."""

from collections.abc import Collection, Iterable
from typing import Any, Final

from backupsync import reasons
from backupsync.reasons import groups

BUSY_MACHINE: Final = (
    reasons.AGGREGATOR_SLOW,
    reasons.BACKUPS_WASTED,
    reasons.BUFFER_BROADCAST_WAITS,
    reasons.CHECKPOINTS_SLOW,
    reasons.COLLECTIVE_BEFORE_BACKWARD,
    reasons.CPU_OVERSUBSCRIBED,
    reasons.DATA_NOT_SHUFFLED,
    reasons.EXCHANGE_BOTTLENECK,
    reasons.GRACE_PERIOD_TOO_SHORT,
    reasons.MOST_PASSES_SKIPPED,
    reasons.SCRIPT_NOT_AWAITED,
    reasons.SHARD_SLOW,
    reasons.SKIPPING_DOES_NOT_PAY,
    reasons.SLOW_BATCHES_DIFFER,
    reasons.STRAGGLER_DETECTED,
    reasons.STRAGGLERS_JOB_WIDE,
    reasons.WORKERS_NEVER_ACCEPTED,
)
"""Warnings about measured speed, which can be true of any job whose pods compete for two cores."""
SLOW_START: Final = {
    reasons.UNSCHEDULABLE: ("unbound immediate", "VolumeBinding", '-checkpoint" not found'),
    reasons.FAILED_MOUNT: ("failed to sync", "no relationship found between node"),
}
"""Parts of the messages with which a busy control plane delays a pod."""

# What each kind of fault may cause, depending on its moment.
LOST_WORKER: Final = (reasons.PEER_REFUSED,)
"""The old attempt may try to join again."""
CRASHED_WORKER: Final = (
    *LOST_WORKER,
    reasons.WORKER_REPLACED,
    reasons.WORKER_CANNOT_START,
    reasons.MINI_BATCHES_LEFT_OUT,
)
SILENT_WORKER: Final = (*LOST_WORKER, reasons.WORKER_SILENT, reasons.WORKERS_RESTARTED)
LOST_AGGREGATOR: Final = (*LOST_WORKER, reasons.AGGREGATOR_REPLACED, reasons.CHECKPOINT_VOLUME_STUCK)
LOST_SHARD: Final = (
    *LOST_AGGREGATOR,
    reasons.WAITING_FOR_SHARDS,
    reasons.SHARD_REPLACED,
    reasons.SHARD_MOVE_CANCELLED,
    reasons.CHECKPOINT_FAILED,
    reasons.CHECKPOINTS_MISSING,
)
LOST_NODE: Final = (
    *LOST_WORKER,
    reasons.CANDIDATE_FAILED,
    reasons.MOVE_CANCELLED,
    reasons.NODE_LEAVING,
    reasons.UNSCHEDULABLE,
)
SLOW_WORKER: Final = (
    *LOST_WORKER,
    reasons.STRAGGLER_BUDGET_EXHAUSTED,
    reasons.STRAGGLER_FOLLOWS_RANK,
    reasons.SURGE_CANCELLED,
)
STUCK_POD: Final = (
    *(entry.reason for entry in groups.PODS.entries),
    "BackOff",
    "Error",
    "Failed",
    "Unhealthy",
)
"""A job also passes on the kubelet's own reasons."""
LOSSY_SUSPENSION: Final = (*LOST_WORKER, reasons.SUSPENDING, reasons.SUSPENDED, reasons.RESUMED)


def unexpected(events: Iterable[dict[str, Any]], allowed: Collection[str]) -> list[str]:
    """Describe the unexpected warnings among a namespace's events.

    Kubernetes's own events about pods do not count, because a starting pod can always miss a probe.
    """
    return [
        f"job {event['involvedObject']['name']}: {event['reason']}: {event['message']}"
        for event in events
        if (event.get("type"), event["involvedObject"].get("kind")) == ("Warning", "BackupSyncJob")
        and event["reason"] not in allowed
        and not _fits_a_healthy_job(event)
    ]


def _fits_a_healthy_job(event: dict[str, Any]) -> bool:
    reason = event["reason"]
    if reason == reasons.OBSERVATION_LIMITED:  # the test image's torch records only NCCL's collectives
        return "flight recorder has no records" in event["message"]
    return reason in BUSY_MACHINE or any(part in event["message"] for part in SLOW_START.get(reason, ()))
