"""Follows the new pods of a replacement until each has taken over from its slow worker, or is withdrawn.

Under the break-even rule, a pod that finds no room has cost the job nothing. It therefore uses no budget,
and is tried again after a backoff.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from msgspec import Struct, structs

from backupsync import reasons
from backupsync.planner.moves import POLICIES, Cause, Move, NewPod, Stage, Timing, Withdraw, advance
from backupsync.planner.stragglers.types import (
    Event,
    FollowUp,
    JobView,
    MemberView,
    Remediation,
    RemediationRecord,
    RoomWait,
    StragglerHistory,
)
from backupsync.runtime.formatting import name_workers
from backupsync.spec.stragglers import StragglerRule, StragglerSpec

UNTRIED_NODE: Final = "room on a node that has not been slow; free one, or add a node"


class Outcome(Struct, frozen=True, kw_only=True):
    """The result of checking on a remediation in progress. `remedy` is the action to take now, if any."""

    history: StragglerHistory
    notices: tuple[Event, ...] = ()
    remedy: Remediation | None = None


class _NewPods(NamedTuple):
    """The new pods of one replacement. Those that have failed or were scaled away are in neither list."""

    training: list[MemberView]
    starting: list[MemberView]


def check_surge(
    spec: StragglerSpec,
    job: JobView,
    history: StragglerHistory,
    surge: RemediationRecord,
    now: float,
    *,
    slow_nodes: Collection[str],
) -> Outcome:
    """Report the new pods that have taken over, and cancel those that are overdue or on `slow_nodes`."""
    pods = _new_pods(job, surge)
    notices = [replaced_event(history, surge, pod) for pod in pods.training]
    if job.rule is StragglerRule.BREAK_EVEN:
        surge = _with_progress(surge, pods.starting, now)
        history, wait_notices = _note_wait(history, pods)
        notices += wait_notices
    useless = [pod for pod in pods.starting if pod.candidate and pod.node in slow_nodes and not job.silent]
    ending = _withdrawals(spec, job, useless or pods.starting, surge, now, is_useless=bool(useless))
    remedy = None
    if withdrawn := {pod: decision for pod, decision in ending.items() if pod.candidate}:
        remedy = _cancellation(withdrawn)
        message = remedy.reason
        if useless:
            history = waiting_for(history, UNTRIED_NODE)
        if free_tries := [pod.rank for pod, decision in withdrawn.items() if not decision.uses_budget]:
            history = with_retry(history, free_tries, now)
            message += f"; {describe_retry(history.break_even.room_wait, now)}"
        notices.append(Event(kind="Warning", reason=reasons.SURGE_CANCELLED, message=message))
    continuing = {pod.rank for pod in pods.starting if pod not in ending}
    history = structs.replace(history, under_way=surge.without(surge.attempts.keys() - continuing))
    return Outcome(history=history, notices=tuple(notices), remedy=remedy)


def cause_of(rule: StragglerRule) -> Cause:
    """Return the cause that selects this rule's time limits in `moves.POLICIES`."""
    return Cause.SLOW if rule is StragglerRule.BREAK_EVEN else Cause.SLOW_BY_THRESHOLD


def with_retry(history: StragglerHistory, ranks: Collection[int], now: float) -> StragglerHistory:
    """Give back the budget of a cancelled replacement, and delay the next try by a growing backoff."""
    under_way = history.under_way
    if under_way is None:
        return history
    steps = (past.without(ranks) if past.at == under_way.at else past for past in history.steps)
    wait = history.break_even.room_wait
    backoff_seconds = POLICIES[Cause.SLOW].backoff.after_pause(wait.backoff_seconds)
    wait = structs.replace(wait, backoff_seconds=backoff_seconds, retry_at=now + backoff_seconds)
    history = structs.replace(history, steps=tuple(filter(None, steps)))
    return with_room_wait(without_follow_ups(history, ranks), wait)


def follow_ups_in_progress(history: StragglerHistory) -> list[FollowUp]:
    """Return the follow-ups of the remediation in progress. The rule Threshold has none."""
    under_way = history.under_way
    return [f for f in history.break_even.follow_ups if under_way is not None and f.at == under_way.at]


def without_follow_ups(history: StragglerHistory, ranks: Collection[int]) -> StragglerHistory:
    """Drop the follow-ups of ranks that were not replaced, or their next process would look useless."""
    follow_ups = tuple(f for f in history.break_even.follow_ups if f.rank not in ranks)
    return structs.replace(history, break_even=structs.replace(history.break_even, follow_ups=follow_ups))


def abandon(history: StragglerHistory, now: float) -> StragglerHistory:
    """Drop a remediation that a restart or suspension has interrupted. The rule BreakEven retries it."""
    if ranks := [f.rank for f in follow_ups_in_progress(history) if f.arrived is None]:
        history = with_retry(history, ranks, now)
    return structs.replace(history, under_way=None)


def with_room_wait(history: StragglerHistory, wait: RoomWait) -> StragglerHistory:
    """Return the history with `wait` as its record of replacement pods that find no room in the cluster."""
    return structs.replace(history, break_even=structs.replace(history.break_even, room_wait=wait))


def waiting_for(history: StragglerHistory, waits_for: str) -> StragglerHistory:
    """Return the history with `waits_for` as the reason why replacement pods cannot be scheduled."""
    return with_room_wait(history, structs.replace(history.break_even.room_wait, waits_for=waits_for))


def describe_retry(wait: RoomWait, now: float) -> str:
    """Return a sentence on when a cancelled replacement of a slow pod is tried again."""
    retry = f"the replacement is tried again in {wait.seconds_left(now):.0f} s"
    return f"{retry}, and waits for {wait.waits_for}" if wait.waits_for else retry


def replaced_event(history: StragglerHistory, surge: RemediationRecord, member: MemberView) -> Event:
    """Return the event that says that the new pod `member` has taken over from a slow worker."""
    where = f" on node {member.node}" if member.node else ""
    message = (
        f"the slow worker {member.rank} has been replaced: attempt {member.attempt}{where} has taken over "
        f"from attempt {surge.attempts[member.rank]}"
    )
    slow_nodes = {follow_up.rank: follow_up.node for follow_up in history.break_even.follow_ups}
    if member.node and member.node == slow_nodes.get(member.rank):
        message += "; that is the same node, probably because no other node had room"
    return Event(kind="Normal", reason=reasons.STRAGGLER_REPLACED, message=message)


def _new_pods(job: JobView, surge: RemediationRecord) -> _NewPods:
    slow_attempts = surge.attempts
    pods = _NewPods([], [])
    seen_ranks = set()
    for member in sorted(job.members, key=lambda member: (member.rank, member.candidate)):
        if member.rank in seen_ranks or member.attempt == slow_attempts.get(member.rank, member.attempt):
            continue
        seen_ranks.add(member.rank)
        awaits_join = not member.ready and bool(surge.fault_domain)  # the slow pod may have gone first
        if member.candidate or awaits_join:
            pods.starting.append(member)
        else:
            pods.training.append(member)
    return pods


def _with_progress(surge: RemediationRecord, starting: Sequence[MemberView], now: float) -> RemediationRecord:
    """Restart a replacement's timeouts if one of its new pods has begun to run or has taken over."""
    stages_left = sum(1 if pod.ready else 2 for pod in starting)
    if stages_left < surge.stages_left:
        surge = structs.replace(surge, progressed_after=now - surge.at)
    return structs.replace(surge, stages_left=stages_left)


def _note_wait(history: StragglerHistory, pods: _NewPods) -> tuple[StragglerHistory, list[Event]]:
    wait = RoomWait() if pods.training else history.break_even.room_wait
    waiting = next((pod for pod in pods.starting if pod.waits_for), None)
    notices = []
    if waiting is not None:
        if not wait.waits_for:
            message = f"the replacement for worker {waiting.rank} waits for {waiting.waits_for}"
            notices.append(Event(kind="Normal", reason=reasons.REPLACEMENT_PENDING, message=message))
        wait = structs.replace(wait, waits_for=waiting.waits_for)
    elif any(pod.node for pod in pods.starting):
        wait = structs.replace(wait, waits_for="")
    return with_room_wait(history, wait), notices


def _has_room(job: JobView, pod: MemberView) -> bool:
    return pod.ready or bool(pod.node) or not job.nodes_known


def _withdrawals(
    spec: StragglerSpec,
    job: JobView,
    pods: Sequence[MemberView],
    surge: RemediationRecord,
    now: float,
    *,
    is_useless: bool,
) -> dict[MemberView, Withdraw]:
    """Return the new pods to cancel, each judged alone. With `is_useless`, they are on known slow nodes."""
    is_break_even = job.rule is StragglerRule.BREAK_EVEN
    # The threshold rule's limits do not depend on the measured start.
    timing = Timing(spec.surge.pending_seconds, job.start_seconds if is_break_even else 0.0)
    since = surge.at + surge.progressed_after
    ending = {}
    for pod in pods:
        new_pod = NewPod("it", Stage.STARTING if _has_room(job, pod) else Stage.REQUESTED)
        if pod.ready:
            new_pod = NewPod("it", Stage.LOADING, "is running but has delivered no gradient", since)
        move = Move(
            cause_of(job.rule),
            [new_pod],
            since,
            obstacle=f"it was scheduled on {pod.node}, which has already been slow" if is_useless else "",
            yields_to=pod.yields_to,
            is_paused=pod.ready and job.silent,
        )
        if isinstance(decision := advance(move, timing, now), Withdraw):
            ending[pod] = decision
    if any(_has_room(job, pod) and pod not in ending for pod in pods):
        # Under a quota, the other pods can be created only when that one has taken over.
        return {pod: ending[pod] for pod in ending if pod.waits_for or _has_room(job, pod)}
    return ending


def _cancellation(withdrawn: Mapping[MemberView, Withdraw]) -> Remediation:
    first, *others = withdrawn
    reason = (
        f"the replacement for worker {first.rank} is cancelled and the slow worker is kept, because "
        f"{withdrawn[first].why}"
    )
    other_ranks = tuple(pod.rank for pod in others)
    if other_ranks:
        reason += f"; the same applies to {name_workers(other_ranks)}"
    return Remediation(
        kind="CancelSurge", rank=first.rank, attempt=first.attempt, reason=reason, others=other_ranks
    )
