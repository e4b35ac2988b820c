"""Ending or suspending a DDP job. The planner stops the workers, and then has the trace completed."""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.job.completion import POD_DRAIN_SECONDS, clean_up
from backupsync.planner.lifecycle.job.conditions import forward_warnings
from backupsync.planner.lifecycle.job.suspension import (
    allow_other_program,
    end_suspension,
    finish_suspending,
    request_suspension,
)
from backupsync.planner.lifecycle.kinds.ddp.failed_saves import STEPS_MAY_BE_LOST, report_overdue_save
from backupsync.planner.lifecycle.kinds.ddp.gathered_files import awaits_download
from backupsync.planner.lifecycle.roles.aggregator import can_restart
from backupsync.planner.lifecycle.roles.aggregator_desired_state import report_outcome, send_desired
from backupsync.planner.lifecycle.roles.ddp.saving import saves_on_sigterm
from backupsync.planner.lifecycle.roles.ddp.workers import has_trained, update_group
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder, SuspensionSteps
from backupsync.planner.lifecycle.types import Stop
from backupsync.planner.lifecycle.types.actions import DRAIN_SECONDS
from backupsync.protocol.control_api import JobOutcome
from backupsync.spec.ddp import why_not_suspended


def decided_outcome(draft: PlanBuilder) -> JobOutcome | None:
    """Return the outcome of a job that is active only until its aggregator has completed the trace."""
    desired = draft.status.desired
    return desired.outcome if desired is not None and draft.status.active else None


def finish(draft: PlanBuilder, outcome: JobOutcome) -> None:
    """Mark the job as Succeeded or Failed, after a short wait for the aggregator's last report."""
    report_outcome(draft, outcome)
    if _wait_for_aggregator(draft, outcome.phase):
        return
    agg = draft.last_aggregator_status
    if draft.observed.uses_pods and agg is not None:
        forward_warnings(draft, structs.replace(agg, phase="Training"))  # no summary will show them
    if outcome.phase == "Succeeded":
        draft.succeed(outcome.reason, f"{outcome.message} after {draft.iteration} iterations")
    else:
        draft.fail(outcome.reason, outcome.message)


def _wait_for_aggregator(draft: PlanBuilder, phase: str) -> bool:
    agg = draft.last_aggregator_status
    if not draft.is_running(draft.aggregator_id) or (agg is not None and agg.phase == phase):
        return False
    since = draft.status.group.closing_since or draft.now
    update_group(draft, closing_since=since)
    if not draft.wait_until(since + DRAIN_SECONDS):
        return False
    draft.note("waiting for the aggregator to complete the trace")
    send_desired(draft)
    return True


def stop_finished(draft: PlanBuilder) -> None:
    """Stop the replicas of a finished job. The aggregator cannot tell a DDP script to exit."""
    desired = draft.status.desired
    if desired is not None and desired.outcome is None:  # a deadline has passed
        failed = next(c for c in draft.status.conditions if c.type == "Failed")
        report_outcome(draft, JobOutcome("Failed", failed.reason, failed.message))
    if awaits_download(draft):
        draft.note("the workers stay, so that `backupsync get-files` can download their files")
        return
    if draft.observed.uses_pods and draft.spec.run_policy.clean_pod_policy == "Running":
        _end_pods(draft)
    if not draft.observed.uses_pods or draft.spec.run_policy.clean_pod_policy != "None":
        _stop_workers(draft, "the job has ended")
    clean_up(draft)


def _end_pods(draft: PlanBuilder) -> None:
    """End the running workers but keep their pods for the logs. The caller deletes those that are late."""
    grace = draft.spec.run_policy.suspend_grace_seconds
    until = (draft.status.completion_time or draft.now) + grace + POD_DRAIN_SECONDS
    for replica in draft.running_replicas("worker"):
        reachable = replica.phase == "Running" and replica.node_ready and not replica.stopping
        if reachable and draft.wait_until(until):
            draft.add_action(Stop(replica.id, "the job has ended", grace, keep_pod=True))


def _stop_workers(draft: PlanBuilder, reason: str) -> None:
    for replica in draft.running_replicas("worker"):
        draft.stop(replica, reason, draft.spec.run_policy.suspend_grace_seconds)


def _describe_loss(draft: PlanBuilder) -> tuple[bool, str]:
    """Return whether the job could resume if it were suspended now, and a text on what is lost."""
    if saves_on_sigterm(draft.spec, draft.status) and not draft.observed.checkpoint_loss_cause:
        return True, "the script must save before it exits"
    if draft.spec.program.resumes and not draft.observed.checkpoint_loss_cause:
        return True, "the iterations since the script's latest checkpoint are lost"
    lost_iterations = draft.iteration - draft.status.group.iteration
    if not lost_iterations:
        return True, "no iteration has been counted yet"
    why = draft.observed.checkpoint_loss_cause or "spec.program.resumes is not set"
    return False, f"{why}, so all {lost_iterations} iterations are lost unless the script has saved them"


def _announce_suspension(draft: PlanBuilder, why: str) -> None:
    keeps_progress, loss = _describe_loss(draft)
    message = f"{why}; the workers have {draft.spec.run_policy.suspend_grace_seconds:g} s to exit; {loss}"
    draft.emit_event("Normal" if keeps_progress else "Warning", reasons.SUSPENDING, message)


def _wait_for_workers(draft: PlanBuilder, since: float) -> None:
    _stop_workers(draft, "the job is being suspended")
    if draft.running_replicas("worker"):
        return
    request_suspension(draft)
    if not _wait_for_aggregator(draft, "Suspended"):
        keeps_progress, loss = _conclude_loss(draft, since)
        finish_suspending(draft, loss, lossless=keeps_progress)


def _conclude_loss(draft: PlanBuilder, since: float) -> tuple[bool, str]:
    """Return what `_describe_loss` does, once the workers that were stopped at `since` have exited."""
    attempt = draft.history(0).attempts
    saves = saves_on_sigterm(draft.spec, draft.status)
    exited_at = draft.status.group.closing_since or draft.now
    if saves and exited_at >= since + draft.spec.run_policy.suspend_grace_seconds:
        report_overdue_save(draft, attempt)
    group = draft.status.group
    # Until the current workers have trained, the latest steps are those of their predecessors.
    trained_attempt = attempt if draft.iteration > group.iteration else max(1, attempt - 1)
    keeps_progress, loss = _describe_loss(draft)
    if keeps_progress and group.unsaved_attempt >= trained_attempt:
        return False, f"the workers did not stop cleanly, so {STEPS_MAY_BE_LOST}"
    if saves and not draft.observed.checkpoint_loss_cause:
        return True, "no step is lost, provided that the script has saved before it exited"
    return keeps_progress, loss


def _may_suspend(draft: PlanBuilder) -> bool:
    """Whether a DDP job could resume after a suspension, or has trained nothing that it would lose."""
    if draft.spec.program.resumes:
        return can_restart(draft)
    return not has_trained(draft)


SUSPENSION: Final = SuspensionSteps(
    _announce_suspension,
    _wait_for_workers,
    "waiting for the workers to exit",
    _may_suspend,
    lambda draft: why_not_suspended(on_cluster=draft.observed.uses_pods),
)


def note_suspension_by_user(draft: PlanBuilder) -> None:
    """Record that a DDP job is halted because its spec says so, and not only because its queue holds it."""
    if draft.status.halt and draft.spec.run_policy.suspend:
        update_group(draft, suspended_by_user=True)


def resume(draft: PlanBuilder) -> None:
    """Resume a suspended job. It takes up edited code if the user had stopped or suspended it."""
    if draft.status.phase != "Suspended":
        return
    if draft.status.halt == "Stopped" or draft.status.group.suspended_by_user:
        draft.status = allow_other_program(draft.status)
        update_group(draft, suspended_by_user=False)
    if draft.status.halt == "Stopped":
        update_group(draft, restarts=0, interruptions=0, crashes=())
        draft.remove_remark(reasons.SAVE_FAILED)
    end_suspension(draft)
    report_outcome(draft, None)
