"""The set of shards that should exist: allocating attempts, and starting and stopping their replicas.

As for workers, an attempt is recorded in the status before its replica starts, and is never reused.
"""

from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.membership import aggregator_comes_first, start, wait_for_backoff
from backupsync.planner.lifecycle.roles.sharding import shard_nodes
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.status import ShardIntent
from backupsync.planner.stragglers.remediation_history import suspect_nodes


def candidate_for(draft: PlanBuilder, shard: ShardIntent) -> ShardIntent | None:
    """Return the replacement that is to take over from this parameter server shard, or None."""
    return next((s for s in draft.status.shards if s.index == shard.index and s.candidate), None)


def allocate_shard(draft: PlanBuilder, index: int, *, suspect: str = "") -> ShardIntent:
    """Return the next attempt of a shard, which avoids `suspect`. The caller adds it to the status."""
    attempt = draft.next_attempt(index, "shard")
    draft.update_history(index, "shard", attempts=attempt)
    avoid = suspect_nodes(draft.status.stragglers, draft.observed.suspect_nodes, draft.now, first=suspect)
    # A first attempt avoids suspected nodes like any other first pod, without a record in the status.
    replaces_pod = draft.observed.uses_pods and attempt > 1
    return ShardIntent(index=index, attempt=attempt, avoid=avoid if replaces_pod else ())


def replace_shard(draft: PlanBuilder, shard: ShardIntent, *, suspect: str = "") -> ShardIntent:
    """Replace a shard in the status, by its candidate if that can start, and return the successor."""
    candidate = candidate_for(draft, shard)
    draft.remove_shard(shard)
    if candidate is not None and _may_never_start(draft, candidate):
        draft.remove_shard(candidate)
        candidate = None
    successor = candidate or allocate_shard(draft, shard.index, suspect=suspect)
    successor = structs.replace(successor, candidate=False)
    was_slow = (shard.index, shard.moved_at) in draft.status.slow_shard_moves
    if not (was_slow or successor.requires_target):  # a drained node is as good as any once it is back
        successor = structs.replace(successor, leaves="")
    draft.set_shard(successor)
    return successor


def _may_never_start(draft: PlanBuilder, candidate: ShardIntent) -> bool:
    replica = draft.replicas.get(candidate.id)
    return candidate.requires_target and not candidate.joined and (replica is None or not replica.node)


def assign_shards(draft: PlanBuilder) -> None:
    """List one shard for each index, unless an aggregator runs, which keeps its number of shards."""
    if draft.aggregator_id in draft.replicas:
        return
    count = draft.spec.aggregation.shard_replicas
    if len(draft.current_shards) != count:
        draft.update(shards=tuple(allocate_shard(draft, index) for index in range(count)))
    for shard in draft.current_shards:
        if (candidate := candidate_for(draft, shard)) is None:
            continue
        if draft.is_running(candidate.id):  # neither holds state, so there is nothing to copy
            replace_shard(draft, shard)
        else:
            draft.remove_shard(candidate)


def start_shards(draft: PlanBuilder) -> None:
    """Start the missing shards, unless they wait for their backoff, the aggregator or the workers' nodes."""
    if aggregator_comes_first(draft):
        return
    if why := shard_nodes.describe_shard_wait(draft):
        draft.note(why)
        return
    for shard in draft.status.shards:
        if shard.id in draft.replicas:
            continue
        if shard.candidate or not wait_for_backoff(draft, shard.id):
            _choose_node(draft, shard)
            start(draft, shard)


def _choose_node(draft: PlanBuilder, shard: ShardIntent) -> None:
    if draft.observed.shards_follow_workers and shard.target not in shard_nodes.workers_per_node(draft):
        target = shard.target if shard.requires_target else shard_nodes.node_for(draft, shard)
        draft.set_shard(structs.replace(shard, follows_workers=True, target=target))


def stop_unwanted_shards(draft: PlanBuilder) -> None:
    """Kill the shards that the status no longer lists. They have nothing to save, and may ignore SIGTERM."""
    wanted = {shard.id for shard in draft.status.shards}
    for replica in draft.running_replicas("shard"):
        if replica.id not in wanted:
            draft.stop(replica, "a newer replica of this shard has replaced it", grace_seconds=0.0)
