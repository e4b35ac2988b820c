"""The planner's side of straggler handling: it runs detection and records remediations in the status.

A remediation becomes a restart request or a surge replica, so a restarted backend continues it.
"""

import statistics
from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.moves.replacement_room import (
    describe_more_important_pod,
    describe_wait,
    free_quota_for_replacements,
)
from backupsync.planner.lifecycle.moves.straggler_rule import measured_start, why_default_only_observes
from backupsync.planner.lifecycle.roles.aggregator import briefly_silent
from backupsync.planner.lifecycle.roles.membership import with_candidate, with_restart
from backupsync.planner.lifecycle.roles.recovery import start_failures
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import MemberIntent
from backupsync.planner.moves import RUNNING_FACTOR
from backupsync.planner.stragglers.assess import assess
from backupsync.planner.stragglers.samples import Samples, unusable_samples
from backupsync.planner.stragglers.types import (
    BreakEvenHistory,
    JobView,
    MemberView,
    Remediation,
    StragglerHistory,
)
from backupsync.spec import StragglerMode, StragglerRule

PAUSE_ANNOTATION: Final = "backupsync.dev/pause-stragglers"
"""The annotation on a job that pauses the remediation of stragglers while it is "true"."""
OVERSUBSCRIBED_RATIO: Final = 0.2
"""A local machine is oversubscribed if the median worker waits for a CPU for more of its step time."""
FOLLOW_UP_SECONDS: Final = 10.0
"""The pause between checks that a worker stays fast. Metrics without a slow one trigger no reconcile."""
_NO_RESULT_REASONS: Final = (
    reasons.NOT_JUDGED,
    reasons.SUSPENDED,
    reasons.FINISHED,
    reasons.NOT_CONFIGURED,
    reasons.AGGREGATOR_SILENT,
)
"""The reasons with which a straggler condition says that detection has not run or could not run."""


def handle_stragglers(draft: PlanBuilder) -> None:
    """Detect slow workers, report them in events and conditions, and plan their restart or replacement."""
    if is_enforcing(draft):
        free_quota_for_replacements(draft)
    why_no_action = start_failures.why_no_replacement(draft) or why_default_only_observes(draft)
    if (remedy := assess_stragglers(draft, why_no_action=why_no_action)) is not None:
        _apply(draft, remedy)
    _requeue_for_timeout(draft)


def assess_stragglers(
    draft: PlanBuilder, *, restarts_all: bool = False, why_no_action: str = ""
) -> Remediation | None:
    """Run straggler detection, report its results, and return the remediation to apply, if any.

    `restarts_all` is for a DDP job. `why_no_action`, unless empty, says why the workers must not restart now.
    """
    samples = _samples(draft)
    job = structs.replace(_job_view(draft, samples), restarts_all=restarts_all, why_no_action=why_no_action)
    history = draft.status.stragglers
    remediation = history.under_way
    if remediation is not None:
        scaled_away = remediation.attempts.keys() - {member.rank for member in draft.status.members}
        history = structs.replace(history, under_way=remediation.without(scaled_away))
    assessment = assess(draft.spec.stragglers, job, samples, history, draft.now)
    draft.assessment = assessment
    draft.update(stragglers=assessment.history)
    if job.rule is StragglerRule.BREAK_EVEN and _awaits_lasting_recovery(assessment.history):
        draft.requeue_at(draft.now + FOLLOW_UP_SECONDS)
    for notice in assessment.notices:
        draft.emit_event(notice.kind, notice.reason, notice.message)
    for finding in assessment.conditions:
        earlier = draft.find_condition(finding.type)
        if earlier is None or earlier.reason in _NO_RESULT_REASONS or not _not_polled_yet(draft, samples):
            draft.condition(finding.type, finding.status, finding.reason, finding.message)
    if assessment.remedy is None or assessment.remedy.dry:
        return None
    return assessment.remedy


def _awaits_lasting_recovery(history: StragglerHistory) -> bool:
    recovers = any(record.told and not record.straggler for record in history.ranks)
    return recovers or bool(history.break_even.follow_ups or history.break_even.breaker_blocks)


def is_paused(draft: PlanBuilder) -> bool:
    """Whether the job's `pause-stragglers` annotation keeps slow pods from being restarted or replaced."""
    return draft.job.metadata.annotations.get(PAUSE_ANNOTATION) == "true"


def is_enforcing(draft: PlanBuilder) -> bool:
    """Whether the job may restart or replace slow pods: `stragglers.mode` is Enforce, and not paused."""
    return draft.spec.stragglers.mode is StragglerMode.ENFORCE and not is_paused(draft)


def durable_history(history: StragglerHistory) -> StragglerHistory:
    """Return what must be stored before acting. Losing the counters of windows only delays detection."""
    ranks = (
        structs.replace(
            record,
            attempt=0,
            start=0,
            warm=0,
            missed=0,
            streak=0,
            calm=0,
            peers=0.0,
            fast_blocks=0,
            was_fast=False,
        )
        for record in history.ranks
        if record.straggler or record.told
    )
    return StragglerHistory(
        ranks=tuple(ranks),
        steps=history.steps,
        under_way=history.under_way,
        breaker_open=history.breaker_open,
        told=history.told,
        break_even=BreakEvenHistory(
            failures=history.break_even.failures,
            room_wait=history.break_even.room_wait,
            follow_ups=tuple(
                structs.replace(follow_up, arrived=None, warm=None)
                for follow_up in history.break_even.follow_ups
            ),
        ),
    )


def _not_polled_yet(draft: PlanBuilder, samples: Samples) -> bool:
    """Whether the metrics are missing only for the moment, as after the operator's restart."""
    if briefly_silent(draft):
        return True
    return draft.aggregator is not None and samples.reason == reasons.NOT_ASKED_YET


def _samples(draft: PlanBuilder) -> Samples:
    samples = draft.observed.samples
    if draft.aggregator is None:
        return unusable_samples(reasons.AGGREGATOR_SILENT, "the aggregator is not responding")
    if samples is None:
        message = "this job's metrics are not read because the operator has no Prometheus configured"
        return unusable_samples(reasons.NOT_CONFIGURED, message, epoch=draft.status.aggregator.attempt)
    return samples


def _job_view(draft: PlanBuilder, samples: Samples) -> JobView:
    agg = draft.aggregator
    aggregation = draft.spec.aggregation
    iterations_left = None
    if agg is not None and agg.iterations_total is not None:
        iterations_left = max(0, agg.iterations_total - agg.iteration)
    if agg is None:
        workers = aggregation.workers
        backups = aggregation.backup_workers
    else:
        workers, backups = aggregation.in_force(agg.required, agg.backups)
    if reasons.DATA_NOT_SHUFFLED in draft.status.remarked:
        workers += backups  # they do not skip, so the job waits for every slow worker
        backups = 0
    return JobView(
        workers=workers,
        backups=backups,
        members=tuple(_worker_view(draft, member) for member in draft.status.members),
        paused=is_paused(draft),
        progress_phase="Joining" if agg is None else agg.phase,
        silent=agg is None,
        iterations_left=iterations_left,
        oversubscribed=not draft.observed.uses_pods and is_oversubscribed(samples),
        nodes_known=draft.observed.uses_pods,
        suspect_nodes=draft.observed.suspect_nodes,
        single_node=draft.observed.single_node,
        is_queued=draft.observed.has_queue_quota,
        starts_fail=start_failures.new_workers_may_fail(draft),
        rule=draft.status.straggler_rule.rule,
        start_seconds=measured_start(draft),
        pull_seconds=draft.status.start_timer.pull_seconds if draft.spec.program.resumes else 0.0,
    )


def _worker_view(draft: PlanBuilder, member: MemberIntent) -> MemberView:
    reported = draft.report_on(member)
    replica = draft.replicas.get(member.id)
    if member.candidate:
        ready = replica is not None and replica.phase == "Running"
    else:
        ready = reported is not None and reported.state == "Live" and not reported.is_catching_up
    # Metrics carry the aggregator's count. The backend's count may have been reset.
    starts = max(member.starts, replica.starts if replica is not None else 0)
    is_drained = member.candidate and any(m.successor and m.rank == member.rank for m in draft.status.moves)
    return MemberView(
        rank=member.rank,
        attempt=member.attempt,
        start=starts if reported is None else reported.start,
        node="" if replica is None else replica.node,
        ready=ready,
        is_catching_up=reported is not None and reported.is_catching_up,
        candidate=member.candidate,
        waits_for=describe_wait(draft, member) if member.candidate else "",
        yields_to=describe_more_important_pod(draft) if member.candidate and not is_drained else "",
    )


def is_oversubscribed(samples: Samples) -> bool:
    """Whether a local run has too few CPUs. That is assumed if the metrics lack the wait for one."""
    if samples.problem or not samples.workers:
        return False
    ratios = [w.run_queue_ratio for w in samples.workers if w.samples and w.run_queue_ratio is not None]
    return not ratios or statistics.median(ratios) > OVERSUBSCRIBED_RATIO


def _requeue_for_timeout(draft: PlanBuilder) -> None:
    """Schedule a reconcile for a remediation's timeout, in case no more metrics arrive."""
    remediation = draft.status.stragglers.under_way
    timeout = draft.spec.stragglers.surge.pending_seconds
    if remediation is not None:
        due = (remediation.at + timeout, remediation.at + RUNNING_FACTOR * timeout)
        draft.requeue_at(next((at for at in due if at > draft.now), draft.now + timeout))


def _apply(draft: PlanBuilder, remedy: Remediation) -> None:
    rank = remedy.rank
    attempt = remedy.attempt
    of_rank = {m.attempt: m for m in draft.status.members if m.rank == rank}
    member = of_rank.get(attempt)
    if member is None:
        who = name_of(ReplicaId("worker", rank, attempt))
        draft.note(f"the planned restart or replacement is skipped: {who} has left the job")
        return
    ranks = (rank, *remedy.others)
    match remedy.kind:
        case "Restart":
            replica = draft.replicas.get(member.id)
            starts = member.starts if replica is None else replica.starts
            draft.status = with_restart(draft.status, rank, starts)
        case "Surge":
            # The surge supersedes a requested restart that never happened.
            draft.update(restarts=tuple(r for r in draft.status.restarts if r.rank not in ranks))
            for slow_rank in ranks:
                draft.status = with_candidate(draft.status, slow_rank, remedy.avoid)
        case "CancelSurge" if member.candidate:
            for other in draft.status.members:
                if other.candidate and other.rank in ranks:
                    draft.replace_member(other)
    draft.note(f"straggler handling for {name_of(member.id)}: {remedy.reason}")
