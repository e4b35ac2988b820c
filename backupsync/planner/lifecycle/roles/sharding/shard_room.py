"""Workers that training can do without give way to shards, which are created later and may find no room.

`membership.start_missing` starts them again once the shards have their room. Empty shards in turn give way to
an aggregator whose room they may have taken.
"""

from collections import Counter
from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.roles.membership import finds_nodes_full, give_way, shards_without_room
from backupsync.planner.lifecycle.roles.sharding.shard_nodes import workers_per_node
from backupsync.planner.lifecycle.roles.sharding.shards import replace_shard
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import MemberIntent

NO_ROOM_SECONDS: Final = 10.0
"""How long a pod must lack room before one more is stopped for it: the scheduler's longest backoff."""
HEAD_START_SECONDS: Final = 2 * NO_ROOM_SECONDS
"""How long shards that gave way wait, while their pods end and the scheduler retries the aggregator."""


def make_room_for_aggregator(draft: PlanBuilder) -> None:
    """Stop the shards on nodes without a worker, once for each new aggregator that finds the nodes full.

    They lose nothing, as no shard holds state while no aggregator runs. Pending shards are replaced too, as
    they would take the room.
    """
    aggregator = draft.replicas.get(draft.aggregator_id)
    if aggregator is None or aggregator.id.attempt == 1 or not finds_nodes_full(aggregator):
        return
    due = max(aggregator.created or 0.0, draft.status.aggregator.history.retry_at) + NO_ROOM_SECONDS
    has_tried = any(history.retry_at > due for history in draft.status.shard_histories)
    if has_tried or draft.wait_until(due):
        return
    workers = workers_per_node(draft)
    pods = {pod.id: pod for pod in draft.running_replicas("shard") if pod.node not in workers}
    if not any(pod.node and pod.node_ready for pod in pods.values()):
        return
    for shard in draft.current_shards:
        if shard.id in pods:
            successor = replace_shard(draft, shard, suspect=pods[shard.id].node)
            draft.update_history(shard.index, "shard", retry_at=draft.now + HEAD_START_SECONDS)
            message = (
                f"{name_of(shard.id)} is empty, and is stopped because the aggregator cannot be scheduled; "
                f"attempt {successor.attempt} starts in {HEAD_START_SECONDS:g} s"
            )
            draft.emit_event("Normal", reasons.SHARD_REPLACED, message)


def make_room_for_shards(draft: PlanBuilder) -> None:
    """Stop workers that training can do without, while a needed shard exceeds a quota or fits on no node."""
    shards = shards_without_room(draft)
    if not shards or _has_stopping_worker(draft):
        return
    pod = draft.replicas.get(shards[0])
    if pod is None:
        _free_quota(draft, shards[0])
    else:
        _free_node(draft, pod)


def is_making_room(draft: PlanBuilder) -> bool:
    """Whether a shard lacks a node or quota, and may get it once terminating worker pods are gone."""
    return bool(shards_without_room(draft)) and _has_stopping_worker(draft)


def _has_stopping_worker(draft: PlanBuilder) -> bool:
    wanted = {member.id for member in draft.status.members}
    pods = (pod for pod in draft.running_replicas("worker") if not pod.node_lost)
    return any(pod.stopping or pod.id not in wanted for pod in pods)


def _free_quota(draft: PlanBuilder, shard: ReplicaId) -> None:
    workers = _workers_by_progress(draft)
    kept = draft.spec.aggregation.workers
    if draft.required_workers < kept and not draft.wait_until(_last_stop(draft) + NO_ROOM_SECONDS):
        missing = sum(other.id not in draft.replicas for other in draft.current_shards)
        kept = max(draft.required_workers, min(kept, len(workers) - missing))
    for spare in workers[kept:]:
        if not spare.joined:
            give_way(draft, spare, f"shard {shard.rank} exceeds the resource quota")


def _free_node(draft: PlanBuilder, shard: Replica) -> None:
    workers = _workers_by_progress(draft)
    spares = workers[draft.required_workers :]
    since = max(shard.created or 0.0, _last_stop(draft))
    if not spares or draft.wait_until(since + NO_ROOM_SECONDS):
        return
    scheduled = [worker for worker in workers if draft.replicas[worker.id].node]
    # Unscheduled spares would take the freed room.
    leaving = [spare for spare in spares if spare not in scheduled]
    if len(scheduled) > draft.required_workers:
        leaving.append(_worker_leaving_most_room(draft, scheduled))
    for worker in leaving:
        give_way(draft, worker, f"shard {shard.id.rank} cannot be scheduled")


def _worker_leaving_most_room(draft: PlanBuilder, workers: list[MemberIntent]) -> MemberIntent:
    shard_counts = Counter(pod.node for pod in draft.running_replicas("shard"))
    worker_counts = workers_per_node(draft)

    def node_load(worker: MemberIntent) -> tuple[bool, int, int]:
        pod = draft.replicas[worker.id]
        is_unusable = not pod.node_ready or bool(pod.notice)
        return is_unusable, shard_counts[pod.node], worker_counts[pod.node]

    # The same node is chosen again if the shard needs the room of several workers.
    return min(reversed(workers), key=node_load)


def _last_stop(draft: PlanBuilder) -> float:
    """Return when a worker was last stopped for room, or the end of a restart backoff if that is later."""
    return max((history.retry_at for history in draft.status.ranks), default=0.0)


def _workers_by_progress(draft: PlanBuilder) -> list[MemberIntent]:
    pods = {pod.id: pod for pod in draft.running_replicas("worker")}
    members = [member for member in draft.status.members if member.id in pods and not member.candidate]
    members.sort(key=lambda m: (not pods[m.id].node, pods[m.id].phase == "Pending", not m.joined, m.rank))
    return members
