"""Room for a straggler's replacement on a full cluster: what it waits for, and to which pods it yields."""

from collections.abc import Collection
from typing import Final

from backupsync import reasons
from backupsync.lifecycle.descriptions import name_of
from backupsync.lifecycle.node_drain import blocked_replica, refused_replicas
from backupsync.lifecycle.plan_builder import PlanBuilder
from backupsync.lifecycle.types import MemberIntent, ReplicaId
from backupsync.spec import StragglerRule
from backupsync.stragglers.surges import name_workers, waiting_for, with_retry

ROOM_ON_ANOTHER_NODE: Final = "room on another node; free one, or add a node"


def describe_wait(draft: PlanBuilder, candidate: MemberIntent) -> str:
    """Return what keeps a new pod from getting a node, with the remedy, or an empty string."""
    replica = draft.replicas.get(candidate.id)
    if replica is not None:
        return ROOM_ON_ANOTHER_NODE if replica.reason == reasons.UNSCHEDULABLE else ""
    for rejection in draft.observed.rejections:
        if rejection.replica == candidate.id:
            return f"the API server to accept its pod: {rejection.message}"
    return ""


def yield_to_training(draft: PlanBuilder) -> None:
    """Withdraw the stragglers' replacements while a pod that training needs finds no room."""
    candidates = _candidates(draft)
    needed = (blocked_replica(draft) or _blocked_migration(draft)) if candidates else None
    if needed is None:
        return
    for candidate in candidates:
        draft.replace_member(candidate)
    ranks = [candidate.rank for candidate in candidates]
    retry_later(draft, ranks)
    message = (
        f"the replacement for {name_workers(ranks)} is cancelled, because {name_of(needed)} finds no room, "
        "and training needs it more"
    )
    draft.emit_event("Warning", reasons.SURGE_CANCELLED, message)


def retry_later(draft: PlanBuilder, ranks: Collection[int], waits_for: str = "") -> None:
    """Under the break-even rule, let a replacement that is being withdrawn use no budget."""
    if draft.status.straggler_rule.rule is StragglerRule.BREAK_EVEN:
        history = with_retry(draft.status.stragglers, ranks, draft.now)
        draft.update(stragglers=waiting_for(history, waits_for))


def _candidates(draft: PlanBuilder) -> list[MemberIntent]:
    """Return the new pods of the stragglers' replacement, as far as their slow workers still run."""
    under_way = draft.status.stragglers.under_way
    if under_way is None or under_way.kind != "Surge":
        return []
    ranks = under_way.attempts.keys() - {move.rank for move in draft.status.moves if move.successor}
    return [member for member in draft.status.members if member.candidate and member.rank in ranks]


def _blocked_migration(draft: PlanBuilder) -> ReplicaId | None:
    """Return a pod without room that is to take over from a worker whose node is about to be removed."""
    successors = {ReplicaId("worker", move.rank, move.successor) for move in draft.status.moves}
    return min(successors & refused_replicas(draft), default=None)
