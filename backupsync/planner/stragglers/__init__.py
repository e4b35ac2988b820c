"""Straggler detection and remediation: pure functions that the local and Kubernetes backends share.

The rule Threshold compares the workers' step times in each window of metrics. The rule BreakEven compares a
worker's lost time, which the aggregator reports for each block of up to 20 iterations, with the price: the
seconds that a replacement costs. A gradient is late if it is the last one that the update needs, or is
dropped or missing.

A remediation is a restart in place or a surge, in which the new pod starts beside the slow one. A guard is a
check that blocks a remediation, and the breaker pauses all of them during a job-wide slowdown. A follow-up
tracks whether one has helped. A fault domain is what slowness is blamed on: a node, or `worker <rank>` if the
node is unknown or the only one.
"""

from backupsync.planner.stragglers.assess import assess
from backupsync.planner.stragglers.detection import detection_latency, window_length
from backupsync.planner.stragglers.remediation_history import remaining_budget
from backupsync.planner.stragglers.samples import (
    METRICS,
    Samples,
    Series,
    WorkerSample,
    samples_of,
    unusable_samples,
)
from backupsync.planner.stragglers.types import (
    Assessment,
    Condition,
    Event,
    JobView,
    MemberView,
    NodeSuspicion,
    RankRecord,
    Remediation,
    RemediationRecord,
    StragglerHistory,
    WorkerHealth,
)
from backupsync.planner.timestamps import shift_back

__all__ = [
    "METRICS",
    "Assessment",
    "Condition",
    "Event",
    "JobView",
    "MemberView",
    "NodeSuspicion",
    "RankRecord",
    "Remediation",
    "RemediationRecord",
    "Samples",
    "Series",
    "StragglerHistory",
    "WorkerHealth",
    "WorkerSample",
    "assess",
    "detection_latency",
    "remaining_budget",
    "samples_of",
    "shift_back",
    "unusable_samples",
    "window_length",
]
