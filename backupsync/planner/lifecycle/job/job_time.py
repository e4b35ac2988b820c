"""Divides a job's time into training, waiting for slow workers, and restarts.

The count begins with the first gradients. The first start, a suspension, a wait in a queue and the start
after either of them belong to none of the three parts.
"""

import math

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.time_account import Activity, TimeAccount
from backupsync.protocol.control_api import TERMINATED
from backupsync.runtime.formatting import format_count, format_duration


def record_time(draft: PlanBuilder) -> None:
    """Add the time since the last reconcile to the totals, and record what the job is doing now."""
    account = _record_resume(draft, draft.status.time.with_reported(draft.status.progress))
    activity = _activity(draft)
    agg = draft.aggregator
    was_unwatched = draft.observed.term != account.term
    if was_unwatched and _runs_without_response(draft) and activity == account.activity:
        return  # a new operator first needs the aggregator's answer
    rate = agg.rate if agg is not None and math.isfinite(agg.rate) else 0.0
    if was_unwatched and agg is not None:
        account = _with_missed_change(account, activity, agg.iteration, rate, draft.now)
    downtime = draft.status.group.downtime
    if downtime is not None and (account.activity, activity) == ("Training", "Restarting"):
        account = _with_standstill(account.advanced(draft.now), draft.now - downtime.since)
    if activity == account.activity == "Uncounted":  # an idle job's status must not change
        draft.update(time=account)
        return
    account = structs.replace(
        account.advanced(draft.now),
        activity=activity,
        term=draft.observed.term,
        iteration=draft.iteration,
        rate=rate if activity == "Training" and rate > 0 else account.rate,
    )
    draft.update(time=account)


def _record_resume(draft: PlanBuilder, account: TimeAccount) -> TimeAccount:
    """Add the training time that a new aggregator must repeat, and report where it continues.

    Nothing is counted if the user has asked to go back, or in a DDP job, whose aggregator cannot see from
    which step the script has resumed.
    """
    agg = draft.last_aggregator_status
    latest = agg or draft.status.progress
    if latest is None or not draft.kind.needs_aggregator:
        return account
    if latest.epoch == account.trained_epoch:
        return structs.replace(account, reached_iteration=latest.iteration)
    if agg is None or not (agg.is_training or agg.phase == "Succeeded"):
        return account
    if agg.parameter_groups:
        draft.emit_event("Normal", reasons.PARAMETER_GROUPS, agg.parameter_groups)
    resumed_at = min(agg.iteration, agg.checkpoint_iteration or 0)
    if agg.went_back_to is not None:
        resumed_at = agg.went_back_to
    lost = max(0, account.reached_iteration - resumed_at)
    computed = account.reached_iteration + account.computed_offset
    lost_seconds = account.running_seconds * lost / max(1, computed, lost)
    continues_other_job = draft.spec.checkpoint.resume_from or draft.spec.checkpoint.is_branch
    is_resumed = account.reached_iteration or (continues_other_job and not account.running_seconds)
    if is_resumed:
        origin = f"the checkpoint at iteration {resumed_at:,}" if resumed_at else "the beginning"
        loss = "no iteration is lost"
        if agg.went_back_to is not None:
            loss = f"spec.checkpoint.resumeIteration has undone {format_count(lost, 'iteration')}"
            lost_seconds = 0.0
        elif lost:
            duration = format_duration(lost_seconds)
            loss = f"{format_count(lost, 'iteration')} (about {duration} of training) must be repeated"
        message = f"training continues from {origin}; {loss}"
        draft.emit_event("Normal", reasons.TRAINING_RESUMED, message)
    return structs.replace(
        account,
        trained_epoch=agg.epoch,
        reached_iteration=agg.iteration,
        computed_offset=computed - resumed_at if is_resumed else 0,
        repeated_seconds=account.repeated_seconds + lost_seconds,
    )


def _with_standstill(account: TimeAccount, seconds: float) -> TimeAccount:
    """Move the `seconds` for which a DDP job had already hung or failed from training to restarts."""
    seconds = min(max(0.0, seconds), account.running_seconds)
    return structs.replace(
        account,
        running_seconds=account.running_seconds - seconds,
        restart_seconds=account.restart_seconds + seconds,
    )


def _with_missed_change(
    account: TimeAccount, activity: Activity, iteration: int, rate: float, now: float
) -> TimeAccount:
    """Estimate from the completed iterations when a restart began or ended while no operator watched."""
    rate = max(rate, account.rate)
    if rate <= 0 or {account.activity, activity} != {"Training", "Restarting"}:
        return account
    new_iterations = max(0, iteration - account.iteration)
    unwatched_seconds = max(0.0, now - account.since)
    trained_seconds = min(new_iterations / rate, unwatched_seconds)
    changed_at = account.since + trained_seconds if account.activity == "Training" else now - trained_seconds
    return structs.replace(account.advanced(changed_at), activity=activity)


def _activity(draft: PlanBuilder) -> Activity:
    before = draft.status.time.activity
    if _is_uncounted(draft):
        return "Uncounted"
    if _stands_still(draft):
        return "Uncounted" if before == "Uncounted" else "Restarting"
    return "Training" if _has_gradients(draft) else before


def _is_uncounted(draft: PlanBuilder) -> bool:
    status = draft.status
    if not status.active or status.halting_since is not None or status.quota_wait is not None:
        return True
    if status.desired is not None and status.desired.outcome is not None:
        return True
    progress = status.progress
    if progress is None or not draft.has_responded or progress.reason == TERMINATED:
        return False
    return progress.phase in ("Succeeded", "Failed")


def _stands_still(draft: PlanBuilder) -> bool:
    if not draft.kind.needs_aggregator:
        has_new_pods = not all(member.seen for member in draft.status.members)
        return has_new_pods or draft.status.group.downtime is not None
    if draft.aggregator is None:
        return not _runs_without_response(draft) or draft.replicas[draft.aggregator_id].ready is False
    return not draft.aggregator.is_training or draft.kind.cannot_train(draft)


def _runs_without_response(draft: PlanBuilder) -> bool:
    return draft.aggregator is None and draft.has_responded and draft.is_running(draft.aggregator_id)


def _has_gradients(draft: PlanBuilder) -> bool:
    """Whether a quorum of workers have sent a gradient. A worker's first step includes one-off setup."""
    reports = filter(None, map(draft.report_on, draft.status.members))
    delivering = sum(report.commits > 0 for report in reports)
    return delivering >= draft.quorum
