"""Moves workers and the aggregator off nodes that are about to be removed, such as spot or cordoned nodes.

A worker of a job with a parameter server keeps training until its surge replica has delivered a gradient.
The aggregator and a DDP job's workers cannot run beside their successors, and each of their notices is
reported once.
"""

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.moves import new_pods
from backupsync.planner.lifecycle.moves.aggregator_move import move_aggregator, why_aggregator_stays
from backupsync.planner.lifecycle.moves.ddp.leaving_nodes import move_workers, why_workers_stay
from backupsync.planner.lifecycle.moves.slow_aggregator import handle_slow_aggregator
from backupsync.planner.lifecycle.roles.aggregator import durable
from backupsync.planner.lifecycle.roles.ddp.workers import saves_on_sigterm
from backupsync.planner.lifecycle.roles.membership import nodes_to_avoid, with_candidate
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.status import MemberIntent, Migration
from backupsync.planner.moves import Cause, Move, NewPod, Stage, Withdraw
from backupsync.runtime.formatting import format_ranks, name_workers


def evacuate_aggregator(draft: PlanBuilder) -> None:
    """Move the aggregator off a node that is slow or about to be removed, or report why it stays."""
    slowness = handle_slow_aggregator(draft)
    replica = new_pods.on_terminating_node(draft, draft.aggregator_id)
    if replica is not None and draft.status.noticed_epoch != replica.id.attempt:
        if why := why_aggregator_stays(draft):
            _report_staying(draft, replica, why)
        else:
            message = f"{name_of(replica.id)} moves once a placeholder pod runs on another node"
            draft.emit_event("Normal", reasons.NODE_LEAVING, f"{new_pods.notice_text(replica)}, so {message}")
    draft.update(noticed_epoch=0 if replica is None else replica.id.attempt)
    move_aggregator(draft, slowness if replica is None else new_pods.notice_text(replica))


def _report_staying(draft: PlanBuilder, aggregator: Replica, why: str) -> None:
    name = name_of(aggregator.id)
    message = f"{new_pods.notice_text(aggregator)}, and {name} runs there until it is evicted, because {why}"
    if not draft.kind.needs_aggregator:
        draft.emit_event("Normal", reasons.NODE_LEAVING, f"{message}; replacing it costs no step")
    elif durable(draft):
        message += "; a new aggregator then resumes from its checkpoint"
        draft.emit_event("Normal", reasons.NODE_LEAVING, message)
    else:
        lost = f"its checkpoints will be lost; run `{draft.get_model_command}` to save the model"
        draft.emit_event("Warning", reasons.NODE_LEAVING, f"{message}; {lost}")


def evacuate_ddp_workers(draft: PlanBuilder) -> None:
    """Report the DDP workers whose nodes are about to be removed, and move them if that is safe."""
    request = _workers_to_move(draft)
    if request is not None:
        _report_worker_notices(draft, request)
    move_workers(draft, request)
    # The move may have replaced the workers.
    remaining = _workers_to_move(draft)
    nodes = () if remaining is None else sorted({replica.node for replica in remaining.replicas})
    draft.update(noticed_nodes=tuple(nodes))


def _workers_to_move(draft: PlanBuilder) -> new_pods.MoveRequest | None:
    noticed = (new_pods.on_terminating_node(draft, member.id) for member in draft.status.members)
    replicas = tuple(replica for replica in noticed if replica is not None)
    if not replicas:
        return None
    return new_pods.MoveRequest(replicas, " and ".join(dict.fromkeys(map(new_pods.notice_text, replicas))))


def _report_worker_notices(draft: PlanBuilder, request: new_pods.MoveRequest) -> None:
    unreported: dict[str, list[int]] = {}
    for replica in request.replicas:
        if replica.node not in draft.status.noticed_nodes:
            unreported.setdefault(new_pods.notice_text(replica), []).append(replica.id.rank)
    why = why_workers_stay(draft, request)
    for notice, ranks in unreported.items():
        who = name_workers(ranks)
        if why:
            message = f"{notice}, and the job leaves {who} there, because {why}; {_describe_eviction(draft)}"
        else:
            message = f"{notice}, so all workers save and restart once another node has room for {who}"
        draft.emit_event("Normal" if durable(draft) else "Warning", reasons.NODE_LEAVING, message)


def _describe_eviction(draft: PlanBuilder) -> str:
    if not durable(draft):
        return "the job fails when it loses a worker, as it cannot resume from a checkpoint"
    if saves_on_sigterm(draft.spec, draft.status):
        return "the script saves when a worker is evicted"
    return "when the job loses a worker, it repeats the steps since the script's latest checkpoint"


def drain_nodes(draft: PlanBuilder) -> None:
    """Start and follow the replacements of workers whose nodes are about to be removed."""
    if not draft.status.moves and not any(replica.notice for replica in draft.observed.replicas):
        return
    blocked = new_pods.describe_blocked_pod(draft)
    advanced = [_advance_migration(draft, move, blocked) for move in draft.status.moves]
    draft.update(moves=tuple(move for move in advanced if move is not None))
    if not blocked:
        _start_migrations(draft)


def _advance_migration(draft: PlanBuilder, move: Migration, blocked: str) -> Migration | None:
    """Return a migration's new state, or None once it is over. A `blocked` pod cancels the replacement."""
    of_rank = {m.attempt: m for m in draft.status.members if m.rank == move.rank}
    if move.attempt not in of_rank:
        return None
    leaving = new_pods.on_terminating_node(draft, of_rank[move.attempt].id) is not None
    if (candidate := of_rank.get(move.successor)) is not None:
        if move.running_since is None and (candidate.joined or draft.is_running(candidate.id)):
            move = structs.replace(move, running_since=draft.now)
        decision = new_pods.follow(draft, _move_of(draft, move, candidate, blocked, leaving=leaving))
        if not isinstance(decision, Withdraw):
            return move
        draft.replace_member(candidate)
        message = (
            f"the replacement {name_of(candidate.id)} is cancelled because {decision.why}; the old "
            f"worker (attempt {move.attempt}) is kept"
        )
        draft.emit_event("Warning" if leaving else "Normal", reasons.MOVE_CANCELLED, message)
    if not leaving:
        return None
    return structs.replace(move, successor=0, at=draft.now, running_since=None) if move.successor else move


def _move_of(
    draft: PlanBuilder, move: Migration, candidate: MemberIntent, blocked: str, *, leaving: bool
) -> Move:
    pod = new_pods.observe_pod(draft, candidate.id, "it")
    if candidate.joined or pod.stage is Stage.LOADING:
        pod = NewPod("it", Stage.LOADING, "has delivered no gradient", move.running_since)
    runs = pod.stage is Stage.LOADING
    return Move(
        Cause.NOTICE,
        [pod],
        move.at,
        # A running one may have taken over unnoticed, and cancelling it would leave the rank empty.
        obstacle="" if leaving or runs else "the old worker's node is no longer being removed",
        yields_to=blocked,
        is_paused=runs and draft.kind.cannot_train(draft),
    )


def _start_migrations(draft: PlanBuilder) -> None:
    moves = {move.rank: move for move in draft.status.moves}
    surging = {m.rank for m in draft.status.members if m.candidate}
    started: dict[str, list[int]] = {}
    for member in draft.status.members:
        rank = member.rank
        replica = new_pods.on_terminating_node(draft, member.id)
        if replica is None or rank in surging:
            continue
        earlier = moves.get(rank)
        if (
            earlier and new_pods.back_off(draft, Cause.NOTICE, earlier.tries, earlier.at)
        ) or new_pods.exceeds_quota(draft):
            continue
        draft.status = with_candidate(draft.status, rank, nodes_to_avoid(draft, member))
        successor = draft.history(rank).attempts
        tries = 1 if earlier is None else earlier.tries + 1
        moves[rank] = Migration(
            rank=rank, attempt=member.attempt, successor=successor, at=draft.now, tries=tries
        )
        started.setdefault(new_pods.notice_text(replica), []).append(rank)
    draft.update(moves=tuple(moves[rank] for rank in sorted(moves)))
    for notice, ranks in started.items():
        if len(ranks) > 1:
            who = f"replacements for workers {format_ranks(ranks)}"
        else:
            who = f"a replacement for worker {ranks[0]}"
        draft.emit_event("Normal", reasons.NODE_LEAVING, f"{notice}, so the job starts {who} on another node")
        draft.requeue_at(draft.now + draft.spec.stragglers.surge.pending_seconds)
