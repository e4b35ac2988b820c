"""Restarts a job without its default shards if they would hold it up, or with more memory for them."""

from collections.abc import Iterator
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.analysis.memory_needs import ContainerMemory
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles import pending_pods
from backupsync.planner.lifecycle.roles.aggregator import allocate_epoch, can_restart
from backupsync.planner.lifecycle.roles.membership import finds_nodes_full
from backupsync.planner.lifecycle.roles.sharding import default_shards
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Rejection
from backupsync.planner.lifecycle.types.replica_messages import without_preemption
from backupsync.planner.rejections import is_held_by_any_pod
from backupsync.protocol.control_api import SHARD_LOST

REFUSED_SECONDS: Final = 10.0
"""How long a ResourceQuota may hold a job up. The API server needs about that long to release quota."""
REFUSED_WHILE_TRAINING_SECONDS: Final = 90.0
"""How long a ResourceQuota may refuse a worker of a job that trains. It exceeds the operator's longest pause
between two tries, so the refusal does not date from when the worker's predecessor was terminating."""
STARTING_SECONDS: Final = 120.0
"""How long workers wait for shards that start normally. An image with torch's CPU build pulls in less."""
NO_NODE_SECONDS: Final = 600.0
"""How long a needed pod may fit on no node before the shards give way. An autoscaler adds one in less."""


class _Obstacle(NamedTuple):
    """Why default shards hold a job up, and how long that may last before the job gives them up."""

    cause: str
    seconds: float


def apply_given_up_shards(draft: PlanBuilder) -> None:
    """Make the rest of this plan see a job without shards, if the job has given them up."""
    draft.job = default_shards.without_given_up_shards(draft.job, draft.status)
    if draft.status.default_shards.is_given_up and not draft.spec.aggregation.shard_replicas:
        rejections = tuple(rejection for rejection in draft.observed.rejections if not _of_shard(rejection))
        draft.observed = structs.replace(draft.observed, rejections=rejections)


def check_default_shards(draft: PlanBuilder) -> None:
    """Decide whether the job must restart because of its default shards, and restart it once it has saved."""
    if default_shards.has_default_shards(draft.job) and can_restart(draft):
        _check_memory(draft)
        _check_obstacles(draft)
        if draft.status.default_shards.restart_from and not _may_have_unsaved_iterations(draft):
            _restart(draft)
    if default_shards.awaits_old_pods(draft.status):
        _stop_old_pods(draft)


def _check_memory(draft: PlanBuilder) -> None:
    state = draft.status.default_shards
    needs = draft.status.memory_needs
    if needs is None or needs.is_tiny or needs.shards != draft.spec.aggregation.shard_replicas:
        draft.update(default_shards=structs.replace(state, mebibytes=0))
        return
    mebibytes = needs.shard_mebibytes
    pods = draft.running_replicas("shard")
    limits = (pod.memory.limit for pod in pods if pod.memory.limit)
    if too_low := [limit for limit in limits if not ContainerMemory(request=limit).covers(mebibytes)]:
        default_shards.give_up_shards(
            draft, f"each needs {mebibytes}Mi of memory, and has a limit of {too_low[0]}"
        )
    elif default_shards.requests_estimated_memory(draft.job) and mebibytes > state.mebibytes:
        state = structs.replace(state, mebibytes=mebibytes)
        if not state.restart_from and not all(pod.memory.covers(mebibytes) for pod in pods):
            state = structs.replace(state, restart_from=draft.status.aggregator.attempt)
        draft.update(default_shards=state)


def _check_obstacles(draft: PlanBuilder) -> None:
    obstacle = min(_obstacles(draft), key=lambda found: found.seconds, default=None)
    state = draft.status.default_shards
    if obstacle is None:
        draft.update(default_shards=structs.replace(state, blocked_since=None))
        return
    frees_room = any(pod.stopping and pod.node_ready for pod in draft.replicas.values())
    since = draft.now if state.blocked_since is None or frees_room else state.blocked_since
    draft.update(default_shards=structs.replace(state, blocked_since=since))
    due = since + obstacle.seconds
    if draft.status.pending_since is not None:  # the job would fail at its deadline
        due = min(due, draft.status.pending_since + draft.spec.run_policy.pending_deadline_seconds)
    if not draft.wait_until(due):
        default_shards.give_up_shards(draft, obstacle.cause)


def _obstacles(draft: PlanBuilder) -> Iterator[_Obstacle]:
    if draft.aggregator is None and _may_have_unsaved_iterations(draft):
        return  # it may be training
    yield from _waiting_jobs(draft)
    yield from _displaced_pods(draft)
    if not draft.fails_over:
        yield from _refused_shards(draft)
        yield from _pending_shards(draft)


def _waiting_jobs(draft: PlanBuilder) -> Iterator[_Obstacle]:
    """Yield the jobs of the namespace, this one included, that wait for quota of a kind that shards use."""
    own = draft.status.quota_wait
    if own is not None and not own.trying and is_held_by_any_pod(own.refusal):
        yield _Obstacle("the job has to wait for the resource quota", 0.0)
    for job in draft.observed.namespace.others:
        wait = job.wait
        # A first try may fail only because the pods of a finished job are still terminating.
        if wait is not None and wait.failed_tries and is_held_by_any_pod(wait.refusal):
            yield _Obstacle(f"job {job.name} waits for the resource quota", 0.0)
        elif job.interrupted:
            yield _Obstacle(f"a pod of job {job.name} is refused", REFUSED_WHILE_TRAINING_SECONDS)


def _displaced_pods(draft: PlanBuilder) -> Iterator[_Obstacle]:
    """Yield the job's other pods that lack quota or room, which its shards may have taken."""
    shards = draft.running_replicas("shard")
    if not shards:
        return
    others = {id_ for id_ in draft.intended(candidates=False) if id_.role != "shard"}
    is_held_up = pending_pods.below_quorum(draft)
    for rejection in draft.observed.rejections:
        id_ = rejection.replica
        if id_ in others and id_ not in draft.replicas and is_held_by_any_pod(rejection.message):
            seconds = REFUSED_SECONDS if is_held_up else REFUSED_WHILE_TRAINING_SECONDS
            yield _Obstacle(f"{name_of(id_)} exceeds the resource quota", seconds)
    if not is_held_up or not any(shard.node for shard in shards):
        return
    for pod in draft.replicas.values():
        is_needed = pod.id.role == "aggregator" or not _has_workers(draft, running=False)
        if pod.id in others and finds_nodes_full(pod) and is_needed:
            yield _Obstacle(f"{name_of(pod.id)} fits on no node", NO_NODE_SECONDS)


def _refused_shards(draft: PlanBuilder) -> Iterator[_Obstacle]:
    rejections = draft.observed.rejections
    if any(rejection.is_permanent and not _of_shard(rejection) for rejection in rejections):
        return  # the job needs an edit anyway
    for rejection in filter(_of_shard, rejections):
        seconds = 0.0 if rejection.is_permanent else REFUSED_SECONDS
        if rejection.reason in pending_pods.TRANSIENT_REASONS:
            seconds = STARTING_SECONDS
        yield _Obstacle(f"the API server refuses them: {rejection.message}", seconds)


def _pending_shards(draft: PlanBuilder) -> Iterator[_Obstacle]:
    for shard in draft.current_shards:
        pod = draft.replicas.get(shard.id)
        if pod is None or pod.phase != "Pending":
            continue
        is_stuck = pod.reason not in ("", *pending_pods.SLOW_REASONS)
        if _has_workers(draft, running=not is_stuck):
            details = (f"{name_of(pod.id)} is pending", pod.reason, without_preemption(pod.message))
            seconds = pending_pods.SETTLING_SECONDS if is_stuck else STARTING_SECONDS
            yield _Obstacle(": ".join(filter(None, details)), seconds)


def _has_workers(draft: PlanBuilder, *, running: bool) -> bool:
    """Whether enough workers for training have a node or, with `running`, have started."""
    pods = draft.replicas_of(member for member in draft.status.members if not member.candidate)
    started = sum(pod.phase == "Running" for pod in pods)
    scheduled = sum(pod.phase == "Pending" and bool(pod.node) for pod in pods)
    return (started if running else started + scheduled) >= draft.required_workers


def _of_shard(rejection: Rejection) -> bool:
    return rejection.replica is not None and rejection.replica.role == "shard"


def _may_have_unsaved_iterations(draft: PlanBuilder) -> bool:
    if not draft.is_running(draft.aggregator_id):
        return False
    agg = draft.aggregator
    if agg is None:
        return draft.has_responded or draft.observed.awaits_first_poll
    is_ahead = agg.is_training or agg.iteration > (agg.checkpoint_iteration or 0)
    return is_ahead and agg.reason != SHARD_LOST


def _restart(draft: PlanBuilder) -> None:
    """Record new pods in the place of those that cannot continue. No failure is counted."""
    state = draft.status.default_shards
    if draft.status.aggregator.attempt == state.restart_from:
        allocate_epoch(draft)
    if not state.cause:
        draft.update(shards=(), default_shards=structs.replace(state, restart_from=0))
        message = f"the aggregator and the shards restart, so that each shard requests {state.mebibytes}Mi"
        draft.emit_event("Normal", reasons.SHARDS_RESIZED, message)
        return
    wait = draft.status.quota_wait
    draft.clear_members()
    draft.update(quota_wait=wait, default_shards=structs.replace(state, is_given_up=True, blocked_since=None))
    apply_given_up_shards(draft)
    message = f"the job continues without its default shards until it next resumes, because {state.cause}"
    draft.emit_event("Normal", reasons.SHARDS_GIVEN_UP, message)


def _stop_old_pods(draft: PlanBuilder) -> None:
    pods = [pod for pod in draft.replicas.values() if pod.phase != "Exited"]
    for pod in pods:
        draft.stop(pod, "the job restarts without shards", grace_seconds=0.0)
    if not any(pod.node_ready for pod in pods):
        draft.update(default_shards=structs.replace(draft.status.default_shards, restart_from=0))
