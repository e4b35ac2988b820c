"""Straggler detection and remediation: pure functions that the local and Kubernetes backends share."""

from backupsync.stragglers.assess import assess
from backupsync.stragglers.detection import detection_latency, window_length
from backupsync.stragglers.remediation_history import remaining_budget
from backupsync.stragglers.samples import METRICS, Samples, Series, WorkerSample, samples_of, unusable_samples
from backupsync.stragglers.types import (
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
from backupsync.timestamps import shift_back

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
