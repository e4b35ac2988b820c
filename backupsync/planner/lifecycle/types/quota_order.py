"""The order in which the jobs of a namespace try to start while a ResourceQuota is short.

The operator cannot read quotas, so a job learns whether it fits only by creating its pods. One job tries at a
time, and every job derives the same order from the stored states of all of them.
"""

from typing import Final

from msgspec import Struct

from backupsync.runtime.formatting import list_names

RETRY_SECONDS: Final = (15.0, 30.0, 60.0, 120.0)
"""The pauses after consecutive failed tries; the last one repeats. They matter only for quota that the
operator cannot see being freed, as by other workloads. Each try creates and deletes pods.
"""
TERMINATION_SECONDS: Final = 60.0
"""How long the next try waits for the last one's pods to disappear. On a lost node, they may never."""
HEAD_START_SECONDS: Final = 10.0
"""How long freed quota is reserved for a job that has trained. It retries its pods twice in this time."""
RESTART_SECONDS: Final = 600.0
"""The longest time for which waiting jobs hold back while another replaces its pods. It covers a long save
and the longest restart backoff, and keeps a job that is stuck from blocking the namespace.
"""


class QuotaWait(Struct, frozen=True, kw_only=True):
    """The state of a job that has never trained and does not fit a ResourceQuota yet."""

    refusal: str
    """The API server's latest message that a pod exceeds a ResourceQuota. It names that quota."""
    demand: str
    """A digest of the job's pod counts and resources. Jobs with the same digest fit alike."""
    since: float
    """When the current try began, or the last one ended."""
    trying: bool = False
    """Whether the job is creating its pods to see if they fit. Between tries it has none."""
    failed_tries: int = 0
    freed_at: float | None = None
    """`NamespaceJobs.freed_at` at the end of the last try; None before the first has ended."""
    includes_shards: bool = False
    """Whether only the shards have not fitted. Further tries then create them with the workers."""


class NamespaceJob(Struct, frozen=True, kw_only=True):
    """A summary of one job, from which the jobs of a namespace decide who may use a ResourceQuota next."""

    name: str
    created: float
    pods: int = 0
    """The number of the job's pods that count against a quota: those that have not ended."""
    wait: QuotaWait | None = None
    interrupted: bool = False
    """Whether the job has trained, and one of its pods is refused. It is offered freed quota first."""
    restarting_since: float | None = None
    """Since when a job that has trained lacks worker pods, whose quota is unused meanwhile."""

    @property
    def seniority(self) -> tuple[float, str]:
        """The key that sorts the oldest job first. Creation times count whole seconds."""
        return self.created, self.name


class NamespaceJobs(Struct, frozen=True, kw_only=True):
    """The jobs with which a job may share a ResourceQuota."""

    created: float = 0.0
    """When the job that is being reconciled was created. Older jobs come first."""
    others: tuple[NamespaceJob, ...] = ()
    freed_at: float = 0.0
    """When a job last gave up pods, not counting those of a failed try."""
    pod_ended_at: float = 0.0
    """When a job last gave up pods, including those of a failed try."""


def retry_at(wait: QuotaWait, namespace: NamespaceJobs) -> float:
    """Return the time from which a waiting job wants to try again; 0 means at once."""
    if wait.freed_at != namespace.freed_at:  # quota was freed since its last try, or it has completed none
        return 0.0
    return wait.since + RETRY_SECONDS[min(wait.failed_tries, len(RETRY_SECONDS)) - 1]


def occupies_quota(job: NamespaceJob, now: float) -> bool:
    """Whether a waiting job is trying to create its pods, or those of its last try are terminating."""
    if job.wait is None:
        return False
    return job.wait.trying or (job.pods > 0 and now < job.wait.since + TERMINATION_SECONDS)


def job_ahead(own: NamespaceJob, namespace: NamespaceJobs, now: float) -> NamespaceJob | None:
    """Return a job that may use the ResourceQuota before the waiting job `own`, or None.

    A job that is restarting its workers keeps its quota. Freed quota is offered first to jobs that have
    trained and lack a pod, and then to the oldest waiting job. A job that has failed to fit since quota was
    last freed is passed over. So a job that never fits blocks only the younger jobs that need the same
    resources.
    """
    assert own.wait is not None
    for job in namespace.others:
        if job.restarting_since is not None and now < job.restarting_since + RESTART_SECONDS:
            return job
    interrupted = next((job for job in namespace.others if job.interrupted), None)
    if interrupted is not None and now < namespace.freed_at + HEAD_START_SECONDS:
        return interrupted
    oldest = _oldest_by_demand(own, namespace)
    if oldest[own.wait.demand] is not own:
        return oldest[own.wait.demand]
    due = {job: retry_at(job.wait, namespace) for job in oldest.values() if job.wait is not None}
    if own.wait.trying:
        # A job that is due at 0 has a new chance.
        rivals = (job for job in namespace.others if job.wait and (job.wait.trying or due.get(job) == 0))
        return next((job for job in rivals if job.seniority < own.seniority), None)
    if active := next((job for job in namespace.others if occupies_quota(job, now)), None):
        return active
    first = min(due, key=lambda job: (due[job], job.seniority))
    return first if first is not own and due[first] <= now else None


def _oldest_by_demand(own: NamespaceJob, namespace: NamespaceJobs) -> dict[str, NamespaceJob]:
    oldest: dict[str, NamespaceJob] = {}
    for job in sorted((own, *namespace.others), key=lambda job: job.seniority):
        if job.wait is not None:
            oldest.setdefault(job.wait.demand, job)
    return oldest


def describe_wait(name: str, wait: QuotaWait, namespace: NamespaceJobs) -> str:
    """Say which quota the job `name` waits for, and which jobs run or wait before it."""
    others = sorted(namespace.others, key=lambda job: job.seniority)
    running = [job.name for job in others if job.pods and job.wait is None]
    older = [job.name for job in others if job.wait and job.seniority < (namespace.created, name)]
    parts = [wait.refusal.rpartition(" is forbidden: ")[2]]  # which pod was refused differs with each try
    if running:
        parts.append(f"it waits for the pods of {list_names('job', running)}")
    if older:
        parts.append(f"freed quota is first offered to {list_names('job', older)}")
    if not running and not older:
        parts.append("raise the quota or request less, as no other job is running")
    return "; ".join(parts)
