"""Typed views of a job, its events and its logs, as `Client` returns them and `-o json` prints them.

Parsing is lenient: unknown fields from a newer operator are ignored, and missing fields get defaults.
"""

from datetime import datetime
from typing import Any, Literal

import msgspec
from msgspec import Struct, field

from backupsync.lifecycle.moves.straggler_remediation import PAUSE_ANNOTATION
from backupsync.status_fields import Aggregator, AppliedRule, Chief, JobTime, Member, Progress, Shard, Workers
from backupsync_client.cluster.errors import ClusterError

JobState = Literal["Pending", "Queued", "Running", "Suspended", "Succeeded", "Failed"]


class _CamelCase(Struct, frozen=True, kw_only=True, rename="camel"):
    """Base class for structs that are serialized in camelCase, like the manifest."""


class Condition(_CamelCase, frozen=True, kw_only=True):
    """A status condition, following the Kubernetes API conventions."""

    type: str
    """Accepted, Ready, Suspended, Succeeded or Failed."""
    status: Literal["True", "False", "Unknown"]
    reason: str = ""
    """Machine-readable reason in CamelCase. The reference of reasons explains each one."""
    message: str = ""
    last_transition_time: datetime | None = None


class Aggregation(_CamelCase, frozen=True, kw_only=True):
    """The requested aggregation settings (`spec.aggregation`)."""

    mode: str = "BackupSync"
    """BackupSync, Sync or Async."""
    workers: int = 0
    """N, the number of gradients averaged in each iteration."""
    backup_workers: int = 0
    """b, the number of workers in addition to N."""
    local_steps: int | None = None
    """H, the number of local steps between two exchanges. None means 1."""
    shards: int | Literal["Auto"] | None = None
    """S, the number of parameter server shards. None means 1. With Auto, `Job.shards` lists them."""
    below_quorum: dict[str, Any] = field(default_factory=dict)
    """What the job does with fewer than N workers (`belowQuorum`)."""


class Remark(_CamelCase, frozen=True, kw_only=True):
    """A warning about a job that does not stop its training."""

    reason: str = ""
    message: str = ""


class Decision(_CamelCase, frozen=True, kw_only=True):
    """An action that the operator took, with its reason."""

    time: datetime | None = None
    text: str = ""


class Job(_CamelCase, frozen=True, kw_only=True):
    """A BackupSyncJob: the main fields of its spec, and its status."""

    name: str
    namespace: str
    uid: str
    created: datetime | None
    deleting: bool
    generation: int
    """Incremented on every change to the spec."""
    observed_generation: int = 0
    """The generation that the operator last reconciled, or 0 if it has not seen the job yet."""
    state: JobState = "Pending"
    aggregation: Aggregation
    suspend: bool
    """Whether suspension is requested (`spec.runPolicy.suspend`)."""
    stragglers: dict[str, Any]
    """The straggler detection settings (`spec.stragglers`)."""
    stragglers_paused: bool
    """Whether straggler remediation is paused by an annotation."""
    conditions: tuple[Condition, ...] = ()
    workers: Workers = Workers()
    aggregator: Aggregator = Aggregator()
    ranks: tuple[Member, ...] = ()
    progress: Progress | None = None
    start_time: datetime | None = None
    completion_time: datetime | None = None
    images: dict[str, str] = field(default_factory=dict)
    """The images that the job runs, pinned when it was accepted."""
    operator_version: str = ""
    decisions: tuple[Decision, ...] = ()
    """The operator's most recent decisions, oldest first."""
    remarks: tuple[Remark, ...] = ()
    """Warnings that do not stop training."""
    shards: tuple[Shard, ...] = ()
    """The parameter server shards. Empty unless `aggregation.shards` is Auto or above 1."""
    chief: Chief | None = None
    """The chief. None unless `program.chief` is true and the job has started."""
    ddp: bool = False
    """Whether it is a DDP job (`program.ddp`)."""
    checkpoint_path: str = ""
    """The directory or URL of the checkpoints, if the manifest names one (`checkpoint.path`)."""
    job_time: JobTime | None = None
    """The time spent training, waiting for slow workers and in restarts. None before the job has trained."""
    straggler_rule: AppliedRule | None = None
    """The rule for slow workers, with its reason and the replacement cost. None from an older operator."""

    @property
    def finished(self) -> bool:
        """Whether the job has succeeded or failed."""
        return self.state in ("Succeeded", "Failed")

    def condition(self, kind: str) -> Condition | None:
        """Look up a condition.

        Args:
            kind: The condition type, such as `Ready`.

        Returns:
            The condition, or None if the job has none of this type.
        """
        return next((condition for condition in self.conditions if condition.type == kind), None)


class Event(_CamelCase, frozen=True, kw_only=True):
    """A Kubernetes Event about the job or one of its pods."""

    time: datetime | None
    kind: Literal["Normal", "Warning"]
    reason: str
    message: str
    object: str
    """The involved object, as KIND/NAME."""
    count: int = 1
    source: str = ""
    """The component that reported the event."""


class Suspicion(_CamelCase, frozen=True, kw_only=True):
    """A job's finding that a node is slow. Until it expires, new pods prefer other nodes."""

    node: str
    job: str
    """The job, as NAMESPACE/NAME. It may no longer exist."""
    evidence: str
    """Which worker was slow, by how much, and why."""
    found: datetime
    expires: datetime


class Run(_CamelCase, frozen=True, kw_only=True):
    """The files of one job on a checkpoint volume. Each job that used the volume has its own directory."""

    uid: str
    """The job's metadata.uid."""
    iteration: int | None
    """Iteration of the latest checkpoint, or None if there is no checkpoint."""
    model: bool
    """Whether the final model exists."""
    size: int
    """Total size in bytes."""
    written: datetime
    """When the directory was last modified."""
    current: bool = False
    """Whether the directory belongs to the current job."""
    removed: bool = False
    """Whether this call removed the directory."""
    chief: bool = False
    """Whether the job had a chief or used DDP, so that the directory holds its script's files."""


class File(_CamelCase, frozen=True, kw_only=True):
    """A file on a job's volume."""

    path: str
    """Relative to the working directory of a chief or a DDP job, or else to the checkpoint directory."""
    size: int
    """Size in bytes."""
    written: datetime
    """When the file was last modified."""
    changed: bool = False
    """Whether the job wrote to the file while it was downloaded, so that the copy may be incomplete."""


class LogLine(_CamelCase, frozen=True, kw_only=True):
    """One line of a pod's log."""

    pod: str
    role: str
    rank: int
    """A worker's rank or a shard's index."""
    attempt: int
    time: str
    """Timestamp in RFC 3339 format, with nanoseconds."""
    text: str
    init_container: str = ""
    """The init container that wrote the line. Empty for the main container."""


def job_of(document: dict[str, Any]) -> Job:
    """Parse a BackupSyncJob from the API server. Raises ClusterError if it is malformed."""
    meta = document.get("metadata") or {}
    spec = document.get("spec") or {}
    name = str(meta.get("name", ""))
    fields = {
        "name": name,
        "namespace": str(meta.get("namespace", "")),
        "uid": str(meta.get("uid", "")),
        "created": meta.get("creationTimestamp"),
        "deleting": meta.get("deletionTimestamp") is not None,
        "generation": meta.get("generation", 0),
        "aggregation": spec.get("aggregation") or {},
        "ddp": bool((spec.get("program") or {}).get("ddp")),
        "checkpointPath": (spec.get("checkpoint") or {}).get("path") or "",
        "suspend": bool((spec.get("runPolicy") or {}).get("suspend", False)),
        "stragglers": spec.get("stragglers") or {},
        "stragglersPaused": (meta.get("annotations") or {}).get(PAUSE_ANNOTATION) == "true",
    }
    try:
        return msgspec.convert((document.get("status") or {}) | fields, Job, strict=False)
    except msgspec.ValidationError as error:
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
