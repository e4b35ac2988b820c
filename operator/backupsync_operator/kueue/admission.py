"""Decides from a job's Workload whether the job may run, and builds the Workload's status updates.

After an eviction, Kueue admits no other job on the quota until the operator has cleared the reservation,
which it does once all pods have ended.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, NamedTuple

from backupsync.planner.kube import pod_status
from backupsync.planner.kube.job_status import time_of
from backupsync.planner.lifecycle.state.plan_builder import may_redistribute
from backupsync.planner.lifecycle.types.observed import Replica, Role
from backupsync.protocol.control_api import Desired
from backupsync.spec import BackupSyncJob
from backupsync.spec.aggregation import BelowQuorum
from backupsync_operator.k8s.nodes import seconds_of
from backupsync_operator.kueue.workload import KEPT_ANNOTATION
from backupsync_operator.render import JobContext

WorkloadUpdate = Literal[
    "", "request", "deletion", "release", "reclaim", "ready", "unready", "priority", "finish"
]
"""The next change to a job's Workload, if any. `request` creates or updates it, `release` clears its
reservation, and `reclaim` gives up the quota of surplus workers.
"""
_REQUEUE_IMMEDIATELY: Final = ("Preempted", "NodeFailures")
"""Eviction reasons after which a job is requeued immediately; for the others, Kueue decides when."""
_RECOVERING: Final = "WaitForRecovery"


class JobQueueState(NamedTuple):
    """The facts about a job and its pods that decide what the operator asks of Kueue for it."""

    phase: str
    total: int
    suspend: bool = False
    workers: int = 0
    """The number of worker pods that have not ended."""
    alive: bool = False
    """Whether any of the job's pods has not ended."""
    ready: bool | None = None
    """The value for PodsReady: whether the job is Ready or the pods that it needs run; None if unknown."""
    priority: str = ""
    """The WorkloadPriorityClass that the job's label names; empty without that label."""

    @property
    def running(self) -> bool:
        """Whether the job has pods that have not ended, or is still Running while it waits for new ones."""
        return self.alive or self.phase == "Running"


class Admission(NamedTuple):
    """What Kueue allows a job to do."""

    held: str = ""
    """The message that says why Kueue does not let the job run; empty if nothing holds it back."""
    evicted: bool = False
    capacity: int | None = None
    """The number of workers that the job's quota covers; None if it is not admitted, or has no queue."""
    update: WorkloadUpdate = ""


def effective_queue(label: str, workload: Mapping[str, Any] | None, state: JobQueueState) -> str:
    """Return the LocalQueue that a job is in, given its queue `label`; empty if it is in none."""
    if workload is None:
        return label
    workload_queue = str(workload["spec"].get("queueName") or label)
    # No webhook prevents changing the label of a running job.
    if state.running and has_quota(workload):
        return workload_queue
    if label:
        return label
    # A job that lost its label stays in its queue even after an eviction, or it would restart outside the
    # quota.
    was_kept = KEPT_ANNOTATION in (workload["metadata"].get("annotations") or {})
    return workload_queue if was_kept else ""


def has_quota(workload: Mapping[str, Any]) -> bool:
    """Whether Kueue has reserved quota for a Workload, which makes its queue and pod sets immutable."""
    return _is_true(workload, "QuotaReserved")


def decide(queue: str, workload: Mapping[str, Any] | None, state: JobQueueState) -> Admission:
    """Return whether Kueue lets a job run, and the next change to make to its Workload."""
    if state.phase in ("Succeeded", "Failed"):
        nothing_to_finish = workload is None or state.alive or _is_true(workload, "Finished")
        return Admission(update="" if nothing_to_finish else "finish")
    # a suspended job gives up both its quota and its queue position
    if state.suspend and not state.alive:
        return Admission(update="" if workload is None or _is_deleting(workload) else "deletion")
    if workload is None:
        return Admission(f"queue {queue}: the job is being queued", update="request")
    if _is_deleting(workload):
        return Admission(f"queue {queue}: the job's Kueue Workload is being deleted", evicted=True)
    if _is_true(workload, "Finished"):
        message = _message(workload, "Finished")
        return Admission(f"queue {queue}: {message}", evicted=True, update="" if state.alive else "deletion")
    if _is_true(workload, "Evicted"):
        return _evicted(queue, workload, state)
    if not _is_true(workload, "Admitted"):
        return Admission(f"queue {queue}: {_why_pending(workload)}", update="request")
    return Admission(capacity=_admitted_workers(workload), update=_update_while_admitted(workload, state))


def _update_while_admitted(workload: Mapping[str, Any], state: JobQueueState) -> WorkloadUpdate:
    if _admitted_workers(workload) > state.total and state.workers <= state.total:
        return "reclaim"
    if state.ready is not None and state.ready != _is_true(workload, "PodsReady"):
        return "ready" if state.ready else "unready"
    # While quota is reserved, Kueue accepts only a change from one WorkloadPriorityClass to another.
    priority_class = workload["spec"].get("priorityClassRef") or {}
    may_change = priority_class.get("kind") == "WorkloadPriorityClass"
    return "priority" if may_change and state.priority not in ("", priority_class["name"]) else ""


def fit_to_quota(job: BackupSyncJob, room: int | None, told: Desired | None) -> BackupSyncJob:
    """Return `job` cut to the `room` for workers that Kueue admitted, backup workers first.

    The counts that the aggregator was last `told` are kept if they fit.
    """
    wanted = job.spec.aggregation
    if room is None or wanted.total <= room or room < 1:
        return job
    if told is not None and told.workers + told.backup_workers <= room:
        workers = told.workers
        backups = told.backup_workers
    else:
        workers = min(wanted.workers, room)
        backups = room - workers
    fits = wanted.model_copy(update={"workers": workers, "backup_workers": backups})
    return job.model_copy(update={"spec": job.spec.model_copy(update={"aggregation": fits})})


def _admitted_workers(workload: Mapping[str, Any]) -> int:
    status = workload["status"]
    counts = {p["name"]: int(p.get("count", 1)) for p in workload["spec"].get("podSets") or ()}
    assigned = (status.get("admission") or {}).get("podSetAssignments") or ()
    counts |= {a["name"]: int(a["count"]) for a in assigned if a.get("count") is not None}
    return counts.get("worker", 0) - reclaimed(workload)


def reclaimed(workload: Mapping[str, Any]) -> int:
    """Return the number of workers whose quota was released since the Workload was admitted."""
    reclaimable = workload["status"].get("reclaimablePods") or ()
    return next((int(pod_set["count"]) for pod_set in reclaimable if pod_set["name"] == "worker"), 0)


def _evicted(queue: str, workload: Mapping[str, Any], state: JobQueueState) -> Admission:
    if not _is_true(workload, "QuotaReserved"):
        return Admission(f"queue {queue}: {_why_pending(workload)}", evicted=True, update="request")
    message = f"queue {queue} evicted the job: {_message(workload, 'Evicted')}"
    return Admission(message, evicted=True, update="" if state.alive else "release")


def _why_pending(workload: Mapping[str, Any]) -> str:
    if _is_true(workload, "QuotaReserved"):
        checks = workload["status"].get("admissionChecks") or ()
        pending = [c for c in checks if c.get("state") != "Ready"]
        message = "; ".join(f"{c['name']}: {c.get('message') or c.get('state')}" for c in pending)
        if message:
            return f"quota is reserved, but an admission check is pending: {message}"
        return "quota is reserved, but the job has not been admitted yet"
    return _message(workload, "QuotaReserved") or "the job is waiting for admission"


def condition(workload: Mapping[str, Any], kind: str) -> Mapping[str, Any]:
    """Return a Workload's condition of type `kind`, or an empty mapping."""
    return pod_status.condition(workload["status"], kind)


def _is_true(workload: Mapping[str, Any], kind: str) -> bool:
    return bool(condition(workload, kind).get("status") == "True")


def _message(workload: Mapping[str, Any], kind: str) -> str:
    return str(condition(workload, kind).get("message") or "")


def _is_deleting(workload: Mapping[str, Any]) -> bool:
    return "deletionTimestamp" in workload["metadata"]


def release_patch(workload: Mapping[str, Any], now: float) -> dict[str, Any]:
    """Return the status patch that clears an evicted job's quota reservation, which requeues it."""
    eviction = condition(workload, "Evicted")
    reason = str(eviction.get("reason") or "Pending")
    text = str(eviction.get("message") or "")
    changes = [
        ("QuotaReserved", "False", "Pending", text),
        ("Admitted", "False", "NoReservation", "The workload has no reservation"),
        ("Requeued", "True" if reason in _REQUEUE_IMMEDIATELY else "False", reason, text),
        ("PodsReady", "False", "WaitForStart", "Not all pods are ready or succeeded"),
    ]
    conditions = _with_conditions(workload, changes, now)
    return {"admission": None, "reclaimablePods": None, "conditions": conditions}


def ready_patch(workload: Mapping[str, Any], now: float) -> dict[str, Any]:
    """Return the status patch that sets PodsReady=True, without which Kueue may evict the job."""
    text = "All pods reached readiness and the workload is running"
    reason = "Recovered" if condition(workload, "PodsReady").get("reason") == _RECOVERING else "Started"
    return {"conditions": _with_conditions(workload, [("PodsReady", "True", reason, text)], now)}


def unready_patch(workload: Mapping[str, Any], now: float) -> dict[str, Any]:
    """Return the status patch that sets PodsReady=False, which starts Kueue's `recoveryTimeout`."""
    text = "The job lacks its aggregator or a shard, or has fewer workers than an iteration needs"
    return {"conditions": _with_conditions(workload, [("PodsReady", "False", _RECOVERING, text)], now)}


def finished_patch(workload: Mapping[str, Any], phase: str, text: str, now: float) -> dict[str, Any]:
    """Return the status patch that sets Finished=True, which releases the job's quota."""
    return {"conditions": _with_conditions(workload, [("Finished", "True", phase, text)], now)}


def reclaim_patch(workload: Mapping[str, Any], total: int) -> dict[str, Any]:
    """Return the patch that releases the quota of the workers beyond `total`."""
    count = reclaimed(workload) + _admitted_workers(workload) - total
    return {"reclaimablePods": [{"name": "worker", "count": count}]}


def _with_conditions(
    workload: Mapping[str, Any], changes: list[tuple[str, str, str, str]], now: float
) -> list[dict[str, Any]]:
    """Apply each (type, status, reason, message), and return all conditions: a merge patch replaces lists."""
    conditions = {c["type"]: dict(c) for c in workload["status"].get("conditions") or ()}
    for kind, status, reason, message in changes:
        before = conditions.get(kind, {})
        flipped = before.get("status") != status
        conditions[kind] = {
            "type": kind,
            "status": status,
            "reason": reason,
            "message": message[:1024],
            "observedGeneration": workload["metadata"].get("generation", 0),
            "lastTransitionTime": time_of(now) if flipped else before["lastTransitionTime"],
        }
    return list(conditions.values())


def needed_pods_run(
    context: JobContext, workload: Mapping[str, Any], replicas: Iterable[Replica], now: float
) -> bool:
    """Whether enough pods of each role are running for the job to train, which PodsReady tells Kueue.

    Kueue evicts a job that is without them for too long, by default 30 minutes. That is meant for pods that
    find no node, so the time that a running pod takes to load its model and its data must not count.
    """
    # A pod and its replacement count once.
    running = {(replica.id.role, replica.id.rank) for replica in replicas if _runs(replica)}
    running_by_role = Counter(role for role, _ in running)
    needed = _needed_pods(context, workload, now)
    return all(running_by_role[role] >= count for role, count in needed.items())


def _runs(replica: Replica) -> bool:
    return replica.phase == "Running" and replica.node_ready and not replica.stopping


def _needed_pods(context: JobContext, workload: Mapping[str, Any], now: float) -> dict[Role, int]:
    # A job that was scaled beyond its quota trains with the workers that were admitted.
    workers = min(_needed_workers(context, workload, now), _admitted_workers(workload))
    if context.job.spec.is_ddp:
        return {"worker": workers}
    return {"aggregator": 1, "worker": workers, "shard": context.shards}


def _needed_workers(context: JobContext, workload: Mapping[str, Any], now: float) -> int:
    aggregation = context.job.spec.aggregation
    if context.job.spec.is_ddp:
        return aggregation.total
    below_quorum = aggregation.below_quorum
    shrinks = below_quorum.policy is BelowQuorum.SHRINK
    if not shrinks and not may_redistribute(context.job, context.status):
        return aggregation.workers
    if context.status.begun:
        return below_quorum.minimum
    # A new job first waits for N workers. With `blockAdmission`, no other job takes their nodes meanwhile.
    admitted_at = seconds_of(condition(workload, "Admitted").get("lastTransitionTime")) or now
    waits_for_all = now < admitted_at + below_quorum.deadline_seconds
    return aggregation.workers if waits_for_all else below_quorum.minimum
