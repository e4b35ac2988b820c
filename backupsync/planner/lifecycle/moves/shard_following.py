"""Moves a mirrored shard to a worker's new node, so that an autoscaler can remove the old one.

The job does not need such a move. So it yields to everything else, its pod runs on the chosen node or not at
all, and a node is tried only once.
"""

from collections import Counter

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.moves.new_pods import (
    describe_blocked_pod,
    exceeds_quota,
    follow,
    observe_pod,
)
from backupsync.planner.lifecycle.moves.straggler_remediation import is_paused
from backupsync.planner.lifecycle.roles.sharding.shard_nodes import (
    best_nodes,
    keeps_mirrors_apart,
    other_shards_per_node,
    workers_per_node,
)
from backupsync.planner.lifecycle.roles.sharding.shards import allocate_shard, candidate_for
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types import ShardIntent
from backupsync.planner.moves import ROOM_SECONDS, Cause, Move, Withdraw


def follow_workers(draft: PlanBuilder) -> None:
    """Start to move one shard to a worker's node, if that frees a node or spreads the shards more evenly."""
    if not (draft.observed.shards_follow_workers and draft.spec.has_mirrors):
        return
    _forget_unreachable_nodes(draft)
    if not _is_settled(draft):
        return
    _forget_vacated_nodes(draft)
    workers = workers_per_node(draft)
    nodes = {shard: draft.replicas[shard.id].node for shard in draft.current_shards}
    shards = Counter(nodes.values())
    fewest = min((shards[node] for node in workers), default=0)
    without_worker = [shard for shard, node in nodes.items() if node not in workers]
    crowded = [shard for shard, node in nodes.items() if node in workers and shards[node] > fewest + 1]
    for shard in (*without_worker, *reversed(crowded)):  # backup workers, which come late, have high ranks
        if shard.follows_workers and (node := _better_node(draft, shard)):
            _start_move(draft, shard, node)
            return


def cancel_if_stuck(draft: PlanBuilder, shard: ShardIntent, *, leaving: bool) -> None:
    """Cancel a move whose pod does not start. `leaving` means that the shard can no longer wait for it."""
    candidate = candidate_for(draft, shard)
    if candidate is None or not candidate.requires_target:
        return
    if candidate.joined or draft.is_running(candidate.id):  # it may hold state already
        return
    pod = observe_pod(draft, candidate.id, "its new pod")
    obstacle = ""
    if pod.stage.has_no_node and leaving:
        obstacle = "it has to leave its own node and cannot wait for that one"
    elif pod.stage.has_no_node and candidate.target not in workers_per_node(draft):
        obstacle = "the worker has left that node"
    elif draft.aggregator is None:  # only the aggregator knows whether it has taken over
        return
    blocked = "" if leaving else describe_blocked_pod(draft)
    decision = follow(draft, Move(Cause.FOLLOWS_WORKER, [pod], shard.moved_at or 0.0, obstacle, blocked))
    if isinstance(decision, Withdraw):
        draft.remove_shard(candidate)
        draft.set_shard(structs.replace(shard, moved_at=None))  # a necessary move needs no backoff
        message = f"{name_of(shard.id)} does not move to node {candidate.target}, because {decision.why}"
        draft.emit_event("Normal", reasons.SHARD_MOVE_CANCELLED, message)


def _is_settled(draft: PlanBuilder) -> bool:
    """Whether the job trains with two copies of every part, and no pod is being replaced or refused."""
    agg = draft.aggregator
    status = draft.status
    if agg is None or agg.phase != "Training" or not draft.fails_over or draft.kind.cannot_train(draft):
        return False
    if is_paused(draft) or exceeds_quota(draft) or draft.observed.rejections or status.relocation:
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
    workers = workers_per_node(draft)
    for shard in draft.current_shards:
        tried = tuple(node for node in shard.tried if node in workers)
        leaves = shard.leaves if shard.leaves in workers else ""
        if (tried, leaves) != (shard.tried, shard.leaves):
            draft.set_shard(structs.replace(shard, tried=tried, leaves=leaves))


def _better_node(draft: PlanBuilder, shard: ShardIntent) -> str:
    """Return a node to move to, if the shard's own has no worker or the shards would be more even."""
    current = draft.replicas[shard.id].node
    workers = workers_per_node(draft)
    shards = other_shards_per_node(draft, shard)
    live_nodes = _nodes_of_live_workers(draft)
    # A job that trains with fewer than N may do so for hours, so its shards use the nodes that it has.
    expects_workers = len(live_nodes) < draft.spec.aggregation.total and not draft.is_redistributing
    tried = {node for other in draft.status.shards for node in other.tried}
    for node in best_nodes(draft, shard):
        if node in tried or node not in live_nodes or not keeps_mirrors_apart(draft, shard, node):
            continue
        if expects_workers and shards[node] >= workers[node]:
            continue  # it would have to move again once the missing worker has a node
        if current not in workers or shards[node] < shards[current]:
            return node
    return ""


def _nodes_of_live_workers(draft: PlanBuilder) -> list[str]:
    """Return the node of each worker that has joined, so that no shard follows one that cannot start."""
    return [pod.node for pod in draft.running_replicas("worker") if draft.state_of(pod.id) == "Live"]


def _start_move(draft: PlanBuilder, shard: ShardIntent, node: str) -> None:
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
    cause = "has more shards" if current in workers_per_node(draft) else "has no worker of this job"
    message = (
        f"{name_of(shard.id)} hands over to a replacement (attempt {candidate.attempt}) beside a worker on "
        f"node {node}, because its node {current} {cause}"
    )
    draft.emit_event("Normal", reasons.SHARD_MOVING, message)
    draft.requeue_at(draft.now + ROOM_SECONDS)
