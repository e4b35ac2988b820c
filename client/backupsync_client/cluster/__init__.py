"""Python client for BackupSyncJobs on Kubernetes: `from backupsync.cluster import Client`."""

from backupsync.protocol.status_fields import Aggregator, AppliedRule, JobTime, Member, Progress, Workers
from backupsync_client.cluster.client import Client
from backupsync_client.cluster.errors import (
    ClusterError,
    Conflict,
    Ended,
    Forbidden,
    Invalid,
    NotFound,
    NotInstalled,
    TimedOut,
    Unreachable,
)
from backupsync_client.cluster.types import File, LogLine, Run, SavedCheckpoint, Suspicion
from backupsync_client.cluster.watch import Until
from backupsync_client.job_types import Aggregation, Condition, Decision, Event, Job, JobState

__all__ = [
    "Aggregation",
    "Aggregator",
    "AppliedRule",
    "Client",
    "ClusterError",
    "Condition",
    "Conflict",
    "Decision",
    "Ended",
    "Event",
    "File",
    "Forbidden",
    "Invalid",
    "Job",
    "JobState",
    "JobTime",
    "LogLine",
    "Member",
    "NotFound",
    "NotInstalled",
    "Progress",
    "Run",
    "SavedCheckpoint",
    "Suspicion",
    "TimedOut",
    "Unreachable",
    "Until",
    "Workers",
]
