"""Which crashes stop counting against `backoffLimit`, and which show that the program is broken."""

from typing import Final, Literal

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import discard_evidence
from backupsync.planner.lifecycle.state import descriptions
from backupsync.planner.lifecycle.state.backoff import count_progress, with_rank
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import NODE_RESTARTED, Replica, ReplicaId
from backupsync.planner.lifecycle.types.replica_messages import error_digest
from backupsync.planner.lifecycle.types.status import MemberIntent
from backupsync.runtime.exit_codes import Exit, ExitKind

_STOPPED_EXIT_CODES: Final = (Exit.SUCCESS, Exit.HUNG, 128 + 9, 128 + 15)
"""Exit codes of a worker that was stopped: a clean exit, a hang timeout, SIGKILL or SIGTERM."""


def count_commits(draft: PlanBuilder) -> None:
    """Count the gradients that each worker has delivered since the last reconcile."""
    for member in [m for m in draft.status.members if not m.candidate]:
        report = draft.report_on(member)
        history = draft.history(member.rank)
        seen = history.commits_seen
        if report is None or report.commits == seen:
            continue
        if report.commits > seen:  # otherwise a new aggregator counts from 0
            gradients = history.trained_gradients + report.commits - seen
            if history.pardoned:
                history = structs.replace(history, crashes=0, pardoned=False)
            if history.start_failures:
                draft.update(refused_at=None)
            history = count_progress(history, draft.now, gradients)
            gradients = gradients if history.crashes else 0
            history = structs.replace(history, gpu_failures=0, start_failures=0, trained_gradients=gradients)
        draft.status = with_rank(draft.status, structs.replace(history, commits_seen=report.commits))


def report_hung_workers(draft: PlanBuilder) -> None:
    """Report the log ends of workers that were stopped as unresponsive, once they have exited."""
    for history in draft.status.ranks:
        if history.hung_attempt:
            _check_stopped_worker(draft, history.rank, history.hung_attempt, "hung_attempt")
        if history.late_attempt:
            _check_stopped_worker(draft, history.rank, history.late_attempt, "late_attempt")
    if draft.status.phase == "Failed" and reasons.INITIALIZING in draft.status.pending_told:
        _report_init_log(draft)


def _report_init_log(draft: PlanBuilder) -> None:
    """Report the log's end of an init container that never finished, as the log goes with its pod."""
    stopped = [r for r in draft.observed.replicas if r.phase == "Exited" and r.stopping and r.init_container]
    if stopped:
        replica = stopped[0]
        draft.update(pending_told=())
        message = f"pod {replica.pod} never started; its log ends with: {descriptions.describe_exit(replica)}"
        draft.emit_event("Warning", reasons.INIT_CONTAINER_STOPPED, message)


def _check_stopped_worker(
    draft: PlanBuilder, rank: int, attempt: int, field: Literal["hung_attempt", "late_attempt"]
) -> None:
    replica = draft.replicas.get(ReplicaId("worker", rank, attempt))
    if replica is not None and replica.node_ready and replica.phase != "Exited":
        return
    if field == "hung_attempt":
        draft.update_history(rank, hung_attempt=0)
    else:
        draft.update_history(rank, late_attempt=0)
    if replica is None:
        return
    went_down = not replica.node_ready or replica.disruption == NODE_RESTARTED
    if went_down and field == "hung_attempt":
        _undo_crash(draft, rank)
        discard_evidence(draft, replica.node)
    elif field == "late_attempt" and _crashed(replica):
        return  # it crashed before joining, so it did not hang
    elif replica.message.strip() and draft.observed.uses_pods:  # a local process keeps its log file
        who = descriptions.name_of(replica.id) + descriptions.on_node(replica.node)
        log = descriptions.location_first(replica.message.strip()[-descriptions.MESSAGE_LIMIT :])
        message = f"{who} hung and its pod was deleted; its log ends with: {log}"
        draft.emit_event("Warning", reasons.WORKER_HUNG, message)


def _crashed(replica: Replica) -> bool:
    return replica.exit is ExitKind.OUT_OF_MEMORY or replica.exit_code not in _STOPPED_EXIT_CODES


def _undo_crash(draft: PlanBuilder, rank: int) -> None:
    """Count a worker's hang as a disruption instead of a crash, because its node was down."""
    history = draft.history(rank)
    draft.update_history(
        rank,
        crashes=max(0, history.crashes - 1),
        crashes_total=max(0, history.crashes_total - 1),
        losses=history.losses + 1,
        losses_total=history.losses_total + 1,
    )
    draft.note(f"the failure of worker {rank} is not counted as a crash, because its node was unreachable")


def reset_crashes_after_skipped_batch(draft: PlanBuilder) -> None:
    """Let each rank's next gradient reset its crash count, once the aggregator has skipped a mini-batch.

    A corrupt example crashes one worker after another until its mini-batch is skipped. A program that crashes
    on every mini-batch never produces that next gradient.
    """
    agg = draft.aggregator
    skipped_before = draft.status.left_out
    if agg is None or agg.left_out == skipped_before:
        return
    draft.update(left_out=agg.left_out)
    if agg.left_out > skipped_before:
        discard_evidence(draft)
        for rank in {member.rank for member in draft.status.members}:
            draft.update_history(rank, pardoned=True)


def record_program_error(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> bool:
    """Record a worker's error, and return whether it shows that the program cannot work.

    That takes the same error twice before the job's first gradient. After that, only `backoffLimit` applies.
    """
    has_gradient = draft.status.begun or any(history.commits_seen for history in draft.status.ranks)
    if replica.exit_code != Exit.BROKEN or not replica.message.strip() or has_gradient:
        return False
    previous_fault = draft.status.fault
    fault = error_digest(replica.message)
    draft.update(fault=fault)
    # Workers that start together can interfere, for example by downloading the same data. So a worker that
    # never joined counts only if it has already been restarted.
    conclusive = member.joined or draft.history(member.rank).crashes > 0
    return fault == previous_fault and conclusive and not _others_starting(draft, member)


def _others_starting(draft: PlanBuilder, member: MemberIntent) -> bool:
    """Whether another worker is still starting, and may be downloading the files that `member` lacks."""
    return any(
        other.rank != member.rank
        and not other.joined
        and draft.is_running(other.id)
        and not draft.history(other.rank).crashes
        for other in draft.status.members
    )
