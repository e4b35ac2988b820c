"""Workers that fail before they can train, in a job whose earlier workers could.

A new process reads the program's files again, and someone may have edited them since. Failing the job would
stop the workers that still run the good version, so the new one is tried again until the files are corrected.

A worker that the aggregator turns away for running another program has not crashed. It is tried again too, so
that undoing the edit is enough, and only a job that cannot train without it stops.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.roles.aggregator import can_restart
from backupsync.planner.lifecycle.roles.membership import replace_worker
from backupsync.planner.lifecycle.roles.recovery import failures
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import record_crash
from backupsync.planner.lifecycle.state import descriptions
from backupsync.planner.lifecycle.state.backoff import delay_after
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.replica_messages import Fact
from backupsync.planner.lifecycle.types.status import MemberIntent
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import Exit, ExitKind

_WHAT: Final = "failed before it could train"
_CAUSE_LENGTH: Final = 400
"""How much of a worker's start error the status keeps. The event has the whole error."""
_REFUSED_TRIES: Final = 3
"""How often in a row a rank's new worker must have failed before a job that cannot train stops. One try may
have met a node that still has an earlier version of the ConfigMap, or an edit that was undone at once."""
_PAUSE_SECONDS: Final = 600.0
"""How long no slow worker is replaced after a refusal. Only another try can show if the edit was undone."""
_UNDO_THE_EDIT: Final = "undo the change, and a new worker joins"


def is_start_failure(
    draft: PlanBuilder, member: MemberIntent, replica: Replica, *, is_restarting: bool
) -> bool:
    """Whether a new worker process has failed before its first gradient, in a job that already trains.

    `is_restarting` means that the worker was asked to restart in place.
    """
    if not draft.status.begun or draft.status.phase != "Running":
        return False
    history = draft.history(member.rank)
    if replica.exit is ExitKind.PERMANENT:
        fails_job = Fact.BREAKPOINT in replica.facts or Fact.OTHER_VERSION in replica.facts
        return not fails_job and (is_restarting or not history.commits_seen)
    if replica.exit in (ExitKind.ASKED, ExitKind.DISRUPTED) or replica.exit_code == Exit.UNAVAILABLE:
        return False
    # After a crash in training, its successors usually fail on the same mini-batch.
    continues_crash_loop = history.crashes > history.start_failures and not _others_can_train(draft, member)
    return (replica.exit_code == Exit.BROKEN or not member.joined) and not continues_crash_loop


def retry_start(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    """Replace a worker that has failed to start. That counts only if the others cannot train without it."""
    record_crash(draft, member, replica)
    rank = member.rank
    detail = descriptions.location_first(descriptions.describe_exit(replica))
    hint = describe_likely_cause(draft, replica.facts)
    remedy = f"{hint}; if so, restore or correct it"
    if replica.exit is ExitKind.OUT_OF_MEMORY:  # also the code of a SIGKILL, which says nothing of an edit
        hint = "it was killed, or ran out of memory"
        remedy = "if the next attempt fails too, check how much memory the worker needs while it loads"
    failure = failures.describe(draft, replica.id, _WHAT, "crash")
    fact = f"{failure}: {descriptions.truncate_middle(detail, _CAUSE_LENGTH)}"
    draft.set_remark(Remark(reasons.WORKER_CANNOT_START, fact, remedy))
    draft.update_history(rank, start_failures=draft.history(rank).start_failures + 1)
    if _others_can_train(draft, member):
        history = draft.history(rank)
        retry_at = draft.now + delay_after(history, pods=draft.observed.uses_pods)
        draft.update_history(
            rank, crashes_total=history.crashes_total + 1, crash_node=replica.node, retry_at=retry_at
        )
        consequence = "enough other workers are running, so this does not count against backoffLimit"
    elif failures.record(draft, replica.id, f"{_WHAT} ({hint})", detail, "crash"):
        consequence = "too few other workers train, so this counts against backoffLimit"
    else:
        return
    successor = replace_worker(draft, member)
    pause_seconds = max(0.0, draft.history(rank).retry_at - draft.now)
    message = (
        f"{failure}; {hint}; attempt {successor.attempt} starts in {pause_seconds:g} s; "
        f"{consequence}; cause: {detail}"
    )
    draft.emit_event("Warning", reasons.WORKER_CANNOT_START, message)


def forget_resolved_failures(draft: PlanBuilder) -> None:
    """Remove the warning WorkerCannotStart once every affected rank has trained or was scaled away."""
    if describe_start_failure(draft) and not _has_start_failures(draft):
        draft.remove_remark(reasons.WORKER_CANNOT_START)


def _has_start_failures(draft: PlanBuilder) -> bool:
    """Whether some rank has failed to start and has not trained since, so that any new process may fail."""
    total = draft.spec.aggregation.total
    return any(history.start_failures for history in draft.status.ranks if history.rank < total)


def describe_start_failure(draft: PlanBuilder) -> str:
    """Return the warning about the latest worker that could not start, or an empty string."""
    return next((r.message for r in draft.status.remarks if r.reason == reasons.WORKER_CANNOT_START), "")


def describe_likely_cause(draft: PlanBuilder, facts: frozenset[Fact]) -> str:
    """Return the likely reason why a new process fails in a job that has already trained."""
    if Fact.RESOURCE_UNAVAILABLE in facts:
        return "a file or server that the program uses may be unavailable"
    name = draft.spec.program_config_map if draft.observed.uses_pods else None
    source = f"ConfigMap {name}" if name else "the program or its environment"
    return f"{source} may have changed since the job started"


def _others_can_train(draft: PlanBuilder, member: MemberIntent) -> bool:
    """Whether enough workers besides `member` have joined and still run, even between two aggregators."""
    others = (other for other in draft.status.members if other.rank != member.rank and other.joined)
    replicas = draft.replicas_of(others)
    ranks = {r.id.rank for r in replicas if r.phase == "Running" and not r.stopping and not r.node_lost}
    return len(ranks) >= (draft.required_workers if draft.may_redistribute else draft.quorum)


def was_turned_away(replica: Replica, *, failed_to_start: bool) -> bool:
    """Whether an exited worker was refused for its files, its frozen parameters or its model's tensors."""
    if replica.exit_code != Exit.BAD_INPUT:
        return False
    # Other tensors count only in a job that trains, because no resume can accept them.
    return Fact.OTHER_PROGRAM in replica.facts or (failed_to_start and Fact.OTHER_MODEL in replica.facts)


def retry_or_stop(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    """Plan to replace a worker that was turned away, or fail the job if it cannot train without one.

    A job whose checkpoints would be lost waits for `belowQuorum.deadlineSeconds` instead.
    """
    fact = f"{descriptions.name_of(replica.id)} was turned away: {descriptions.describe_exit(replica)}"
    tries = draft.history(member.rank).start_failures + 1
    draft.update_history(member.rank, start_failures=tries)
    draft.update(refused_at=draft.now, last_failure=descriptions.summarize_cause(fact))
    if tries >= _REFUSED_TRIES and not _others_can_train(draft, member) and can_restart(draft):
        message = (
            f"{fact}; too few other workers are left to train, so the job stops; undo the change if it was "
            "not meant for this job, and resume the job"
        )
        draft.remove_remark(reasons.WORKER_CANNOT_START)
        draft.fail(reasons.PROGRAM_DIFFERS, message)
        return
    pause_seconds = delay_after(draft.history(member.rank), pods=draft.observed.uses_pods)
    draft.update_history(member.rank, retry_at=draft.now + pause_seconds)
    draft.set_remark(Remark(reasons.WORKER_CANNOT_START, fact, _UNDO_THE_EDIT))
    successor = replace_worker(draft, member)
    message = (
        f"{fact}; attempt {successor.attempt} starts in {pause_seconds:g} s, and this does not count against "
        f"backoffLimit; {_UNDO_THE_EDIT}"
    )
    draft.emit_event("Warning", reasons.WORKER_CANNOT_START, message)


def why_no_replacement(draft: PlanBuilder) -> str:
    """Return why no slow worker may be replaced while new workers are turned away; else an empty string."""
    refused_at = draft.status.refused_at
    if refused_at is None or not (_has_start_failures(draft) or draft.now < refused_at + _PAUSE_SECONDS):
        return ""
    return "new workers are turned away, as they do not run the job's program"


def new_workers_may_fail(draft: PlanBuilder) -> bool:
    """Whether a running worker that the job gives up might get no successor."""
    return draft.status.refused_at is not None or _has_start_failures(draft)
