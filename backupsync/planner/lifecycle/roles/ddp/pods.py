"""Chooses the pod of each worker in a DDP job's next attempt: its own, its replacement, or a new one."""

from collections.abc import Collection

from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.ddp.supervisors import reports, started_attempt
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import with_crash_nodes
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.status import MemberIntent
from backupsync.planner.stragglers.remediation_history import suspect_nodes
from backupsync.planner.stragglers.surges import abandon, follow_ups_in_progress, without_follow_ups


def is_alive(pod: Replica | None) -> bool:
    """Whether a pod exists, has not exited, is not being terminated, and is not on a lost node."""
    return pod is not None and pod.phase != "Exited" and not (pod.stopping or pod.disruption or pod.node_lost)


def can_stay(draft: PlanBuilder, member: MemberIntent) -> bool:
    """Whether a DDP worker can keep its pod when the ranks restart."""
    return member.supervised and (is_alive(draft.replicas.get(member.id)) or not _exists(draft, member))


def _exists(draft: PlanBuilder, member: MemberIntent) -> bool:
    return member.seen or member.id in draft.replicas


def has_room(draft: PlanBuilder, replacement: MemberIntent) -> bool:
    """Whether a worker's new pod is alive, on a node that is ready and not about to be removed."""
    pod = draft.replicas.get(replacement.id)
    if pod is None or not is_alive(pod):
        return False
    return not draft.observed.uses_pods or (bool(pod.node) and pod.node_ready and not pod.notice)


def assign_pods(
    draft: PlanBuilder,
    lowest_attempt: int,
    *,
    leaving: Collection[int] = (),
    keeps_pods: bool = True,
    avoid: tuple[str, ...] = (),
) -> None:
    """Choose each worker's pod for the next attempt, and end the replacement in progress.

    The ranks in `leaving` give up their pods, and all do if `keeps_pods` is False. New pods avoid the nodes
    in `avoid`, those of recent crashes, and all suspected ones.
    """
    pods = _pods_to_keep(draft, leaving) if keeps_pods else {}
    ranks = range(draft.spec.aggregation.total)
    taken = [member.id for member in draft.status.workers]
    taken += [id_ for id_ in draft.replicas if id_.role == "worker"]
    attempt = max(
        lowest_attempt,
        max((pod.id.attempt for pod in pods.values()), default=0),
        max((id_.attempt + 1 for id_ in taken if id_.rank not in pods), default=0),
    )
    avoid = _nodes_to_avoid(draft, avoid) if attempt > 1 else ()
    members = []
    for rank in ranks:
        if (kept := pods.get(rank)) is None:
            member = MemberIntent(rank=rank, attempt=attempt, avoid=avoid, supervised=bool(pods))
        else:
            member = MemberIntent(
                rank=rank,
                attempt=attempt,
                seen=_exists(draft, kept),
                avoid=() if draft.is_running(kept.id) else kept.avoid,
                pod_attempt=kept.id.attempt,
                supervised=True,
            )
        members.append(member)
    _end_replacement(draft, members)
    for member in members:
        _record_pod(draft, member)
    draft.update(members=tuple(members), group=structs.replace(draft.status.group, in_place=bool(pods)))


def _pods_to_keep(draft: PlanBuilder, leaving: Collection[int]) -> dict[int, MemberIntent]:
    """Return the existing pods to use: a ready replacement, else the rank's own, else a starting one."""
    members = draft.status.members
    pods = {m.rank: m for m in members if m.rank not in leaving and can_stay(draft, m)}
    answering = reports(draft)
    for new in draft.status.workers:
        if new.candidate and has_room(draft, new) and (new.rank not in pods or new.id in answering):
            pods[new.rank] = new
    return pods


def _nodes_to_avoid(draft: PlanBuilder, first: tuple[str, ...]) -> tuple[str, ...]:
    replacement = draft.status.group.replacement
    planned = () if replacement is None else replacement.avoid
    suspected = suspect_nodes(draft.status.stragglers, draft.observed.suspect_nodes, draft.now)
    return with_crash_nodes((*first, *planned, *suspected), draft.status)


def _end_replacement(draft: PlanBuilder, members: list[MemberIntent]) -> None:
    """End the pending replacement, so that only the stragglers with new pods count as replaced."""
    draft.update(group=structs.replace(draft.status.group, replacement=None))
    history = draft.status.stragglers
    remediation = history.under_way
    if remediation is None or remediation.rank >= len(members):
        return
    ranks = {remediation.rank, *(follow_up.rank for follow_up in follow_ups_in_progress(history))}
    moved = [m.rank for m in members if m.rank in ranks and m.id.attempt > remediation.attempt]
    if not moved:
        history = abandon(history, draft.now)
    elif remediation.rank not in moved:
        history = structs.replace(history, under_way=structs.replace(remediation, rank=moved[0]))
    draft.update(stragglers=without_follow_ups(history, ranks.difference(moved)))


def _record_pod(draft: PlanBuilder, member: MemberIntent) -> None:
    history = draft.history(member.rank)
    started = started_attempt(draft, member.rank)
    if member.id.attempt != history.latest_pod and history.latest_pod <= started:
        draft.update_history(member.rank, replaced_pod=(history.latest_pod, started))
    draft.update_history(
        member.rank, attempts=member.attempt, pod_attempt=member.pod_attempt, lost_since=None
    )
