"""Completion of a script job: after training succeeds, the job waits for the code after the training loop.

The job waits for every worker that has left its loop, and fails if the script fails there. Any other worker
(frozen, in a dropped step, never joined) gets a short grace period and is reported. None is replaced.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.job.completion import check_deadline, describe_training
from backupsync.planner.lifecycle.job.suspension import requested_suspension
from backupsync.planner.lifecycle.roles.aggregator import can_restart
from backupsync.planner.lifecycle.roles.aggregator_desired_state import bump_generation, send_desired
from backupsync.planner.lifecycle.roles.recovery.failures import EXIT_GRACE_SECONDS
from backupsync.planner.lifecycle.state.descriptions import MESSAGE_LIMIT, describe_exit, name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.actions import DRAIN_SECONDS
from backupsync.planner.lifecycle.types.observed import NODE_RESTARTED, Replica
from backupsync.planner.lifecycle.types.status import MemberIntent, ScriptWait
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import Exit, ExitKind, killed_by
from backupsync.runtime.formatting import join_clauses, name_workers
from backupsync.runtime.termination_message import out_of_memory_line

_EVENT_DELAY_SECONDS: Final = 3.0
"""How long a job must have waited for its scripts to exit after training before an event says so."""
_LATE_ITERATIONS: Final = 2.0
"""The extra time, in iterations, for a backup worker to finish its step and leave the training loop."""
_FAILED_AFTER_LOOP: Final = "the script failed after its training loop on"
_NOT_AWAITED: Final = "the job does not wait for this worker's code after the training loop"
_RESULTS_KEPT: Final = "training is complete, and the model and the checkpoint are kept"


def ends_with_scripts(draft: PlanBuilder) -> bool:
    """Whether training has succeeded, and the job's outcome now depends on how its scripts exit."""
    if draft.finished or draft.spec.program.target is None:
        return False
    agg = draft.last_aggregator_status
    # A shortened status omits who has left the training loop.
    reported = agg is not None and agg.phase == "Succeeded" and agg.after_loop is not None
    return reported or draft.status.scripts is not None


def wait_for_scripts(draft: PlanBuilder) -> None:
    """Wait while the workers' scripts run their code after the training loop, and then finish the job."""
    if draft.status.phase == "Suspended":
        return  # the scripts run again when the job resumes
    if draft.status.scripts is None:
        wait = ScriptWait(since=draft.now)
        draft.update(phase="Running", scripts=wait, halt="", halting_since=None, restarts=(), moves=())
    agg = draft.last_aggregator_status
    reported = set() if agg is None else set(agg.after_loop or ())
    for member in draft.status.members:
        _track_script(draft, member, reported=(member.rank, member.attempt) in reported)
    if awaited := [member for member in draft.status.members if _wait_for_script(draft, member)]:
        _wait(draft, awaited)
    elif _collect_final_status(draft):
        _finish(draft)
    if draft.finished:
        draft.update(scripts=None)


def _script_wait(draft: PlanBuilder) -> ScriptWait:
    assert draft.status.scripts is not None
    return draft.status.scripts


def _track_script(draft: PlanBuilder, member: MemberIntent, *, reported: bool) -> None:
    """Record that a worker has left its loop, as the aggregator has `reported`, and remove it at its exit."""
    replica = draft.replicas.get(member.id)
    exited = replica is not None and replica.phase == "Exited"
    if replica is not None and exited and replica.exit_code == Exit.SUCCESS:
        draft.replace_member(member)
        draft.update(scripts=structs.replace(_script_wait(draft), one_succeeded=True))
    elif not (reported or member.after_loop):
        return
    elif replica is None or exited or replica.node_lost:
        draft.replace_member(member)
        _record_failure(draft, member, replica)
    elif not member.after_loop:
        draft.replace_member(member, structs.replace(member, after_loop=True))


def _record_failure(draft: PlanBuilder, member: MemberIntent, replica: Replica | None) -> None:
    """Record the first failure after a training loop. The other scripts go on, as one may be saving."""
    who = name_of(member.id)
    state = _script_wait(draft)
    if replica is None or replica.phase != "Exited" or replica.exit is ExitKind.DISRUPTED:
        if replica is None or not replica.disruption:
            how = "it was deleted, or its node was lost"
        elif replica.disruption == NODE_RESTARTED:
            how = replica.message
        else:
            how = replica.disruption
        reason = reasons.SCRIPT_INTERRUPTED
        cause = f"{who} was stopped while running the code after its training loop ({how})"
    elif replica.exit_code == Exit.BROKEN:
        if not state.empty_loop:
            idle_worker = f"{who}, whose loop ran no step because other workers did all the training"
            draft.update(scripts=structs.replace(state, empty_loop=f"{idle_worker}: {_cause(replica)}"))
        return
    else:
        reason = reasons.SCRIPT_FAILED
        cause = f"{_FAILED_AFTER_LOOP} {who}: {_cause(replica)}"
    if state.failure is None:
        draft.update(scripts=structs.replace(state, failure=(reason, cause)))
        if any(_wait_for_script(draft, other) for other in draft.status.members):
            message = f"the job will fail once the script has exited on the other workers, because {cause}"
            draft.emit_event("Warning", reason, message)


def _cause(replica: Replica) -> str:
    if replica.exit is ExitKind.OUT_OF_MEMORY:  # the usual advice is about the batch size
        return f"it ran out of memory; {replica.message.strip()[-MESSAGE_LIMIT:]}".removesuffix("; ")
    return describe_exit(replica)


def _wait_for_script(draft: PlanBuilder, member: MemberIntent) -> bool:
    replica = draft.replicas.get(member.id)
    if replica is None or replica.phase != "Running" or replica.node_lost or replica.frozen:
        return False
    if member.after_loop:
        return True
    progress = draft.status.progress
    iteration_seconds = 1 / progress.rate if progress is not None and progress.rate > 0 else 0.0
    until = _script_wait(draft).since + DRAIN_SECONDS + _LATE_ITERATIONS * iteration_seconds
    return draft.state_of(member) != "Lost" and draft.wait_until(until)


def _wait(draft: PlanBuilder, awaited: list[MemberIntent]) -> None:
    state = _script_wait(draft)
    limit = draft.spec.run_policy.after_loop_seconds
    workers = name_workers([member.rank for member in awaited])
    waiting = f"training is complete; the job is waiting for the script on {workers} to exit"
    draft.condition("Ready", "True", reasons.SCRIPT_RUNNING, waiting)
    draft.note(waiting)
    draft.update(scripts=structs.replace(state, closing_since=None))
    if not state.announced and not draft.wait_until(state.since + _EVENT_DELAY_SECONDS):
        draft.update(scripts=structs.replace(_script_wait(draft), announced=True))
        draft.emit_event("Normal", reasons.SCRIPT_RUNNING, waiting)
    if running := [member.rank for member in awaited if member.after_loop]:
        if limit is not None and not draft.wait_until(state.since + limit):
            cause = f"after {limit:g} s; raise or remove spec.runPolicy.afterLoopSeconds"
            message = f"the script was stopped on {name_workers(running)} {cause}"
            _fail(draft, reasons.SCRIPT_TIMED_OUT, message)
        elif requested_suspension(draft) and not draft.wait_until(state.since + _EVENT_DELAY_SECONDS):
            _suspend(draft, name_workers(running))
    check_deadline(draft)
    if draft.finished:
        for member in awaited:
            draft.stop(draft.replicas[member.id], _NOT_AWAITED)


def _suspend(draft: PlanBuilder, workers: str) -> None:
    """Suspend a job whose `workers` are past their loops, if resuming it would only rerun the scripts.

    Otherwise the request is refused, except that a stop by the user or an eviction by a queue fails the job.
    """
    progress = draft.status.progress
    wanted = requested_suspension(draft)
    completed = progress is not None and progress.reason == reasons.COMPLETED
    if completed and can_restart(draft) and _script_wait(draft).failure is None:
        # The workers were told to exit when training ended, so their grace period counts from then.
        draft.update(phase="Suspended", halt=wanted, halted_at=_script_wait(draft).since, scripts=None)
        draft.clear_members()
        message = f"the script is stopped on {workers}, and runs again when the job resumes; {_RESULTS_KEPT}"
        draft.emit_event("Warning", reasons.SUSPENDED, f"the job is suspended: {message}")
    elif wanted == "Stopped" or draft.observed.evicted:
        cause = "the user stopped the job" if wanted == "Stopped" else draft.observed.why_queued
        message = f"the script was stopped on {workers} after its training loop: {cause}"
        _fail(draft, reasons.SCRIPT_INTERRUPTED, message)
    elif not draft.status.suspend_refused:
        draft.update(suspend_refused=True)
        fact = "the job is not suspended, because it could not be resumed afterwards"
        draft.emit_event("Warning", reasons.SUSPEND_REFUSED, f"{fact}; the script continues on {workers}")


def _collect_final_status(draft: PlanBuilder) -> bool:
    """Ask for a fresh status, which may have a script's last warning, and return whether the wait is over."""
    if draft.aggregator is None:
        return True
    since = _script_wait(draft).closing_since
    if since is None:
        since = draft.now
        draft.update(scripts=structs.replace(_script_wait(draft), closing_since=since))
        bump_generation(draft)
    send_desired(draft)
    return draft.desired_applied or not draft.wait_until(since + EXIT_GRACE_SECONDS)


def _finish(draft: PlanBuilder) -> None:
    state = _script_wait(draft)
    progress = draft.status.progress
    remaining = draft.status.members
    assert progress is not None
    remarks = _report_not_awaited(draft, [member for member in remaining if not member.candidate])
    failure = state.failure
    if state.empty_loop and state.one_succeeded:
        # A worker that joined too late for a step has no `loss` to print. That must not fail the job.
        fact = f"{_FAILED_AFTER_LOOP} {state.empty_loop.strip()}"
        remedy = "make the script work even if its training loop runs no step"
        remarks.append(Remark(reasons.SCRIPT_FAILED_ON_IDLE_WORKER, fact, remedy))
    elif state.empty_loop:
        failure = failure or (reasons.SCRIPT_FAILED, f"{_FAILED_AFTER_LOOP} {state.empty_loop}")
    draft.update(remarks=(*draft.status.remarks, *remarks))
    if failure is not None:
        _fail(draft, *failure)
    else:
        summary = join_clauses(describe_training(progress), *(remark.fact for remark in remarks))
        draft.succeed(progress.reason or reasons.COMPLETED, summary)
    _kill_remaining(draft)


def _kill_remaining(draft: PlanBuilder) -> None:
    """Kill the workers that are still in their loop, as on SIGTERM they would save stale parameters."""
    deletes = draft.spec.run_policy.clean_pod_policy != "None"
    for replica in draft.running_replicas("worker"):
        # Pods that are not lost have the final parameters. They get time to exit, which keeps their logs.
        if not draft.observed.uses_pods or (deletes and draft.state_of(replica.id) == "Lost"):
            draft.stop(replica, _NOT_AWAITED, grace_seconds=0.0)


def _report_not_awaited(draft: PlanBuilder, members: list[MemberIntent]) -> list[Remark]:
    if not members:
        return []
    first = draft.replicas.get(members[0].id)
    how = "was still starting, computing a late gradient, or frozen"
    if first is not None and first.phase == "Exited":
        cause = out_of_memory_line(first.message) or killed_by(first.exit_code)
        how = f"had exited ({cause or f'exit code {first.exit_code}'})"
    fact = (
        "the job did not wait for the code after the training loop on "
        f"{name_workers([m.rank for m in members])} (worker {members[0].rank} {how})"
    )
    remedy = (
        "do not rely on one particular worker to save a result; `backupsync get-model` fetches the final "
        "model"
    )
    return [Remark(reasons.SCRIPT_NOT_AWAITED, fact, remedy)]


def _fail(draft: PlanBuilder, reason: reasons.Reason, message: str) -> None:
    """Fail a job whose scripts did not end well. An earlier failure replaces `reason` and `message`."""
    reason, message = _script_wait(draft).failure or (reason, message)
    draft.fail(reason, f"{_RESULTS_KEPT}, but {message}")
