"""The set of workers that should exist: allocating attempts, scaling to N + b, surge replicas and restarts.

An attempt is recorded in the status before its replica starts, and is never reused.
"""

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import with_crash_nodes
from backupsync.planner.lifecycle.roles.sharding.default_shards import has_default_shards
from backupsync.planner.lifecycle.state.backoff import delay_after, history_of, with_history
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.actions import STOP_GRACE_SECONDS, Start
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.replica_messages import Fact
from backupsync.planner.lifecycle.types.status import JobStatus, MemberIntent, RestartIntent, ShardIntent
from backupsync.planner.stragglers.remediation_history import suspect_nodes
from backupsync.runtime.exit_codes import Exit


def with_candidate(status: JobStatus, rank: int, avoid: tuple[str, ...] = ()) -> JobStatus:
    """Add a candidate for worker `rank`, unless it has one. Raises ValueError if the rank has no worker."""
    intents = [m for m in status.members if m.rank == rank]
    if not any(not m.candidate for m in intents):
        ranks = sorted({m.rank for m in status.members})
        raise ValueError(f"rank {rank} has no worker to replace; the ranks are {ranks}")
    if any(m.candidate for m in intents):
        return status
    attempt = max(history_of(status, rank).attempts, *(m.attempt for m in intents)) + 1
    if avoid:  # the first node may be forbidden, which the node of a crash never is
        avoid = with_crash_nodes(avoid, status, first=avoid[0])
    candidate = MemberIntent(rank=rank, attempt=attempt, candidate=True, avoid=avoid)
    members = sorted((*status.members, candidate), key=lambda m: (m.rank, m.attempt))
    return structs.replace(with_history(status, rank, attempts=attempt), members=tuple(members))


def with_restart(status: JobStatus, rank: int, start: int) -> JobStatus:
    """Request a restart of a worker that has had `start` of them. Raises ValueError if there is none."""
    member = next((m for m in status.members if m.rank == rank and not m.candidate), None)
    if member is None:
        raise ValueError(f"rank {rank} has no worker to restart")
    request = RestartIntent(rank=rank, attempt=member.attempt, start=start)
    if any((r.rank, r.attempt) == (rank, member.attempt) for r in status.restarts):
        return status
    return structs.replace(status, restarts=(*status.restarts, request))


def _allocate_attempt(draft: PlanBuilder, rank: int) -> MemberIntent:
    """Return the next attempt of a worker. The caller adds it to `status.members`."""
    attempt = draft.next_attempt(rank, "worker")
    draft.update_history(rank, attempts=attempt, commits_seen=0, lost_since=None, left_since=None)
    return MemberIntent(rank=rank, attempt=attempt)


def replace_worker(draft: PlanBuilder, member: MemberIntent) -> MemberIntent:
    """Replace a worker in the status, by its candidate if it has one, and return the successor."""
    candidate = next((m for m in draft.status.members if m.rank == member.rank and m.candidate), None)
    if candidate is None:
        successor = structs.replace(
            _allocate_attempt(draft, member.rank), avoid=nodes_to_avoid(draft, member)
        )
    else:
        draft.replace_member(candidate)
        successor = structs.replace(candidate, candidate=False)
        draft.update_history(member.rank, commits_seen=0, lost_since=None, left_since=None)
    draft.replace_member(member, successor)
    return successor


def give_way(draft: PlanBuilder, spare: MemberIntent, why: str) -> None:
    """Stop a spare worker for another role's pod. `why` completes "... is stopped because"."""
    if spare.candidate:
        draft.replace_member(spare)
    else:
        replace_worker(draft, spare)
    draft.update_history(spare.rank, retry_at=draft.now)
    message = f"{name_of(spare.id)} is stopped because {why}; it starts again when there is room for both"
    draft.emit_event("Warning", reasons.WORKER_GAVE_WAY, message)


def nodes_to_avoid(draft: PlanBuilder, member: MemberIntent) -> tuple[str, ...]:
    """Return the nodes that a worker's successor should avoid, including its own if it is a straggler."""
    if not draft.observed.uses_pods:
        return ()
    history = draft.status.stragglers
    replica = draft.replicas.get(member.id)
    slow = any(record.straggler for record in history.ranks if record.rank == member.rank)
    node = replica.node if replica is not None and slow else ""
    suspected = suspect_nodes(history, draft.observed.suspect_nodes, draft.now)
    return with_crash_nodes(suspected, draft.status, first=node)


def drop_surplus(draft: PlanBuilder) -> None:
    """Remove from the status all workers of rank `workers + backupWorkers` or more, after a scale-down."""
    total = draft.spec.aggregation.total
    surplus = [m for m in draft.status.members if m.rank >= total]
    for member in surplus:
        draft.replace_member(member)
        draft.note(f"{name_of(member.id)} is no longer needed: workers + backupWorkers is {total}")


def fill_ranks(draft: PlanBuilder) -> None:
    """Add a new worker to the status for every rank below `workers + backupWorkers` that has none."""
    taken = {m.rank for m in draft.status.members if not m.candidate}
    for rank in range(draft.spec.aggregation.total):
        if rank not in taken:
            member = structs.replace(_allocate_attempt(draft, rank), avoid=with_crash_nodes((), draft.status))
            draft.update(members=(*draft.status.members, member))
    ordered = sorted(draft.status.members, key=lambda m: (m.rank, m.attempt))
    draft.update(members=tuple(ordered))


def promote_candidates(draft: PlanBuilder) -> None:
    """Promote each candidate that has taken over, which it does after its first complete gradient."""
    if draft.aggregator is None:
        return
    for candidate in [m for m in draft.status.members if m.candidate]:
        old = next(m for m in draft.status.members if m.rank == candidate.rank and not m.candidate)
        if draft.state_of(candidate) == "Live" or draft.state_of(old) == "Fenced":
            promote(draft, old)
        else:
            name = name_of(candidate.id)
            draft.note(f"{name} replaces the old worker once it has delivered its first gradient")


def promote(draft: PlanBuilder, old: MemberIntent) -> None:
    """Remove the worker `old` in favour of the replacement that has taken over, and emit an event."""
    successor = replace_worker(draft, old).id
    draft.update(refused_at=None)
    message = f"{name_of(successor)} has replaced attempt {old.attempt}"
    draft.emit_event("Normal", reasons.CANDIDATE_PROMOTED, message)


def clear_finished_restarts(draft: PlanBuilder) -> None:
    """Remove from the status the requests to restart a worker in place that are done or obsolete."""
    agg = draft.aggregator
    starts = {} if agg is None else {(m.rank, m.attempt): m.start for m in agg.members}
    members = {(m.rank, m.attempt) for m in draft.status.members}

    def is_pending(request: RestartIntent) -> bool:
        pair = (request.rank, request.attempt)
        replica = draft.replicas.get(ReplicaId("worker", *pair))
        # Prefer the backend's count, which is also the one that crash detection uses.
        starts_so_far = replica.starts if replica else starts.get(pair, 0)
        return pair in members and starts_so_far <= request.start

    draft.update(restarts=tuple(filter(is_pending, draft.status.restarts)))


def start_missing(draft: PlanBuilder) -> None:
    """Start every worker that has no replica or must restart in place, once its backoff has passed."""
    if aggregator_comes_first(draft):
        return
    members = draft.status.members
    if shards_without_room(draft):  # a spare worker would take the room that is being made for them
        existing_first = sorted(members, key=lambda m: (m.candidate, m.id not in draft.replicas))
        members = tuple(existing_first[: draft.required_workers])
    for member in members:
        replica = draft.replicas.get(member.id)
        if replica is not None:
            has_exited_locally = replica.phase == "Exited" and not draft.observed.uses_pods
            restarts_in_place = has_exited_locally and replica.starts < member.starts
            if not restarts_in_place:
                continue
        if member.candidate or not wait_for_backoff(draft, member.id):
            start(draft, member)


def shards_without_room(draft: PlanBuilder) -> list[ReplicaId]:
    """Return the shards that training needs, but whose room or quota a backup worker may have taken."""
    if has_default_shards(draft.job):
        return []
    if not draft.observed.shards_follow_workers or (draft.aggregator is None and draft.has_responded):
        return []  # a silent aggregator may be training with the mirrors
    refused = {r.replica for r in draft.observed.rejections if r.quota is not None}
    # Once all workers are scheduled, a shard's gate is a queue's and not a gang scheduler's.
    are_scheduled = all(pod.node for pod in draft.running_replicas("worker"))
    for pod in draft.running_replicas("shard"):
        if finds_nodes_full(pod) or (pod.reason == reasons.SCHEDULING_GATED and are_scheduled):
            refused.add(pod.id)
    return [id_ for id_ in draft.needed() if id_.role == "shard" and id_ in refused]


def finds_nodes_full(pod: Replica) -> bool:
    """Whether an unschedulable pod would fit on some node if another pod left it."""
    return pod.reason == reasons.UNSCHEDULABLE and Fact.NODES_FULL in pod.facts


def wait_for_backoff(draft: PlanBuilder, replica: ReplicaId) -> bool:
    """Return whether a replica must still wait for its backoff, and schedule a reconcile for its end."""
    history = draft.history(replica.rank, replica.role)
    if not draft.wait_until(history.retry_at):
        return False
    delay = delay_after(history, pods=draft.observed.uses_pods)
    draft.note(f"{name_of(replica)} is waiting for its restart backoff of {delay:g} s")
    return True


def aggregator_comes_first(draft: PlanBuilder) -> bool:
    """Whether other pods must wait, because they could take the quota that the next aggregator needs."""
    if not draft.observed.uses_pods:
        return False
    replica = draft.replicas.get(draft.aggregator_id)
    if replica is None:
        return draft.now < draft.status.aggregator.history.retry_at
    return replica.stopping


def stop_unwanted(draft: PlanBuilder) -> None:
    """Stop the workers that were replaced, or were scaled away and have left the aggregator's list."""
    wanted = {member.id for member in draft.status.members}
    for replica in draft.running_replicas("worker"):
        if replica.id in wanted:
            continue
        scaled_away = replica.id.rank >= draft.spec.aggregation.total
        if scaled_away and draft.aggregator is not None and not draft.desired_applied:
            name = name_of(replica.id)
            draft.note(f"{name} keeps running until the aggregator has removed it from its worker list")
        else:
            reason = "the job was scaled down" if scaled_away else "a newer worker replaces it"
            # A frozen or disconnected worker would not react to SIGTERM.
            is_lost = draft.state_of(replica.id) == "Lost"
            draft.stop(replica, reason, 0.0 if is_lost else STOP_GRACE_SECONDS)


def prune_exited_pods(draft: PlanBuilder) -> None:
    """Delete the exited pods that were replaced. The latest of each rank is normally kept for its log."""
    if not draft.observed.uses_pods:
        return
    wanted = set(draft.intended())
    ranks_by_role = {"shard": len(draft.current_shards), "worker": draft.spec.aggregation.total}
    kept: set[tuple[str, int]] = set()
    for replica in sorted(draft.replicas.values(), key=lambda r: r.id, reverse=True):
        if replica.phase != "Exited" or replica.id in wanted:
            continue
        role_and_rank = (replica.id.role, replica.id.rank)
        if replica.exit_code == Exit.FENCED:
            draft.stop(replica, "a newer worker has replaced it")  # it exited before it was stopped
            continue
        if role_and_rank in kept or replica.id.rank >= ranks_by_role.get(replica.id.role, 1):
            draft.stop(replica, "only the latest exited pod of each rank is kept")
        elif replica.has_running_sidecars:
            draft.stop_sidecars(replica, "it has been replaced and only sidecars still run in the pod")
        kept.add(role_and_rank)


def start(draft: PlanBuilder, intent: MemberIntent | ShardIntent) -> None:
    """Add an action to the plan that starts a worker or a shard, with the reason for that start."""
    reason = f"it replaces the previous {intent.id.role}"
    if isinstance(intent, MemberIntent) and intent.starts:
        reason = "it was asked to restart in place"
    elif intent.candidate:
        reason = f"it will take over from the current {intent.id.role}"
    elif intent.attempt == 1:
        reason = "the job does not have it yet"
    draft.add_action(Start(intent.id, reason))
