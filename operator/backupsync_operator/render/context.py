"""The inputs for rendering a job's objects, their shared metadata, and their pods' grace periods."""

import math
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from backupsync.planner.kube import checkpoint_storage, names
from backupsync.planner.kube.shared_claims import UserVolume
from backupsync.planner.kube.template_validation import fields_of, pod_spec_of
from backupsync.planner.lifecycle.moves.straggler_remediation import PAUSE_ANNOTATION
from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.launch_config import PodGracePeriods
from backupsync.spec import BackupSyncJob
from backupsync.spec.job import API_VERSION, DEFAULT_LABEL_PREFIX, KIND
from backupsync_operator.k8s.nodes import Taints
from backupsync_operator.render.pod_defaults import PodDefaults
from backupsync_operator.render.scheduling import Placement

_NOT_COPIED = (
    "argocd.argoproj.io/",
    "kubectl.kubernetes.io/",
    "kopf.zalando.org/",
    "kopf.dev/",
    "kueue.x-k8s.io/",
    DEFAULT_LABEL_PREFIX,
    PAUSE_ANNOTATION,
)
"""Prefixes of the labels and annotations that pods must not inherit, such as a queue label that would gate
each pod, Argo CD's tracking, or a copy of the whole manifest.
"""
_GRACE_SECONDS = {"worker": 30, "aggregator": 60, "shard": 60}
"""In this time an aggregator saves a checkpoint, and a shard hands over its part."""
_GRACE_FIELD = "terminationGracePeriodSeconds"
_KUBERNETES_GRACE_SECONDS = 30
"""What a pod gets if its template sets the field to null."""


@dataclass(frozen=True, kw_only=True)
class Images:
    """A job's container images, which are pinned when it starts."""

    worker: str
    aggregator: str
    shard: str = ""
    """The image that the shards' template names; empty if they run the aggregator's."""
    installer: str = ""
    """The image of the init containers that copy BackupSync or the project; empty if the job needs none."""


@dataclass(frozen=True, kw_only=True)
class JobContext:
    """Everything needed to render a job's Kubernetes objects, such as its spec, uid, images and status."""

    job: BackupSyncJob
    namespace: str
    uid: str
    images: Images
    defaults: Mapping[Role, PodDefaults] = field(default_factory=lambda: defaultdict(PodDefaults))
    pull_policy: str = "IfNotPresent"
    openshift: bool = False
    untouched: frozenset[UserVolume] = frozenset()
    network_policies: bool = False
    scrapers: tuple[dict[str, Any], ...] = ()
    log_format: str = "json"
    status: JobStatus = field(default_factory=JobStatus)
    """The job's `memory`."""
    placements: Mapping[str, Placement] = field(default_factory=dict)
    leaving: Mapping[str, Taints] = field(default_factory=dict)
    """By name, the taints of each node that is about to be removed, as by a drain or a spot interruption."""
    suspected: tuple[str, ...] = ()
    """The nodes that any job, also an earlier one, suspects of being slow."""
    pod_nodes: Mapping[ReplicaId, str] = field(default_factory=dict)
    """The node of each of the job's pods that has not ended and is not terminating."""
    node_labels: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The labels of the nodes in `pod_nodes`, if the operator may read nodes."""

    @property
    def name(self) -> str:
        """The job's name."""
        return self.job.metadata.name

    @property
    def run_uid(self) -> str:
        """The uid under which the job's pods write their files.

        That is `checkpoint.resumeFrom` except in a DDP job, else a restored job's original uid, else its own.
        """
        return checkpoint_storage.training_uid(self.job, self.status.origin or self.uid)

    @property
    def resume_uid(self) -> str:
        """The uid that a later job sets as `checkpoint.resumeFrom` to continue from this job."""
        return self.job.spec.checkpoint.resume_from or self.run_uid

    @property
    def secret_name(self) -> str:
        """The name of the Secret with the key by which the job's pods authenticate to each other."""
        key = self.status.key
        return names.secret_name(self.name, self.uid, key.id if key.renewed else "")

    @property
    def shards(self) -> int:
        """The number of shard pods. A running job keeps its shards even if its spec has none."""
        running = {shard.index for shard in self.status.shards}
        return len(running) or self.job.spec.aggregation.shard_replicas

    @property
    def place(self) -> checkpoint_storage.CheckpointLocation:
        """Where the checkpoints are stored."""
        return checkpoint_storage.checkpoint_location(self.job, self.run_uid)

    @property
    def aggregator_place(self) -> checkpoint_storage.CheckpointLocation:
        """Where the aggregator writes its files, such as the trace. It differs from `place` in a DDP job."""
        return checkpoint_storage.aggregator_location(self.job, self.run_uid)

    @property
    def warm_start(self) -> checkpoint_storage.WarmStart | None:
        """The source in `checkpoint.from`; None once the job has started, because it may be gone by then."""
        return None if self.status.begun else checkpoint_storage.warm_start_of(self.job)

    def runs_program(self, role: Role) -> bool:
        """Whether a role's pods need the user's code: workers always, the others for its optimizer."""
        return role == "worker" or self.job.spec.has_program_optimizer

    def writes_checkpoints(self, role: Role) -> bool:
        """Whether the pods of a role get access to the job's checkpoints."""
        return checkpoint_storage.writes_checkpoints(self.job, role)

    def owner(self, *, blocks_deletion: bool = False) -> dict[str, Any]:
        """Return the `ownerReferences` entry that makes the job the owner of an object."""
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
        """Return the `metadata` of one of the job's objects, with `labels` added to the job's own."""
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
    """Return a template's entries that ObjectMeta lacks, so that the dry run can reject such a typo."""
    return {key: value for key, value in metadata.items() if key not in fields_of("ObjectMeta")}


def main_container(spec: dict[str, Any], role: Role) -> dict[str, Any]:
    """Return the role's container in a pod's `spec`, after adding it if it is missing."""
    containers: list[dict[str, Any]] = spec.get("containers") or []
    if not any(container.get("name") == role for container in containers):
        containers = [{"name": role}, *containers]
        spec["containers"] = containers
    return next(container for container in containers if container.get("name") == role)


def _copied(metadata: dict[str, str]) -> dict[str, str]:
    return {key: value for key, value in metadata.items() if not key.startswith(_NOT_COPIED)}


def default_grace_seconds(context: JobContext, role: Role) -> int:
    """Return the default `terminationGracePeriodSeconds` for a role's pods."""
    needed = math.ceil(context.job.spec.run_policy.suspend_grace_seconds)
    saves = role == "shard" or (role == "worker" and context.job.spec.is_ddp)
    return max(_GRACE_SECONDS[role], needed if saves else 0)


def pod_grace_periods(context: JobContext) -> PodGracePeriods:
    """Return the grace periods that the aggregator compares with the time that a checkpoint takes."""
    return PodGracePeriods(
        aggregator=_grace_seconds(context, "aggregator"),
        shard=_grace_seconds(context, "shard") if context.shards else None,
        shard_from_template=_GRACE_FIELD in pod_spec_of(context.job, "shard"),
    )


def _grace_seconds(context: JobContext, role: Role) -> float:
    seconds = pod_spec_of(context.job, role).get(_GRACE_FIELD, default_grace_seconds(context, role))
    return seconds if isinstance(seconds, int | float) else _KUBERNETES_GRACE_SECONDS
