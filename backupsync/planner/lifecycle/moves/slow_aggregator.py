"""Reports an aggregator that has become slow, and decides whether it should leave its node.

The aggregator judges itself against its own past, so this needs no Prometheus. `aggregator_move` carries out
the move. The aggregator of a local run or of a DDP job reports no timing, and is therefore never slow.
"""

from typing import Any, Final, NamedTuple

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.moves.aggregator_move import why_aggregator_stays
from backupsync.planner.lifecycle.moves.straggler_remediation import PAUSE_ANNOTATION, is_paused
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.changes import takes_fields_of
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.status import AggregatorMove, SlowAggregatorState
from backupsync.planner.moves import BudgetRefusal, budget_refusal
from backupsync.planner.stragglers import break_even
from backupsync.planner.stragglers.break_even import PRICE_MULTIPLE
from backupsync.planner.stragglers.remediation_history import with_suspicion
from backupsync.protocol.control_api import AggregatorTiming
from backupsync.runtime.formatting import format_duration
from backupsync.spec import suggestions
from backupsync.spec.quantities import cpu_limit_of, parse_quantity
from backupsync.spec.stragglers import StragglerMode, StragglerRule

CONDITION: Final = "SlowAggregator"
AGGREGATOR_LASTING_SECONDS: Final = 60.0
"""How long the aggregator must be slow before it moves. A shorter slowdown may end by itself, as when another
pod starts. A slow worker gets longer, because backups cover for it.
"""
MIN_GAIN: Final = 0.5
"""The fraction of the delay that a move must have removed to count as having helped."""
REPORTED_CHANGE: Final = 1.5
"""The factor of change from which the condition shows new timings. Each update is an API write."""
_SUSPICION_WEIGHT: Final = 1.0
"""What a move adds to the old node's suspicion score. It is subtracted again if the move did not help."""
_EVIDENCE: Final[dict[str, str]] = {
    "throttling": "it is throttled by its CPU limit",
    "contention": "it waits for a CPU",
    "compute": "the same work takes it more CPU time",
}


class _Decision(NamedTuple):
    text: str
    event: reasons.Reason | None = None
    """The reason of the event that announces a real or dry-run move; None if the aggregator stays."""


def handle_slow_aggregator(draft: PlanBuilder) -> str:
    """Set the condition SlowAggregator, and return why the aggregator should move, or an empty string."""
    _follow_replacement(draft)
    progress = draft.status.progress
    timing = progress.timing if progress is not None and draft.has_responded else None
    replica = draft.replicas.get(draft.aggregator_id)
    if replica is None or replica.phase != "Running" or not draft.observed.uses_pods:
        return ""
    if timing is not None and timing.cause is not None:
        return _handle_slowdown(draft, replica, timing)
    move = draft.status.slow_aggregator.move
    if timing is not None and move is not None and move.successor:
        _judge_move(draft, replica, move, timing)
    elif draft.status.slow_aggregator.reported is not None and draft.status.handover is None:
        outdated = "the aggregator's work has changed, so its earlier times no longer apply"
        _end_slowdown(draft, outdated if timing is None else "the aggregator is no longer slow")
    return ""


def move_price(draft: PlanBuilder) -> float:
    """Return the seconds of training that moving the aggregator to another node is assumed to cost."""
    is_break_even = draft.status.straggler_rule.rule is StragglerRule.BREAK_EVEN
    configured_seconds = draft.spec.stragglers.replacement_seconds if is_break_even else None
    useless_moves = draft.status.slow_aggregator.useless_moves
    return break_even.move_price(configured_seconds, draft.status.start_timer.load_seconds, useless_moves)


@takes_fields_of(SlowAggregatorState)
def _update(draft: PlanBuilder, **changes: Any) -> None:
    draft.update(slow_aggregator=structs.replace(draft.status.slow_aggregator, **changes))


def _follow_replacement(draft: PlanBuilder) -> None:
    """Clear the record of a replaced aggregator. If it was moved, use the budget and suspect its node."""
    oldest = draft.now - draft.spec.stragglers.budget.period_seconds
    _update(draft, moved_at=tuple(at for at in draft.status.slow_aggregator.moved_at if at > oldest))
    state = draft.status.slow_aggregator
    attempt = draft.aggregator_id.attempt
    if state.attempt in (0, attempt):
        return
    move = state.move
    relocation = draft.status.relocation
    if move is None or move.successor or relocation is None or relocation.stage == "Backoff":
        _update(draft, attempt=0, reported=None, told=(), move=None)
    else:
        moved = structs.replace(move, successor=attempt)
        moved_at = (*state.moved_at, draft.now)
        _update(draft, attempt=attempt, reported=None, told=(), move=moved, moved_at=moved_at)
        evidence = f"the aggregator was slow: {_describe_delay(move.timing)}"
        history = with_suspicion(draft.status.stragglers, move.node, draft.now, _SUSPICION_WEIGHT, evidence)
        draft.update(stragglers=history)
    if draft.find_condition(CONDITION) is not None:
        draft.condition(CONDITION, "False", reasons.AGGREGATOR_RECOVERED, "a new aggregator has taken over")


def _handle_slowdown(draft: PlanBuilder, replica: Replica, timing: AggregatorTiming) -> str:
    state = draft.status.slow_aggregator
    reported = timing if state.reported is None or _differs(state.reported, timing) else state.reported
    _update(draft, attempt=replica.id.attempt, reported=reported)
    finding = f"the aggregator on node {replica.node} is slow: {_describe_delay(reported)}"
    decision = _decide(draft, replica, timing)
    message = f"{finding}; {decision.text}"
    draft.condition(CONDITION, "True", reasons.AGGREGATOR_SLOW, message)
    if _record_if_new(draft, reasons.AGGREGATOR_SLOW):
        draft.emit_event("Warning", reasons.AGGREGATOR_SLOW, message)
    if decision.event is not None and _record_if_new(draft, decision.event):
        cost = f"it has cost the job {timing.lost_seconds:.0f} s, and a move costs {move_price(draft):.0f} s"
        draft.emit_event("Normal", decision.event, f"{finding}; {cost}; {decision.text}")
    if decision.event == reasons.AGGREGATOR_MOVING:
        workers = draft.spec.aggregation.total
        _update(draft, move=AggregatorMove(node=replica.node, timing=reported, workers=workers))
        return f"it was slow on node {replica.node}"
    if draft.status.handover is None:
        _update(draft, move=None)
    return ""


def _record_if_new(draft: PlanBuilder, reason: reasons.Reason) -> bool:
    emitted_reasons = draft.status.slow_aggregator.told
    if reason in emitted_reasons:
        return False
    _update(draft, told=(*emitted_reasons, reason))
    return True


def _differs(reported: AggregatorTiming, latest: AggregatorTiming) -> bool:
    shorter, longer = sorted((reported.exchange_seconds, latest.exchange_seconds))
    return reported.cause != latest.cause or longer > REPORTED_CHANGE * shorter


def _describe_delay(timing: AggregatorTiming) -> str:
    usual = timing.iteration_seconds - timing.delay_seconds
    delay = f"iterations take {format_duration(timing.iteration_seconds)} instead of {format_duration(usual)}"
    evidence = _EVIDENCE.get(timing.cause or "")
    return delay if evidence is None else f"{delay}, because {evidence}"


def _decide(draft: PlanBuilder, replica: Replica, timing: AggregatorTiming) -> _Decision:
    """Decide on a move. The text goes into a condition, so it has no figure that keeps changing."""
    if timing.cause == "throttling":
        return _Decision(f"it is not moved, as its node is not the cause; {_limit_remedy(draft, replica)}")
    settings = draft.spec.stragglers
    refusal = budget_refusal(settings, draft.status.slow_aggregator.moved_at, 0, draft.now)
    obstacle = "the cluster has only one node" if draft.observed.single_node else why_aggregator_stays(draft)
    if not obstacle and refusal is not None and refusal.field != "cooldown":
        period = format_duration(settings.budget.period_seconds)
        obstacle = (
            f"it has used up spec.stragglers.budget.perRank ({settings.budget.per_rank}) within {period}"
        )
    if obstacle:
        return _Decision(f"it is not moved, because {obstacle}; {_node_remedy(timing)}")
    if settings.mode is StragglerMode.OBSERVE:
        return _Decision(f"{_node_remedy(timing)}, or set spec.stragglers.mode to Enforce to move it")
    if is_paused(draft):
        return _Decision(f"it is not moved while the annotation {PAUSE_ANNOTATION} is set")
    if why := _why_not_now(draft, timing, refusal):
        return _Decision(why)
    if settings.mode is StragglerMode.DRY_RUN:
        return _Decision("mode Enforce would now move it to another node", reasons.STRAGGLER_DRY_RUN)
    return _Decision("it moves once a placeholder pod runs on another node", reasons.AGGREGATOR_MOVING)


def _why_not_now(draft: PlanBuilder, timing: AggregatorTiming, cooldown: BudgetRefusal | None) -> str:
    price = move_price(draft)
    seconds_left = None if draft.status.progress is None else draft.status.progress.eta_seconds
    lost_share = timing.delay_seconds / timing.iteration_seconds if timing.iteration_seconds else 1.0
    if not break_even.repays_at_rate(lost_share, price, seconds_left):
        return f"it is not moved, because training ends before a move has repaid its {format_duration(price)}"
    if cooldown is not None:
        draft.requeue_at(cooldown.until)
        return "it was moved recently, and is not moved again before spec.stragglers.cooldown has passed"
    if timing.slow_seconds < AGGREGATOR_LASTING_SECONDS or timing.lost_seconds < PRICE_MULTIPLE * price:
        return (
            f"a move is due once the slowdown has lasted {format_duration(AGGREGATOR_LASTING_SECONDS)} and "
            f"cost the job {format_duration(PRICE_MULTIPLE * price)}"
        )
    return ""


def _node_remedy(timing: AggregatorTiming) -> str:
    if timing.cause == "contention":
        return "raise resources.requests.cpu in spec.aggregator.template, or run fewer pods on that node"
    return "check that node's clock speeds, temperature and other processes"


def _limit_remedy(draft: PlanBuilder, replica: Replica) -> str:
    """Say where to raise the CPU limit. Someone may have resized the pod on purpose, which a move undoes."""
    in_template = cpu_limit_of(draft.spec.aggregator.template or {}, "aggregator")
    field = "resources.limits.cpu in spec.aggregator.template"
    if not replica.cpu_limit:
        return f"raise or remove the CPU limit that applies to pod {replica.pod}"
    if in_template and parse_quantity(in_template) <= parse_quantity(replica.cpu_limit):
        return f"raise {field}, which is {in_template}"
    return (
        f"its pod's limit is {replica.cpu_limit}, although {field} is {in_template or 'not set'}; raise it "
        f"with `kubectl edit pod {replica.pod} --subresource resize`"
    )


def _end_slowdown(draft: PlanBuilder, message: str) -> None:
    _update(draft, attempt=0, reported=None, told=(), move=None)
    draft.condition(CONDITION, "False", reasons.AGGREGATOR_RECOVERED, message)
    draft.emit_event("Normal", reasons.AGGREGATOR_RECOVERED, message)


def _judge_move(draft: PlanBuilder, replica: Replica, move: AggregatorMove, timing: AggregatorTiming) -> None:
    """Report whether the move has helped, by comparing the timings before and after.

    An aggregator that is slow from its start has no faster past, so it reports no slowdown and stays.
    """
    before = move.timing
    if draft.spec.aggregation.total != move.workers:
        _end_slowdown(draft, "the job was scaled, so the aggregator's earlier times no longer apply")
    elif before.exchange_seconds - timing.usual_exchange_seconds >= MIN_GAIN * before.delay_seconds:
        _update(draft, useless_moves=0)
        _end_slowdown(
            draft,
            f"iterations take {format_duration(timing.iteration_seconds)} with the aggregator on node "
            f"{replica.node}, and took {format_duration(before.iteration_seconds)} on node {move.node}",
        )
    elif _record_if_new(draft, reasons.AGGREGATOR_STILL_SLOW):
        message = (
            f"moving the aggregator from node {move.node} to node {replica.node} did not help: iterations "
            f"take {format_duration(timing.iteration_seconds)}, and took "
            f"{format_duration(before.iteration_seconds)}; it stays there; raise "
            "resources.requests.cpu in spec.aggregator.template"
        )
        if not draft.status.shards and (changes := suggestions.auto_shards(draft.spec)):
            message += f", or {suggestions.instruction(changes)}"
        _update(draft, useless_moves=draft.status.slow_aggregator.useless_moves + 1)
        history = with_suspicion(draft.status.stragglers, move.node, draft.now, -_SUSPICION_WEIGHT)
        draft.update(stragglers=history)
        draft.condition(CONDITION, "True", reasons.AGGREGATOR_STILL_SLOW, message)
        draft.emit_event("Warning", reasons.AGGREGATOR_STILL_SLOW, message)
