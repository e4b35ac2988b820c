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
"""A target for straggler detection: at most this many false positives per 10,000 worker-iterations. Unused,
and kept only for old imports."""
_ANY_MANIFEST: dict[str, Any] = {
    "apiVersion": "backupsync.dev/v1alpha1",
    "kind": "BackupSyncJob",
    "metadata": {"name": "job"},
    "spec": {"program": {"entrypoint": "train:Program"}, "training": {"iterations": 1}},
}


def explain_job(directory: JobDirectory, events: Iterable[Event]) -> Iterator[str]:
    """Yield the lines of `backupsync explain` for a local job, with all details."""
    yield from explain.detail_lines(local.read_details(directory, events))


def explain_status(status: JobStatus) -> Iterator[str]:
    """Yield the lines of `backupsync explain` that can be derived from a local job's status alone."""
    size = {"aggregation": {"workers": max(1, len(status.ranks))}}
    job = BackupSyncJob.model_validate(_ANY_MANIFEST | {"spec": _ANY_MANIFEST["spec"] | size})
    yield from explain.detail_lines(local.stored_details(job, status, pid=0, manifest=""))


def explain_stragglers(
    job: BackupSyncJob, status: JobStatus, verdicts: Sequence[WorkerHealth]
) -> Iterator[str]:
    """Yield lines that describe a local job's straggler rule, and which workers it found slow.

    `verdicts` has the straggler detector's current assessment of each worker.
    """
    return explain.explain_stragglers(local.stored_details(job, status, 0, "", tuple(verdicts)).job)


def explain_cluster_job(connection: Connection, job: Job) -> list[str]:
    """Return the lines of `backupsync explain` for a job on a cluster, with all details."""
    return explain.detail_lines(cluster.read_details(connection, job))


def explain_cluster_status(
    job: Job, now: datetime, leases: Sequence[cluster.Lease] | None = None
) -> Iterator[str]:
    """Yield the lines of `backupsync explain` that can be derived from a cluster job's status.

    `leases` are the operator's leader-election Leases, if they could be read.
    """
    return explain.explain_status(cluster.status_details(job, now, leases))
