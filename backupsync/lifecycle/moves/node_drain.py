"""Migration of workers off nodes that are about to be terminated, such as spot or cordoned nodes.

A worker keeps training until its surge replica has delivered a gradient. `termination_notices` handles
the replicas that cannot run beside their successors.
"""

from typing import Final

from backupsync import reasons
from backupsync.formatting import format_ranks
from backupsync.lifecycle import structs
from backupsync.lifecycle.aggregator import briefly_silent
from backupsync.lifecycle.backoff import exponential
from backupsync.lifecycle.descriptions import name_of
from backupsync.lifecycle.membership import id_of, nodes_to_avoid, with_candidate
from backupsync.lifecycle.plan_builder import PlanBuilder
from backupsync.lifecycle.types import MemberIntent, Migration, Replica, ReplicaId
from backupsync.moves import RUNNING_FACTOR

RETRY_SECONDS: Final = 15.0
RETRY_CAP_SECONDS: Final = 3600.0
"""Backoff between a worker's surge replicas: a spot notice lasts two minutes, a cordon perhaps weeks."""
BEYOND_QUOTA: Final = 1
"""Number of surge replicas that a queued job may run beyond its quota."""


def drain_nodes(draft: PlanBuilder) -> None:
    """Advance the migrations in progress, and start one for each worker on a terminating node."""
    if not draft.status.moves and not any(replica.notice for replica in draft.observed.replicas):
        return
    blocked = blocked_replica(draft)
    advanced = [_advance_migration(draft, move, blocked) for move in draft.status.moves]
    draft.update(moves=tuple(move for move in advanced if move is not None))
    if blocked is None:
        _start_migrations(draft)


def on_terminating_node(draft: PlanBuilder, id_: ReplicaId) -> Replica | None:
    """Return the replica if it is on a node with a termination notice."""
    replica = draft.replicas.get(id_)
    return replica if replica is not None and replica.notice and replica.phase != "Exited" else None


def notice_text(replica: Replica) -> str:
    """Describe the termination notice of a replica's node."""
    return f"node {replica.node} is about to be removed ({replica.notice})"


def blocked_replica(draft: PlanBuilder) -> ReplicaId | None:
    """Return an unschedulable pod that training needs. It has priority over surge replicas."""
    if not draft.kind.cannot_train(draft) or briefly_silent(draft):
        return None
    refused = refused_replicas(draft)
    return next((id_ for id_ in draft.needed() if id_ in refused), None)


def refused_replicas(draft: PlanBuilder) -> set[ReplicaId]:
    """Return the pods that the API server has rejected, and those for which the scheduler finds no node."""
    rejected = {rejection.replica for rejection in draft.observed.rejections if rejection.replica}
    return rejected | {pod.id for pod in draft.observed.replicas if pod.reason == reasons.UNSCHEDULABLE}


def _advance_migration(draft: PlanBuilder, move: Migration, blocked: ReplicaId | None) -> Migration | None:
    """Return the updated migration, or None once it is complete or unnecessary."""
    of_rank = {m.attempt: m for m in draft.status.members if m.rank == move.rank}
    if move.attempt not in of_rank:
        return None
    leaving = on_terminating_node(draft, id_of(of_rank[move.attempt])) is not None
    if (candidate := of_rank.get(move.successor)) is not None:
        why = _why_unneeded(draft, candidate, blocked, leaving=leaving)
        if not why:
            why = _why_timed_out(draft, candidate, move)
        if not why:
            return move
        draft.replace_member(candidate)
        message = (
            f"the replacement {name_of(id_of(candidate))} is cancelled because {why}; the old worker "
            f"(attempt {move.attempt}) is kept"
        )
        draft.emit_event("Warning" if leaving else "Normal", reasons.MOVE_CANCELLED, message)
    if not leaving:
        return None
    return structs.replace(move, successor=0, at=draft.now) if move.successor else move


def _why_unneeded(
    draft: PlanBuilder, candidate: MemberIntent, blocked: ReplicaId | None, *, leaving: bool
) -> str:
    """Return why a surge replica is useless, or an empty string."""
    if blocked is not None:
        return f"training is waiting for {name_of(blocked)}, which cannot be scheduled"
    also_terminating = on_terminating_node(draft, id_of(candidate))
    if also_terminating is not None and not candidate.joined:
        return f"its own {notice_text(also_terminating)}"
    # A running one may have taken over unnoticed, and cancelling it would leave the rank empty.
    if leaving or _is_running(draft, candidate):
        return ""
    return "the old worker's node is no longer being removed"


def _why_timed_out(draft: PlanBuilder, candidate: MemberIntent, move: Migration) -> str:
    """Return why a surge replica has timed out, if it has. Until then it blocks straggler remediation."""
    timeout = draft.spec.stragglers.surge.pending_seconds
    runs = _is_running(draft, candidate)
    if runs and (draft.kind.cannot_train(draft) or draft.paused_by_chief):
        return ""  # no gradients are being delivered or observed
    if runs:
        timeout = RUNNING_FACTOR * max(timeout, draft.history(move.rank).start_seconds)
    if draft.waits_until(move.at + timeout):
        return ""
    state = "has delivered no gradient" if runs else "has not started"
    return f"it {state} after {timeout:.0f} s (see spec.stragglers.surge.pendingSeconds)"


def _is_running(draft: PlanBuilder, candidate: MemberIntent) -> bool:
    return candidate.joined or draft.is_running(id_of(candidate))


def _start_migrations(draft: PlanBuilder) -> None:
    moves = {move.rank: move for move in draft.status.moves}
    surging = {m.rank for m in draft.status.members if m.candidate}
    started: dict[str, list[int]] = {}
    for member in draft.status.members:
        rank = member.rank
        replica = on_terminating_node(draft, id_of(member))
        if replica is None or rank in surging or _must_wait(draft, moves.get(rank)):
            continue
        draft.status = with_candidate(draft.status, rank, nodes_to_avoid(draft, member))
        successor = draft.history(rank).attempts
        tries = moves[rank].tries + 1 if rank in moves else 1
        moves[rank] = Migration(
            rank=rank, attempt=member.attempt, successor=successor, at=draft.now, tries=tries
        )
        started.setdefault(notice_text(replica), []).append(rank)
    draft.update(moves=tuple(moves[rank] for rank in sorted(moves)))
    for notice, ranks in started.items():
        if len(ranks) > 1:
            who = f"replacements for workers {format_ranks(ranks)}"
        else:
            who = f"a replacement for worker {ranks[0]}"
        draft.emit_event("Normal", reasons.NODE_LEAVING, f"{notice}, so the job starts {who} on another node")
        draft.requeue_at(draft.now + draft.spec.stragglers.surge.pending_seconds)


def _must_wait(draft: PlanBuilder, previous_move: Migration | None) -> bool:
    """Whether a worker's next surge replica must wait for its backoff or for quota."""
    if previous_move is not None and draft.waits_until(previous_move.at + retry_delay(previous_move.tries)):
        return True
    return exceeds_quota(draft)


def retry_delay(tries: int) -> float:
    """Return the seconds to wait after `tries` surge replicas have failed."""
    return exponential(RETRY_SECONDS, tries - 1, RETRY_CAP_SECONDS)


def exceeds_quota(draft: PlanBuilder) -> bool:
    """Whether one more surge replica, of a worker or a shard, would be too many for a queued job."""
    if not draft.observed.quota:
        return False
    running = (replica.id for replica in draft.replicas.values() if replica.phase != "Exited")
    pods = {id_ for id_ in (*draft.intended(), *running) if id_.role in ("shard", "worker")}
    return len(pods) >= draft.spec.aggregation.total + len(draft.current_shards) + BEYOND_QUOTA
