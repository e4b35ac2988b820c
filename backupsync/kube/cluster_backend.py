"""The facts about a cluster on which a job's defaults depend, for the operator and the client."""

from backupsync.kube.checkpoint_storage import (
    path_problem,
    resume_problem,
    sharing_problem,
    warm_start_problem,
)
from backupsync.kube.names import QUEUE_LABEL
from backupsync.kube.template_validation import template_problems
from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import Backend, resolved_job


def cluster_backend(job: BackupSyncJob, *, has_prometheus: bool = True, is_queued: bool = False) -> Backend:  # noqa: ARG001
    """Return the backend of a job whose templates are well-formed; by default, as the chart installs it."""
    return Backend(
        is_cluster=True,
        has_prometheus=has_prometheus,
        is_queued=is_queued,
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
