"""Moves a shard that is being terminated, must leave its node, is slow, or follows a worker.

A move adds a candidate for the index, and the old shard keeps its copies until the candidate has its own.
Removing a candidate that has just taken over would lose that state, so a running one is never cancelled here.

A mirrored shard follows a worker so that an autoscaler can remove the old node. The job does not need that
move, so it yields to all else, its pod runs on the chosen node or not at all, and a node is tried only once.
"""

from collections import Counter
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.moves import new_pods
from backupsync.planner.lifecycle.moves.straggler_remediation import PAUSE_ANNOTATION, is_enforcing, is_paused
from backupsync.planner.lifecycle.roles.recovery.failures import node_of
from backupsync.planner.lifecycle.roles.sharding import shard_nodes
from backupsync.planner.lifecycle.roles.sharding.shard_failures import cancel_move
from backupsync.planner.lifecycle.roles.sharding.shards import allocate_shard, candidate_for
from backupsync.planner.lifecycle.state.descriptions import describe_lost_node, name_of, on_node
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.status import ShardIntent
from backupsync.planner.moves import (
    MAX_RETRY_SECONDS,
    POLICIES,
    ROOM_SECONDS,
    Cause,
    Move,
    Withdraw,
    budget_refusal,
)
from backupsync.runtime.formatting import format_duration
from backupsync.spec.stragglers import StragglerMode

_FOUND_NO_ROOM: Final = reasons.SHARD_MOVE_CANCELLED
"""In `ShardIntent.told`, this records that the shard's replacement has found no node or quota."""


class _Reason(NamedTuple):
    cause: Cause
    text: str


def move_shards(draft: PlanBuilder) -> None:
    """Report slow shards, start a new pod for each shard that has to move, and cancel needless moves."""
    _report_slow(draft)
    for shard in draft.current_shards:
        _cancel_if_stuck(draft, shard, leaving=_reason_to_move(draft, shard) is not None)
    for shard in draft.current_shards:
        reason = _reason_to_move(draft, shard)
        blocked = _describe_rival(draft, reason)
        candidate = candidate_for(draft, shard)
        if candidate is None:
            current = _reset_outdated_backoff(draft, shard, reason)
            if reason is not None and _check_move_limits(draft, current, reason, is_blocked=bool(blocked)):
                _start_move(draft, current, reason)
        elif candidate.requires_target:
            draft.note(f"{name_of(shard.id)} is moving to a worker on node {candidate.target}")
        elif draft.aggregator is None or draft.is_running(candidate.id) or candidate.joined:
            draft.note(
                f"{name_of(candidate.id)} takes over once it has received the old shard's weights and "
                "optimizer state"
            )
        else:
            move = Move(
                Cause.NOTICE if reason is None else reason.cause,
                [new_pods.observe_pod(draft, candidate.id, "it")],
                shard.moved_at or 0.0,
                obstacle="it is no longer needed" if reason is None else "",
                yields_to=blocked,
            )
            if isinstance(decision := new_pods.follow(draft, move), Withdraw):
                _withdraw(draft, shard, candidate, decision)


def _describe_rival(draft: PlanBuilder, reason: _Reason | None) -> str:
    """Say which pod needs room more urgently than a moving shard's new pod; empty if none does."""
    blocked = new_pods.blocked_replica(draft)
    is_unscheduled_worker = blocked is not None and blocked.role == "worker" and blocked in draft.replicas
    # That worker would gain nothing: the shard holds no GPU, and needs its new room anyway.
    if is_unscheduled_worker and reason is not None and reason.cause is Cause.NOTICE:
        return ""
    return new_pods.describe_blocked_pod(draft)


def _reset_outdated_backoff(draft: PlanBuilder, shard: ShardIntent, reason: _Reason | None) -> ShardIntent:
    """Reset the backoff between a shard's moves if it has long been at rest, or now has an urgent reason."""
    if reason is None:
        is_over = bool(shard.moves) and draft.now >= (shard.moved_at or 0.0) + MAX_RETRY_SECONDS
    else:
        is_over = reason.cause is not Cause.SLOW and _FOUND_NO_ROOM in shard.told
    if is_over:
        told = tuple(told for told in shard.told if told != _FOUND_NO_ROOM)
        shard = structs.replace(shard, moves=0, moved_at=None, told=told)
        draft.set_shard(shard)
    return shard


def _withdraw(draft: PlanBuilder, shard: ShardIntent, candidate: ShardIntent, decision: Withdraw) -> None:
    moves = draft.status.slow_shard_moves
    this_try = (shard.index, shard.moved_at)
    if this_try in moves and not decision.uses_budget:
        draft.update(slow_shard_moves=tuple(move for move in moves if move != this_try))
        if decision.pod is not None and shard.told and _FOUND_NO_ROOM not in shard.told:
            draft.set_shard(structs.replace(shard, told=(*shard.told, _FOUND_NO_ROOM)))
    cancel_move(draft, candidate, decision.why)


def _reason_to_move(draft: PlanBuilder, shard: ShardIntent) -> _Reason | None:
    replica = draft.replicas.get(shard.id)
    if replica is None or not draft.may_hold_state(shard.id):
        return None
    if replica.stopping or draft.shard_states.get(shard.id) == "Leaving":
        return _Reason(Cause.TERMINATING, "it is being terminated")
    if replica.node_lost:
        return _Reason(Cause.NOTICE, describe_lost_node(replica))
    if replica.notice:
        return _Reason(Cause.NOTICE, new_pods.notice_text(replica))
    return _Reason(Cause.SLOW, "it is slow") if is_enforcing(draft) and shard.told else None


def _check_move_limits(draft: PlanBuilder, shard: ShardIntent, reason: _Reason, *, is_blocked: bool) -> bool:
    """Return whether a shard may begin to move. `is_blocked` means that a needed pod finds no room."""
    can_wait = POLICIES[reason.cause].yields
    if can_wait and is_blocked:
        return False
    if shard.moved_at is not None and new_pods.back_off(draft, reason.cause, shard.moves, shard.moved_at):
        return False
    if can_wait and new_pods.exceeds_quota(draft):
        return False
    return reason.cause is not Cause.SLOW or _check_budget(draft, shard)


def _check_budget(draft: PlanBuilder, shard: ShardIntent) -> bool:
    settings = draft.spec.stragglers
    moves = draft.status.slow_shard_moves
    own_moves = [at for index, at in moves if index == shard.index]
    refusal = budget_refusal(settings, own_moves, len(moves), draft.now)
    if refusal is None:
        return not any(other.candidate for other in draft.status.shards)
    if refusal.field == "cooldown":
        draft.requeue_at(refusal.until)
        draft.note(
            f"{name_of(shard.id)} is slow, but was moved recently; it is moved again once "
            "spec.stragglers.cooldown has passed"
        )
    else:
        message = (
            f"{name_of(shard.id)} is slow but is not moved, because spec.stragglers.budget.{refusal.field} "
            f"allows only {refusal.used} moves within {format_duration(settings.budget.period_seconds)}; "
            "give the shards more CPU or a faster network"
        )
        _warn_once(draft, shard, reasons.SHARD_BUDGET_EXHAUSTED, message)
    return False


def _start_move(draft: PlanBuilder, shard: ShardIntent, reason: _Reason) -> None:
    # A pod that is merely deleted may return to its node, which may be the only one with room.
    node = "" if reason.cause is Cause.TERMINATING else draft.replicas[shard.id].node
    candidate = structs.replace(allocate_shard(draft, shard.index), candidate=True, leaves=node)
    draft.set_shard(candidate)
    draft.set_shard(structs.replace(shard, moves=shard.moves + 1, moved_at=draft.now))
    if reason.cause is Cause.SLOW:
        draft.update(slow_shard_moves=(*draft.status.slow_shard_moves, (shard.index, draft.now)))
    where = " on another node" if node else ""
    message = (
        f"{name_of(shard.id)} hands over to a replacement (attempt {candidate.attempt}){where}, because "
        f"{reason.text}"
    )
    draft.emit_event("Normal", reasons.SHARD_MOVING, message)
    draft.requeue_at(draft.now + draft.spec.stragglers.surge.pending_seconds)


def _report_slow(draft: PlanBuilder) -> None:
    oldest = draft.now - draft.spec.stragglers.budget.period_seconds
    recent_moves = tuple((index, at) for index, at in draft.status.slow_shard_moves if at > oldest)
    draft.update(slow_shard_moves=recent_moves)
    if draft.aggregator is None or not draft.status.shards:
        return
    delays = {(s.index, s.attempt): s.delay_seconds for s in draft.aggregator.shards if s.slow}
    servers = {part.index: part.primary for part in draft.aggregator.parts}
    slow = []
    for shard in draft.current_shards:
        if (shard.index, shard.attempt) not in delays:
            if shard.told:
                draft.set_shard(structs.replace(shard, told=()))
            continue
        delay = delays[shard.index, shard.attempt]
        who = name_of(shard.id) + on_node(node_of(draft, shard.id))
        server = servers.get(shard.index, shard.index)
        if server != shard.index:
            effect = f"{who} is slow, so shard {server} serves its part of the model"
            slow.append(effect)
        else:
            slow.append(f"every iteration waits for {who}")
            by = f" by {format_duration(delay)}" if delay else ""
            effect = f"{who} delays every iteration{by}, and backup workers cannot compensate for that"
        if _FOUND_NO_ROOM in shard.told:
            slow.append("its replacement waits for room on another node, or for quota")
        _warn_once(draft, shard, reasons.SHARD_SLOW, f"{effect}; {_remedy(draft)}")
    if slow:  # without the delay, whose changes would cause an API write on every reconcile
        draft.condition("SlowShards", "True", reasons.SHARD_SLOW, "; ".join(slow))
    else:
        draft.condition("SlowShards", "False", reasons.NONE_SLOW, "no shard delays iterations")


def _remedy(draft: PlanBuilder) -> str:
    if draft.spec.stragglers.mode is not StragglerMode.ENFORCE:
        return "set spec.stragglers.mode to Enforce to move the shard to another node"
    if is_paused(draft):
        return f"it is not moved while the annotation {PAUSE_ANNOTATION} is set"
    return (
        "it will be moved to another node, within the limits of spec.stragglers.cooldown and "
        "spec.stragglers.budget"
    )


def _warn_once(draft: PlanBuilder, shard: ShardIntent, reason: reasons.Reason, message: str) -> None:
    if reason not in shard.told:
        draft.set_shard(structs.replace(shard, told=(*shard.told, reason)))
        draft.emit_event("Warning", reason, message)


def follow_workers(draft: PlanBuilder) -> None:
    """Start to move one shard to a worker's node, if that frees a node or spreads the shards more evenly."""
    if not (draft.observed.shards_follow_workers and draft.spec.has_mirrors):
        return
    _forget_unreachable_nodes(draft)
    if not _is_settled(draft):
        return
    _forget_vacated_nodes(draft)
    workers = shard_nodes.workers_per_node(draft)
    nodes = {shard: draft.replicas[shard.id].node for shard in draft.current_shards}
    shards = Counter(nodes.values())
    fewest = min((shards[node] for node in workers), default=0)
    without_worker = [shard for shard, node in nodes.items() if node not in workers]
    crowded = [shard for shard, node in nodes.items() if node in workers and shards[node] > fewest + 1]
    for shard in (*without_worker, *reversed(crowded)):  # backup workers, which come late, have high ranks
        if shard.follows_workers and (node := _better_node(draft, shard)):
            _start_following(draft, shard, node)
            return


def _cancel_if_stuck(draft: PlanBuilder, shard: ShardIntent, *, leaving: bool) -> None:
    """Cancel a move whose pod does not start. `leaving` means that the shard can no longer wait for it."""
    candidate = candidate_for(draft, shard)
    if candidate is None or not candidate.requires_target:
        return
    if candidate.joined or draft.is_running(candidate.id):  # it may hold state already
        return
    pod = new_pods.observe_pod(draft, candidate.id, "its new pod")
    obstacle = ""
    if pod.stage.has_no_node and leaving:
        obstacle = "it has to leave its own node and cannot wait for that one"
    elif pod.stage.has_no_node and candidate.target not in shard_nodes.workers_per_node(draft):
        obstacle = "the worker has left that node"
    elif draft.aggregator is None:  # only the aggregator knows whether it has taken over
        return
    blocked = "" if leaving else new_pods.describe_blocked_pod(draft)
    decision = new_pods.follow(
        draft, Move(Cause.FOLLOWS_WORKER, [pod], shard.moved_at or 0.0, obstacle, blocked)
    )
    if isinstance(decision, Withdraw):
        draft.remove_shard(candidate)
        draft.set_shard(structs.replace(shard, moved_at=None))  # a necessary move needs no backoff
        message = f"{name_of(shard.id)} does not move to node {candidate.target}, because {decision.why}"
        draft.emit_event("Normal", reasons.SHARD_MOVE_CANCELLED, message)


def _is_settled(draft: PlanBuilder) -> bool:
    agg = draft.aggregator
    status = draft.status
    if agg is None or agg.phase != "Training" or not draft.fails_over or draft.kind.cannot_train(draft):
        return False
    if is_paused(draft) or new_pods.exceeds_quota(draft) or draft.observed.rejections or status.relocation:
        return False
    wanted = set(draft.intended(candidates=False))
    pods = (pod for pod in draft.observed.replicas if pod.phase != "Exited")
    if wanted != set(draft.intended()) or any(pod.stopping or pod.id not in wanted for pod in pods):
        return False
    all_live = all(draft.is_running(s.id) and draft.shard_states.get(s.id) == "Live" for s in status.shards)
    return all_live and all(part.primary == part.index and part.mirror is not None for part in agg.parts)


def _forget_unreachable_nodes(draft: PlanBuilder) -> None:
    """Let shards return to unreachable nodes, since they were lost only because the node went down."""
    unreachable = {pod.node for pod in draft.observed.replicas if not pod.node_ready}
    for shard in draft.status.shards:
        avoid = tuple(node for node in shard.avoid if node not in unreachable)
        if avoid != shard.avoid:
            draft.set_shard(structs.replace(shard, avoid=avoid))


def _forget_vacated_nodes(draft: PlanBuilder) -> None:
    """Forget tried or left nodes that have no worker, so that a shard may follow a worker that returns."""
    workers = shard_nodes.workers_per_node(draft)
    for shard in draft.current_shards:
        tried = tuple(node for node in shard.tried if node in workers)
        leaves = shard.leaves if shard.leaves in workers else ""
        if (tried, leaves) != (shard.tried, shard.leaves):
            draft.set_shard(structs.replace(shard, tried=tried, leaves=leaves))


def _better_node(draft: PlanBuilder, shard: ShardIntent) -> str:
    current = draft.replicas[shard.id].node
    workers = shard_nodes.workers_per_node(draft)
    shards = shard_nodes.other_shards_per_node(draft, shard)
    # No shard follows a worker that may be unable to start.
    live_nodes = [pod.node for pod in draft.running_replicas("worker") if draft.state_of(pod.id) == "Live"]
    # A job that trains with fewer than N may do so for hours, so its shards use the nodes that it has.
    expects_workers = len(live_nodes) < draft.spec.aggregation.total and not draft.is_redistributing
    tried = {node for other in draft.status.shards for node in other.tried}
    for node in shard_nodes.best_nodes(draft, shard):
        if node in tried or node not in live_nodes or not shard_nodes.keeps_mirrors_apart(draft, shard, node):
            continue
        if expects_workers and shards[node] >= workers[node]:
            continue  # it would have to move again once the missing worker has a node
        if current not in workers or shards[node] < shards[current]:
            return node
    return ""


def _start_following(draft: PlanBuilder, shard: ShardIntent, node: str) -> None:
    candidate = structs.replace(
        allocate_shard(draft, shard.index),
        candidate=True,
        follows_workers=True,
        target=node,
        requires_target=True,
        tried=shard.tried,
        leaves=shard.leaves,  # it must not return later to a node on which it was slow
    )
    draft.set_shard(candidate)
    # If the move succeeds, this record of the attempt goes with the old shard.
    draft.set_shard(structs.replace(shard, tried=(*shard.tried, node), moved_at=draft.now))
    current = draft.replicas[shard.id].node
    cause = (
        "has more shards" if current in shard_nodes.workers_per_node(draft) else "has no worker of this job"
    )
    message = (
        f"{name_of(shard.id)} hands over to a replacement (attempt {candidate.attempt}) beside a worker on "
        f"node {node}, because its node {current} {cause}"
    )
    draft.emit_event("Normal", reasons.SHARD_MOVING, message)
    draft.requeue_at(draft.now + ROOM_SECONDS)
