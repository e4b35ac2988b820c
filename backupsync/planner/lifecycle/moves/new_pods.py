"""Applies the policy in `backupsync.planner.moves` to what the planner observes, for every kind of move."""

import math
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.planner.lifecycle.moves.straggler_rule import measured_start
from backupsync.planner.lifecycle.roles.aggregator import briefly_silent
from backupsync.planner.lifecycle.state.descriptions import describe_exit, name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId, Role
from backupsync.planner.moves import (
    POLICIES,
    Cause,
    Move,
    NewPod,
    Stage,
    TakeOver,
    Timing,
    Wait,
    Withdraw,
    advance,
)

BEYOND_QUOTA: Final = 1
"""How many replacement pods a job may run beyond the quota that its queue has reserved."""


class MoveRequest(NamedTuple):
    """Replicas of one role that should leave their nodes, and why."""

    replicas: tuple[Replica, ...]
    cause: str
    policy: Cause = Cause.NOTICE


def observe_pod(draft: PlanBuilder, id_: ReplicaId, name: str, *, was_seen: bool = False) -> NewPod:
    """Return how far a replacement has got. A running pod is LOADING, as only the caller knows more."""
    pod = draft.replicas.get(id_)
    if pod is None:
        if was_seen:
            return NewPod(name, Stage.BROKEN, "was deleted")
        for rejection in draft.observed.rejections:
            if rejection.replica == id_:
                return NewPod(name, Stage.REFUSED, rejection.message, quota=rejection.quota)
        return NewPod(name, Stage.REQUESTED)
    if problem := _describe_problem(pod):
        return NewPod(name, Stage.BROKEN, problem)
    if pod.phase == "Running":
        return NewPod(name, Stage.LOADING)
    if pod.reason == reasons.UNSCHEDULABLE:
        return NewPod(name, Stage.UNSCHEDULED, pod.message)
    has_node = bool(pod.node) or not draft.observed.uses_pods
    return NewPod(name, Stage.STARTING if has_node else Stage.REQUESTED, pod.message)


def _describe_problem(pod: Replica) -> str:
    if pod.phase == "Exited" and not pod.stopping:
        return f"has ended: {describe_exit(pod)}"
    if not pod.node_ready:
        return f"is on node {pod.node}, which is unreachable"
    if pod.notice:
        return f"cannot stay: its own {notice_text(pod)}"
    return "was deleted" if pod.stopping or pod.disruption else ""


def job_timing(draft: PlanBuilder) -> Timing:
    """Return the times from which the limits of a replacement pod are derived."""
    return Timing(draft.spec.stragglers.surge.pending_seconds, measured_start(draft))


def follow(draft: PlanBuilder, move: Move) -> Wait | TakeOver | Withdraw:
    """Decide on a move's new pods, and schedule a reconcile for the time limit of a wait."""
    decision = advance(move, job_timing(draft), draft.now)
    if isinstance(decision, Wait) and decision.until < math.inf:
        draft.requeue_at(decision.until)
    return decision


def back_off(draft: PlanBuilder, cause: Cause, tries: int, since: float) -> bool:
    """Return whether a move must still pause after `tries` failures, and schedule the end of the pause."""
    return draft.wait_until(since + POLICIES[cause].backoff.after_tries(tries))


def exceeds_quota(draft: PlanBuilder) -> bool:
    """Whether one more worker or shard pod would exceed what the job's Kueue queue allows it to run."""
    if not draft.observed.has_queue_quota:
        return False
    running = (replica.id for replica in draft.replicas.values() if replica.phase != "Exited")
    pods = {id_ for id_ in (*draft.intended(), *running) if id_.role in ("shard", "worker")}
    return len(pods) >= draft.spec.aggregation.total + len(draft.current_shards) + BEYOND_QUOTA


def blocked_replica(draft: PlanBuilder) -> ReplicaId | None:
    """Return a rejected or unschedulable pod that training waits for, and that comes before any move."""
    if not draft.kind.cannot_train(draft) or briefly_silent(draft):
        return None
    refused = refused_replicas(draft)
    return next((id_ for id_ in draft.needed() if id_ in refused), None)


def describe_blocked_pod(draft: PlanBuilder) -> str:
    """Say which rejected or unschedulable pod training is waiting for; empty if there is none."""
    blocked = blocked_replica(draft)
    return "" if blocked is None else f"training is waiting for {name_of(blocked)}, which cannot be scheduled"


def refused_replicas(draft: PlanBuilder) -> set[ReplicaId]:
    """Return the pods that the API server has rejected, and those for which the scheduler finds no node."""
    rejected = {rejection.replica for rejection in draft.observed.rejections if rejection.replica}
    return rejected | {pod.id for pod in draft.observed.replicas if pod.reason == reasons.UNSCHEDULABLE}


def on_terminating_node(draft: PlanBuilder, id_: ReplicaId) -> Replica | None:
    """Return the replica if it has not exited and its node is about to be removed, or else None."""
    replica = draft.replicas.get(id_)
    return replica if replica is not None and replica.notice and replica.phase != "Exited" else None


def notice_text(replica: Replica) -> str:
    """Say that a replica's node is about to be removed, and name the taint that announces it."""
    return f"node {replica.node} is about to be removed ({replica.notice})"


def report_cancellation(draft: PlanBuilder, role: Role, why: str, *, needed: bool) -> None:
    """Emit an event that a move is cancelled, which is a warning if it is still `needed`."""
    subject = "the workers" if role == "worker" else f"the {role}"
    message = f"the move of {subject} is cancelled because {why}"
    draft.emit_event("Warning" if needed else "Normal", reasons.MOVE_CANCELLED, message)
