"""Warns when the script of a DDP job was told to stop, and failed or was killed before it could exit."""

from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.planner.lifecycle.job.suspension import requested_suspension
from backupsync.planner.lifecycle.roles.ddp.saving import saves_on_sigterm
from backupsync.planner.lifecycle.roles.ddp.supervisors import attempt_id, latest_attempts
from backupsync.planner.lifecycle.roles.ddp.workers import update_group
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types import Replica
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import Exit, ExitKind
from backupsync.runtime.termination_message import LOST_PEER, SAVE_FAILED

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


def report_failed_saves(draft: PlanBuilder) -> None:
    """Warn once for each stop in which the script could not save, and again if that missed the real error."""
    if draft.status.phase == "Succeeded":
        return
    failed_saves = filter(None, (_find_failed_save(draft, worker) for worker in latest_attempts(draft)))
    for failed in sorted(failed_saves, key=lambda failed: (failed.attempt, failed.is_consequence)):
        _report(draft, failed)


def report_overdue_save(draft: PlanBuilder, attempt: int) -> None:
    """Warn that an attempt's workers, whose exit codes were not observed, outlasted their grace period."""
    cause = "the workers had not exited at the end of their grace period, when they are killed"
    _report(draft, _FailedSave(attempt, cause, _more_time(draft)))


def expect_no_save(draft: PlanBuilder) -> None:
    """Record that the current workers have crashed or hung, so that their failure to save is not reported."""
    update_group(draft, unsaved_attempt=draft.history(0).attempts, awaits_save_error=False)


def _find_failed_save(draft: PlanBuilder, worker: Replica) -> _FailedSave | None:
    attempt = worker.id.attempt
    who = name_of(worker.id)
    if (reported := worker.save_failure) is not None and worker.phase == "Exited":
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
    """Whether a worker was told to stop, in a job whose script is expected to save on SIGTERM."""
    if not draft.status.begun or not saves_on_sigterm(draft.spec, draft.status):
        return False
    is_current = worker.id in map(attempt_id, draft.status.members)
    if is_current and worker.id.rank in draft.status.group.finished:
        return False
    if draft.status.group.awaits_start and worker.exit is ExitKind.OUT_OF_MEMORY:
        return True  # the supervisor has ended too, and cannot report that it had stopped the ranks
    is_suspending = draft.status.halting_since is not None or bool(requested_suspension(draft))
    return worker.stopping or bool(worker.disruption) or (is_current and is_suspending)


def _more_time(draft: PlanBuilder) -> str:
    field = f"spec.runPolicy.suspendGraceSeconds ({draft.spec.run_policy.suspend_grace_seconds:g})"
    return f"if the save needs longer than {field}, raise that field, or make the save faster"


def _report(draft: PlanBuilder, failed: _FailedSave) -> None:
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
