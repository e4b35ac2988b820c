"""Completes a restart inside the pods: the new ranks start once no process of the old ones is left.

Until then, a pod that is lost is replaced without a further restart. If the supervisors cannot be told to
start, all pods are replaced by ones that start by themselves.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.moves.new_pods import job_timing
from backupsync.planner.lifecycle.roles.ddp.hangs import silence_limit
from backupsync.planner.lifecycle.roles.ddp.pods import assign_pods, is_alive
from backupsync.planner.lifecycle.roles.ddp.supervisors import relaying_aggregator, reports
from backupsync.planner.lifecycle.roles.ddp.workers import earlier_pods, update_group
from backupsync.planner.lifecycle.roles.recovery import failures
from backupsync.planner.lifecycle.state.descriptions import on_node
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.status import MemberIntent
from backupsync.protocol.control_api import SUPERVISOR_WAIT_SECONDS

AGGREGATOR_WAIT_SECONDS: Final = 0.75 * SUPERVISOR_WAIT_SECONDS
"""How long a restart waits for an aggregator before all pods are replaced. The pods wait longer."""


def waits_in_old_pod(draft: PlanBuilder, member: MemberIntent) -> bool:
    """Whether a DDP worker has kept its pod through a restart, and has yet to start its new ranks."""
    group = draft.status.group
    return group.awaits_start and member.id.attempt <= group.previous_attempt


def track_unanswering_workers(draft: PlanBuilder) -> list[MemberIntent]:
    """Return the workers whose supervisor has been silent for too long, and keep the timers for that."""
    can_answer = relaying_aggregator(draft) is not None
    answering = reports(draft)
    overdue = []
    for member in draft.status.members:
        is_silent = can_answer and draft.is_running(member.id) and member.id not in answering
        since = failures.track_silence(draft, member.id, silent=is_silent)
        is_loading = draft.status.group.awaits_start and not waits_in_old_pod(draft, member)
        limit = job_timing(draft).loading_seconds if is_loading else silence_limit(draft)
        if since is not None and not draft.wait_until(since + limit):
            overdue.append(member)
    return overdue


def complete_restart(draft: PlanBuilder) -> None:
    """Tell the pods of a restarting DDP job to start their new ranks, once all of them are ready."""
    if not draft.status.group.awaits_start:
        return
    if why := _check_start_deadlines(draft):
        _replace_all_pods(draft, why)
        return
    _replace_lost_pods(draft)
    group = draft.status.group
    if not group.awaits_start or group.replacement is not None:
        return
    reported = reports(draft)
    phases = {reported[member.id].phase if member.id in reported else "" for member in draft.status.members}
    if phases != {"Waiting"} or earlier_pods(draft):
        draft.note("the ranks start once the old ones have exited and every pod is ready")
    elif not draft.wait_until(group.retry_at):
        update_group(draft, started_at=draft.now, iteration=draft.iteration)


def _check_start_deadlines(draft: PlanBuilder) -> str:
    desired = draft.status.desired
    is_new_backend = desired is not None and desired.term != draft.observed.term
    is_reachable = relaying_aggregator(draft) is not None and draft.desired_applied
    since = draft.now if is_new_backend else draft.status.group.unreachable_since or draft.now
    update_group(draft, unreachable_since=None if is_reachable else since)
    if not is_reachable and not draft.wait_until(since + AGGREGATOR_WAIT_SECONDS):
        return f"no aggregator could start the ranks for {AGGREGATOR_WAIT_SECONDS:g} s"
    for member in track_unanswering_workers(draft):
        if not waits_in_old_pod(draft, member):
            seconds = job_timing(draft).loading_seconds
            return f"the new pod of worker {member.rank} has not answered within {seconds:g} s"
    return ""


def _replace_all_pods(draft: PlanBuilder, why: str) -> None:
    assign_pods(draft, draft.history(0).attempts + 1, keeps_pods=False)
    update_group(draft, iteration=draft.iteration, unreachable_since=None)
    draft.emit_event("Warning", reasons.PODS_REPLACED, f"all workers get new pods, because {why}")


def _replace_lost_pods(draft: PlanBuilder) -> None:
    silent = {member.rank for member in track_unanswering_workers(draft)}
    leaving = []
    silent_nodes = []
    for member in draft.status.members:
        pod = draft.replicas.get(member.id)
        if not waits_in_old_pod(draft, member) or (is_alive(pod) and member.rank not in silent):
            continue
        leaving.append(member.rank)
        node = "" if pod is None else pod.node
        what = "has ended or is being terminated"
        if member.rank in silent:
            what = "does not answer"
            silent_nodes.append(node)
        message = f"worker {member.rank} gets a new pod too, because its pod{on_node(node)} {what}"
        if not draft.observed.uses_pods:
            message = f"worker {member.rank} gets a new process, because its current one {what}"
        draft.emit_event("Normal", reasons.PODS_REPLACED, message)
    if leaving:
        avoid = tuple(filter(None, silent_nodes))
        assign_pods(draft, draft.history(0).attempts, leaving=leaving, avoid=avoid)
        update_group(draft, abandoned=tuple(sorted({*draft.status.group.abandoned, *silent})))
