"""Chooses a job's rule for stragglers, and times the start of its pods."""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.ddp.workers import why_stop_loses
from backupsync.planner.lifecycle.roles.pending_pods import SLOW_REASONS
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.status import RuleChoice, StartTimer
from backupsync.spec import Mode, StragglerMode, StragglerRule
from backupsync.spec.defaults import MODE_PATH

CHECK_SECONDS: Final = 2.0
"""The shortest pause between two checks for new workers' first iteration, which triggers no reconcile."""
CHECK_SHARE: Final = 0.1
"""The pause is at least this share of the time so far, which bounds the measurement's relative error."""


def choose_rule(draft: PlanBuilder) -> None:
    """Record the job's straggler rule, and the reason for it."""
    rule, reason = _rule_and_reason(draft)
    draft.update(straggler_rule=RuleChoice(rule=rule, reason=reason))


def _rule_and_reason(draft: PlanBuilder) -> tuple[StragglerRule, str]:
    settings = draft.spec.stragglers
    if settings.rule is StragglerRule.THRESHOLD:
        return settings.rule, "spec.stragglers.rule selects it"
    if draft.spec.aggregation.mode is Mode.ASYNC:
        return StragglerRule.THRESHOLD, "no worker waits for another in aggregation.mode Async"
    if settings.rule is not None:
        return settings.rule, "spec.stragglers.rule selects it"
    if tuned := settings.tuned_thresholds:
        return StragglerRule.THRESHOLD, f"spec.stragglers.{tuned[0]} differs from its default"
    why = why_stop_loses(draft.spec, draft.status) if draft.spec.is_ddp else ""
    if why:
        return StragglerRule.THRESHOLD, f"a replacement would repeat steps, as {why}"
    return StragglerRule.BREAK_EVEN, "it is the default"


def why_default_only_observes(draft: PlanBuilder) -> str:
    """Return why a job that enforces only by default must leave a slow worker alone, or an empty string."""
    if not draft.job.is_default(MODE_PATH) or draft.spec.stragglers.mode is not StragglerMode.ENFORCE:
        return ""
    risk = _replacement_risk(draft)
    return risk and f"{risk}; set stragglers.mode to Enforce to replace it anyway"


def _replacement_risk(draft: PlanBuilder) -> str:
    choice = draft.status.straggler_rule
    if draft.spec.is_ddp:
        if why := why_stop_loses(draft.spec, draft.status):
            return why
        if any(remark.reason == reasons.SAVE_FAILED for remark in draft.status.remarks):
            return "the script has failed to save when it was stopped"
    elif draft.aggregator is not None and draft.aggregator.position_loss:
        return f"a new worker would lose the position in its data, as {draft.aggregator.position_loss}"
    if choice.rule is StragglerRule.THRESHOLD:
        return f"the job uses the rule Threshold, as {choice.reason}"
    return ""


def time_pod_start(draft: PlanBuilder) -> None:
    """Time new workers from the moment that all have a node until the job has trained with them.

    Waiting for a queue, for capacity or for a fault to be fixed says nothing about the next start, and does
    not count. Nor does the time for which the operator or the local runner was down.
    """
    timer = _advanced(draft, draft.status.start_timer)
    if timer.since is not None and timer.iteration is not None:
        draft.requeue_at(draft.now + max(CHECK_SECONDS, CHECK_SHARE * (draft.now - timer.since)))
    draft.update(start_timer=timer)


def measured_start(draft: PlanBuilder) -> float:
    """Return how long the workers took to start, or to join if no whole start was timed; 0 if unknown."""
    seconds_to_join = (history.start_seconds for history in draft.status.ranks)
    return draft.status.start_timer.seconds or max(seconds_to_join, default=0.0)


def _advanced(draft: PlanBuilder, timer: StartTimer) -> StartTimer:
    attempts = sum(member.attempt for member in draft.status.members)
    since = None if draft.observed.awaits_first_try else timer.since
    stopped = structs.replace(timer, since=None, iteration=None, pulling_seconds=0.0, is_pulling=False)
    if attempts == timer.timed_attempts or not _all_scheduled(draft):
        return stopped
    is_pulling = any(replica.reason in SLOW_REASONS for replica in draft.observed.replicas)
    if since is None:
        if _all_live(draft):  # the start was not seen, or a worker was only removed
            return structs.replace(stopped, timed_attempts=attempts)
        return structs.replace(stopped, since=draft.now, is_pulling=is_pulling)
    elapsed_seconds = round(max(0.0, draft.now - since), 0)
    if timer.is_pulling != is_pulling:
        timer = structs.replace(timer, is_pulling=is_pulling, pulling_seconds=elapsed_seconds)
    if not _all_live(draft):
        return structs.replace(timer, iteration=None)
    if timer.iteration in (None, draft.iteration):
        return structs.replace(timer, iteration=draft.iteration)
    return StartTimer(timed_attempts=attempts, seconds=elapsed_seconds, pull_seconds=timer.pulling_seconds)


def _all_scheduled(draft: PlanBuilder) -> bool:
    ids = [draft.aggregator_id, *(member.id for member in draft.status.members)]
    replicas = [draft.replicas.get(id_) for id_ in ids]
    return all(replica is not None and _is_under_way(replica) for replica in replicas)


def _is_under_way(replica: Replica) -> bool:
    if replica.phase == "Pending":
        return bool(replica.node) and replica.reason in ("", *SLOW_REASONS)
    return replica.phase == "Running"


def _all_live(draft: PlanBuilder) -> bool:
    return all(draft.state_of(member) == "Live" for member in draft.status.members)
