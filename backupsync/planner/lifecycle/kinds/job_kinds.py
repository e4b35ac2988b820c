"""The two kinds of job, with the order of their steps. `job_kind` chooses one at the start of each plan."""

from collections.abc import Callable, Iterable
from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.job import completion, conditions, job_key
from backupsync.planner.lifecycle.job.quota_wait import wait_for_quota
from backupsync.planner.lifecycle.job.script_completion import ends_with_scripts, wait_for_scripts
from backupsync.planner.lifecycle.job.suspension import AGGREGATOR_SAVES, resume, suspend_if_requested
from backupsync.planner.lifecycle.kinds.ddp import failures as ddp_failures
from backupsync.planner.lifecycle.kinds.ddp import shutdown as ddp_shutdown
from backupsync.planner.lifecycle.kinds.ddp.in_place import complete_restart
from backupsync.planner.lifecycle.kinds.ddp.restart_refunds import refund_restarts
from backupsync.planner.lifecycle.kinds.ddp.shutdown import report_failed_saves
from backupsync.planner.lifecycle.moves import termination_notices
from backupsync.planner.lifecycle.moves.ddp import stragglers as ddp_stragglers
from backupsync.planner.lifecycle.moves.ddp.leaving_nodes import settle_move_during_restart
from backupsync.planner.lifecycle.moves.shard_moves import follow_workers, move_shards
from backupsync.planner.lifecycle.moves.straggler_remediation import handle_stragglers
from backupsync.planner.lifecycle.moves.termination_notices import drain_nodes
from backupsync.planner.lifecycle.roles import aggregator, aggregator_desired_state, membership, pending_pods
from backupsync.planner.lifecycle.roles.ddp import hangs as ddp_hangs
from backupsync.planner.lifecycle.roles.ddp import workers as ddp_workers
from backupsync.planner.lifecycle.roles.ddp.supervisors import record_supervisors
from backupsync.planner.lifecycle.roles.gpus import warn_of_idle_gpus, warn_of_shared_nodes
from backupsync.planner.lifecycle.roles.recovery import crash_accounting
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import judge_crash_nodes
from backupsync.planner.lifecycle.roles.recovery.start_failures import forget_resolved_failures
from backupsync.planner.lifecycle.roles.recovery.worker_failures import check_workers, record_start_times
from backupsync.planner.lifecycle.roles.sharding import shard_room, shards
from backupsync.planner.lifecycle.roles.sharding.default_shard_restart import check_default_shards
from backupsync.planner.lifecycle.roles.sharding.default_shards import awaits_old_pods
from backupsync.planner.lifecycle.roles.sharding.shard_failures import check_shards
from backupsync.planner.lifecycle.state.descriptions import describe_size
from backupsync.planner.lifecycle.state.plan_builder import JobKind, PlanBuilder
from backupsync.spec import JobSpec

_Step = Callable[[PlanBuilder], None]


def job_kind(spec: JobSpec) -> JobKind:
    """Return the reconcile steps and messages that are specific to this spec's kind of job."""
    return _DDP if spec.is_ddp else _AGGREGATOR


def _reconcile_with_aggregator(draft: PlanBuilder) -> None:
    if conflict := completion.version_conflict(draft):
        draft.fail(conflict.reason, conflict.message)
    elif ends_with_scripts(draft):
        wait_for_scripts(draft)
    else:
        completion.check_completion(draft)
    if not draft.finished and draft.status.scripts is None and not _stop_if_requested(draft):
        _run(draft, _STEPS)
    if draft.finished:
        crash_accounting.report_hung_workers(draft)
        completion.clean_up(draft)


def _reconcile_ddp(draft: PlanBuilder) -> None:
    record_supervisors(draft)
    report_failed_saves(draft)
    ddp_workers.report_downtime(draft)
    outcome = (
        ddp_shutdown.decided_outcome(draft)
        or completion.version_conflict(draft)
        or ddp_failures.check_success(draft)
    )
    if not draft.finished and outcome is None and not _stop_if_requested(draft):
        ddp_shutdown.resume(draft)
        refund_restarts(draft)
        ddp_stragglers.restart_after_step(draft)
        outcome = ddp_failures.check_failures(draft)
        if outcome is None:
            _run(draft, _DDP_STEPS)
    ddp_shutdown.note_suspension_by_user(draft)
    if outcome is not None:
        ddp_shutdown.finish(draft, outcome)
    if draft.finished:
        ddp_shutdown.stop_finished(draft)


def _stop_if_requested(draft: PlanBuilder) -> bool:
    """Stop all replicas for a suspension or a new key, and return whether none may start."""
    return suspend_if_requested(draft) or job_key.restart_with_new_key(draft)


def _run(draft: PlanBuilder, steps: Iterable[_Step]) -> None:
    for step in steps:
        if step in _MEMBERSHIP_STEPS and job_key.membership_is_frozen(draft):
            continue
        if step in _START_STEPS and (draft.status.awaits_turn or awaits_old_pods(draft.status)):
            continue
        step(draft)
        if draft.finished:
            return


def _set_start_time(draft: PlanBuilder) -> None:
    if conditions.is_editable(draft):
        draft.update(start_time=None)  # a job that has not started can be edited freely
    elif draft.status.start_time is None:
        draft.update(start_time=draft.now)


def _report_phase(draft: PlanBuilder) -> None:
    agg = draft.aggregator
    if agg is not None and agg.is_training and draft.status.phase == "Pending":
        draft.update(phase="Running")
        training = f"training is running at iteration {agg.iteration}"
        message = training if draft.kind.needs_aggregator else "the workers have started the script"
        draft.emit_event("Normal", reasons.RUNNING, message)
    if draft.is_empty:
        draft.note(
            f"no process has to be started or stopped: the job is in phase {draft.status.phase} and should "
            f"have {len(draft.status.members)} workers"
        )


def _report_scaling(draft: PlanBuilder) -> None:
    current = draft.status.desired
    wanted = draft.spec.aggregation
    if current is None:
        return
    before = describe_size(current.workers, current.backup_workers)
    after = describe_size(wanted.workers, wanted.backup_workers)
    if before != after:
        draft.emit_event("Normal", reasons.SCALED, f"scaled from {before} to {after}")


_STEPS: Final = (
    resume,
    completion.check_deadline,
    _set_start_time,
    check_shards,  # while the aggregator that reports a loss is still the current one
    aggregator.check_aggregator,
    check_shards,  # again, because no shard holds state once the aggregator is replaced
    check_default_shards,
    shards.assign_shards,
    # Update membership and progress before handling failures.
    membership.drop_surplus,
    membership.promote_candidates,
    crash_accounting.count_commits,
    record_start_times,
    crash_accounting.report_hung_workers,
    check_workers,
    crash_accounting.count_commits,  # again, for surge replicas that have just taken over
    crash_accounting.reset_crashes_after_skipped_batch,  # including the crashes just counted
    forget_resolved_failures,
    judge_crash_nodes,
    # Handle missing, slow and pending workers.
    membership.clear_finished_restarts,
    membership.fill_ranks,
    move_shards,  # before workers, because a lost shard costs more
    drain_nodes,  # first, so that a worker that must move anyway uses no remediation budget
    handle_stragglers,
    drain_nodes,  # again, for a straggler whose surge replica was just cancelled
    shard_room.make_room_for_aggregator,
    shard_room.make_room_for_shards,
    wait_for_quota,
    termination_notices.evacuate_aggregator,
    follow_workers,  # after all moves that the job needs, including the aggregator's
    pending_pods.watch_pending,  # before the desired state, which says whether pods are awaited
    pending_pods.free_quota_for_aggregator,
    warn_of_idle_gpus,
    # Derive the actions. The aggregator is updated first, because it rejects unknown workers.
    _report_scaling,
    aggregator_desired_state.update_desired,
    aggregator.stop_old_aggregators,
    membership.stop_unwanted,
    shards.stop_unwanted_shards,
    membership.prune_exited_pods,
    aggregator_desired_state.send_desired,
    aggregator.check_checkpoints_exist,
    aggregator.start_aggregator,
    shards.start_shards,
    membership.start_missing,
    job_key.start_assigned_replicas,
    _report_phase,
)
_MEMBERSHIP_STEPS: Final = frozenset(
    (
        check_shards,
        membership.drop_surplus,
        check_workers,
        membership.fill_ranks,
        move_shards,
        drain_nodes,
        handle_stragglers,
        follow_workers,
        shard_room.make_room_for_aggregator,
        shard_room.make_room_for_shards,
        check_default_shards,
        _report_scaling,
        shards.start_shards,
        membership.start_missing,
    )
)
"""The steps that change workers and shards, of which an aggregator that rejects the key cannot learn."""
_DDP_STEPS: Final = (
    completion.check_deadline,
    _set_start_time,
    aggregator.check_aggregator,
    ddp_workers.allocate_workers,
    judge_crash_nodes,
    ddp_stragglers.replace_straggler,
    wait_for_quota,
    termination_notices.evacuate_ddp_workers,  # first, because losing them costs more
    settle_move_during_restart,
    complete_restart,
    termination_notices.evacuate_aggregator,
    pending_pods.watch_pending,
    warn_of_idle_gpus,
    warn_of_shared_nodes,
    _report_scaling,
    aggregator_desired_state.update_desired,
    aggregator_desired_state.pass_on_progress,
    ddp_hangs.report_hang,
    aggregator.stop_old_aggregators,
    membership.prune_exited_pods,
    aggregator_desired_state.send_desired,
    aggregator.check_checkpoints_exist,
    aggregator.start_aggregator,
    ddp_workers.start_workers,
    _report_phase,
)
_START_STEPS: Final = frozenset(
    (
        aggregator.start_aggregator,
        shards.start_shards,
        membership.start_missing,
        ddp_workers.start_workers,
    )
)
"""The steps that create pods, which a job skips while it waits for a ResourceQuota."""

_AGGREGATOR: Final = JobKind(
    reconcile=_reconcile_with_aggregator,
    keeps_checkpoints=aggregator.has_durable_storage,
    cannot_train=pending_pods.lacks_replicas,
    readiness=conditions.readiness_with_aggregator,
    suspension=AGGREGATOR_SAVES,
)
_DDP: Final = JobKind(
    reconcile=_reconcile_ddp,
    keeps_checkpoints=lambda draft: bool(draft.spec.program.resumes),
    cannot_train=ddp_workers.lacks_workers,
    readiness=conditions.readiness_with_ddp,
    suspension=ddp_shutdown.SUSPENSION,
    needs_aggregator=False,
    aggregator_origin="the workers' next iteration, and until then they skip no backward pass",
    shutdown_request="complete the trace",
    download_command="get-files",
)
