"""Reports a DDP job whose ranks wait for a silent worker or a stuck rank, and decides when to give up."""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.roles.aggregator import stopped_responding
from backupsync.planner.lifecycle.roles.ddp.supervisors import current_attempts
from backupsync.planner.lifecycle.roles.ddp.workers import update_group, why_no_restart
from backupsync.planner.lifecycle.roles.recovery.failures import LOST_TIMEOUTS
from backupsync.planner.lifecycle.state.descriptions import on_node
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.protocol.control_api import AggregatorStatus, MemberStatus
from backupsync.protocol.status_fields import Hang
from backupsync.runtime.formatting import format_ranks, join_clauses

_RECHECK_SECONDS: Final = 1.0
"""The shortest pause between two checks of a hang, whose reported duration grows only with a poll."""


def _current_status(draft: PlanBuilder) -> AggregatorStatus | None:
    current = draft.status.members and draft.desired_applied and not draft.observed.aggregator_overdue
    return draft.aggregator if current else None


def standstill_of(draft: PlanBuilder) -> Hang | None:
    """Return what the ranks are waiting for, or were waiting for when one of them failed."""
    agg = _current_status(draft)
    return None if agg is None else agg.standstill


def running_workers(draft: PlanBuilder) -> list[tuple[Replica, MemberStatus]]:
    """Return each running worker that is not terminating, with the aggregator's current report on it."""
    agg = _current_status(draft)
    if agg is None:
        return []
    attempts = current_attempts(draft)
    workers = []
    for member in agg.members:
        replica = attempts.get(member.rank)
        if replica is None or replica.id.attempt != member.attempt:
            continue
        if replica.phase == "Running" and not replica.stopping:
            workers.append((replica, member))
    return workers


def check_duration(draft: PlanBuilder, seconds: float, limit: float) -> bool:
    """Return whether a hang or silence has reached `limit`, or else schedule a reconcile for that time."""
    if seconds < limit:
        draft.requeue_at(draft.now + max(limit - seconds, _RECHECK_SECONDS))
    return seconds >= limit


def silence_limit(draft: PlanBuilder) -> float:
    """Return the seconds after which a DDP worker that does not respond is considered lost."""
    return LOST_TIMEOUTS * draft.spec.aggregation.wire.timeout_seconds


def silent_workers(draft: PlanBuilder) -> dict[ReplicaId, float]:
    """Return for how many seconds each unresponsive worker has been silent, unless it has finished."""
    silences = {pod.id: m.silent_seconds for pod, m in running_workers(draft) if m.silent_seconds}
    unanswered_seconds = draft.now - (draft.status.aggregator.history.lost_since or draft.now)
    silences |= dict.fromkeys(_lost_with_aggregator(draft), unanswered_seconds)
    return {id_: seconds for id_, seconds in silences.items() if id_.rank not in draft.status.group.finished}


def _lost_with_aggregator(draft: PlanBuilder) -> list[ReplicaId]:
    """Return the workers on the aggregator's node if that is down, since nothing reports their silence."""
    if not stopped_responding(draft) or draft.status.group.awaits_start:
        return []
    aggregator = draft.replicas[draft.aggregator_id]
    workers = [worker for worker in current_attempts(draft).values() if worker.phase == "Running"]
    if aggregator.node_ready or not any(worker.node_ready for worker in workers):
        return []
    return [worker.id for worker in workers if worker.node == aggregator.node]


def check_silent_workers(draft: PlanBuilder) -> bool:
    """Return whether a silent worker has blocked training for too long, or else schedule a check."""
    if why_no_restart(draft, counts=False):
        return False
    silent = silent_workers(draft)
    if not silent:
        return False
    seconds = max(silent.values())
    limit = silence_limit(draft)
    # Silence alone is not enough: the worker may have lost only its connection to the aggregator.
    if (standstill := standstill_of(draft)) is None:
        return bool(_lost_with_aggregator(draft)) and check_duration(draft, seconds, limit)
    if standstill.workers and not any(worker.rank in standstill.workers for worker in silent):
        return False  # the ranks wait for a worker that is not silent, and may be evaluating
    return check_duration(draft, min(standstill.seconds, seconds), limit)


def describe_silence(draft: PlanBuilder) -> str:
    """Name the DDP workers that have stopped responding; return an empty string if there are none."""
    silent = sorted(silent_workers(draft))
    if not silent:
        return ""
    first, *others = silent
    where = on_node(current_attempts(draft)[first.rank].node)
    more = f" (also silent: {format_ranks([id_.rank for id_ in others])})" if others else ""
    return f"worker {first.rank}{where} is silent{more}"


def describe_hang(draft: PlanBuilder) -> tuple[reasons.Reason, str] | None:
    """Return the reason and the message that report a DDP job's current hang, or None if it has none."""
    agg = _current_status(draft)
    hang = None if agg is None else agg.hang
    if silence := describe_silence(draft):
        if why := why_no_restart(draft, counts=False):
            action = f"the workers are not restarted, because {why}"
        else:
            action = f"all workers restart once it has blocked training for {silence_limit(draft):g} s"
        return reasons.WORKER_SILENT, join_clauses(silence, hang.message if hang else "", action)
    if hang is None or hang.cause == "Silent":  # a worker that has exited is silent too
        return None
    return reasons.RANKS_WAITING, join_clauses(hang.message, hang.remedy)


def may_be_normal(draft: PlanBuilder, reason: reasons.Reason) -> bool:
    """Whether a hang may be harmless, because the awaited rank may be evaluating or saving."""
    return reason == reasons.RANKS_WAITING and draft.spec.run_policy.hang_timeout_seconds is None


def report_hang(draft: PlanBuilder) -> None:
    """Emit an event when a DDP job begins to hang, or when the reason for its hang changes."""
    if (description := describe_hang(draft)) is not None:
        reason, message = description
        if reason == draft.status.group.reported:
            draft.note(message)
        else:
            draft.emit_event("Normal" if may_be_normal(draft, reason) else "Warning", reason, message)
        update_group(draft, reported=reason)
    elif _current_status(draft) is not None:
        update_group(draft, reported="")
