"""Typed views of what only a cluster has, such as logs and volumes, as `Client` returns them."""

from datetime import datetime
from typing import Any

import msgspec

from backupsync_client.cluster.errors import ClusterError
from backupsync_client.job_types import CamelCase, Event, Job, parse_job


class Suspicion(CamelCase, frozen=True, kw_only=True):
    """A job's finding that a node is slow or faulty. Until it expires, new pods prefer other nodes."""

    node: str
    job: str
    """The job that found the node slow, as NAMESPACE/NAME. It may no longer exist."""
    evidence: str
    """Why the node is suspected: which worker was slow on it, by how much, and why."""
    found: datetime
    expires: datetime


class SavedCheckpoint(CamelCase, frozen=True, kw_only=True):
    """One of a job's saved checkpoints, which can be fetched as a model, branched, or gone back to."""

    iteration: int
    """The number of updates that the job had made when it saved this checkpoint."""
    written: datetime
    """When the checkpoint was written."""
    abandoned: bool = False
    """Whether the job has gone back to a checkpoint before this one. It then deletes this one after its next
    save."""
    loss: float | None = None
    """The mean training loss of the last ten updates before the checkpoint; None if it records none."""


class Run(CamelCase, frozen=True, kw_only=True):
    """The files of one job on a checkpoint volume. Each job that used the volume has its own directory."""

    uid: str
    """The metadata.uid of the job that these files on the checkpoint volume belong to."""
    iteration: int | None
    """Iteration of the latest checkpoint, or None if there is no checkpoint."""
    model: bool
    """Whether the job's directory on the checkpoint volume has its final model."""
    size: int
    """Total size of the job's files on the volume, in bytes."""
    written: datetime
    """When the job's directory on the checkpoint volume was last modified."""
    current: bool = False
    """Whether these are the current job's files, rather than those of an earlier job with its name."""
    removed: bool = False
    """Whether the `Client.checkpoints` call that returned this run has deleted its files."""
    script_files: bool = False
    """Whether the job's script saved its own files in this directory, as in a DDP job."""
    checkpoints: tuple[SavedCheckpoint, ...] = ()
    """The run's checkpoints, oldest first. Those that a script saves itself are not listed."""


class File(CamelCase, frozen=True, kw_only=True):
    """A file on a job's volume."""

    path: str
    """The file's path relative to the working directory in a DDP job, or else to the checkpoint
    directory."""
    size: int
    """Size in bytes."""
    written: datetime
    """When the file was last modified."""
    changed: bool = False
    """Whether the job wrote to the file while it was downloaded, so that the copy may be incomplete."""


class LogLine(CamelCase, frozen=True, kw_only=True):
    """One line of a pod's log."""

    pod: str
    role: str
    rank: int
    """The rank of the worker, or the index of the shard, whose pod wrote the line."""
    attempt: int
    time: str
    """Timestamp in RFC 3339 format, with nanoseconds. Empty for a line that was read from the job's
    volume."""
    text: str
    init_container: str = ""
    """The init container that wrote the line. Empty for the main container."""


def job_of(document: dict[str, Any]) -> Job:
    """Parse a BackupSyncJob from the API server. Raises ClusterError if it is malformed."""
    try:
        return parse_job(document)
    except msgspec.ValidationError as error:
        name = (document.get("metadata") or {}).get("name", "")
        raise ClusterError(
            f"job {name}: cannot parse its status: {error}; check that this client is as new as the operator"
        ) from error


def event_of(document: dict[str, Any]) -> Event:
    """Parse a core/v1 Event, with either the legacy fields or the newer ones."""
    involved = document.get("involvedObject") or {}
    series = document.get("series") or {}
    timestamps = (
        series.get("lastObservedTime"),
        document.get("lastTimestamp"),
        document.get("eventTime"),
        document.get("firstTimestamp"),
        (document.get("metadata") or {}).get("creationTimestamp"),
    )
    timestamp = next((m for m in timestamps if m), None)
    return Event(
        time=msgspec.convert(timestamp, datetime | None),
        kind="Warning" if document.get("type") == "Warning" else "Normal",
        reason=str(document.get("reason") or ""),
        message=str(document.get("message") or "").strip(),
        object=f"{involved.get('kind', '')}/{involved.get('name', '')}",
        count=int(series.get("count") or document.get("count") or 1),
        source=str(
            (document.get("source") or {}).get("component") or document.get("reportingComponent") or ""
        ),
    )
