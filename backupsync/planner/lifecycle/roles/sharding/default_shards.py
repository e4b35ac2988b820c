"""The state of shards that a job has only by default, and that it may therefore give up.

An aggregator and its workers keep the number of shards that they started with, so giving the shards up
replaces all pods. `default_shard_restart.py` decides when, and does it.
"""

from backupsync.analysis.memory_needs import ContainerMemory
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.spec import BackupSyncJob, features
from backupsync.spec.short_forms import with_shards


def has_default_shards(job: BackupSyncJob) -> bool:
    """Whether the job has shards that its manifest does not ask for."""
    return job.is_default(features.SHARDS.path) and job.spec.aggregation.shard_replicas > 0


def is_default_shard(draft: PlanBuilder, replica: ReplicaId | None) -> bool:
    """Whether `replica` is a shard that the job would rather give up than wait for."""
    return replica is not None and replica.role == "shard" and has_default_shards(draft.job)


def has_given_up_shards(status: JobStatus) -> bool:
    """Whether the job runs without its default shards. It tries them again when it resumes."""
    return status.default_shards.is_given_up and status.phase != "Suspended"


def without_given_up_shards(job: BackupSyncJob, status: JobStatus) -> BackupSyncJob:
    """Return the job without its default shards if it has given them up."""
    return with_shards(job, 1) if has_given_up_shards(status) and has_default_shards(job) else job


def requests_estimated_memory(job: BackupSyncJob) -> bool:
    """Whether the job's shards request what the aggregator estimates, as their template sets no memory."""
    return has_default_shards(job) and not ContainerMemory.in_spec(job.spec, "shard").request


def give_up_shards(draft: PlanBuilder, cause: str) -> None:
    """Record that the job is to continue without its default shards. `cause` can follow "because"."""
    state = draft.status.default_shards
    if not state.cause:
        attempt = draft.status.aggregator.attempt
        draft.update(default_shards=structs.replace(state, cause=cause, restart_from=attempt))


def awaits_old_pods(status: JobStatus) -> bool:
    """Whether the job has given up its shards, and its old pods still hold the quota of the new ones."""
    return status.default_shards.is_given_up and status.default_shards.restart_from > 0
