"""When the pods of shards are created, and on which of the workers' nodes each belongs (ADR 0055).

The scheduler weighs only pods that have a node, and never waits for a preference. So the shards wait for the
workers. They are then divided evenly among the workers' nodes, because the shards of a node share its link.
"""

import math
from collections import Counter
from typing import Final

from backupsync import reasons
from backupsync.analysis.mirrors import MAX_MIRRORS
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.status import ShardIntent

SCHEDULER_SECONDS: Final = 5.0
"""How long the shards wait for the scheduler's decision on a backup worker. That usually takes milliseconds,
but does not come while the worker's volume is being provisioned.
"""


def shards_await_workers(draft: PlanBuilder) -> bool:
    """Whether a starting job must delay creating its shard pods until more of its workers have nodes."""
    return draft.now < shards_created_at(draft)


def shards_created_at(draft: PlanBuilder) -> float:
    """Return from when the first shard pods may be created; infinity while too few workers have nodes."""
    shards = draft.status.shards
    if not draft.observed.shards_follow_workers or not shards or any(shard.seen for shard in shards):
        return 0.0
    if draft.status.quota_wait is not None and draft.status.quota_wait.includes_shards:
        return 0.0
    workers = _workers(draft)
    if any(worker.reason == reasons.SCHEDULING_GATED for worker in workers):
        return 0.0  # the gate may open only once all of the job's pods exist
    unscheduled = [worker for worker in workers if worker.phase == "Pending" and not worker.node]
    if len(workers) - len(unscheduled) < draft.required_workers:
        return math.inf
    undecided = (worker for worker in unscheduled if not worker.reason)
    return max(((worker.created or 0.0) + SCHEDULER_SECONDS for worker in undecided), default=0.0)


def describe_shard_wait(draft: PlanBuilder) -> str:
    """Say why the job has no shards yet; empty if they do not wait for its workers."""
    if not shards_await_workers(draft):
        return ""
    if draft.required_workers == 1:
        return "the shards are created once a worker has a node"
    condition = f"the shards are created once {draft.required_workers} workers have nodes"
    if draft.may_redistribute and draft.required_workers > draft.spec.aggregation.below_quorum.minimum:
        return f"{condition}, or with fewer after belowQuorum.deadlineSeconds"
    return condition


def workers_per_node(draft: PlanBuilder) -> Counter[str]:
    """Count the job's workers on each node that has one."""
    return Counter(worker.node for worker in _workers(draft) if worker.node)


def other_shards_per_node(draft: PlanBuilder, shard: ShardIntent) -> Counter[str]:
    """Count the shards other than `shard` on each node, including those that are moving there."""
    nodes: dict[int, str] = {}
    for other in draft.status.shards:  # a candidate comes after the shard that it replaces
        replica = draft.replicas.get(other.id)
        nodes[other.index] = replica.node if replica is not None and replica.node else other.target
    return Counter(node for index, node in nodes.items() if index != shard.index)


def best_nodes(draft: PlanBuilder, shard: ShardIntent) -> list[str]:
    """Return the usable worker nodes with the fewest other shards, that of the same rank first."""
    avoided = set(draft.observed.suspect_nodes)
    for other in draft.status.shards:
        avoided.update((other.leaves, *other.avoid))
    workers = sorted(_workers(draft), key=lambda worker: worker.id.rank != shard.index)
    healthy = (worker.node for worker in workers if worker.node and worker.node_ready and not worker.notice)
    nodes = [node for node in dict.fromkeys(healthy) if node not in avoided]
    shards = other_shards_per_node(draft, shard)
    fewest = min((shards[node] for node in nodes), default=0)
    return [node for node in nodes if shards[node] == fewest]


def keeps_mirrors_apart(draft: PlanBuilder, shard: ShardIntent, node: str) -> bool:
    """Whether placing `shard` on `node` leaves enough shards elsewhere to mirror all shards on that node."""
    there = other_shards_per_node(draft, shard)[node] + 1
    elsewhere = len(draft.current_shards) - there
    return not draft.spec.has_mirrors or there <= MAX_MIRRORS * elsewhere


def node_for(draft: PlanBuilder, shard: ShardIntent) -> str:
    """Return the node that a new pod of `shard` should prefer; empty if no worker's node suits it."""
    nodes = best_nodes(draft, shard)
    if not nodes or _would_stay_crowded(draft, shard, nodes[0]):
        return ""
    workers = workers_per_node(draft)
    has_lost_workers = draft.fails_over and workers.total() < draft.spec.aggregation.total
    # Such a job stops with its node anyway, and a shard elsewhere would slow down every iteration.
    runs_on_one_node = len(workers) == 1 and not has_lost_workers
    return nodes[0] if runs_on_one_node or keeps_mirrors_apart(draft, shard, nodes[0]) else ""


def _would_stay_crowded(draft: PlanBuilder, shard: ShardIntent, node: str) -> bool:
    """Whether `node` would keep too many shards once N workers have nodes. Mirrored shards can move later."""
    workers = workers_per_node(draft)
    quorum = draft.spec.aggregation.workers
    if draft.spec.has_mirrors or workers.total() >= quorum:
        return False
    expected_nodes = math.ceil(quorum / max(workers.values()))
    return other_shards_per_node(draft, shard)[node] >= len(draft.current_shards) / expected_nodes


def _workers(draft: PlanBuilder) -> list[Replica]:
    pods = draft.replicas_of(member for member in draft.status.members if not member.candidate)
    return [pod for pod in pods if pod.phase != "Exited" and not pod.stopping]
