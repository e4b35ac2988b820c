"""Workers that fail before they can train, in a job whose earlier workers could.

A new process reads the program's files again, and someone may have edited them since. Failing the job would
stop the workers that still run the good version, so the new one is tried again until the files are corrected.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.roles.membership import replace_worker
from backupsync.planner.lifecycle.roles.recovery import failures
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import record_crash
from backupsync.planner.lifecycle.state.backoff import delay_after
from backupsync.planner.lifecycle.state.descriptions import describe_exit, location_first, truncate_middle
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types import MemberIntent, Replica
from backupsync.planner.lifecycle.types.replica_messages import Fact
from backupsync.reasons import Remark
from backupsync.runtime.exit_codes import Exit, ExitKind

_WHAT: Final = "failed before it could train"
_CAUSE_LENGTH: Final = 400
"""How much of a worker's start error the status keeps. The event has the whole error."""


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
    continues_crash_loop = history.crashes > history.start_failures and not others_can_train(draft, member)
    return (replica.exit_code == Exit.BROKEN or not member.joined) and not continues_crash_loop


def retry_start(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    """Replace a worker that has failed to start. That counts only if the others cannot train without it."""
    record_crash(draft, member, replica)
    rank = member.rank
    detail = location_first(describe_exit(replica))
    hint = describe_likely_cause(draft, replica.facts)
    remedy = f"{hint}; if so, restore or correct it"
    if replica.exit is ExitKind.OUT_OF_MEMORY:  # also the code of a SIGKILL, which says nothing of an edit
        hint = "it was killed, or ran out of memory"
        remedy = "if the next attempt fails too, check how much memory the worker needs while it loads"
    failure = failures.describe(draft, replica.id, _WHAT, "crash")
    fact = f"{failure}: {truncate_middle(detail, _CAUSE_LENGTH)}"
    draft.set_remark(Remark(reasons.WORKER_CANNOT_START, fact, remedy))
    draft.update_history(rank, start_failures=draft.history(rank).start_failures + 1)
    if others_can_train(draft, member):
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
    if describe_start_failure(draft) and not has_start_failures(draft):
        draft.remove_remark(reasons.WORKER_CANNOT_START)


def has_start_failures(draft: PlanBuilder) -> bool:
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


def others_can_train(draft: PlanBuilder, member: MemberIntent) -> bool:
    """Whether enough workers besides `member` have joined and still run, even between two aggregators."""
    others = (other for other in draft.status.members if other.rank != member.rank and other.joined)
    replicas = draft.replicas_of(others)
    ranks = {r.id.rank for r in replicas if r.phase == "Running" and not r.stopping and not r.node_lost}
    return len(ranks) >= (draft.required_workers if draft.may_redistribute else draft.quorum)
