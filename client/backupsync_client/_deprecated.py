"""Names that the client no longer uses. `backupsync/_compat.txt` maps their old paths to this module."""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from typing import Any, Final

from backupsync.lifecycle.types import JobStatus
from backupsync.spec import BackupSyncJob
from backupsync.stragglers import WorkerHealth
from backupsync_client import explain
from backupsync_client.cluster import explain as cluster
from backupsync_client.cluster.connection import Connection
from backupsync_client.job_types import Job
from backupsync_client.local.events import Event
from backupsync_client.local.progress import details as local
from backupsync_client.local.state_directory import JobDirectory

GOAL: Final = 0.2
"""The limit for false positives per 10,000 worker-iterations that the plot of the rules used to show."""
_ANY_MANIFEST: dict[str, Any] = {
    "apiVersion": "backupsync.dev/v1alpha1",
    "kind": "BackupSyncJob",
    "metadata": {"name": "job"},
    "spec": {"program": {"entrypoint": "train:Program"}, "training": {"iterations": 1}},
}


def explain_job(directory: JobDirectory, events: Iterable[Event]) -> Iterator[str]:
    """Yield all details of a local job."""
    yield from explain.detail_lines(local.read_details(directory, events))


def explain_status(status: JobStatus) -> Iterator[str]:
    """Yield the details that a local job's status has."""
    size = {"aggregation": {"workers": max(1, len(status.ranks))}}
    job = BackupSyncJob.model_validate(_ANY_MANIFEST | {"spec": _ANY_MANIFEST["spec"] | size})
    yield from explain.detail_lines(local.stored_details(job, status, pid=0, manifest=""))


def explain_stragglers(
    job: BackupSyncJob, status: JobStatus, verdicts: Sequence[WorkerHealth]
) -> Iterator[str]:
    """Yield a local job's rule for stragglers, and its findings."""
    return explain.explain_stragglers(local.stored_details(job, status, 0, "", tuple(verdicts)).job)


def explain_cluster_job(connection: Connection, job: Job) -> list[str]:
    """Return all details of a job on a cluster."""
    return explain.detail_lines(cluster.read_details(connection, job))


def explain_cluster_status(
    job: Job, now: datetime, leases: Sequence[cluster.Lease] | None = None
) -> Iterator[str]:
    """Yield the details that the status of a job on a cluster has."""
    return explain.explain_status(cluster.status_details(job, now, leases))
