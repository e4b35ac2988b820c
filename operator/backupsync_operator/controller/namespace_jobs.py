"""Tells the planner about the other jobs of a namespace, with which a job may share a ResourceQuota."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from msgspec import ValidationError

from backupsync import reasons
from backupsync.planner.lifecycle.types.quota_order import NamespaceJob, NamespaceJobs
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.spec.pods import value_at
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import PODS, Key
from backupsync_operator.k8s.nodes import seconds_of
from backupsync_operator.status.builder import memory_of


@dataclass
class _Namespace:
    freed_at: float
    """When quota was last freed. It starts at the present, since any amount may have been freed before."""
    pod_ended_at: float = 0.0
    jobs: dict[str, NamespaceJob] = field(default_factory=dict)
    shares: dict[str, int] = field(default_factory=dict)


def share_of(job: NamespaceJob, memory: JobStatus | None) -> int:
    """Return the number of pods that a job means to keep. Quota is freed when this number falls."""
    # Pods that only test the quota do not count, or two waiting jobs would wake each other forever.
    if job.wait is not None or not job.pods:
        return 0
    if memory is None or not memory.active:
        return job.pods
    # A pod that is being replaced counts, so that no waiting job is woken to take its quota.
    workers = sum(not member.candidate for member in memory.members)
    shards = sum(not shard.candidate for shard in memory.shards)
    return max(job.pods, workers + shards + 1)  # with the aggregator


def _is_interrupted(memory: JobStatus) -> bool:
    """Whether a job has trained, and now waits for pods that the API server has forbidden."""
    return memory.begun and memory.pending_since is not None and reasons.FORBIDDEN in memory.pending_told


def _is_restarting(memory: JobStatus) -> bool:
    """Whether a job has trained, and is replacing workers whose pods have not appeared yet."""
    lacks_pods = any(not (member.seen or member.candidate) for member in memory.members)
    return memory.begun and memory.active and lacks_pods and not _is_interrupted(memory)


def _lacks_quota(job: NamespaceJob) -> bool:
    return job.interrupted or (job.wait is not None and job.wait.failed_tries > 0)


class NamespaceTracker:
    """Tracks the pods of each namespace's jobs, and wakes those that wait for a ResourceQuota."""

    def __init__(self, store: InformerCache, clock: Callable[[], float], wake: Callable[[Key], None]) -> None:
        self._store = store
        self._clock = clock
        self._wake = wake
        self._namespaces: dict[str, _Namespace] = {}

    def observe(self, key: Key) -> NamespaceJobs:
        """Return the other jobs in this job's namespace, and when quota was last freed there."""
        namespace = self._namespace(key.namespace)
        return NamespaceJobs(
            created=self._created(key),
            others=tuple(job for name, job in namespace.jobs.items() if name != key.name),
            freed_at=namespace.freed_at,
            pod_ended_at=namespace.pod_ended_at,
        )

    def update(self, key: Key, memory: JobStatus | None) -> None:
        """Record a job's pods, and wake the waiting jobs on a change; `memory` is None if it is not run."""
        namespace = self._namespace(key.namespace)
        old = namespace.jobs.get(key.name)
        old_share = namespace.shares.get(key.name, 0)
        new = self._record(namespace, key, memory)
        freed = namespace.shares[key.name] < old_share
        if freed:
            namespace.freed_at = self._clock()
        waiting_job_lost_pods = old is not None and old.wait is not None and new.pods < old.pods
        if freed or waiting_job_lost_pods:
            namespace.pod_ended_at = self._clock()
        if freed or new != old:
            begins_to_wait = _lacks_quota(new) and not (old is not None and _lacks_quota(old))
            for job in namespace.jobs.values():
                may_give_up_shards = begins_to_wait and job.pods > 0
                if (job.wait is not None or may_give_up_shards) and job is not new:
                    self._wake(Key(key.namespace, job.name))
        if self._store.job(key) is None and not new.pods:
            del namespace.jobs[key.name], namespace.shares[key.name]
        if not namespace.jobs:
            del self._namespaces[key.namespace]

    def _namespace(self, name: str) -> _Namespace:
        if name not in self._namespaces:
            namespace = _Namespace(freed_at=self._clock())
            # From the stored statuses, a restarted operator learns the order in which jobs wait for quota.
            for key in self._store.jobs:
                if key.namespace == name:
                    with suppress(ValidationError):
                        self._record(namespace, key, memory_of((self._store.job(key) or {}).get("status")))
            self._namespaces[name] = namespace
        return self._namespaces[name]

    def _record(self, namespace: _Namespace, key: Key, memory: JobStatus | None) -> NamespaceJob:
        phases = (pod["status"].get("phase") for pod in self._store.children(PODS, key).values())
        restarting_since = None
        if memory is not None and _is_restarting(memory):
            earlier = namespace.jobs.get(key.name)
            restarting_since = (earlier.restarting_since if earlier is not None else None) or self._clock()
        job = NamespaceJob(
            name=key.name,
            created=self._created(key),
            pods=sum(phase not in ("Succeeded", "Failed") for phase in phases),
            wait=None if memory is None else memory.quota_wait,
            interrupted=memory is not None and _is_interrupted(memory),
            restarting_since=restarting_since,
        )
        namespace.jobs[key.name] = job
        namespace.shares[key.name] = share_of(job, memory)
        return job

    def _created(self, key: Key) -> float:
        return seconds_of(value_at(self._store.job(key), "metadata", "creationTimestamp")) or 0.0
