"""A job and its events, as the client shows them for both backends and returns them for a cluster.

Parsing is lenient: unknown fields from a newer operator are ignored, and missing fields get defaults.
"""

from copy import deepcopy
from datetime import datetime
from typing import Any, Literal

import msgspec
from msgspec import Struct, field

from backupsync.planner.lifecycle.moves.straggler_remediation import PAUSE_ANNOTATION
from backupsync.protocol.status_fields import (
    Aggregator,
    AppliedRule,
    JobTime,
    Member,
    Progress,
    Shard,
    Workers,
)
from backupsync.spec.defaults import fill_in
from backupsync.spec.pods import value_at
from backupsync.spec.retired import is_retired

JobState = Literal["Pending", "Queued", "Running", "Suspended", "Succeeded", "Failed"]


class CamelCase(Struct, frozen=True, kw_only=True, rename="camel"):
    """Base class for structs that are serialized in camelCase, like the manifest."""


class Condition(CamelCase, frozen=True, kw_only=True):
    """A status condition, following the Kubernetes API conventions."""

    type: str
    """The condition's type, such as Accepted, Ready, Suspended, Succeeded or Failed."""
    status: Literal["True", "False", "Unknown"]
    reason: str = ""
    """Machine-readable reason in CamelCase. The reference documentation explains each one."""
    message: str = ""
    last_transition_time: datetime | None = None


class Aggregation(CamelCase, frozen=True, kw_only=True):
    """The requested aggregation settings (`spec.aggregation`)."""

    mode: str = "BackupSync"
    """BackupSync averages each iteration's first `workers` gradients, Sync waits for all, and Async applies
    them as they arrive."""
    workers: int = 0
    """N, the number of gradients averaged in each iteration."""
    backup_workers: int = 0
    """b, the number of backup workers: those beyond the N whose gradients an update needs."""
    local_steps: int | None = None
    """H, the number of optimizer steps that a worker takes between two synchronizations. None means 1."""
    shards: int | Literal["Auto"] | None = None
    """S, the number of parameter server shards. None means 1. With Auto, `Job.shards` lists them."""
    below_quorum: dict[str, Any] = field(default_factory=dict)
    """What the job does with fewer workers than an update needs (`belowQuorum`)."""


class Remark(CamelCase, frozen=True, kw_only=True):
    """A warning that a job reports while its training continues."""

    reason: str = ""
    message: str = ""


class Decision(CamelCase, frozen=True, kw_only=True):
    """An action that the operator took, with its reason."""

    time: datetime | None = None
    text: str = ""


class Job(CamelCase, frozen=True, kw_only=True):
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
    """Whether an annotation on the job has paused the restarts and replacements of slow workers."""
    conditions: tuple[Condition, ...] = ()
    workers: Workers = Workers()
    aggregator: Aggregator = Aggregator()
    ranks: tuple[Member, ...] = ()
    progress: Progress | None = None
    start_time: datetime | None = None
    completion_time: datetime | None = None
    images: dict[str, str] = field(default_factory=dict)
    """The container images that the job runs, by role, fixed when it started or resumed."""
    defaults: dict[str, Any] = field(default_factory=dict)
    """The values that the job has for unset fields, by their path below `spec`. `aggregation` and
    `stragglers` include them."""
    operator_version: str = ""
    decisions: tuple[Decision, ...] = ()
    """The operator's most recent decisions, oldest first."""
    remarks: tuple[Remark, ...] = ()
    """Warnings that do not stop training."""
    shards: tuple[Shard, ...] = ()
    """The parameter server shards. Empty unless `aggregation.shards` is Auto or above 1."""
    ddp: bool = False
    """Whether this is a DDP job (`program.ddp`)."""
    resumes: bool = False
    """Whether a DDP job's script continues from its own checkpoint (`program.resumes`)."""
    retired: bool = False
    """Whether the job is of a kind that is no longer supported. It can be read and deleted, but not resumed
    or changed."""
    checkpoint_path: str = ""
    """The directory or URL of the checkpoints, if the manifest names one (`checkpoint.path`)."""
    job_time: JobTime | None = None
    """The time spent training, waiting for slow workers and in restarts. None before the job has trained."""
    straggler_rule: AppliedRule | None = None
    """The rule that decides when a slow worker is replaced, why it applies, and what a replacement costs.
    None until the operator has written the status."""

    @property
    def finished(self) -> bool:
        """Whether the job has succeeded or failed."""
        return self.state in ("Succeeded", "Failed")

    @property
    def script_saves(self) -> bool:
        """Whether the job's script saves its own checkpoints and results."""
        return self.ddp or self.retired

    def condition(self, kind: str) -> Condition | None:
        """Look up a condition.

        Args:
            kind: The condition type, such as `Ready`.

        Returns:
            The condition, or None if the job has none of this type.
        """
        return next((condition for condition in self.conditions if condition.type == kind), None)


class Event(CamelCase, frozen=True, kw_only=True):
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


def parse_job(document: dict[str, Any]) -> Job:
    """Parse a BackupSyncJob with its status. Raises msgspec.ValidationError if it is malformed."""
    meta = document.get("metadata") or {}
    spec = deepcopy(document.get("spec") or {})
    defaults = fill_in(spec, value_at(document, "status", "defaults") or {})
    fields = {
        "defaults": defaults,
        "name": str(meta.get("name", "")),
        "namespace": str(meta.get("namespace", "")),
        "uid": str(meta.get("uid", "")),
        "created": meta.get("creationTimestamp"),
        "deleting": meta.get("deletionTimestamp") is not None,
        "generation": meta.get("generation", 0),
        "aggregation": spec.get("aggregation") or {},
        "ddp": bool((spec.get("program") or {}).get("ddp")),
        "resumes": bool(value_at(spec, "program", "resumes")),
        "retired": is_retired(document),
        "checkpointPath": (spec.get("checkpoint") or {}).get("path") or "",
        "suspend": bool((spec.get("runPolicy") or {}).get("suspend", False)),
        "stragglers": spec.get("stragglers") or {},
        "stragglersPaused": (meta.get("annotations") or {}).get(PAUSE_ANNOTATION) == "true",
    }
    return msgspec.convert((document.get("status") or {}) | fields, Job, strict=False)
