"""The facts about a cluster on which a job's defaults depend, for the operator and the client."""

from typing import Final

from backupsync.planner.kube.checkpoint_storage import (
    checkpoint_location,
    path_problem,
    resume_problem,
    sharing_problem,
    warm_start_problem,
)
from backupsync.planner.kube.names import QUEUE_LABEL, SHARD_CONTROL_PORT
from backupsync.planner.kube.shared_claims import writable_claims
from backupsync.planner.kube.template_validation import container_of, pod_spec_of, template_problems
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import VOLUME_SIZE, Backend, resolved_job

_PLACEMENT_FIELDS: Final = (
    "affinity",
    "nodeName",
    "nodeSelector",
    "runtimeClassName",
    "schedulerName",
    "tolerations",
    "topologySpreadConstraints",
)


def cluster_backend(
    job: BackupSyncJob,
    *,
    has_prometheus: bool = True,
    is_queued: bool = False,
    volume_size: str = VOLUME_SIZE,
) -> Backend:
    """Return the backend of a job whose templates are well-formed; by default, as the chart installs it."""
    # The manifest may say where the results go, even if that is an emptyDir.
    has_place = _script_has_claim(job) or checkpoint_location(job, "").kind != "Scratch"
    return Backend(
        is_cluster=True,
        has_prometheus=has_prometheus,
        is_queued=is_queued,
        suits_shards=_suits_shards(job),
        keeps_checkpoints=_keeps_checkpoints,
        volume_size="" if has_place else volume_size,
        problems=storage_problems,
    )


def expected_job(job: BackupSyncJob) -> BackupSyncJob:
    """Return a new job with the defaults that it gets on a cluster with Prometheus and the chart's values."""
    if any(template_problems(job)):
        return job
    return resolved_job(job, cluster_backend(job, is_queued=QUEUE_LABEL in job.metadata.labels))


def storage_problems(job: BackupSyncJob) -> list[str]:
    """Return why a cluster cannot store the job's checkpoints, or read those that it starts from."""
    problems = (path_problem(job) or sharing_problem(job), warm_start_problem(job), resume_problem(job))
    return [problem for problem in problems if problem]


def _suits_shards(job: BackupSyncJob) -> bool:
    """Whether shards can have their port, and the job has not sized or placed only the aggregator's pod."""
    if job.spec.aggregation.wire.port == SHARD_CONTROL_PORT:
        return False
    return all(
        sets(job, "shard") or not sets(job, "aggregator") for sets in (_sets_resources, _sets_placement)
    )


def _sets_resources(job: BackupSyncJob, role: Role) -> bool:
    return bool(container_of(job, role).get("resources") or pod_spec_of(job, role).get("resources"))


def _sets_placement(job: BackupSyncJob, role: Role) -> bool:
    return any(pod_spec_of(job, role).get(field) for field in _PLACEMENT_FIELDS)


def _keeps_checkpoints(job: BackupSyncJob) -> bool:
    place = checkpoint_location(job, "")
    return place.durable or (place.kind == "Scratch" and _script_has_claim(job))


def _script_has_claim(job: BackupSyncJob) -> bool:
    return job.spec.is_ddp and bool(writable_claims(pod_spec_of(job, "worker")))
