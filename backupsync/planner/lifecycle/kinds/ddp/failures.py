"""How a DDP job's workers end: success, a hang, or the failure that came first and caused the others."""

import math
from collections.abc import Iterator
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.planner.lifecycle.kinds.ddp.in_place import track_unanswering_workers, waits_in_old_pod
from backupsync.planner.lifecycle.kinds.ddp.restart_refunds import (
    REFUND_SECONDS,
    REPEATED_CRASHES,
    remember_crash,
)
from backupsync.planner.lifecycle.kinds.ddp.shutdown import check_copy, expect_no_save, may_lack_files
from backupsync.planner.lifecycle.moves.ddp.leaving_nodes import move_during_restart
from backupsync.planner.lifecycle.roles.ddp import hangs, supervisors, workers
from backupsync.planner.lifecycle.roles.gpus import has_unusable_gpu, may_lack_gpu_group, record_unusable_gpu
from backupsync.planner.lifecycle.roles.recovery import failures
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import record_crash
from backupsync.planner.lifecycle.roles.recovery.start_failures import describe_likely_cause
from backupsync.planner.lifecycle.state.backoff import RESET_SECONDS, FailureKind
from backupsync.planner.lifecycle.state.descriptions import (
    SMALLER_SCRIPT_BATCH,
    describe_exit,
    memory_remedy,
    name_of,
    on_node,
)
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.replica_messages import Fact, facts_in
from backupsync.protocol.control_api import JobOutcome
from backupsync.protocol.status_fields import Hang
from backupsync.runtime.exit_codes import Exit, ExitKind
from backupsync.runtime.formatting import format_ranks
from backupsync.runtime.termination_message import STOPPED_WITH_OTHERS, RankFailure

SETTLE_SECONDS: Final = 10.0
"""How long to wait for the other workers to exit. The first to fail may not be the first to exit."""
CAUSE_SECONDS: Final = 45.0
"""The wait while all failures are lost connections. torch gives a failed worker's ranks 30 s to exit."""
FAILED_START_RESERVE: Final = 2
"""The restarts left when a worker that keeps failing before its first step gets a new pod. The usual cause is
an outage of something that the script reads, and a new pod would only prolong the downtime.
"""
CRASH_RESERVE: Final = 1
"""The restarts left when a worker that keeps crashing must leave its node, so that the new pod has one."""
_LOST_CONNECTION: Final = 2
"""The `consequence` that is least likely to be the root cause. `RankFailure.order` has the same value."""


class _Failure(NamedTuple):
    worker: ReplicaId | None
    """The DDP worker at fault; None if it is unknown."""
    message: str
    kind: FailureKind = "loss"
    reason: reasons.Reason = reasons.DDP_WORKER_LOST
    consequence: int = 0
    """0 for a root cause, 1 for a timeout, and 2 for a lost connection, which a timeout can cause."""
    time: float = 0.0
    """When a rank failed. It is 0 if the worker failed as a whole, which no other can have caused, and
    infinity if it only stopped because of another.
    """
    rank: RankFailure | None = None
    hung: bool = False
    counts: bool = True
    """Whether the restart counts against backoffLimit, which an interruption does not."""
    silent: tuple[int, ...] = ()
    """The ranks whose supervisor does not answer."""
    keeps_pods: bool = True


def check_success(draft: PlanBuilder) -> JobOutcome | None:
    """Record which DDP workers have succeeded, and return the job's success once all have, or else None."""
    members = draft.status.members
    has_started = not draft.status.group.awaits_start  # until then, an exit belongs to an earlier attempt
    replicas = supervisors.current_attempts(draft).values() if has_started else ()
    group = draft.status.group
    confirmed = set(group.succeeded) - set(group.unconfirmed)
    confirmed.update(replica.id.rank for replica in replicas if _has_succeeded(replica))
    succeeded = confirmed.union(group.succeeded, _track_finished_workers(draft))
    unconfirmed = succeeded - confirmed if draft.observed.gathers_files else set()
    workers.update_group(draft, succeeded=tuple(sorted(succeeded)), unconfirmed=tuple(sorted(unconfirmed)))
    if members and len(succeeded) == len(members) and not may_lack_files(draft):
        return JobOutcome("Succeeded", reasons.COMPLETED, "the script finished on all workers")
    return None


def _has_succeeded(replica: Replica) -> bool:
    """Whether a script has exited with 0 without being stopped. The message that says so may be lost."""
    was_stopped = bool(replica.pod) and (replica.stopping or replica.exit is ExitKind.DISRUPTED)
    return replica.exit_code == Exit.SUCCESS and not was_stopped


def _track_finished_workers(draft: PlanBuilder) -> Iterator[int]:
    """Record which scripts have finished, and yield the ranks whose exit code was lost with their pod."""
    running = {member.rank: member for _, member in hangs.running_workers(draft)}
    finished = set(draft.status.group.finished)
    finished.update(rank for rank, member in running.items() if member.finished)
    attempts = supervisors.current_attempts(draft)
    finished.update(rank for rank, replica in attempts.items() if replica.exit_code == Exit.NOT_COPIED)
    workers.update_group(draft, finished=tuple(sorted(finished)))
    for member in draft.status.members:
        if member.rank not in finished:
            continue
        replica = attempts.get(member.rank)
        silent_seconds = running[member.rank].silent_seconds if member.rank in running else None
        if replica is None:
            lost = True
        elif replica.phase == "Exited":
            has_failed = (
                replica.exit_code == Exit.RESTART
                or replica.rank_failure is not None
                or replica.exit is ExitKind.OUT_OF_MEMORY
            )
            lost = not has_failed
        elif silent_seconds:
            lost = hangs.check_duration(draft, silent_seconds, hangs.silence_limit(draft))
        else:
            lost = replica.node_lost
        if lost:
            yield member.rank


def check_failures(draft: PlanBuilder) -> JobOutcome | None:
    """Restart all workers if one has failed or hung, or return the job's failure if they cannot restart."""
    all_failures = list(_failures(draft))
    first = min(all_failures, key=lambda failure: (failure.consequence, failure.time), default=None)
    first = (_overdue_hang(draft) or _stalled_restart(draft)) if first is None else _root_cause(draft, first)
    if first is None:
        return check_copy(draft)
    # Only the failure of a rank has a time, and may have been caused by another worker.
    if first.time and _wait_for_other_workers(draft, first):
        return None
    first = _with_possible_edit(draft, first)
    replica = None
    if first.worker is not None:
        failures.count(draft, first.worker, first.kind)
        # Keep only the totals; the group has the backoff.
        draft.update_history(first.worker.rank, crashes=0, crash_node="", losses=0)
        replica = supervisors.current_attempts(draft).get(first.worker.rank)
    if replica is not None and has_unusable_gpu(replica):
        record_unusable_gpu(draft, replica)
    are_blocked = first.kind == "crash" or first.hung or (replica is not None and replica.node_lost)
    if are_blocked:
        expect_no_save(draft)
    crashed = []
    if first.kind == "crash":
        causes = (first, *(failure for failure in all_failures if failure.rank and not failure.consequence))
        crashed = sorted({failure.worker.rank for failure in causes if failure.worker is not None})
        remember_crash(draft, crashed[0] if len(crashed) == 1 else None)
    failing_node = ""
    if first.kind == "crash" and replica is not None and not may_lack_gpu_group(draft, replica):
        failing_node = replica.node if _follows_crash_in_other_pod(draft, replica) else ""
        record_crash(draft, draft.status.members[replica.id.rank], replica)
    outcome = _outcome(draft, first, replica)
    if outcome is None:
        failing, must_leave = _failing_workers(draft, crashed, failing_node)
        _restart(draft, first)
        workers.update_group(draft, follows_hang=are_blocked)
        move_during_restart(draft, failing, must_leave=must_leave)
    return outcome


def _follows_crash_in_other_pod(draft: PlanBuilder, replica: Replica) -> bool:
    previous = next(iter(draft.status.crash_nodes), None)
    if previous is None or previous.node != replica.node or not previous.crashes:
        return False
    member = draft.status.members[replica.id.rank]
    return previous.rank != member.rank or previous.attempt < member.id.attempt


def _failing_workers(
    draft: PlanBuilder, crashed: list[int], failing_node: str
) -> tuple[dict[int, str], bool]:
    """Return why each rank that keeps failing should get a new pod, and whether staying would fail the job.

    Call this before the restart. `failing_node` is a node on which two pods have crashed in a row. All its
    workers are chosen together, as each move costs a restart.
    """
    group = draft.status.group
    had_trained = workers.has_trained(draft)
    left_afterwards = workers.restarts_left(draft) - 1
    if not had_trained and left_afterwards > FAILED_START_RESERVE:
        return {}, False
    if not had_trained and len(crashed) > 1:  # this may be an outage, for which no pod should be given up
        return dict.fromkeys(crashed, "several workers keep failing before their first step"), False
    nodes = {rank: worker.node for rank, worker in supervisors.current_attempts(draft).items()}
    cause = f"the last two crashes were in different pods on node {failing_node}"
    failing = {rank: cause for rank, node in nodes.items() if failing_node and node == failing_node}
    if (rank := group.failed_first) in crashed:
        failing[rank] = f"worker {rank} has failed first twice in a row{on_node(nodes.get(rank, ''))}"
    has_failed_thrice = sum(crash.rank in failing for crash in group.crashes) == REPEATED_CRASHES
    loop_seconds = REFUND_SECONDS if has_failed_thrice else RESET_SECONDS
    is_crash_loop = group.started_at is not None and draft.now < group.started_at + loop_seconds
    is_out_of_restarts = left_afterwards <= (CRASH_RESERVE if had_trained else 0)
    return failing, is_out_of_restarts and (is_crash_loop or not had_trained)


def _restart(draft: PlanBuilder, failure: _Failure) -> None:
    group = draft.status.group
    attempts = supervisors.current_attempts(draft)
    silent = {worker.rank for worker in hangs.silent_workers(draft)} if failure.hung else set()
    silent.update(failure.silent)
    culprit = failure.worker.rank if failure.worker is not None and failure.kind == "crash" else None
    standstill = hangs.standstill_of(draft)
    stopped_at = group.exited_at or draft.now
    if standstill is not None:
        stopped_at = min(stopped_at, draft.now - standstill.seconds)
    workers.restart_workers(
        draft,
        failure.message,
        counts=failure.counts,
        leaving=silent,
        keeps_pods=failure.keeps_pods,
        # Kubernetes keeps scheduling pods on a dead node until it notices.
        avoid=tuple(filter(None, (attempts[rank].node for rank in sorted(silent)))),
        stopped_at=stopped_at,
    )
    workers.update_group(draft, abandoned=tuple(sorted(silent)))
    if culprit is not None and waits_in_old_pod(draft, draft.status.members[culprit]):
        workers.update_group(draft, failed_first=culprit)


def _stalled_restart(draft: PlanBuilder) -> _Failure | None:
    """Return a failure if no rank has failed after a restart in place, but they never begin to train."""
    group = draft.status.group
    if group.started_at is None or workers.has_trained(draft) or group.finished or group.succeeded:
        return None
    if unanswering := track_unanswering_workers(draft):
        worker = supervisors.attempt_id(unanswering[0])
        message = f"{_describe_worker(draft, worker)} does not answer"
        return _Failure(worker, message, hung=True, counts=False, silent=tuple(m.rank for m in unanswering))
    if not draft.status.begun or supervisors.relaying_aggregator(draft) is None:
        return None
    limit = draft.spec.run_policy.pending_deadline_seconds
    # The script may only be evaluating for a long time, so this must not fail the job.
    if workers.why_no_restart(draft, counts=False) or draft.wait_until(group.started_at + limit):
        return None
    message = (
        f"the ranks have completed no iteration within spec.runPolicy.pendingDeadlineSeconds ({limit:g}) of "
        "their restart inside the pods"
    )
    # A file that the old ranks have left, such as a lock, may block them, and no worker stands out.
    return _Failure(None, message, hung=True, counts=False, keeps_pods=False)


def _describe_worker(draft: PlanBuilder, worker: ReplicaId) -> str:
    return name_of(worker) + on_node(failures.node_of(draft, draft.status.members[worker.rank].id))


def _with_possible_edit(draft: PlanBuilder, failure: _Failure) -> _Failure:
    has_not_trained_again = draft.status.begun and draft.iteration <= draft.status.group.iteration
    if not has_not_trained_again or failure.reason not in (reasons.SCRIPT_FAILED, reasons.PROGRAM_REFUSED):
        return failure
    first_line, newline, rest = failure.message.partition("\n")
    hint = describe_likely_cause(draft, facts_in(first_line))
    return failure._replace(message=f"{first_line} ({hint}){newline}{rest}")


def _overdue_hang(draft: PlanBuilder) -> _Failure | None:
    if hangs.check_silent_workers(draft):
        worker = min(hangs.silent_workers(draft))
        return _Failure(worker, hangs.describe_silence(draft), hung=True, counts=False)
    hang = hangs.standstill_of(draft)
    limit = draft.spec.run_policy.hang_timeout_seconds
    if hang is None or limit is None or not hangs.check_duration(draft, hang.seconds, limit):
        return None
    return _hang_failure(draft, hang, f"spec.runPolicy.hangTimeoutSeconds ({limit:g}) had passed")


def _hang_failure(draft: PlanBuilder, hang: Hang, until: str) -> _Failure:
    worker = next((supervisors.attempt_id(m) for m in draft.status.members if m.rank in hang.workers), None)
    who = "" if worker is None else f" for {_describe_worker(draft, worker)}"
    message = f"training waited{who} until {until}: {hang.message}"
    if hang.cause == "Silent":
        return _Failure(worker, message, hung=True, counts=False)
    return _Failure(worker, message, "crash", reasons.RANK_HUNG, hung=True)


def _root_cause(draft: PlanBuilder, first: _Failure) -> _Failure:
    """Return the failure that has caused `first`, which may only have been waiting for another rank."""
    rank_failure = first.rank
    if rank_failure is None:
        return first
    hang = hangs.standstill_of(draft)
    if hang is not None and hang.workers:
        # A connection can also break while a healthy rank evaluates.
        gone = rank_failure.lost_a_peer and hang.cause in ("Exited", "OutOfData", "Silent")
        if rank_failure.timed_out or rank_failure.aborted_outside_python or gone:
            until = "the process group timed out" if rank_failure.timed_out else "a waiting rank failed"
            cause = _hang_failure(draft, hang, until)
            effect = f"As a result, rank {rank_failure.rank} {rank_failure.cause}"
            return cause._replace(message=f"{cause.message}\n{effect}")
    if not first.consequence:
        return first
    what = "timed out while it waited for" if rank_failure.timed_out else "lost its connection to"
    finished = {*draft.status.group.succeeded, *draft.status.group.finished}
    alive = {rank for rank, worker in supervisors.current_attempts(draft).items() if worker.phase != "Exited"}
    running = alive - finished  # a worker whose script has finished may wait for the copy of its files
    parts = [f"rank {rank_failure.rank} {what} another rank"]
    if hang is not None:
        parts.append(hang.message)
    if running:
        parts.append(f"workers that were still running: {format_ranks(running)}")
    if finished:
        parts.append(f"workers that had already finished: {format_ranks(finished)}")
    parts.append(rank_failure.describe())
    return first._replace(worker=None, message="; ".join(filter(None, parts)))


def _wait_for_other_workers(draft: PlanBuilder, first: _Failure) -> bool:
    since = draft.status.group.exited_at or draft.now
    workers.update_group(draft, exited_at=since)
    until = since + (CAUSE_SECONDS if first.consequence == _LOST_CONNECTION else SETTLE_SECONDS)
    running = [worker for worker in supervisors.current_attempts(draft).values() if worker.phase != "Exited"]
    # A node that is not ready either recovers, or is soon declared lost and is then the cause.
    waits = any(not r.node_ready or draft.wait_until(until) for r in running)
    if waits:
        draft.note("a rank has failed; waiting for the other workers, to find out which failed first")
    return waits


def _outcome(draft: PlanBuilder, failure: _Failure, replica: Replica | None) -> JobOutcome | None:
    resumes = draft.spec.program.resumes
    begun = draft.status.begun
    permanent = replica is not None and replica.exit is ExitKind.PERMANENT
    in_script = failure.reason in (reasons.SCRIPT_FAILED, reasons.RANK_HUNG)
    if permanent or (in_script and not (resumes and begun)):
        return JobOutcome("Failed", failure.reason, failure.message)
    limit_message = workers.describe_restart_limit(draft, counts=failure.counts)
    loses_nothing = not begun and replica is not None and _never_ran(replica)
    why = limit_message if loses_nothing else workers.why_no_restart(draft, counts=failure.counts)
    if not why:
        return None
    reason = reasons.BACKOFF_LIMIT_EXCEEDED if why == limit_message else failure.reason
    first_line, newline, rest = failure.message.partition("\n")
    message = f"{first_line}; the workers are not restarted, because {why}{newline}{rest}"
    return JobOutcome("Failed", reason, message)


def _never_ran(replica: Replica) -> bool:
    """Whether a worker failed before its script started, so that a restart loses nothing."""
    return has_unusable_gpu(replica) or (replica.phase != "Running" and replica.exit_code is None)


def _failures(draft: PlanBuilder) -> Iterator[_Failure]:
    attempts = supervisors.current_attempts(draft)
    for member in draft.status.members:
        if not member.seen or member.rank in draft.status.group.succeeded or waits_in_old_pod(draft, member):
            continue
        worker = supervisors.attempt_id(member)
        who = name_of(worker)
        replica = attempts.get(member.rank)
        if replica is None:
            yield _Failure(worker, f"{who} disappeared: it was deleted, or its node was lost", counts=False)
        elif replica.phase != "Exited" and replica.node_lost:
            fate = "was removed" if replica.node_deleted else "is unreachable"
            yield _Failure(worker, f"{who} is on node {replica.node}, which {fate}", counts=False)
        elif replica.phase != "Exited" and member.rank in draft.status.group.finished:
            continue
        elif replica.stopping or replica.exit is ExitKind.DISRUPTED:
            cause, kind = failures.describe_disruption(replica)
            message = f"{who}{on_node(replica.node)} was terminated externally ({cause})"
            was_evicted_for_its_usage = replica.disruption == "Evicted" and Fact.OVER_REQUEST in replica.facts
            yield _Failure(worker, message, kind, counts=was_evicted_for_its_usage)
        elif replica.phase == "Exited":
            yield _exit_failure(replica)


def _exit_failure(replica: Replica) -> _Failure:
    worker = replica.id
    who = name_of(worker) + on_node(replica.node)
    if (rank_failure := replica.rank_failure) is not None:
        memory = ""
        if replica.reason == "OOMKilled":
            memory = f", which ran out of memory ({memory_remedy(replica, SMALLER_SCRIPT_BATCH)})"
        message = f"the first failure was on {who}{memory}: {rank_failure.describe()}"
        consequence, time = rank_failure.order()
        return _Failure(worker, message, "crash", reasons.SCRIPT_FAILED, consequence, time, rank_failure)
    failed = f"{who} failed: {describe_exit(replica)}"
    if replica.exit_code == Exit.UNAVAILABLE:
        return _Failure(worker, failed, consequence=_LOST_CONNECTION, time=math.inf)
    if replica.exit is ExitKind.ASKED and Fact.STOPPED_WITH_OTHERS in replica.facts:
        message = f"{who} {STOPPED_WITH_OTHERS}"
        return _Failure(worker, message, consequence=_LOST_CONNECTION, time=math.inf, counts=False)
    if Fact.OTHER_PROGRAM in replica.facts:
        return _Failure(worker, failed, "crash", reasons.PROGRAM_DIFFERS)
    if replica.exit is ExitKind.ASKED:
        return _Failure(worker, f"{who} was terminated externally (SIGTERM)", counts=False)
    is_permanent = replica.exit is ExitKind.PERMANENT
    reason = failures.permanent_reason(replica) if is_permanent else reasons.DDP_WORKER_LOST
    return _Failure(worker, f"{who} failed: {describe_exit(replica, SMALLER_SCRIPT_BATCH)}", "crash", reason)
