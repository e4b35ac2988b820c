"""Names, labels, ports and paths of a job's objects. Names are deterministic, so creation is idempotent."""

import re
from typing import Final, get_args

from backupsync.planner.lifecycle.types.observed import ReplicaId, Role
from backupsync.spec import pods

GROUP: Final = "backupsync.dev"
VERSION: Final = "v1alpha1"
PLURAL: Final = "backupsyncjobs"

QUEUE_LABEL = "kueue.x-k8s.io/queue-name"
JOB_LABEL: Final = f"{GROUP}/job"
"""The label with the name of the job that an object belongs to. The operator indexes objects by it."""
UID_LABEL: Final = f"{GROUP}/job-uid"
ROLE_LABEL: Final = f"{GROUP}/role"
RANK_LABEL: Final = f"{GROUP}/rank"
"""The label with a worker's rank, or a shard's index."""
ATTEMPT_LABEL: Final = f"{GROUP}/attempt"
"""The pod label with a replica's attempt number, which rises with each replacement."""
PLACEHOLDER_LABEL: Final = f"{GROUP}/placeholder-for"
"""The label of a placeholder, whose value is the role for which it holds room."""
CLASS_ANNOTATION: Final = f"{GROUP}/storage-class"
"""On a checkpoint PVC, the storage class that the job's template specified, if any."""
RESUME_ANNOTATION: Final = f"{GROUP}/resume-from"
"""On a checkpoint PVC, the `checkpoint.resumeFrom` that continues the last job that trained there."""
RUN_DIRECTORY_ANNOTATION: Final = f"{GROUP}/run-directory"
"""On a checkpoint PVC, the `checkpoint.runDirectory` of that job, if it had one."""
INSTANCE_LABEL: Final = "app.kubernetes.io/instance"
"""The job's name. Without an owner reference, Argo CD would assign the object to an Application by it."""
TRACKING_LABELS: Final = (INSTANCE_LABEL, "argocd.argoproj.io/instance")
"""The labels by which Argo CD assigns objects: its default, and the alternative that it recommends."""
COMPONENT_LABEL: Final = "app.kubernetes.io/component"
MANAGED_BY_LABEL: Final = "app.kubernetes.io/managed-by"
MANAGED_BY: Final = "backupsync-operator"
OPERATOR_SELECTOR: Final = "app.kubernetes.io/name=backupsync,app.kubernetes.io/component=operator"
"""Selects the operator's own pods. The name label alone would also match those of every job."""

WIRE_PORT: Final = 5555
"""The aggregator's ZeroMQ port if `spec.aggregation.wire.port` is 0."""
SHARD_CONTROL_PORT: Final = 5556
"""The aggregator's ZeroMQ port for its shards."""
SHARD_WIRE_PORT: Final = 5557
"""It differs from the aggregator's ports, so that both can run on one node with hostNetwork."""
HTTP_PORT: Final = 8080
"""The port on which the aggregator serves /status, /control, /metrics and /healthz."""
METRICS_PORT: Final = 8081
"""The port on which a worker serves /metrics."""
RENDEZVOUS_PORT: Final = 29500
"""MASTER_PORT in a DDP job, as by default under torchrun."""

KEY_DIRECTORY: Final = "/var/run/backupsync/key"
"""Mount path of the job's Secret. The file `key` holds the key as 64 hex digits."""
SCRATCH_DIRECTORY: Final = "/var/run/backupsync/scratch"
"""An emptyDir for files that must survive a container restart, such as the trace."""
WORKING_DIRECTORY: Final = f"{SCRATCH_DIRECTORY}/work"
"""The workers' working directory, in an emptyDir, if the code was uploaded. DDP workers do not use it."""
INSTALLER_DIRECTORY: Final = f"{SCRATCH_DIRECTORY}/installer"
"""Where the init container puts BackupSync's wheels for an image that does not contain them."""
CHECKPOINT_VOLUME: Final = "backupsync-checkpoint"
CHECKPOINT_DIRECTORY: Final = "/var/run/backupsync/checkpoint"
WARM_START_DIRECTORY: Final = "/var/run/backupsync/earlier"
"""Where the aggregator's pod mounts the PVC of `checkpoint.from`."""
PROGRAM_DIRECTORY: Final = pods.PROGRAM_DIRECTORY
PROGRAM_VOLUME: Final = pods.PROGRAM_VOLUME
ARCHIVE_DIRECTORY: Final = "/var/run/backupsync/archive"
"""Mount path of a ConfigMap or PVC that holds only the archive of an uploaded project."""
ARCHIVE_KEY: Final = "project.tar.gz"
"""The key under which a ConfigMap holds the archive of an uploaded project."""
UPLOAD_CONTAINER: Final = "upload"
"""The container to which `backupsync submit` sends an archive, whose path ends its command."""
UPLOAD_COMMAND: Final = ("python3", "-P", "-m", "backupsync.upload")
PLACEHOLDER_CONTAINER: Final = "placeholder"
PLACEHOLDER_MOUNTS: Final = "/var/run/backupsync/volumes"
"""Where a placeholder pod mounts the volumes of the replica for which it holds room."""

_ROLES: Final[dict[str, Role]] = {role: role for role in get_args(Role)}
_WORKER_OR_SHARD: Final = re.compile(r".+-(worker|shard)-([0-9]+)-([0-9]+)")
_AGGREGATOR: Final = re.compile(r".+-aggregator-([0-9]+)")
_PLACEHOLDER: Final = re.compile(r".+-placeholder-([0-9]+)")


def pod_name(job: str, replica: ReplicaId) -> str:
    """Return `JOB-worker-RANK-ATTEMPT`, `JOB-shard-INDEX-ATTEMPT`, or `JOB-aggregator-ATTEMPT`."""
    if replica.role == "aggregator":
        return f"{job}-{replica.role}-{replica.attempt}"
    return f"{job}-{replica.role}-{replica.rank}-{replica.attempt}"


def replica_named(pod: str) -> ReplicaId | None:
    """Return the replica that a pod name identifies, or None. Unlike labels, a name cannot be edited."""
    if match := _WORKER_OR_SHARD.fullmatch(pod):
        return ReplicaId(_ROLES[match[1]], int(match[2]), int(match[3]))
    if match := _AGGREGATOR.fullmatch(pod):
        return ReplicaId("aggregator", 0, int(match[1]))
    return None


def placeholder_name(job: str, number: int) -> str:
    """Return the name of a pod that holds room for a replica that is about to move."""
    return f"{job}-placeholder-{number}"


def placeholder_number(pod: str) -> int | None:
    """Return the number in the name of a placeholder pod, or None for any other pod's name."""
    match = _PLACEHOLDER.fullmatch(pod)
    return int(match[1]) if match else None


def target_labels(namespace: str, job: str, replica: ReplicaId) -> dict[str, str]:
    """Return a replica's Prometheus target labels, named as in the chart's PodMonitor."""
    labels = {"namespace": namespace, "job_name": job, "pod": pod_name(job, replica), "role": replica.role}
    if replica.role == "worker":
        labels["rank"] = str(replica.rank)
        labels["attempt"] = str(replica.attempt)
    return labels


def service_name(job: str, role: Role = "aggregator") -> str:
    """Return the name of a role's headless Service."""
    return f"{job}-{role}"


def rendezvous_host(namespace: str, job: str) -> str:
    """Return worker 0's host name with the field `{attempt}`. Each pod has its own, so no cache is stale."""
    pod_prefix = pod_name(job, ReplicaId("worker", 0, 0)).removesuffix("0")
    return f"{pod_prefix}{{attempt}}.{service_name(job, 'worker')}.{namespace}.svc"


def rendezvous(namespace: str, job: str, attempt: int) -> str:
    """Return HOST:PORT at which a DDP job's ranks meet, in worker 0's pod of this `attempt`."""
    return f"{rendezvous_host(namespace, job).format(attempt=attempt)}:{RENDEZVOUS_PORT}"


def network_policy_name(job: str, uid: str) -> str:
    """Return the name of a DDP job's NetworkPolicy, which differs from an earlier job's."""
    return f"{job}-worker-{uid[:8]}"


def secret_name(job: str, uid: str, renewed_id: str = "") -> str:
    """Return the name of the Secret with a job's key. `renewed_id` is the ID of any key but the first."""
    # With the UID, a new job does not adopt a deleted one's Secret, which the operator cannot read.
    first = f"{job}-key-{uid[:8]}"
    return f"{first}-{renewed_id}" if renewed_id else first


def claim_name(job: str) -> str:
    """Return the name of the PersistentVolumeClaim for checkpoints."""
    return f"{job}-checkpoint"


def budget_name(job: str, role: Role = "worker") -> str:
    """Return the name of a role's PodDisruptionBudget."""
    return f"{job}-{role}"


def program_name(job: str) -> str:
    """Return the name of the ConfigMap in which `backupsync submit` stores the program."""
    return f"{job}-program"


def variables_name(job: str) -> str:
    """Return the name of the Secret in which `backupsync submit` stores values of `--env`, and passwords."""
    return f"{job}-submit-env"


def upload_name(job: str) -> str:
    """Return the name of the pod that receives a large project, and of a PVC that holds only that."""
    return f"{job}-upload"


def job_labels(job: str, uid: str) -> dict[str, str]:
    """Return the labels of a job's objects. Remove `INSTANCE_LABEL` from one without an owner reference."""
    return {
        "app.kubernetes.io/name": "backupsync",
        INSTANCE_LABEL: job,
        "app.kubernetes.io/part-of": "backupsync",
        MANAGED_BY_LABEL: MANAGED_BY,
        JOB_LABEL: job,
        UID_LABEL: uid,
    }


def replica_labels(job: str, uid: str, replica: ReplicaId) -> dict[str, str]:
    """Return the labels of one pod."""
    return {
        **job_labels(job, uid),
        COMPONENT_LABEL: replica.role,
        ROLE_LABEL: replica.role,
        RANK_LABEL: str(replica.rank),
        ATTEMPT_LABEL: str(replica.attempt),
    }


def role_selector(job: str, role: Role) -> str:
    """Return the label selector for all pods of one role."""
    return f"{JOB_LABEL}={job},{ROLE_LABEL}={role}"


def replica_of(labels: dict[str, str]) -> ReplicaId | None:
    """Return the replica that a pod's labels identify, or None."""
    role = labels.get(ROLE_LABEL, "")
    rank = labels.get(RANK_LABEL, "")
    attempt = labels.get(ATTEMPT_LABEL, "")
    if role not in _ROLES or not (rank.isdecimal() and attempt.isdecimal()):
        return None
    return ReplicaId(_ROLES[role], int(rank), int(attempt))
