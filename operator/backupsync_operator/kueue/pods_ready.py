"""Decides whether a job has the pods that it needs, which a Workload's condition PodsReady tells Kueue.

Kueue evicts a job that is without them for too long, by default 30 minutes. That is meant for pods that
find no node, so the time that a running pod takes to load its model and its data must not count.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from backupsync.planner.lifecycle.state.plan_builder import may_redistribute
from backupsync.planner.lifecycle.types import Replica, Role
from backupsync.spec.aggregation import BelowQuorum
from backupsync_operator.k8s.nodes import seconds_of
from backupsync_operator.kueue.admission import admitted_workers, condition
from backupsync_operator.render import JobContext


def needed_pods_run(
    context: JobContext, workload: Mapping[str, Any], replicas: Iterable[Replica], now: float
) -> bool:
    """Whether enough pods of each role are running for the job to train."""
    # A pod and its replacement count once.
    running = {(replica.id.role, replica.id.rank) for replica in replicas if _runs(replica)}
    running_by_role = Counter(role for role, _ in running)
    needed = _needed_pods(context, workload, now)
    return all(running_by_role[role] >= count for role, count in needed.items())


def _runs(replica: Replica) -> bool:
    return replica.phase == "Running" and replica.node_ready and not replica.stopping


def _needed_pods(context: JobContext, workload: Mapping[str, Any], now: float) -> dict[Role, int]:
    # A job that was scaled beyond its quota trains with the workers that were admitted.
    workers = min(_needed_workers(context, workload, now), admitted_workers(workload))
    if context.job.spec.is_ddp:
        return {"worker": workers}
    return {"aggregator": 1, "worker": workers, "shard": context.shards}


def _needed_workers(context: JobContext, workload: Mapping[str, Any], now: float) -> int:
    aggregation = context.job.spec.aggregation
    if context.job.spec.is_ddp:
        return aggregation.total
    below_quorum = aggregation.below_quorum
    shrinks = below_quorum.policy is BelowQuorum.SHRINK
    if not shrinks and not may_redistribute(context.job, context.status):
        return aggregation.workers
    if context.status.begun:
        return below_quorum.minimum
    # A new job first waits for N workers. With `blockAdmission`, no other job takes their nodes meanwhile.
    admitted_at = seconds_of(condition(workload, "Admitted").get("lastTransitionTime")) or now
    waits_for_all = now < admitted_at + below_quorum.deadline_seconds
    return aggregation.workers if waits_for_all else below_quorum.minimum
