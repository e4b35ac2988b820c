"""The planner: it compares the replicas that a job should have with those that exist, and returns a plan.

Both backends repeat the same loop. They observe the replicas, call `plan`, store the plan's status, and then
execute its actions. The status is all that the planner remembers, so a backend that restarts continues where
the last one stopped.

`plan` is a pure function. Its steps write to one `PlanBuilder` in three stages:

1. Record what was observed, such as the aggregator's progress and which replicas have started.
2. Decide whether the job ends, is suspended or trains, by the steps that `job_kinds.py` lists.
3. Report the result in the conditions, and account for the job's time.

No step remembers an action. It records in the status which replicas should exist, and every plan derives the
starts and stops from that again.
"""

import math

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.job.completion import delete_lost_pods
from backupsync.planner.lifecycle.job.conditions import forward_warnings, refresh_conditions
from backupsync.planner.lifecycle.job.job_key import handle_lockout, observe_key
from backupsync.planner.lifecycle.job.job_time import record_time
from backupsync.planner.lifecycle.kinds.job_kinds import job_kind
from backupsync.planner.lifecycle.moves.aggregator_move import release_placeholder
from backupsync.planner.lifecycle.moves.straggler_remediation import durable_history
from backupsync.planner.lifecycle.moves.straggler_rule import choose_rule, time_pod_start
from backupsync.planner.lifecycle.roles.aggregator import silence_reported_at
from backupsync.planner.lifecycle.roles.server_memory import check_server_memory
from backupsync.planner.lifecycle.roles.sharding.default_shard_restart import apply_given_up_shards
from backupsync.planner.lifecycle.roles.sharding.shard_nodes import shards_created_at
from backupsync.planner.lifecycle.roles.sharding.shard_redundancy import report_silence, report_takeovers
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.actions import Plan
from backupsync.planner.lifecycle.types.observed import Observed, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus, StartTimer
from backupsync.planner.lifecycle.types.time_account import TimeAccount
from backupsync.planner.timestamps import shift_back
from backupsync.protocol.control_api import AggregatorStatus, MemberStatus
from backupsync.protocol.status_fields import TrainingMetrics, WorkerMetrics, values_of
from backupsync.spec import BackupSyncJob

MANAGER = "backupsync.dev/operator"
"""The value of `runPolicy.managedBy` with which BackupSync itself runs the job."""


def plan(job: BackupSyncJob, observed: Observed, status: JobStatus, now: float) -> Plan:
    """Decide what to do about `job` at the Unix time `now`, given the status of the previous plan.

    Call this on every change, and after `requeue_after` at the latest. Persist `Plan.status`, then execute
    `Plan.actions` in order. Actions are level-triggered, so a lost action is planned again.
    """
    status = _correct_clock_skew(status, now)
    draft = PlanBuilder(job, observed, status, now, job_kind(job.spec))
    if job.spec.run_policy.managed_by not in (None, MANAGER):
        return _ignore(draft)

    apply_given_up_shards(draft)

    # 1. Record what was observed.
    _record_active_time(draft)
    _record_aggregator_status(draft)
    _record_seen_replicas(draft)
    check_server_memory(draft)
    observe_key(draft)
    choose_rule(draft)
    time_pod_start(draft)

    # 2. Decide. The job's kind has the main steps, and the others apply to every kind in every phase.
    draft.kind.reconcile(draft)
    handle_lockout(draft)
    release_placeholder(draft)
    delete_lost_pods(draft)

    # 3. Report the result.
    time_pod_start(draft)  # again, as the workers may have changed
    refresh_conditions(draft)
    record_time(draft)
    _requeue_for_deadlines(draft)
    return draft.plan()


def _requeue_for_deadlines(draft: PlanBuilder) -> None:
    """Schedule a reconcile for each deadline that can pass without any change that would trigger one."""
    if not draft.status.active:
        return
    for deadline in (silence_reported_at(draft), shards_created_at(draft), draft.first_workers_deadline):
        if deadline < math.inf:
            draft.wait_until(deadline)


def is_idle(status: JobStatus, observed: Observed) -> bool:
    """Whether the job is finished or suspended and none of its replicas is running."""
    alive = any(replica.phase != "Exited" for replica in observed.replicas)
    return not alive and status.phase in ("Suspended", "Succeeded", "Failed")


def must_persist(old: JobStatus, new: JobStatus) -> bool:
    """Whether `new` differs from `old` in more than timers and metrics, and so must be stored first."""

    def without_volatile(status: JobStatus) -> JobStatus:
        return structs.replace(
            status,
            observed_at=None,
            active_seconds=0.0,
            time=TimeAccount(),
            progress=None,
            stragglers=durable_history(status.stragglers),
            start_timer=StartTimer(),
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


def _correct_clock_skew(status: JobStatus, now: float) -> JobStatus:
    """Shift the timestamps back if the clock is behind the last plan's, as a new operator's may be."""
    if status.observed_at is None or status.observed_at <= now:
        return status
    return structs.replace(shift_back(status, status.observed_at - now), observed_at=now)


def _ignore(draft: PlanBuilder) -> Plan:
    owner = draft.spec.run_policy.managed_by
    message = f"the job is ignored because spec.runPolicy.managedBy assigns it to {owner}"
    draft.condition("Accepted", "False", reasons.MANAGED_BY, message)
    draft.note(message)
    return draft.plan()


def _record_active_time(draft: PlanBuilder) -> None:
    status = draft.status
    # A job whose replicas went down together with its backend has not trained meanwhile.
    any_running = any(r.phase != "Exited" and r.id.role != "shard" for r in draft.observed.replicas)
    if status.observed_at is not None and any_running and status.active:
        draft.update(active_seconds=status.active_seconds + max(0.0, draft.now - status.observed_at))
    draft.update(observed_at=draft.now)


def _record_aggregator_status(draft: PlanBuilder) -> None:
    agg = draft.last_aggregator_status
    if agg is None:
        _record_last_progress(draft)
        return
    parts_before = draft.status.parts
    stored = draft.status.progress
    silence_before = stored.shard_silence if stored is not None and stored.epoch == agg.epoch else None
    draft.update(progress=_status_to_store(draft, agg))
    forward_warnings(draft, agg)
    report_takeovers(draft, parts_before)
    report_silence(draft, silence_before)


def _record_last_progress(draft: PlanBuilder) -> None:
    """Store the metrics of a silent aggregator's last answer, since progress alone triggers no reconcile."""
    answer = draft.observed.last_answer
    stored = draft.status.progress
    if answer is None or stored is None or answer.epoch != stored.epoch:
        return
    if stored.is_training and answer.iteration >= stored.iteration:  # a final status is newer
        draft.update(progress=structs.replace(stored, **values_of(TrainingMetrics, answer)))


def _record_seen_replicas(draft: PlanBuilder) -> None:
    """Record which replicas have existed or joined, to tell one that has disappeared from a new one."""
    reported = () if draft.status.progress is None else draft.status.progress.members
    joined = {ReplicaId("worker", m.rank, m.attempt): m.start for m in reported}
    seen = {*draft.replicas, *joined}  # running now, or listed in the aggregator's last status
    members = tuple(
        structs.replace(
            member,
            seen=member.seen or member.id in seen,
            joined=member.joined or member.id in joined,
            joined_start=max(member.joined_start, joined.get(member.id, 0)),
            # Only a new pod needs these names, and with a thousand workers they would fill the status.
            avoid=() if member.id in joined else member.avoid,
        )
        for member in draft.status.members
    )
    shards = tuple(
        structs.replace(
            shard,
            seen=shard.seen or shard.id in seen or shard.id in draft.shard_states,
            joined=shard.joined or shard.id in draft.shard_states,
        )
        for shard in draft.status.shards
    )
    draft.update(members=members, shards=shards)
    if draft.has_responded or draft.aggregator_id in draft.replicas:
        draft.update_aggregator(seen=True)


def _status_to_store(draft: PlanBuilder, agg: AggregatorStatus) -> AggregatorStatus:
    """Return what the job's status keeps of `agg`. On a cluster, that must fit in one API object."""
    if not draft.observed.uses_pods:
        return agg
    old = draft.status.progress
    if not agg.members and old is not None and old.epoch == agg.epoch:
        agg = structs.replace(agg, members=old.members)
    return strip_metrics(agg)


def strip_metrics(answer: AggregatorStatus) -> AggregatorStatus:
    """Remove the warnings and the metrics that `status` does not show, so that the rest fits in it."""
    members = (
        MemberStatus(**values_of(WorkerMetrics, m), attempt=m.attempt, start=m.start, state=m.state, phase="")
        for m in answer.members
    )
    return structs.replace(answer, members=tuple(members), supervisors=(), refusals=(), remarks=())
