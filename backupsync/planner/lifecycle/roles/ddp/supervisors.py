"""What the supervisors of a DDP job's workers report, and what they are told.

In a job with `program.resumes`, a worker's pod outlives its ranks. Each restart is still a new attempt of all
workers, but a pod keeps the name that it was created with. This module presents the end of an attempt like
the exit of a pod, so that failures are judged in one way.
"""

from collections.abc import Iterator

from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus, MemberIntent
from backupsync.protocol.control_api import (
    BLOCKED_GRACE_SECONDS,
    AggregatorStatus,
    DesiredGroup,
    SupervisorStatus,
)
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.exit_codes import ExitKind, kind_of
from backupsync.spec import JobSpec


def with_supervision(
    launch: WorkerLaunch, spec: JobSpec, status: JobStatus, own_directory: str
) -> WorkerLaunch:
    """Add the flags for restarts in place to a DDP worker's launch, if the job has `program.resumes`.

    The job's version of the program is kept below `own_directory`, which all its workers share.
    """
    if not spec.program.resumes:
        return launch
    pod = ReplicaId("worker", launch.rank, launch.attempt)
    standby = any(worker.id == pod and worker.supervised for worker in status.workers)
    copies = f"{own_directory}/{status.resumes}"
    return structs.replace(launch, supervised=True, standby=standby, program_copies=copies)


def relaying_aggregator(draft: PlanBuilder) -> AggregatorStatus | None:
    """Return the aggregator's status if it responds, and so can relay orders to the supervisors."""
    return None if draft.observed.aggregator_overdue else draft.aggregator


def reports(draft: PlanBuilder) -> dict[ReplicaId, SupervisorStatus]:
    """Return, by pod, the report of each supervisor that answers from a running pod."""
    agg = relaying_aggregator(draft)
    listed = () if agg is None else agg.supervisors
    by_pod = {ReplicaId("worker", report.rank, report.pod_attempt): report for report in listed}
    return {pod: report for pod, report in by_pod.items() if draft.is_running(pod)}


def record_supervisors(draft: PlanBuilder) -> None:
    """Record which pods run a supervisor, as the aggregator may be lost in the failure that needs one."""
    if answering := reports(draft):
        members = (
            structs.replace(member, supervised=True) if member.id in answering else member
            for member in draft.status.members
        )
        draft.update(members=tuple(members))


def attempt_id(member: MemberIntent) -> ReplicaId:
    """Return the ID by which messages name a DDP worker. After a restart in place, it is not its pod's."""
    return ReplicaId("worker", member.rank, member.attempt)


def current_attempts(draft: PlanBuilder) -> dict[int, Replica]:
    """Return, by rank, each current attempt as if it were a pod, which exits when its ranks do."""
    reported = reports(draft)
    attempts = {}
    for member in draft.status.members:
        if (pod := draft.replicas.get(member.id)) is None:
            continue
        report = reported.get(member.id)
        if report is not None and report.attempt == member.attempt and report.exit_code is not None:
            attempts[member.rank] = _ended_attempt(pod, report.attempt, report.exit_code, report.message)
        else:
            attempts[member.rank] = structs.replace(pod, id=attempt_id(member))
    return attempts


def latest_attempts(draft: PlanBuilder) -> Iterator[Replica]:
    """Yield the latest attempt in each pod that has started ranks, including replaced and removed pods."""
    reported = reports(draft)
    for pod in (*draft.observed.replicas, *draft.observed.removed):
        if pod.id.role != "worker":
            continue
        report = reported.get(pod.id)
        if report is not None and report.exit_code is not None:
            ended = _ended_attempt(pod, report.attempt, report.exit_code, report.message)
            yield structs.replace(ended, stopping=report.was_stopped)
        elif attempt := last_attempt_of(draft, pod.id):
            yield structs.replace(pod, id=ReplicaId("worker", pod.id.rank, attempt))


def _ended_attempt(pod: Replica, attempt: int, exit_code: int, message: str) -> Replica:
    kind = kind_of(exit_code)
    if kind is ExitKind.OUT_OF_MEMORY:  # after a real one, the pod ends
        kind = ExitKind.RETRYABLE
    return structs.replace(
        pod,
        id=ReplicaId("worker", pod.id.rank, attempt),
        phase="Exited",
        exit=kind,
        exit_code=exit_code,
        message=message,
    )


def started_attempt(draft: PlanBuilder, rank: int = 0) -> int:
    """Return the latest attempt whose ranks may have run: the previous one while the pods await a start."""
    group = draft.status.group
    return group.previous_attempt if group.awaits_start else draft.history(rank).attempts


def last_attempt_of(draft: PlanBuilder, pod: ReplicaId) -> int:
    """Return the latest attempt that a pod may have run; 0 if it has started no ranks."""
    history = draft.history(pod.rank)
    first_attempt, last_attempt = history.replaced_pod
    started = started_attempt(draft, pod.rank)
    if pod.attempt == first_attempt:
        return last_attempt
    if pod.attempt == history.latest_pod:
        return started if pod.attempt <= started else 0
    return pod.attempt if pod.attempt < history.latest_pod else 0


def grace_seconds(draft: PlanBuilder) -> float:
    """Return how long the old ranks have to exit in a restart, which is less if they cannot save anyway."""
    seconds = draft.spec.run_policy.suspend_grace_seconds
    return min(seconds, BLOCKED_GRACE_SECONDS) if draft.status.group.follows_hang else seconds


def desired_group(draft: PlanBuilder) -> DesiredGroup | None:
    """Return the orders that the aggregator is to relay to the supervisors, if there are any."""
    status = draft.status
    if not draft.has_responded or not any(member.supervised for member in status.members):
        return None
    replacement = status.group.replacement
    is_stopping = replacement is not None and replacement.stage == "Stopping"
    return DesiredGroup(
        pods=tuple(member.id.attempt for member in status.members),
        may_start=not status.group.awaits_start,
        grace_seconds=grace_seconds(draft),
        stop_request=status.group.stop_requests if is_stopping else 0,
    )
