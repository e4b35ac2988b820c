"""The inputs for rendering a job's objects, and their shared metadata."""

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from backupsync.kube import names
from backupsync.kube.checkpoint_storage import (
    CheckpointLocation,
    WarmStart,
    aggregator_location,
    checkpoint_location,
    training_uid,
    warm_start_of,
    writes_checkpoints,
)
from backupsync.kube.template_validation import fields_of
from backupsync.lifecycle.moves.straggler_remediation import PAUSE_ANNOTATION
from backupsync.lifecycle.types import JobStatus, ReplicaId, Role
from backupsync.spec import BackupSyncJob
from backupsync.spec.job import API_VERSION, KIND
from backupsync_operator.k8s.nodes import Taints
from backupsync_operator.render.job_kinds import JobKind, job_kind
from backupsync_operator.render.pod_defaults import PodDefaults
from backupsync_operator.render.scheduling import Placement

_NOT_COPIED = (
    "argocd.argoproj.io/",
    "kubectl.kubernetes.io/",
    "kopf.zalando.org/",
    "kopf.dev/",
    "kueue.x-k8s.io/",
    PAUSE_ANNOTATION,
)
"""Prefixes of labels and annotations that pods must not inherit, such as a queue label that would gate each
pod, Argo CD's tracking, or a copy of the whole manifest.
"""


@dataclass(frozen=True, kw_only=True)
class Images:
    """A job's images, pinned when it was accepted. A chief runs the workers', and shards the aggregator's."""

    worker: str
    aggregator: str
    installer: str = ""
    """The image of the containers that bring BackupSync or the project; empty if the job has none."""


@dataclass(frozen=True, kw_only=True)
class JobContext:
    """A job with its identity on the cluster and the planner's state."""

    job: BackupSyncJob
    namespace: str
    uid: str
    images: Images
    defaults: Mapping[Role, PodDefaults] = field(default_factory=lambda: defaultdict(PodDefaults))
    pull_policy: str = "IfNotPresent"
    openshift: bool = False
    log_format: str = "json"
    sets_storage: bool = False
    """Whether the job's volumeClaimTemplate stands for the user's `checkpoint.storage`."""
    status: JobStatus = field(default_factory=JobStatus)
    """The planner's stored state, whose desired state the aggregator is launched with."""
    placements: Mapping[str, Placement] = field(default_factory=dict)
    leaving: Mapping[str, Taints] = field(default_factory=dict)
    """The nodes that have a termination notice, with their taints."""
    suspected: tuple[str, ...] = ()
    """The nodes that any job, also an earlier one, suspects of being slow."""
    pod_nodes: Mapping[ReplicaId, str] = field(default_factory=dict)
    """The nodes of the job's pods that have neither ended nor begun to."""
    node_labels: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The labels of those nodes, if the operator may read nodes."""

    @property
    def name(self) -> str:
        """The job's name."""
        return self.job.metadata.name

    @cached_property
    def kind(self) -> JobKind:
        """The parts of the job's objects that depend on its kind."""
        return job_kind(self.job, self.namespace, self.place)

    @property
    def run_uid(self) -> str:
        """The uid that the job trains under: its own, unless it was restored or resumes an earlier job."""
        return training_uid(self.job, self.status.origin or self.uid)

    @property
    def resume_uid(self) -> str:
        """The value of `checkpoint.resumeFrom` that continues this job."""
        return self.job.spec.checkpoint.resume_from or self.run_uid

    @property
    def secret_name(self) -> str:
        """The name of the Secret with the key that the job's pods hold."""
        key = self.status.key
        return names.secret_name(self.name, self.uid, key.id if key.renewed else "")

    @property
    def shards(self) -> int:
        """The number of shard pods. A running job keeps its shards even if its spec has lost the field."""
        running = {shard.index for shard in self.status.shards}
        return len(running) or self.job.spec.aggregation.shard_replicas

    @property
    def place(self) -> CheckpointLocation:
        """Where the checkpoints are stored."""
        return checkpoint_location(self.job, self.run_uid)

    @property
    def aggregator_place(self) -> CheckpointLocation:
        """Where the aggregator writes. This is `place`, unless the job has a chief."""
        return aggregator_location(self.job, self.run_uid)

    @property
    def beginning(self) -> WarmStart | None:
        """The warm start source; None once the job has started, because the source may be gone by then."""
        return None if self.status.begun else warm_start_of(self.job)

    def writes_checkpoints(self, role: Role) -> bool:
        """Whether the pods of a role get access to the job's checkpoints."""
        return writes_checkpoints(self.job, role)

    def owner(self, *, blocks_deletion: bool = False) -> dict[str, Any]:
        """Return the owner reference to the job; a foreground deletion waits for children that block it."""
        return {
            "apiVersion": API_VERSION,
            "kind": KIND,
            "name": self.name,
            "uid": self.uid,
            "controller": True,
            "blockOwnerDeletion": blocks_deletion,
        }

    def metadata(
        self,
        name: str,
        labels: dict[str, str] | None = None,
        *,
        owned: bool = True,
        blocks_deletion: bool = False,
    ) -> dict[str, Any]:
        """Return the metadata of a child object that has no template."""
        result: dict[str, Any] = {
            "name": name,
            "namespace": self.namespace,
            "labels": {**names.job_labels(self.name, self.uid), **(labels or {})},
        }
        if owned:
            result["ownerReferences"] = [self.owner(blocks_deletion=blocks_deletion)]
        return result

    def selector(self, role: Role) -> dict[str, str]:
        """Return the labels that select this job's pods of one role."""
        return {names.JOB_LABEL: self.name, names.UID_LABEL: self.uid, names.ROLE_LABEL: role}

    def inherited_labels(self) -> dict[str, str]:
        """Return the labels that pods inherit from the job."""
        return _copied(self.job.metadata.labels)

    def inherited_annotations(self) -> dict[str, str]:
        """Return the annotations that pods inherit from the job."""
        return _copied(self.job.metadata.annotations)


def unknown_metadata(metadata: dict[str, Any]) -> dict[str, Any]:
    """Return a template's unknown metadata keys, so that the dry run rejects a typo such as `anotations`."""
    return {key: value for key, value in metadata.items() if key not in fields_of("ObjectMeta")}


def _copied(metadata: dict[str, str]) -> dict[str, str]:
    return {key: value for key, value in metadata.items() if not key.startswith(_NOT_COPIED)}
