"""Replaces the slow workers of a DDP job. Training stops only once their new pods are ready.

The stop is optional: it waits for the step to end, and is called off if that takes too long.
"""

from collections.abc import Collection
from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.moves import replacement_room
from backupsync.planner.lifecycle.moves.ddp import replacement as replacement_pods
from backupsync.planner.lifecycle.moves.new_pods import follow
from backupsync.planner.lifecycle.moves.straggler_remediation import assess_stragglers, is_enforcing
from backupsync.planner.lifecycle.moves.straggler_rule import why_default_only_observes
from backupsync.planner.lifecycle.roles.ddp import workers
from backupsync.planner.lifecycle.roles.ddp.pods import can_stay, has_room
from backupsync.planner.lifecycle.roles.ddp.supervisors import reports
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import with_crash_nodes
from backupsync.planner.lifecycle.state.descriptions import straggler_ranks
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.status import Replacement
from backupsync.planner.moves import NewPod, TakeOver, Withdraw
from backupsync.planner.stragglers.break_even_records import STANDS_OUT
from backupsync.planner.stragglers.remediation_history import useless_nodes
from backupsync.planner.stragglers.surges import UNTRIED_NODE, cause_of, follow_ups_in_progress, waiting_for
from backupsync.planner.stragglers.types import Remediation
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.formatting import name_workers

_ROOM_MAY_BE_TAKEN: Final = "another job could take its room, and training would then stand still"
_ROOM_ON_THIS_NODE: Final = "room for one more worker; free some, or add a node"


def replace_straggler(draft: PlanBuilder) -> None:
    """Run straggler detection for a DDP job, and begin, continue or cancel a slow worker's replacement."""
    blocked = why_default_only_observes(draft) or _why_not_now(draft)
    remedy = assess_stragglers(draft, restarts_all=True, why_no_action=blocked)
    if remedy is not None:
        _begin(draft, remedy)
    replacement = _current(draft)
    if replacement is None or draft.status.group.exited_at is not None:  # the restart may adopt its pods
        return
    if blocked:
        cancel_replacement(draft, f"all workers would have to restart, and {blocked}")
    elif not is_enforcing(draft):
        cancel_replacement(draft, "the job no longer replaces stragglers")
    else:
        _advance(draft, replacement_pods.store(draft, replacement))


def _current(draft: PlanBuilder) -> Replacement | None:
    replacement = draft.status.group.replacement
    return replacement if replacement is not None and replacement.purpose == "Straggler" else None


def _why_not_now(draft: PlanBuilder) -> str:
    group = draft.status.group
    if group.succeeded or group.exited_at is not None:
        return "some workers have already exited"
    if why := workers.why_no_restart(draft, counts=workers.replacement_counts(draft)):
        return why
    # In a queue, each of them costs a restart, and the job gains nothing before the last one has moved.
    each_counts = draft.observed.has_queue_quota and workers.replacement_counts(draft)
    slow_workers = len(straggler_ranks(draft.status))
    if each_counts and slow_workers > 1 and slow_workers >= workers.restarts_left(draft):
        return f"moving {slow_workers} workers one at a time would use up spec.runPolicy.backoffLimit"
    if reasons.PROGRAM_EDITED in draft.status.remarked:
        return "they could not start again, because a file that the script reads was edited"
    is_moving = group.replacement is not None
    return "a worker has to leave its node first" if is_moving and _current(draft) is None else ""


def _begin(draft: PlanBuilder, remedy: Remediation) -> None:
    cause = f"stragglers.mode is Enforce, so the job will {remedy.reason}"
    if remedy.facts:
        cause = f"{remedy.facts}, so mode Enforce replaces it"
    ranks = tuple(sorted({remedy.rank, *remedy.others}))
    pods = draft.replicas_of(member for member in draft.status.members if member.rank in ranks)
    nodes = () if draft.observed.single_node else tuple(sorted({pod.node for pod in pods if pod.node}))
    avoid = with_crash_nodes(remedy.avoid, draft.status)
    replacement = Replacement(
        purpose="Straggler", cause=cause, ranks=ranks, nodes=nodes, avoid=avoid, since=draft.now
    )
    workers.update_group(draft, replacement=_with_pods(draft, replacement))
    draft.emit_event("Normal", reasons.STRAGGLER_SURGED, _describe_request(remedy, ranks))
    draft.update(stragglers=waiting_for(draft.status.stragglers, ""))


def _describe_request(remedy: Remediation, ranks: tuple[int, ...]) -> str:
    """Say that a replacement is requested, without promising it: the new pod may get no node or quota."""
    request = remedy.reason
    if remedy.facts:
        request = f"{remedy.facts}, so a replacement is requested for {name_workers(ranks)}"
    return f"{request}; training continues, and the ranks restart only if the replacement becomes ready"


def _with_pods(draft: PlanBuilder, replacement: Replacement) -> Replacement:
    """Add the new pods, those of the slowest workers first, because there may not be room for all."""
    slowdowns = _slowdowns(draft)
    pods = replacement_pods.with_pods(draft, replacement).pods
    slowest_first = sorted(pods, key=lambda pod: -slowdowns.get(pod.rank, 1.0))
    return structs.replace(replacement, pods=tuple(slowest_first))


def cancel_replacement(
    draft: PlanBuilder, why: str, *, has_failed: bool = False, waits_for: str = ""
) -> None:
    """Cancel a straggler's replacement, if any. `waits_for` says what the next try needs.

    Under the rule BreakEven, the try counts against `stragglers.budget` only if a new pod `has_failed`.
    """
    if (replacement := _current(draft)) is None:
        return
    if not has_failed:
        replacement_room.retry_later(draft, replacement.ranks, waits_for)
    workers.update_group(draft, replacement=None)
    draft.update(stragglers=structs.replace(draft.status.stragglers, under_way=None))
    message = (
        f"the replacement of {name_workers(replacement.ranks)} is cancelled, and training continues "
        f"with the slow worker, because {why}"
    )
    if waits_for:
        message += f"; the next try needs {waits_for}"
    draft.emit_event("Warning", reasons.SURGE_CANCELLED, message)


def _advance(draft: PlanBuilder, replacement: Replacement) -> None:
    obstacle = ""
    if replacement.stage == "Starting":
        if node := _useless_node(draft, replacement):
            obstacle = f"its new pod was scheduled on {node}, which has already been slow"
        replacement = _without_hopeless_ranks(draft, replacement)
    replacement = replacement_pods.store(draft, replacement)
    move = replacement_pods.as_move(draft, replacement, cause_of(draft.status.straggler_rule.rule))
    decision = follow(draft, move._replace(obstacle=obstacle))
    if isinstance(decision, Withdraw):
        waits_for = _describe_wait(draft, decision.pod)
        why = decision.why
        if decision.pod is not None and decision.pod.quota is not None:
            why = "a ResourceQuota refuses its new pod"
        cancel_replacement(draft, why, has_failed=decision.uses_budget, waits_for=waits_for)
    elif isinstance(decision, TakeOver):
        stopping = structs.replace(replacement, stage="Stopping", since=draft.now)
        workers.update_group(draft, replacement=stopping, stop_requests=draft.status.group.stop_requests + 1)
    elif replacement.stage == "Stopping":
        _await_step(draft)
    else:
        draft.note("training continues until the new pod of each slow worker is ready")


def _describe_wait(draft: PlanBuilder, withdrawn: NewPod | None) -> str:
    """Return what the next try needs. `withdrawn` is None if a new pod was scheduled on a slow node."""
    if withdrawn is None:
        return UNTRIED_NODE
    if not withdrawn.stage.has_no_node:
        return ""
    if withdrawn.quota is not None:
        obstacle = _ROOM_MAY_BE_TAKEN if withdrawn.quota.fits_after_deletion else replacement_room.OVER_QUOTA
        return replacement_room.describe_quota_wait(withdrawn.quota, obstacle)
    return _ROOM_ON_THIS_NODE if draft.observed.single_node else replacement_room.ROOM_ON_ANOTHER_NODE


def _useless_node(draft: PlanBuilder, replacement: Replacement) -> str:
    useless = useless_nodes(draft.status.stragglers, _current_nodes(draft), draft.now)
    return next((pod.node for pod in draft.replicas_of(replacement.pods) if pod.node in useless), "")


def _current_nodes(draft: PlanBuilder) -> dict[int, str]:
    return {pod.id.rank: pod.node for pod in draft.replicas_of(draft.status.members)}


def _without_hopeless_ranks(draft: PlanBuilder, replacement: Replacement) -> Replacement:
    """Drop the ranks whose new pods have found no node in time, if moving the others still helps."""
    if draft.now < replacement.since + draft.spec.stragglers.surge.pending_seconds:
        return replacement
    nodes = {rank: node for rank, node in _current_nodes(draft).items() if node in replacement.nodes}
    staying = {pod.rank for pod in replacement.pods if not has_room(draft, pod)}
    kept_nodes = {nodes.get(rank) for rank in staying}
    # A restart gains nothing while another worker stays on the same slow node.
    staying |= {rank for rank, node in nodes.items() if node in kept_nodes}
    if staying.issuperset(pod.rank for pod in replacement.pods) or _stays_as_slow(draft, staying):
        return replacement
    ranks = tuple(rank for rank in replacement.ranks if rank not in staying)
    pods = tuple(pod for pod in replacement.pods if pod.rank not in staying)
    return structs.replace(replacement, ranks=ranks, pods=pods)


def _stays_as_slow(draft: PlanBuilder, staying: Collection[int]) -> bool:
    """Whether the ranks in `staying`, apart from the slowest b, would leave the job almost as slow."""
    slowdowns = _slowdowns(draft)
    remaining = sorted((slowdowns[rank] for rank in staying if rank in slowdowns), reverse=True)
    awaited = remaining[draft.spec.aggregation.backup_workers :]
    return bool(awaited) and max(slowdowns.values()) < STANDS_OUT * awaited[0]


def _slowdowns(draft: PlanBuilder) -> dict[int, float]:
    return {f.rank: f.slowdown for f in follow_ups_in_progress(draft.status.stragglers)}


def _await_step(draft: PlanBuilder) -> None:
    leader = reports(draft).get(draft.status.members[0].id)
    if leader is not None and leader.called_off >= draft.status.group.stop_requests:
        cancel_replacement(draft, "no step has ended in time, as during a long evaluation")
    else:
        draft.note("the ranks stop for the replacement once their step has ended")


def restart_after_step(draft: PlanBuilder) -> None:
    """Restart workers that have begun to stop for a replacement, before that looks like a failure."""
    replacement = _current(draft)
    members = draft.status.members
    if replacement is None or replacement.stage != "Stopping":
        return
    reported = reports(draft)
    own_reports = (reported[member.id] for member in members if member.id in reported)
    has_begun = any(report.phase == "Stopping" or report.exit_code == Exit.RESTART for report in own_reports)
    if has_begun and all(can_stay(draft, member) for member in members):
        workers.restart_workers(draft, replacement.cause, counts=workers.replacement_counts(draft))
