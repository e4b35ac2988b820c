"""The facts about a cluster on which a job's defaults depend, for the operator and the client."""

from backupsync.kube.checkpoint_storage import (
    path_problem,
    resume_problem,
    sharing_problem,
    warm_start_problem,
)
from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import Backend


def cluster_backend(job: BackupSyncJob, *, has_prometheus: bool = True, is_queued: bool = False) -> Backend:  # noqa: ARG001
    """Return the backend of a job whose templates are well-formed; by default, as the chart installs it."""
    return Backend(
        is_cluster=True,
        has_prometheus=has_prometheus,
        is_queued=is_queued,
        problems=storage_problems,
    )


def storage_problems(job: BackupSyncJob) -> list[str]:
    """Return why a cluster cannot store the job's checkpoints, or read those that it starts from."""
    problems = (path_problem(job) or sharing_problem(job), warm_start_problem(job), resume_problem(job))
    return [problem for problem in problems if problem]
