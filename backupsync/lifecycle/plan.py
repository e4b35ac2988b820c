"""The planner's entry point: `plan` turns the spec, observed state and status into actions."""

from collections.abc import Callable
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.control_api import AggregatorStatus, MemberStatus
from backupsync.lifecycle.aggregator import check_aggregator, start_aggregator, stop_old_aggregators
from backupsync.lifecycle.aggregator_desired_state import pass_on_progress, send_desired, update_desired
from backupsync.lifecycle.backoff import map_histories
from backupsync.lifecycle.chief import check_chief, end_with_chief, start_chief, stop_old_chiefs
from backupsync.lifecycle.completion import check_completion, check_deadline, clean_up, delete_lost_pods
from backupsync.lifecycle.conditions import forward_warnings, is_editable, refresh_conditions
from backupsync.lifecycle.crash_accounting import (
    count_commits,
    report_hung_workers,
    reset_crashes_after_skipped_batch,
)
from backupsync.lifecycle.ddp import failures as ddp_failures
from backupsync.lifecycle.ddp import shutdown as ddp_shutdown
from backupsync.lifecycle.ddp import workers as ddp_workers
from backupsync.lifecycle.gpus import warn_of_idle_gpus
from backupsync.lifecycle.membership import (
    clear_finished_restarts,
    drop_surplus,
    fill_ranks,
    id_of,
    promote_candidates,
    prune_exited_pods,
    start_missing,
    stop_unwanted,
)
from backupsync.lifecycle.node_drain import drain_nodes
from backupsync.lifecycle.pending_pods import free_quota_for_aggregator, watch_pending
from backupsync.lifecycle.plan_builder import PlanBuilder
from backupsync.lifecycle.script_completion import ends_with_scripts, wait_for_scripts
from backupsync.lifecycle.shard_failures import check_shards
from backupsync.lifecycle.shard_moves import move_shards
from backupsync.lifecycle.shards import assign_shards, start_shards, stop_unwanted_shards
from backupsync.lifecycle.straggler_remediation import durable_history, handle_stragglers
from backupsync.lifecycle.suspension import resume, suspend_if_requested
from backupsync.lifecycle.types import JobStatus, Observed, Plan, RankHistory, ReplicaId
from backupsync.lifecycle.worker_failures import check_workers, record_start_times
from backupsync.spec import BackupSyncJob
from backupsync.status_fields import TrainingMetrics, WorkerMetrics, values_of
from backupsync.stragglers import shift_back

MANAGER = "backupsync.dev/operator"
"""The value of `runPolicy.managedBy` that selects BackupSync's own backends."""


def correct_clock_skew(status: JobStatus, now: float) -> JobStatus:
    """Shift the timers in `status` back if the clock was set back, so that no backoff or deadline grows."""
    if status.observed_at is None or status.observed_at <= now:
        return status
    by = status.observed_at - now
    return structs.replace(
        map_histories(status, lambda history: _shift_history(history, by)),
        observed_at=now,
        halting_since=_shifted(status.halting_since, by),
        halted_at=_shifted(status.halted_at, by),
        pending_since=_shifted(status.pending_since, by),
        members=tuple(
            structs.replace(member, running_since=_shifted(member.running_since, by))
            for member in status.members
        ),
        shards=tuple(
            structs.replace(s, silent_since=_shifted(s.silent_since, by), moved_at=_shifted(s.moved_at, by))
            for s in status.shards
        ),
        slow_shard_moves=tuple((index, at - by) for index, at in status.slow_shard_moves),
        moves=tuple(structs.replace(move, at=move.at - by) for move in status.moves),
        scripts=status.scripts
        and structs.replace(status.scripts, since=status.scripts.since - by, closing_since=None),
        group=structs.replace(
            status.group, retry_at=max(0.0, status.group.retry_at - by), exited_at=None, closing_since=None
        ),
        stragglers=shift_back(status.stragglers, by),
    )


def _shift_history(history: RankHistory, by: float) -> RankHistory:
    return structs.replace(
        history,
        retry_at=max(0.0, history.retry_at - by),
        trained_since=_shifted(history.trained_since, by),
        lost_since=_shifted(history.lost_since, by),
        left_since=_shifted(history.left_since, by),
    )


def _shifted(time: float | None, by: float) -> float | None:
    return None if time is None else time - by


def plan(job: BackupSyncJob, observed: Observed, status: JobStatus, now: float) -> Plan:
    """Decide what to do about `job` at the Unix time `now`, given the status of the previous plan.

    Call this on every change, and after `requeue_after` at the latest. Persist `Plan.status`, then execute
    `Plan.actions` in order. Actions are level-triggered, so a lost action is planned again.
    """
    draft = PlanBuilder(job, observed, correct_clock_skew(status, now), now)
    if job.spec.run_policy.managed_by not in (None, MANAGER):
        return _ignore(draft)
    _record_observations(draft)
    (_plan_ddp if job.spec.is_ddp else _plan_parameter_server)(draft)
    delete_lost_pods(draft)
    refresh_conditions(draft)
    return draft.plan()


def _plan_parameter_server(draft: PlanBuilder) -> None:
    if ends_with_scripts(draft):
        wait_for_scripts(draft)
    else:
        check_completion(draft)
    ending = end_with_chief(draft) or draft.status.scripts is not None
    if not draft.finished and not ending and not suspend_if_requested(draft):
        resume(draft)
        check_deadline(draft)
        if not draft.finished:
            _reconcile_running(draft, _STEPS)
    if draft.finished:
        report_hung_workers(draft)
        clean_up(draft)


def _plan_ddp(draft: PlanBuilder) -> None:
    outcome = ddp_shutdown.decided_outcome(draft) or ddp_failures.check_success(draft)
    if not draft.finished and outcome is None and not suspend_if_requested(draft, ddp_shutdown.SUSPENSION):
        ddp_shutdown.resume(draft)
        outcome = ddp_failures.check_failures(draft)
        if outcome is None:
            _reconcile_running(draft, _DDP_STEPS)
    if outcome is not None:
        ddp_shutdown.finish(draft, outcome)
    if draft.finished:
        ddp_shutdown.stop_finished(draft)


def is_idle(status: JobStatus, observed: Observed) -> bool:
    """Whether the job is finished or suspended and none of its replicas is running."""
    alive = any(replica.phase != "Exited" for replica in observed.replicas)
    return not alive and status.phase in ("Suspended", "Succeeded", "Failed")


def must_persist(old: JobStatus, new: JobStatus) -> bool:
    """Whether the status must be persisted before the actions run: more than timers and metrics changed."""

    def without_volatile(status: JobStatus) -> JobStatus:
        return structs.replace(
            status,
            observed_at=None,
            active_seconds=0.0,
            progress=None,
            stragglers=durable_history(status.stragglers),
            ranks=tuple(
                structs.replace(rank, commits_seen=0, trained_gradients=0, start_seconds=0.0)
                for rank in status.ranks
            ),
            members=tuple(
                structs.replace(member, joined=False, joined_start=0, running_since=None)
                for member in status.members
            ),
            shards=tuple(structs.replace(shard, joined=False, silent_since=None) for shard in status.shards),
        )

    return without_volatile(old) != without_volatile(new)


def _ignore(draft: PlanBuilder) -> Plan:
    owner = draft.spec.run_policy.managed_by
    message = f"the job is ignored because spec.runPolicy.managedBy assigns it to {owner}"
    draft.condition("Accepted", "False", reasons.MANAGED_BY, message)
    draft.note(message)
    return draft.plan()


def _record_observations(draft: PlanBuilder) -> None:
    """Record the time, the aggregator's status and the observed replicas in the status."""
    status, last = draft.status, draft.status.observed_at
    any_running = any(r.phase != "Exited" and r.id.role != "shard" for r in draft.observed.replicas)
    if last is not None and any_running and status.active:
        # Count time only while replicas run: the job did not train while the backend itself was down.
        draft.update(active_seconds=status.active_seconds + max(0.0, draft.now - last))
    agg = draft.last_aggregator_status
    if agg is not None:
        draft.update(progress=_status_to_store(draft, agg))
        forward_warnings(draft, agg)
    joined = _joined_workers(draft)
    seen = {*draft.replicas, *joined}  # running now, or listed in the aggregator's last status
    draft.update(
        observed_at=draft.now,
        members=tuple(
            structs.replace(
                m,
                seen=m.seen or id_of(m) in seen,
                joined=m.joined or id_of(m) in joined,
                joined_start=max(m.joined_start, joined.get(id_of(m), 0)),
            )
            for m in draft.status.members
        ),
        shards=tuple(
            structs.replace(
                shard,
                seen=shard.seen or shard.id in seen or shard.id in draft.shard_states,
                joined=shard.joined or shard.id in draft.shard_states,
            )
            for shard in status.shards
        ),
        chief=status.chief
        and structs.replace(
            status.chief, seen=status.chief.seen or status.chief.id in seen or draft.chief_is_live
        ),
    )
    if draft.has_responded or draft.aggregator_id in draft.replicas:
        draft.update_aggregator(seen=True)


def _joined_workers(draft: PlanBuilder) -> dict[ReplicaId, int]:
    """Return the workers in the aggregator's last status, each with its number of in-place restarts."""
    progress = draft.status.progress
    members = () if progress is None else progress.members
    return {ReplicaId("worker", m.rank, m.attempt): m.start for m in members}


def _status_to_store(draft: PlanBuilder, agg: AggregatorStatus) -> AggregatorStatus:
    """Return the part of the aggregator's status to store. On a cluster it must fit in one API object."""
    old = draft.status.progress
    if draft.spec.has_chief and old is not None and old.iteration and not agg.iteration:
        # A new aggregator learns the iteration from the chief. Until then the job must not seem untrained.
        agg = structs.replace(agg, **values_of(TrainingMetrics, old))
    if not draft.observed.pods:
        return agg
    members = agg.members or (old.members if old is not None and old.epoch == agg.epoch else ())
    return strip_metrics(structs.replace(agg, members=members))


def strip_metrics(answer: AggregatorStatus) -> AggregatorStatus:
    """Return the aggregator's status without refusals, warnings, and worker metrics that `status` omits."""
    members = (
        MemberStatus(**values_of(WorkerMetrics, m), attempt=m.attempt, start=m.start, state=m.state, phase="")
        for m in answer.members
    )
    return structs.replace(answer, members=tuple(members), refusals=(), remarks=())


def _reconcile_running(draft: PlanBuilder, steps: tuple[Callable[[PlanBuilder], None], ...]) -> None:
    for step in steps:
        step(draft)
        if draft.finished:
            return
        if step is check_chief and draft.script_finished:  # the other replicas are exiting, as they should
            draft.note("the script has finished; the job is waiting for the chief to exit")
            return


def _set_start_time(draft: PlanBuilder) -> None:
    if is_editable(draft):
        draft.update(start_time=None)  # a job that has not started can be edited freely
    elif draft.status.start_time is None:
        draft.update(start_time=draft.now)


def _report_phase(draft: PlanBuilder) -> None:
    agg = draft.aggregator
    if agg is not None and agg.phase in ("Training", "Evaluating") and draft.status.phase == "Pending":
        draft.update(phase="Running")
        draft.emit_event("Normal", reasons.RUNNING, f"training is running at iteration {agg.iteration}")
    if draft.is_empty:
        draft.note(
            f"no action is needed: the job is in phase {draft.status.phase} and should have "
            f"{len(draft.status.members)} workers"
        )


def _report_scaling(draft: PlanBuilder) -> None:
    current, wanted = draft.status.desired, draft.spec.aggregation
    if current is None or (current.workers, current.backup_workers) == (
        wanted.workers,
        wanted.backup_workers,
    ):
        return
    draft.emit_event(
        "Normal",
        reasons.SCALED,
        f"scaled from {current.workers} workers and {current.backup_workers} backup workers to "
        f"{wanted.workers} workers and {wanted.backup_workers} backup workers",
    )


_STEPS: Final[tuple[Callable[[PlanBuilder], None], ...]] = (
    _set_start_time,
    check_chief,  # before the aggregator, which is replaced with it
    check_shards,  # while the aggregator that reports a loss is still the current one
    check_aggregator,
    check_shards,  # again, because no shard holds state once the aggregator is replaced
    assign_shards,
    # Update membership and progress before handling failures.
    drop_surplus,
    promote_candidates,
    count_commits,
    record_start_times,
    report_hung_workers,
    check_workers,
    count_commits,  # again, for surge replicas that have just taken over
    reset_crashes_after_skipped_batch,  # including the crashes just counted
    # Handle missing, slow and pending workers.
    clear_finished_restarts,
    fill_ranks,
    move_shards,  # before workers, because a lost shard costs more
    drain_nodes,  # first, so that a worker that must move anyway uses no remediation budget
    handle_stragglers,
    drain_nodes,  # again, for a straggler whose surge replica was just cancelled
    watch_pending,  # before the desired state, which says whether pods are awaited
    free_quota_for_aggregator,
    warn_of_idle_gpus,
    # Derive the actions. The aggregator is updated first, because it rejects unknown workers.
    _report_scaling,
    update_desired,
    stop_old_aggregators,
    stop_old_chiefs,
    stop_unwanted,
    stop_unwanted_shards,
    prune_exited_pods,
    send_desired,
    start_aggregator,
    start_chief,
    start_shards,
    start_missing,
    _report_phase,
)
"""The steps that reconcile a running job, in order, until one of them finishes the job."""
_DDP_STEPS: Final[tuple[Callable[[PlanBuilder], None], ...]] = (
    check_deadline,
    _set_start_time,
    check_aggregator,
    ddp_workers.allocate_workers,
    ddp_workers.replace_straggler,
    watch_pending,
    warn_of_idle_gpus,
    _report_scaling,
    update_desired,
    pass_on_progress,
    stop_old_aggregators,
    prune_exited_pods,
    send_desired,
    start_aggregator,
    ddp_workers.start_workers,
    _report_phase,
)
"""The same for a DDP job."""
