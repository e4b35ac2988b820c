"""Ending or suspending a DDP job. The planner stops the workers, and then has the trace completed."""

from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.job import suspension
from backupsync.planner.lifecycle.job.completion import POD_DRAIN_SECONDS, clean_up
from backupsync.planner.lifecycle.job.conditions import forward_warnings
from backupsync.planner.lifecycle.roles.aggregator import can_restart
from backupsync.planner.lifecycle.roles.aggregator_desired_state import report_outcome, send_desired
from backupsync.planner.lifecycle.roles.ddp.supervisors import attempt_id, current_attempts, latest_attempts
from backupsync.planner.lifecycle.roles.ddp.workers import has_trained, saves_on_sigterm, update_group
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder, SuspensionSteps
from backupsync.planner.lifecycle.types.actions import DRAIN_SECONDS, Stop
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.replica_messages import parse_save_failure
from backupsync.protocol.control_api import JobOutcome
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import Exit, ExitKind
from backupsync.runtime.termination_message import LOST_PEER, SAVE_FAILED
from backupsync.runtime.working_directory import FILES_WAIT_SECONDS
from backupsync.spec.ddp import why_not_suspended

STEPS_MAY_BE_LOST: Final = "the steps since the script's latest checkpoint may be lost"
_KILLED: Final = Exit.OUT_OF_MEMORY
"""The exit code after any SIGKILL, also at the end of a grace period."""
_UNKNOWN_EXIT: Final = "ContainerStatusUnknown"
"""The kubelet's reason for a container of unknown fate. It has SIGKILL's code, but may never have run."""
_CORRECT_THE_ERROR: Final = "correct that error before the job is stopped again"


class _FailedSave(NamedTuple):
    attempt: int
    cause: str
    remedy: str
    is_consequence: bool = False
    """Whether a rank only lost its connection, so that another worker may still report the real cause."""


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
    if _awaits_download(draft):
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
    suspension.request_suspension(draft)
    if not _wait_for_aggregator(draft, "Suspended"):
        keeps_progress, loss = _conclude_loss(draft, since)
        suspension.finish_suspending(draft, loss, lossless=keeps_progress)


def _conclude_loss(draft: PlanBuilder, since: float) -> tuple[bool, str]:
    """Return what `_describe_loss` does, once the workers that were stopped at `since` have exited."""
    attempt = draft.history(0).attempts
    saves = saves_on_sigterm(draft.spec, draft.status)
    exited_at = draft.status.group.closing_since or draft.now
    if saves and exited_at >= since + draft.spec.run_policy.suspend_grace_seconds:
        cause = "the workers had not exited at the end of their grace period, when they are killed"
        _report_failed_save(draft, _FailedSave(attempt, cause, _more_time(draft)))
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
        draft.status = suspension.allow_other_program(draft.status)
        update_group(draft, suspended_by_user=False)
    if draft.status.halt == "Stopped":
        update_group(draft, restarts=0, interruptions=0, crashes=())
        draft.remove_remark(reasons.SAVE_FAILED)
    suspension.end_suspension(draft)
    report_outcome(draft, None)


def may_lack_files(draft: PlanBuilder) -> bool:
    """Whether worker 0 has ended without confirming the copy, and some other worker has not confirmed it.

    A worker exits with 0 only if it had no files or they are on the volume, and worker 0 only if that holds
    for all. Another worker that is lost after its script has finished does not end the job: worker 0 may
    still be saving, and reports the loss once it has copied the rest.
    """
    group = draft.status.group
    confirmed = set(group.succeeded) - set(group.unconfirmed)
    others = {member.rank for member in draft.status.members if member.rank}
    return 0 in group.unconfirmed and not confirmed.issuperset(others)


def check_copy(draft: PlanBuilder) -> JobOutcome | None:
    """Return the job's failure if the workers' files can no longer reach the volume, and else None."""
    first = current_attempts(draft).get(0)
    may_still_copy = first is not None and first.phase != "Exited" and not first.node_lost
    if may_still_copy or not may_lack_files(draft):
        return None
    cause = "worker 0 was stopped or lost before it had copied them"
    if first is not None and first.exit_code == Exit.NOT_COPIED:
        cause = first.message
    message = (
        "the script has finished, but not all workers' files are on the volume; run `backupsync get-files "
        f"{draft.job.metadata.name}` within {FILES_WAIT_SECONDS / 60:g} min, while the pods that have the "
        f"rest still run; cause: {cause}"
    )
    return JobOutcome("Failed", reasons.FILES_NOT_COPIED, message)


def _awaits_download(draft: PlanBuilder) -> bool:
    """Whether the pods of a finished job stay, because they have files that are not on the volume."""
    failed = draft.find_condition("Failed")
    if failed is None or failed.reason != reasons.FILES_NOT_COPIED or not draft.running_replicas("worker"):
        return False
    return draft.wait_until((draft.status.completion_time or draft.now) + FILES_WAIT_SECONDS)


def report_failed_saves(draft: PlanBuilder) -> None:
    """Warn once for each stop in which the script could not save, and again if that missed the real error."""
    if draft.status.phase == "Succeeded":
        return
    failed_saves = filter(None, (_find_failed_save(draft, worker) for worker in latest_attempts(draft)))
    for failed in sorted(failed_saves, key=lambda failed: (failed.attempt, failed.is_consequence)):
        _report_failed_save(draft, failed)


def expect_no_save(draft: PlanBuilder) -> None:
    """Record that the current workers have crashed or hung, so that their failure to save is not reported."""
    update_group(draft, unsaved_attempt=draft.history(0).attempts, awaits_save_error=False)


def _find_failed_save(draft: PlanBuilder, worker: Replica) -> _FailedSave | None:
    attempt = worker.id.attempt
    who = name_of(worker.id)
    if (reported := parse_save_failure(worker.message)) is not None and worker.phase == "Exited":
        return _FailedSave(attempt, reported.cause, _CORRECT_THE_ERROR, is_consequence=reported.lost_a_peer)
    if not _should_have_saved(draft, worker):
        return None
    if worker.phase != "Exited":
        if not worker.node_lost or worker.phase == "Pending":
            return None
        cause = f"node {worker.node} became unreachable before {who} had exited"
        return _FailedSave(attempt, cause, "save more often, or make the save faster")
    if (failure := worker.rank_failure) is not None:
        cause = f"rank {failure.rank} {LOST_PEER if failure.lost_a_peer else failure.cause}"
        return _FailedSave(attempt, cause, _CORRECT_THE_ERROR, is_consequence=failure.lost_a_peer)
    if worker.exit is ExitKind.OUT_OF_MEMORY or worker.reason == "OOMKilled":
        cause = f"{who} ran out of memory while it stopped"
        return _FailedSave(attempt, cause, "give the workers enough memory for a save")
    if worker.exit_code == _KILLED and worker.reason != _UNKNOWN_EXIT:
        return _FailedSave(attempt, f"{who} was killed before its script had exited", _more_time(draft))
    return None


def _should_have_saved(draft: PlanBuilder, worker: Replica) -> bool:
    if not draft.status.begun or not saves_on_sigterm(draft.spec, draft.status):
        return False
    is_current = worker.id in map(attempt_id, draft.status.members)
    if is_current and worker.id.rank in draft.status.group.finished:
        return False
    if draft.status.group.awaits_start and worker.exit is ExitKind.OUT_OF_MEMORY:
        return True  # the supervisor has ended too, and cannot report that it had stopped the ranks
    is_suspending = draft.status.halting_since is not None or bool(suspension.requested_suspension(draft))
    return worker.stopping or bool(worker.disruption) or (is_current and is_suspending)


def _more_time(draft: PlanBuilder) -> str:
    field = f"spec.runPolicy.suspendGraceSeconds ({draft.spec.run_policy.suspend_grace_seconds:g})"
    return f"if the save needs longer than {field}, raise that field, or make the save faster"


def _report_failed_save(draft: PlanBuilder, failed: _FailedSave) -> None:
    group = draft.status.group
    is_known = failed.attempt <= group.unsaved_attempt
    gives_cause = failed.attempt == group.unsaved_attempt and not failed.is_consequence
    if is_known and not (gives_cause and group.awaits_save_error):
        return
    update_group(draft, unsaved_attempt=failed.attempt, awaits_save_error=failed.is_consequence)
    fact = f"{SAVE_FAILED} when it was stopped at iteration {draft.iteration}: {failed.cause}"
    remark = Remark(reasons.SAVE_FAILED, f"{fact.removesuffix('.')}; {STEPS_MAY_BE_LOST}", failed.remedy)
    draft.set_remark(remark)
    draft.emit_event("Warning", remark.reason, remark.message)
