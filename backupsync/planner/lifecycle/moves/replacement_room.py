"""Room for a straggler's replacement on a full cluster, or under a full ResourceQuota.

A replacement is one more pod. It yields to the pods that training needs, and takes the slow pod's own share
of a quota only while backup workers keep the job training.
"""

from collections.abc import Collection
from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.moves.new_pods import blocked_replica, refused_replicas
from backupsync.planner.lifecycle.roles.membership import replace_worker
from backupsync.planner.lifecycle.roles.recovery.start_failures import new_workers_may_fail
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import MemberIntent
from backupsync.planner.rejections import QuotaRefusal
from backupsync.planner.stragglers.break_even_records import STANDS_OUT
from backupsync.planner.stragglers.surges import waiting_for, with_retry, with_room_wait
from backupsync.runtime.exit_codes import ExitKind
from backupsync.spec import StragglerRule

ROOM_ON_ANOTHER_NODE: Final = "room on another node; free one, or add a node"
OVER_QUOTA: Final = "the namespace already uses more than its quota"


def describe_wait(draft: PlanBuilder, candidate: MemberIntent) -> str:
    """Return what a straggler's new pod is waiting for, if anything, with the remedy."""
    replica = draft.replicas.get(candidate.id)
    if replica is not None:
        return ROOM_ON_ANOTHER_NODE if replica.reason == reasons.UNSCHEDULABLE else ""
    if refusal := _quota_refusal(draft):
        obstacle = _why_slow_pod_stays(draft, candidate.rank, refusal)
        is_next = not obstacle or _awaits_other_pod(draft)
        return "" if is_next else describe_quota_wait(refusal, obstacle)
    for rejection in draft.observed.rejections:
        if rejection.replica == candidate.id:
            return f"the API server to accept its pod: {rejection.message}"
    return ""


def describe_quota_wait(refusal: QuotaRefusal, obstacle: str) -> str:
    """Say which quota a new pod lacks. `obstacle` is why the slow pod is not deleted to free its own."""
    return (
        f"quota for one more worker ({refusal.summary}); raise the ResourceQuota; the slow pod is "
        f"not deleted first, because {obstacle}"
    )


def free_quota_for_replacements(draft: PlanBuilder) -> None:
    """Delete slow pods early if only a quota holds up their replacements, and backups cover for them."""
    refusal = _quota_refusal(draft)
    if not refusal or _awaits_other_pod(draft) or describe_more_important_pod(draft):
        return
    # A refused pod holds nothing, and a user who raises the quota should not wait for a long backoff.
    history = draft.status.stragglers
    if _candidates(draft):
        wait = structs.replace(history.break_even.room_wait, backoff_seconds=0.0)
        draft.update(stragglers=with_room_wait(history, wait))
    if draft.aggregator is None or draft.aggregator.phase != "Training":  # a slow worker may be evaluating
        return
    for candidate in _candidates(draft):
        if _why_slow_pod_stays(draft, candidate.rank, refusal):
            continue
        slow = next(m for m in draft.status.members if m.rank == candidate.rank and not m.candidate)
        replace_worker(draft, slow)
        message = (
            f"the slow {name_of(slow.id)} is deleted before its replacement starts, because there is no "
            f"quota for both ({refusal.summary}); the other workers train meanwhile, and the new "
            "pod prefers another node"
        )
        draft.emit_event("Normal", reasons.STRAGGLER_DELETED, message)


def _quota_refusal(draft: PlanBuilder) -> QuotaRefusal | None:
    """Return a quota's refusal of any missing worker. The operator tries no other worker after that."""
    missing = {member.id for member in draft.status.members} - draft.replicas.keys()
    refusals = (rejection.quota for rejection in draft.observed.rejections if rejection.replica in missing)
    return next(filter(None, refusals), None)


def _awaits_other_pod(draft: PlanBuilder) -> bool:
    """Whether a worker is terminating, or another one from the same slow node is being replaced."""
    under_way = draft.status.stragglers.under_way
    slow_attempts = {} if under_way is None else under_way.attempts
    for member in draft.status.members:
        is_new = member.attempt > slow_attempts.get(member.rank, member.attempt)
        if is_new and (member.id in draft.replicas or not member.candidate):
            return True
    wanted = {member.id for member in draft.status.members}
    return any(pod.id not in wanted and pod.node_ready for pod in draft.running_replicas("worker"))


def _why_slow_pod_stays(draft: PlanBuilder, rank: int, refusal: QuotaRefusal) -> str:
    if not refusal.fits_after_deletion:
        return OVER_QUOTA
    if new_workers_may_fail(draft) or _has_failed_candidate(draft):
        return "new workers fail to load the program"
    if not any(record.straggler and record.rank == rank for record in draft.status.stragglers.ranks):
        return "it is not slow at the moment"
    if _would_come_back(draft, rank):
        return "another worker's new pod has come back to that node, so no other node seems to have room"
    covering = _dependable_ranks(draft) - _slower_ranks(draft, rank) - {rank}
    if len(covering) < draft.spec.aggregation.workers:
        return (
            "no backup worker covers for it; one less in spec.aggregation.workers and one more in "
            "backupWorkers would need no quota"
        )
    return ""


def _has_failed_candidate(draft: PlanBuilder) -> bool:
    """Whether a candidate has failed. Its pod can still be observed, because it is kept for its log."""
    attempts = {member.rank: member.attempt for member in draft.status.members if not member.candidate}
    ended = (pod for pod in draft.observed.replicas if pod.id.role == "worker" and pod.phase == "Exited")
    failed = (pod.id for pod in ended if pod.exit in (ExitKind.RETRYABLE, ExitKind.PERMANENT))
    return any(id_.attempt > attempts.get(id_.rank, id_.attempt) for id_ in failed)


def _would_come_back(draft: PlanBuilder, rank: int) -> bool:
    """Whether a new pod would probably land on the same node, as another slow worker's has."""
    history = draft.status.stragglers
    pods = draft.replicas_of(m for m in draft.status.members if not m.candidate)
    node = next((f.node for f in history.break_even.follow_ups if f.rank == rank), "")
    attempts = {pod.id.rank: pod.id.attempt for pod in pods if pod.node == node}
    returned = {r.rank for r in history.ranks if r.useless_moves and r.places == (node,)}
    for follow_up in history.break_even.follow_ups:
        if follow_up.node == node and attempts.get(follow_up.rank, 0) > follow_up.attempt:
            returned.add(follow_up.rank)
    return rank not in returned and not returned.isdisjoint(attempts)


def _dependable_ranks(draft: PlanBuilder) -> set[int]:
    progress = draft.status.progress
    reported = () if progress is None else progress.members
    live = {(member.rank, member.attempt) for member in reported if member.state == "Live"}
    if draft.aggregator is not None:  # the stored progress does not say who is catching up
        live -= {(m.rank, m.attempt) for m in draft.aggregator.members if m.is_catching_up}
    pods = draft.replicas_of(m for m in draft.status.members if (m.rank, m.attempt) in live)
    return {pod.id.rank for pod in pods if pod.node_ready and not pod.notice}


def _slower_ranks(draft: PlanBuilder, rank: int) -> set[int]:
    """Return the ranks that are clearly slower than worker `rank`, and so no use as its backups."""
    samples = draft.observed.samples
    if samples is None:
        return set()
    current = {(member.rank, member.attempt) for member in draft.status.members}
    slowdowns = {w.rank: w.slowdown for w in samples.slow_workers if (w.rank, w.attempt) in current}
    # A worker whose gradients are dropped is seldom timed, so it may not have been found slow yet.
    busy_seconds = {w.rank: w.busy_p50 for w in samples.workers if (w.rank, w.attempt) in current}
    slower = set()
    for measures in (slowdowns, busy_seconds):
        if own := measures.get(rank):
            slower |= {other for other, measure in measures.items() if measure > STANDS_OUT * own}
    return slower


def describe_more_important_pod(draft: PlanBuilder) -> str:
    """Say which pod, if any, lacks a node or quota and matters more than a straggler's replacement."""
    successors = {ReplicaId("worker", move.rank, move.successor) for move in draft.status.moves}
    missing = {m.id for m in draft.status.members if not m.candidate} if draft.is_redistributing else set()
    needed = blocked_replica(draft) or min((successors | missing) & refused_replicas(draft), default=None)
    return "" if needed is None else f"{name_of(needed)} finds no room, and training needs it more"


def retry_later(draft: PlanBuilder, ranks: Collection[int], waits_for: str = "") -> None:
    """Under the rule BreakEven, retry a cancelled replacement after a backoff, without using the budget."""
    if draft.status.straggler_rule.rule is StragglerRule.BREAK_EVEN:
        history = with_retry(draft.status.stragglers, ranks, draft.now)
        draft.update(stragglers=waiting_for(history, waits_for))


def _candidates(draft: PlanBuilder) -> list[MemberIntent]:
    under_way = draft.status.stragglers.under_way
    is_break_even = draft.status.straggler_rule.rule is StragglerRule.BREAK_EVEN
    if under_way is None or under_way.kind != "Surge" or not is_break_even:
        return []
    ranks = under_way.attempts.keys() - {move.rank for move in draft.status.moves if move.successor}
    return [member for member in draft.status.members if member.candidate and member.rank in ranks]
