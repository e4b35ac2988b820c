"""A job that has never trained and does not fit a ResourceQuota gives its pods back, and tries again later.

Otherwise two jobs could each hold a part of the quota, and neither would train. Giving pods back is no
failure, and the pending deadline keeps running. `quota_order` decides whose turn it is.
"""

import hashlib
import json
from typing import Any, Final

from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.aggregator import allocate_epoch
from backupsync.planner.lifecycle.roles.membership import fill_ranks, shards_without_room
from backupsync.planner.lifecycle.roles.sharding import default_shards
from backupsync.planner.lifecycle.roles.sharding.shard_nodes import shards_await_workers
from backupsync.planner.lifecycle.roles.sharding.shard_room import is_making_room
from backupsync.planner.lifecycle.roles.sharding.shards import assign_shards
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.quota_order import (
    NamespaceJob,
    QuotaWait,
    job_ahead,
    occupies_quota,
    retry_at,
)
from backupsync.planner.rejections import summarize_quota_refusal

QUOTA_LAG_SECONDS: Final = 10.0
"""How long a try lasts after a pod in the namespace has ended. The API server releases quota late, and the
pods of a job end one after the other.
"""
SHORTEST_TRY_SECONDS: Final = 1.0
"""Jobs that were created together get this long to notice each other, so that the oldest keeps its pods."""
RECHECK_SECONDS: Final = 5.0
"""How often a waiting job checks who comes first, since that can change with time alone."""
_QUOTA_FIELDS: Final = ("resources", "priorityClassName", "runtimeClassName", "activeDeadlineSeconds")
"""The fields of a pod, besides its containers' resources, that decide what it uses of which quota."""


def wait_for_quota(draft: PlanBuilder) -> None:
    """Make a job that has never trained wait without pods while it does not fit a ResourceQuota."""
    wait = draft.status.quota_wait
    may_wait = draft.observed.uses_pods and draft.status.phase == "Pending" and not draft.status.begun
    if (wait is None and not may_wait) or default_shards.awaits_old_pods(draft.status):
        return
    if _has_enough_pods(draft):
        if wait is not None:  # the pods get the whole deadline to start
            draft.update(quota_wait=None, pending_since=None)
    elif _has_enough_workers(draft) and is_making_room(draft):
        draft.note("the shards may fit into the resource quota once the spare workers have ended")
    elif wait is None:
        _begin_waiting(draft)
    elif wait.trying:
        _continue_try(draft, _refreshed(draft, wait))
    else:
        _await_turn(draft, _refreshed(draft, wait))


def _has_enough_workers(draft: PlanBuilder) -> bool:
    workers = sum(member.seen for member in draft.status.members if not member.candidate)
    return workers >= draft.required_workers


def _has_enough_pods(draft: PlanBuilder) -> bool:
    others = [id_ for id_ in draft.needed() if id_.role != "worker" and draft.kind.needs_aggregator]
    if shards_await_workers(draft) or default_shards.has_default_shards(draft.job):
        others = [id_ for id_ in others if id_.role != "shard"]
    return _has_enough_workers(draft) and all(id_ in draft.replicas for id_ in others)


def _demand(draft: PlanBuilder) -> str:
    """Return a digest of everything in the spec that decides whether the job fits a ResourceQuota."""
    spec = draft.spec
    roles = (spec.aggregator, spec.shard, spec.worker)
    pods = [_resources(role.template if role is not None else None) for role in roles]
    counts = [draft.required_workers, spec.aggregation.shard_replicas]
    return hashlib.sha256(json.dumps([counts, pods], sort_keys=True).encode()).hexdigest()[:16]


def _resources(template: dict[str, Any] | None) -> list[Any]:
    pod = (template or {}).get("spec") or {}
    containers = (*(pod.get("initContainers") or ()), *(pod.get("containers") or ()))
    requested = [container["resources"] for container in containers if container.get("resources")]
    return [requested, *(pod.get(field) for field in _QUOTA_FIELDS)]


def _refreshed(draft: PlanBuilder, wait: QuotaWait) -> QuotaWait:
    """Forget the failed tries if the job's demand was edited, and correct for a clock that was set back."""
    if (demand := _demand(draft)) != wait.demand:
        wait = structs.replace(wait, demand=demand, failed_tries=0, freed_at=None)
    return structs.replace(wait, since=min(wait.since, draft.now))


def _replicas_using_quota(draft: PlanBuilder) -> list[Replica]:
    return [replica for replica in draft.observed.replicas if replica.phase != "Exited"]


def _as_namespace_job(draft: PlanBuilder, wait: QuotaWait) -> NamespaceJob:
    created = draft.observed.namespace.created
    pods = len(_replicas_using_quota(draft))
    return NamespaceJob(name=draft.job.metadata.name, created=created, pods=pods, wait=wait)


def _job_ahead(draft: PlanBuilder, wait: QuotaWait) -> NamespaceJob | None:
    return job_ahead(_as_namespace_job(draft, wait), draft.observed.namespace, draft.now)


def _refusal(draft: PlanBuilder) -> str:
    """Return a ResourceQuota's refusal of a missing pod, unless waiting would not help anyway."""
    rejections = draft.observed.rejections
    if any(rejection.is_permanent for rejection in rejections):
        return ""
    missing = set(draft.intended(candidates=False)) - draft.replicas.keys()
    missing = {id_ for id_ in missing if not default_shards.is_default_shard(draft, id_)}
    if draft.observed.shards_follow_workers and _has_enough_workers(draft):
        missing = {id_ for id_ in missing if id_.role != "worker"}  # the shards may fit without a backup
    for rejection in rejections:
        if rejection.replica in missing and rejection.quota is not None:
            return rejection.message
    return ""


def _begin_waiting(draft: PlanBuilder) -> None:
    if refusal := _refusal(draft):
        _continue_try(draft, QuotaWait(refusal=refusal, demand=_demand(draft), since=draft.now, trying=True))
        return
    if _replicas_using_quota(draft) or draft.observed.rejections:
        return
    if not any(job.wait for job in draft.observed.namespace.others):
        return
    wait = QuotaWait(refusal="", demand=_demand(draft), since=draft.now)
    ahead = _job_ahead(draft, wait)
    if ahead is not None and ahead.wait is not None:
        _await_turn(draft, structs.replace(wait, refusal=summarize_quota_refusal(ahead.wait.refusal)))


def _continue_try(draft: PlanBuilder, wait: QuotaWait) -> None:
    """Keep the job's pods while the missing ones may be about to fit, and then give them back."""
    namespace = draft.observed.namespace
    refusal = _refusal(draft)
    wait = structs.replace(wait, refusal=refusal or wait.refusal)
    if _has_enough_workers(draft) and shards_without_room(draft):
        wait = structs.replace(wait, includes_shards=True)
    if namespace.pod_ended_at > wait.since:  # the refusal may be older, so the try begins anew
        wait = structs.replace(wait, since=draft.now)
    draft.update(quota_wait=wait)
    until = max(wait.since + SHORTEST_TRY_SECONDS, namespace.pod_ended_at + QUOTA_LAG_SECONDS)
    if not refusal:  # either the answer is outstanding, or something else keeps the job from starting
        permanent = any(rejection.is_permanent for rejection in draft.observed.rejections)
        if permanent or not draft.wait_until(wait.since + QUOTA_LAG_SECONDS):
            draft.update(quota_wait=None)
    elif _job_ahead(draft, wait) is not None:
        _end_try(draft, structs.replace(wait, freed_at=None))
    elif any(occupies_quota(job, draft.now) for job in namespace.others):
        draft.requeue_at(draft.now + RECHECK_SECONDS)
    elif not draft.wait_until(until):
        failed = structs.replace(wait, failed_tries=wait.failed_tries + 1, freed_at=namespace.freed_at)
        _end_try(draft, failed)


def _end_try(draft: PlanBuilder, wait: QuotaWait) -> None:
    _await_turn(draft, structs.replace(wait, trying=False, since=draft.now))


def _await_turn(draft: PlanBuilder, wait: QuotaWait) -> None:
    draft.update(quota_wait=wait)
    _give_pods_back(draft)
    if draft.wait_until(retry_at(wait, draft.observed.namespace)):
        return
    if occupies_quota(_as_namespace_job(draft, wait), draft.now) or _job_ahead(draft, wait) is not None:
        draft.requeue_at(draft.now + RECHECK_SECONDS)
        return
    draft.update(quota_wait=structs.replace(wait, trying=True, since=draft.now))
    draft.requeue_at(draft.now + QUOTA_LAG_SECONDS)


def _give_pods_back(draft: PlanBuilder) -> None:
    """Stop all replicas. The status first lists their successors, so that no exit counts as a failure."""
    if not draft.replicas.keys().isdisjoint(draft.intended()):
        group = structs.replace(draft.status.group, exited_at=None)
        draft.update(members=(), shards=(), restarts=(), moves=(), group=group)
        allocate_epoch(draft)
        assign_shards(draft)
        fill_ranks(draft)
    for replica in _replicas_using_quota(draft):
        reason = "the job gives its pods back, because the rest exceed the resource quota"
        draft.stop(replica, reason, grace_seconds=0.0)
