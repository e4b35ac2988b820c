"""The new pods of a DDP job's `Replacement`, which wait beside the old ones until a restart adopts them."""

from collections.abc import Collection
from typing import Final

from backupsync import reasons
from backupsync.lifecycle import structs
from backupsync.lifecycle.ddp import hangs
from backupsync.lifecycle.ddp.pods import has_room, is_alive
from backupsync.lifecycle.ddp.supervisors import reports
from backupsync.lifecycle.ddp.workers import has_trained, update_group
from backupsync.lifecycle.descriptions import describe_exit
from backupsync.lifecycle.moves.new_pods import (
    notice_text,
    observe_pod,
)
from backupsync.lifecycle.plan_builder import PlanBuilder
from backupsync.lifecycle.types import MemberIntent, Replacement
from backupsync.moves import (
    POLICIES,
    RUNNING_FACTOR,
    Cause,
    Move,
    NewPod,
    Stage,
    Timing,
)
from backupsync.spec import StragglerRule

_SEE_FIELD: Final = "(see spec.stragglers.surge.pendingSeconds)"


def is_supervised(draft: PlanBuilder) -> bool:
    """Whether all workers can restart in place. Only then can a new pod wait beside them."""
    return all(member.supervised for member in draft.status.members)


def start_limit(draft: PlanBuilder) -> float:
    """Return the seconds that a scheduled pod has to pull its image, install its packages and answer."""
    return RUNNING_FACTOR * max(draft.spec.stragglers.surge.pending_seconds, draft.status.start_timer.seconds)


def can_stop_together(draft: PlanBuilder) -> bool:
    """Whether the aggregator reports that all workers train, so that they can stop after the same step.

    They must have completed an iteration, because only then is a missing handler reported.
    """
    group = draft.status.group
    if not has_trained(draft) or group.finished or group.succeeded or group.exited_at is not None:
        return False
    if draft.aggregator_id not in draft.replicas or draft.replicas[draft.aggregator_id].stopping:
        return False
    live = [member for _, member in hangs.running_workers(draft) if member.state == "Live"]
    return len(live) == len(draft.status.members) and hangs.standstill_of(draft) is None


def store(draft: PlanBuilder, replacement: Replacement) -> Replacement:
    """Record a replacement, and which of its pods have been observed."""
    pods = (structs.replace(pod, seen=pod.seen or pod.id in draft.replicas) for pod in replacement.pods)
    replacement = structs.replace(replacement, pods=tuple(pods))
    update_group(draft, replacement=replacement)
    return replacement


def with_pods(draft: PlanBuilder, replacement: Replacement) -> Replacement:
    """Give each of its ranks a pod, which is named after the attempt that it will probably start with."""
    existing = {pod.rank: pod for pod in replacement.pods}
    next_attempt = draft.history(0).attempts + (0 if draft.status.group.awaits_start else 1)
    taken = [*draft.replicas, *draft.intended()]
    pods = []
    for rank in replacement.ranks:
        used = [id_.attempt for id_ in taken if (id_.role, id_.rank) == ("worker", rank)]
        attempt = max(next_attempt, max(used, default=0) + 1)
        new = MemberIntent(
            rank=rank, attempt=attempt, candidate=True, avoid=replacement.avoid, supervised=True
        )
        pods.append(existing.get(rank, new))
    return structs.replace(replacement, pods=tuple(pods))


def without_pods(replacement: Replacement, ranks: Collection[int]) -> Replacement:
    """Withdraw the pods of these ranks."""
    return structs.replace(replacement, pods=tuple(pod for pod in replacement.pods if pod.rank not in ranks))


def rejection_of(draft: PlanBuilder, pod: MemberIntent) -> str:
    """Return why the API server has refused a pod, or an empty string."""
    return next((r.message for r in draft.observed.rejections if r.replica == pod.id), "")


def is_unschedulable(draft: PlanBuilder, pod: MemberIntent) -> bool:
    """Whether the scheduler has found no node for a pod."""
    replica = draft.replicas.get(pod.id)
    return replica is not None and replica.reason == reasons.UNSCHEDULABLE


def describe_problem(draft: PlanBuilder, pod: MemberIntent) -> str:
    """Return why a new pod will never take over, or an empty string."""
    replica = draft.replicas.get(pod.id)
    who = f"the new pod of worker {pod.rank}"
    if replica is None:
        if pod.seen:
            return f"{who} was deleted"
        rejection = rejection_of(draft, pod)
        return f"{who} was rejected: {rejection}" if rejection else ""
    if replica.phase == "Exited" and not replica.stopping:
        return f"{who} has ended: {describe_exit(replica)}"
    if not replica.node_ready:
        return f"{who} is on node {replica.node}, which is unreachable"
    if replica.notice:
        return f"{who} cannot stay: {notice_text(replica)}"
    return "" if is_alive(replica) else f"{who} was deleted"


def describe_timeout(draft: PlanBuilder, replacement: Replacement) -> str:
    """Return why a replacement has taken too long, or an empty string. Until then, requeue for that."""
    waiting = [pod for pod in replacement.pods if not has_room(draft, pod)]
    is_break_even = draft.status.straggler_rule.rule is StragglerRule.BREAK_EVEN
    if waiting:
        limit = draft.spec.stragglers.surge.pending_seconds
    elif replacement.purpose == "Straggler" and is_break_even:
        timing = Timing(draft.spec.stragglers.surge.pending_seconds, draft.status.start_timer.seconds)
        limit = POLICIES[Cause.SLOW].limits(timing).starting
    else:
        limit = start_limit(draft)
    if draft.waits_until(replacement.since + limit):
        return ""
    within = f"within {limit:.0f} s {_SEE_FIELD}"
    if waiting:
        replica = draft.replicas.get(waiting[0].id)
        detail = f": {replica.message}" if replica is not None and replica.message else ""
        return f"no other node had room for worker {waiting[0].rank} {within}{detail}"
    if can_stop_together(draft):
        return f"a new pod did not become ready {within}"
    return f"training could not be interrupted safely {within}"


def observe_pods(draft: PlanBuilder, replacement: Replacement) -> list[NewPod]:
    """Return the stages of its pods.

    A slow worker trains on until its new pod answers. For any other purpose a node is enough, because the
    start may outlast a notice, or the ranks have stopped anyway.
    """
    answering = reports(draft)
    pods = []
    for intent in replacement.pods:
        pod = observe_pod(draft, intent.id, f"the new pod of worker {intent.rank}", was_seen=intent.seen)
        if pod.stage in (Stage.STARTING, Stage.LOADING):
            is_ready = replacement.purpose != "Straggler" or intent.id in answering
            pod = NewPod(pod.name, Stage.READY if is_ready else Stage.LOADING)
        pods.append(pod)
    return pods


def as_move(draft: PlanBuilder, replacement: Replacement, cause: Cause) -> Move:
    """Return the move for which all ranks stop once all of its pods are ready."""
    return Move(
        cause,
        observe_pods(draft, replacement),
        replacement.since,
        can_take_over=can_stop_together(draft),
        is_paused=replacement.stage == "Stopping",
        waits_if_refused=False,
    )
