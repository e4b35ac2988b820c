"""Suspending a job, by its spec, a queue or Ctrl-C, and resuming it from the checkpoint.

A suspension that has started completes, because the aggregator has already released its workers, unless its
checkpoint fails.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.job.completion import awaits_checkpoint, drain, remove_exited
from backupsync.planner.lifecycle.roles.aggregator import allocate_epoch, can_restart, check_resumable
from backupsync.planner.lifecycle.roles.aggregator_desired_state import request_shutdown, send_desired
from backupsync.planner.lifecycle.state.backoff import map_histories, reset_backoff
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder, SuspensionSteps
from backupsync.planner.lifecycle.types.status import DefaultShards, Halt, JobStatus
from backupsync.protocol.control_api import AggregatorStatus


def requested_suspension(draft: PlanBuilder) -> Halt:
    """Return "Stopped" after Ctrl-C, "Suspended" if the spec or a queue suspends the job, or else ""."""
    if draft.observed.stop_requested:
        return "Stopped"
    return "Suspended" if draft.spec.run_policy.suspend or queued(draft) else ""


def queued(draft: PlanBuilder) -> bool:
    """Whether Kueue holds the job back. One that would lose its progress runs until it is evicted."""
    held = bool(draft.observed.why_queued) and not draft.spec.run_policy.suspend
    suspending = draft.status.phase == "Suspended" or draft.status.halting_since is not None
    return held and (draft.observed.evicted or suspending or draft.kind.suspension.allowed(draft))


def suspend_if_requested(draft: PlanBuilder) -> bool:
    """Suspend the job if its spec, its queue or Ctrl-C asks for that, and return whether it must not run."""
    wanted = _accept_or_refuse_suspension(draft, requested_suspension(draft))
    status = draft.status
    if wanted and wanted != status.halt:
        draft.update(halt=wanted)
    if status.phase != "Suspended":
        if status.halting_since is None and wanted:
            _start_suspending(draft)
        if draft.status.halting_since is not None:
            draft.kind.suspension.wait(draft, draft.status.halting_since)
    if draft.status.phase != "Suspended":
        return draft.status.halting_since is not None
    if wanted:
        _stay_suspended(draft)
    return bool(wanted)


def _accept_or_refuse_suspension(draft: PlanBuilder, wanted: Halt) -> Halt:
    is_unsaved = bool(_checkpoint_problem(draft)) and not draft.observed.evicted
    if is_unsaved:
        draft.update(halting_since=None, halt="")
    in_progress = draft.status.halting_since is not None or draft.status.phase == "Suspended"
    allowed = draft.kind.suspension.allowed(draft) or draft.observed.evicted
    refused = bool(wanted) if is_unsaved else wanted == "Suspended" and not in_progress and not allowed
    if refused and not draft.status.suspend_refused:
        draft.emit_event("Warning", reasons.SUSPEND_REFUSED, why_refused(draft))
    draft.update(suspend_refused=refused)
    if refused:
        draft.note(why_refused(draft))
    return "" if refused else wanted


def _checkpoint_problem(draft: PlanBuilder) -> str:
    agg = draft.aggregator
    if agg is None or not agg.is_training or draft.status.phase == "Suspended":
        return ""
    return agg.suspension_problem


def why_refused(draft: PlanBuilder) -> str:
    """Return why the job is not suspended although that is requested."""
    if problem := _checkpoint_problem(draft):
        discard = "press Ctrl-C again" if draft.observed.stop_requested else "delete the job"
        return (
            f"the job keeps its state and trains on, because the {problem}. It stops as soon as a checkpoint "
            f"succeeds; to stop without one, {discard}"
        )
    why = draft.observed.checkpoint_loss_cause or draft.kind.suspension.refusal(draft)
    return f"spec.runPolicy.suspend is true, but training continues: {why}"


def resume(draft: PlanBuilder) -> None:
    """Resume a suspended job with a new aggregator, new workers and reset crash counts."""
    if draft.status.phase != "Suspended":
        return
    message = "training resumes from the latest checkpoint"
    if draft.spec.checkpoint.resume_iteration is not None:  # only the aggregator knows whether it is due
        message = "training resumes"
    # A job that was restored without its volume must not start over: the backup may hold its checkpoints.
    unrestored = draft.status.restored_as and draft.observed.checkpoint_loss_cause
    if draft.status.halt == "Suspended" and not can_restart(draft) and not unrestored:
        message = _discard_progress(draft)
    elif not check_resumable(draft):
        return
    end_suspension(draft)
    if draft.status.start_time is not None:
        draft.status = allow_other_program(draft.status)
        draft.emit_event("Normal", reasons.RESUMED, message)


def end_suspension(draft: PlanBuilder) -> None:
    """Mark a suspended job as Pending, reset all backoffs, and allocate the next aggregator."""
    if draft.status.aggregator.attempt:
        allocate_epoch(draft)
    draft.status = map_histories(draft.status, reset_backoff)
    default_shards = DefaultShards(mebibytes=draft.status.default_shards.mebibytes)
    draft.update(phase="Pending", halt="", halted_at=None, default_shards=default_shards)


def allow_other_program(status: JobStatus) -> JobStatus:
    """Return the status of a job that is resumed, whose next aggregator accepts an edited program."""
    return structs.replace(status, resumes=status.resumes + 1, refused_at=None)


def reopen(status: JobStatus) -> JobStatus:
    """Return a finished job's status as if the user had stopped it, so that the next reconcile resumes it."""
    return structs.replace(
        status,
        phase="Suspended",
        halt="Stopped",
        members=(),
        conditions=tuple(c for c in status.conditions if c.type not in ("Succeeded", "Failed")),
        completion_time=None,
        scripts=None,
        remarks=(),
    )


def _discard_progress(draft: PlanBuilder) -> str:
    """Reset a job without durable checkpoints, and return the message for the event.

    Kueue suspends jobs at will, and users expect such a job to start over, as a Kubernetes Job does.
    """
    lost = f"the {draft.iteration} iterations completed before the suspension were not kept"
    draft.update_aggregator(iteration=0)
    draft.update(progress=None)
    return f"training restarts from the beginning: {draft.observed.checkpoint_loss_cause or lost}"


def _start_suspending(draft: PlanBuilder) -> None:
    if draft.status.start_time is None:
        draft.note("the job has not been started")
        if queued(draft):
            _set_suspended(draft)
            message = f"the job is waiting in the queue: {draft.observed.why_queued}"
            draft.emit_event("Normal", reasons.QUEUED, message)
        else:
            finish_suspending(draft, "it had not been started")
        return
    draft.update(halting_since=draft.now)
    if queued(draft):
        why = draft.observed.why_queued
    elif draft.status.halt == "Stopped":
        why = "the user stopped the job"
    else:
        why = "spec.runPolicy.suspend is true"
    draft.kind.suspension.announce(draft, why)


def _announce_checkpoint(draft: PlanBuilder, why: str) -> None:
    if can_restart(draft):
        draft.emit_event("Normal", reasons.SUSPENDING, f"{why}; waiting for the aggregator's checkpoint")
    else:
        message = "its checkpoints are not durable, so training will restart from the beginning"
        draft.emit_event("Warning", reasons.SUSPENDING, f"{why}: {message}")


def request_suspension(draft: PlanBuilder) -> None:
    """Ask the aggregator to end training and, after Ctrl-C, to exit."""
    request_shutdown(draft, suspend=True, stop=draft.status.halt == "Stopped")


def _wait_for_aggregator(draft: PlanBuilder, since: float) -> None:
    request_suspension(draft)
    agg = draft.last_aggregator_status
    runs = draft.aggregator_id in {replica.id for replica in draft.running_replicas("aggregator")}
    # Only an eviction by a queue gets here after its checkpoint has failed.
    if agg is not None and (agg.phase == "Suspended" or _checkpoint_problem(draft)):
        lost_iterations = agg.iteration - (agg.checkpoint_iteration or 0)
        finish_suspending(draft, _describe_checkpoint(agg, lost_iterations), lossless=not lost_iterations)
    elif not draft.has_responded:
        finish_suspending(draft, "the aggregator had not started")
    elif not runs:
        finish_suspending(draft, "the aggregator had already exited; its latest checkpoint remains valid")
    elif not awaits_checkpoint(draft, since):
        message = (
            f"the aggregator has written no checkpoint in {draft.now - since:.0f} s, and seems to hang; the "
            "previous checkpoint remains valid"
        )
        finish_suspending(draft, message)
    else:
        draft.note("waiting for the aggregator's checkpoint before stopping any replica")
        send_desired(draft)


def _describe_checkpoint(agg: AggregatorStatus, lost_iterations: int) -> str:
    at = agg.checkpoint_iteration
    newest = "no checkpoint was written" if at is None else f"it has a checkpoint at iteration {at}"
    if not lost_iterations:
        return newest
    return f"{newest}; the last {lost_iterations} iterations are lost: {agg.message}"


def _set_suspended(draft: PlanBuilder) -> None:
    draft.update(phase="Suspended", halting_since=None, halted_at=draft.now)
    draft.clear_members()


def finish_suspending(draft: PlanBuilder, how: str, *, lossless: bool = True) -> None:
    """Mark the job as Suspended, with an event whose text `how` says what was saved or lost."""
    _set_suspended(draft)
    draft.emit_event("Normal" if lossless else "Warning", reasons.SUSPENDED, f"the job is suspended: {how}")


def _stay_suspended(draft: PlanBuilder) -> None:
    draft.note("the job is suspended, so no replica is started")
    since = draft.now if draft.status.halted_at is None else draft.status.halted_at
    drain(draft, since=since, dismissed=draft.dismissed, reason="the job is suspended")
    if draft.observed.uses_pods:
        remove_exited(draft, "a suspended job keeps no pods")


def _describe_refusal(_: PlanBuilder) -> str:
    return (
        "suspending would delete the checkpoints with the aggregator's pod. To stop the job, delete it; to "
        "make the next one suspendable, keep its checkpoints on a volume (spec.checkpoint.storage) instead "
        "of an emptyDir"
    )


AGGREGATOR_SAVES: Final = SuspensionSteps(
    _announce_checkpoint,
    _wait_for_aggregator,
    "waiting for the aggregator's checkpoint before suspending the job",
    can_restart,
    _describe_refusal,
)
