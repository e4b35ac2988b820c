"""Moves the workers of a DDP job off their nodes, by restarting all ranks once there is room elsewhere."""

from collections.abc import Mapping

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.moves import new_pods
from backupsync.planner.lifecycle.moves.ddp import replacement as replacement_pods
from backupsync.planner.lifecycle.moves.ddp import stragglers
from backupsync.planner.lifecycle.roles.ddp import workers
from backupsync.planner.lifecycle.roles.ddp.pods import assign_pods
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import with_crash_nodes
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.status import Replacement
from backupsync.planner.moves import Cause, Move, NewPod, Stage, TakeOver, Wait, Withdraw


def why_workers_stay(draft: PlanBuilder, request: new_pods.MoveRequest) -> str:
    """Return why the DDP workers in `request` cannot move to other nodes, or an empty string if they can."""
    if why := workers.why_stop_loses(draft.spec, draft.status) or draft.observed.checkpoint_loss_cause:
        return why
    if draft.observed.has_queue_quota and len(request.replicas) > new_pods.BEYOND_QUOTA:
        return (
            f"the move needs {len(request.replicas)} more pods, and a queued job may run only "
            f"{new_pods.BEYOND_QUOTA} beyond its quota"
        )
    return ""


def move_workers(draft: PlanBuilder, request: new_pods.MoveRequest | None) -> None:
    """Begin or continue a safe move. Call this in every reconcile, with None if no worker has to leave."""
    if request is not None and why_workers_stay(draft, request):
        request = None
    if request is not None:
        stragglers.cancel_replacement(draft, request.cause)
    current = draft.status.group.replacement
    if current is not None and current.purpose != "Notice":
        return
    if request is None:
        if current is not None and current.stage != "Backoff":
            new_pods.report_cancellation(draft, "worker", "it is no longer needed", needed=False)
        workers.update_group(draft, replacement=None)
        return
    if current is None or current.stage == "Backoff":
        is_due = current is None or not new_pods.back_off(draft, Cause.NOTICE, current.tries, current.since)
        if not is_due or not replacement_pods.can_stop_together(draft):
            return
        tries = 1 if current is None else current.tries + 1
        current = Replacement(purpose="Notice", cause="", ranks=(), since=draft.now, tries=tries)
    current = structs.replace(
        current,
        cause=request.cause,
        ranks=tuple(replica.id.rank for replica in request.replicas),
        nodes=tuple(sorted({replica.node for replica in request.replicas})),
        avoid=with_crash_nodes((), draft.status),
    )
    _await_room(draft, replacement_pods.store(draft, replacement_pods.with_pods(draft, current)))


def _await_room(draft: PlanBuilder, move: Replacement) -> None:
    decision = new_pods.follow(draft, replacement_pods.as_move(draft, move, Cause.NOTICE))
    if isinstance(decision, TakeOver):
        workers.restart_workers(draft, move.cause, counts=False, leaving=move.ranks)
    elif isinstance(decision, Withdraw):
        new_pods.report_cancellation(draft, "worker", decision.why, needed=True)
        workers.update_group(
            draft, replacement=structs.replace(move, pods=(), stage="Backoff", since=draft.now)
        )
        new_pods.back_off(draft, Cause.NOTICE, move.tries, draft.now)
    else:
        draft.note("the workers move once their new pods have nodes and training can stop safely")


def move_during_restart(draft: PlanBuilder, failing: Mapping[int, str], *, must_leave: bool) -> None:
    """Use a restart in place to move the `failing` ranks, and those whose nodes are about to be removed.

    With `must_leave`, staying would fail the job, so the failing workers may give up their pods before new
    ones have a node.
    """
    has_other_nodes = draft.observed.uses_pods and not draft.observed.single_node
    is_last_resort = must_leave and not workers.restarts_left(draft)
    if not draft.status.group.awaits_start or not (has_other_nodes or is_last_resort):
        return
    pods = {pod.id.rank: pod for pod in draft.replicas_of(draft.status.members)}
    causes = {rank: cause for rank, cause in failing.items() if rank in pods}
    causes |= {rank: new_pods.notice_text(pod) for rank, pod in pods.items() if pod.notice}
    if ranks := tuple(causes)[: new_pods.BEYOND_QUOTA if draft.observed.has_queue_quota else None]:
        move = Replacement(
            purpose="Restart",
            cause=" and ".join(dict.fromkeys(causes[rank] for rank in ranks)),
            ranks=ranks,
            must_leave=tuple(failing) if must_leave else (),
            nodes=tuple(sorted({pods[rank].node for rank in ranks})) if has_other_nodes else (),
            avoid=with_crash_nodes((), draft.status),
            since=draft.now,
        )
        replacement_pods.store(draft, replacement_pods.with_pods(draft, move))


def settle_move_during_restart(draft: PlanBuilder) -> None:
    """Use the new pods that have found a node during a restart, and withdraw the others."""
    move = draft.status.group.replacement
    if move is None or move.purpose != "Restart":
        return
    move = replacement_pods.store(draft, move)
    pods = dict(zip(move.ranks, replacement_pods.observe_pods(draft, move), strict=True))
    decisions = [new_pods.follow(draft, Move(Cause.RESTART, [pod], move.since)) for pod in pods.values()]
    if any(isinstance(decision, Wait) for decision in decisions):
        return
    refused = next((pod for pod in pods.values() if pod.stage is Stage.REFUSED), None)
    leaving = []
    for rank, pod in pods.items():
        # The backend requests no pod after one that was refused.
        blocked = refused if refused is not None and pod.stage is Stage.REQUESTED else pod
        obstacle = _describe_obstacle(blocked)
        if pod.stage is Stage.READY:
            leaving.append(rank)
            what = "pod" if draft.observed.uses_pods else "process"
            where = " on another node" if move.nodes else ""
            message = f"worker {rank} gets a new {what}{where}, because {move.cause}"
            draft.emit_event("Normal", reasons.PODS_REPLACED, message)
        elif rank in move.must_leave and _would_fit_after_deletion(draft, blocked):
            leaving.append(rank)
            message = (
                f"worker {rank}'s pod is deleted before it gets a new one, because the job's restarts are "
                f"running out, and {obstacle}; {move.cause}"
            )
            draft.emit_event("Warning", reasons.PODS_REPLACED, message)
        else:
            message = f"worker {rank} keeps its pod, because {obstacle}, although {move.cause}"
            draft.emit_event("Normal", reasons.MOVE_CANCELLED, message)
    assign_pods(draft, draft.history(0).attempts, leaving=leaving)
    if draft.status.group.failed_first in leaving:
        workers.update_group(draft, failed_first=None)


def _would_fit_after_deletion(draft: PlanBuilder, pod: NewPod) -> bool:
    if pod.stage is Stage.REFUSED:
        return pod.quota is not None and pod.quota.fits_after_deletion
    # The new pod would only get the old one's node again, which is worth trying only in the last restart.
    return pod.stage is Stage.UNSCHEDULED and not workers.restarts_left(draft)


def _describe_obstacle(pod: NewPod) -> str:
    match pod.stage:
        case Stage.REFUSED if pod.quota is not None:
            return f"there is no quota for one more worker ({pod.quota.summary})"
        case Stage.REFUSED:
            return f"its new pod was rejected ({pod.detail})"
        case Stage.BROKEN:
            return f"its new pod {pod.detail}"
        case Stage.UNSCHEDULED:
            return "no other node has room"
        case _:
            return "its new pod was not scheduled in time"
