"""The job's Kubernetes-style conditions, and the warning events that go with them."""

from datetime import UTC, datetime
from typing import Final

from backupsync import reasons
from backupsync.analysis.run_warnings.checks import SUMMED_UP
from backupsync.planner.lifecycle.job.ineffective_settings import ineffective_settings
from backupsync.planner.lifecycle.job.suspension import queued, why_refused
from backupsync.planner.lifecycle.roles import pending_pods
from backupsync.planner.lifecycle.roles.aggregator import briefly_silent, stopped_responding
from backupsync.planner.lifecycle.roles.ddp.hangs import describe_hang, may_be_normal
from backupsync.planner.lifecycle.roles.sharding import shard_redundancy
from backupsync.planner.lifecycle.roles.sharding.shard_nodes import describe_shard_wait
from backupsync.planner.lifecycle.state.backoff import RESET_RULE
from backupsync.planner.lifecycle.state.descriptions import on_node
from backupsync.planner.lifecycle.state.plan_builder import ConditionValue, PlanBuilder
from backupsync.planner.lifecycle.types.observed import Rejection
from backupsync.planner.lifecycle.types.status import ConditionStatus, JobCondition, RankHistory
from backupsync.protocol.control_api import AggregatorStatus, SplitChoice
from backupsync.runtime.formatting import format_count, format_ranks, join_clauses

_REJECTED: Final = (reasons.TEMPLATE_REFUSED, reasons.CLAIM_DIFFERS)
"""Reasons for Accepted=False, which last until the user edits the manifest or removes the conflict."""
_FIX_BEFORE_START: Final = "correct the manifest and apply it again"
_FIX_AFTER_START: Final = "set spec.runPolicy.suspend to true, correct the template, then set it to false"
"""The API server refuses edits to the templates of a running job."""
_UNREACHABLE = (
    "its last reported readiness probe passed, so either its node is down, or the operator cannot reach it "
    "and training continues; check the node, the network and the NetworkPolicies"
)
_BACKOFF_NOTE = f"each restart waits longer than the last, and the crash count resets after {RESET_RULE}"
_CRASHES_IN_A_LOOP: Final = 2
"""The crashes since the last reset from which a replica is reported as being in a crash loop."""
_PERSISTENT_REASONS = (reasons.CHECKPOINT_FAILED, reasons.SHRUNK)
"""The aggregator's reasons that Ready shows. A short-lived one would cause an API write at each change."""


def _set_accepted(draft: PlanBuilder) -> None:
    rejections = _permanent_rejections(draft)
    accepted = draft.find_condition("Accepted")
    if rejections and not draft.finished:
        return _reject(draft, rejections)
    if _may_still_be_rejected(draft) and not draft.finished:
        return None  # keep it until a create succeeds or is rejected again
    if draft.observed.checkpoint_loss_cause and draft.status.begun and not draft.finished:
        return _warn_checkpoints_lost(draft, accepted)
    place = f"; {draft.observed.storage_message}" if draft.observed.storage_message else ""
    message = f"the manifest is valid and the job was accepted{place}"
    problems = list(ineffective_settings(draft))
    for problem in problems:
        if accepted is None or problem not in accepted.message:
            draft.emit_event("Warning", reasons.SETTING_HAS_NO_EFFECT, problem)
    reason = reasons.SETTING_HAS_NO_EFFECT if problems else reasons.ACCEPTED
    return draft.condition("Accepted", "True", reason, "; ".join([*problems, message]))


def is_editable(draft: PlanBuilder) -> bool:
    """Whether the whole spec can be edited, as the job's objects were refused before any pod ran."""
    status = draft.status
    seen_workers = any(member.seen for member in status.members)
    seen_shards = any(shard.seen for shard in status.shards)
    any_seen = status.aggregator.seen or seen_workers or seen_shards
    if any_seen or status.begun or status.aggregator.attempt > 1 or draft.replicas:
        return False
    return bool(_permanent_rejections(draft)) or _may_still_be_rejected(draft)


def _may_still_be_rejected(draft: PlanBuilder) -> bool:
    accepted = draft.find_condition("Accepted")
    return accepted is not None and accepted.reason in _REJECTED and pending_pods.may_be_rejected(draft)


def _permanent_rejections(draft: PlanBuilder) -> list[Rejection]:
    return [rejection for rejection in draft.observed.rejections if rejection.is_permanent]


def _reject(draft: PlanBuilder, rejections: list[Rejection]) -> None:
    message = "; ".join(dict.fromkeys(map(_describe_rejection, rejections)))
    if rejections[0].reason == reasons.CLAIM_DIFFERS:  # its message already includes the fix
        return draft.condition("Accepted", "False", reasons.CLAIM_DIFFERS, message)
    remedy = _FIX_BEFORE_START if draft.status.start_time is None else _FIX_AFTER_START
    return draft.condition("Accepted", "False", reasons.TEMPLATE_REFUSED, f"{remedy}: {message}")


def _warn_checkpoints_lost(draft: PlanBuilder, accepted: JobCondition | None) -> None:
    message = (
        f"{draft.observed.checkpoint_loss_cause}. Training cannot resume if the "
        f"{draft.kind.checkpoint_owner} stops; run `{draft.get_model_command}` before then to save the model"
    )
    if accepted is None or accepted.reason != reasons.CHECKPOINTS_DOOMED:
        draft.emit_event("Warning", reasons.CHECKPOINTS_DOOMED, message)
    draft.condition("Accepted", "True", reasons.CHECKPOINTS_DOOMED, message)


def _describe_rejection(rejection: Rejection) -> str:
    if rejection.is_from_operator:
        return rejection.message
    what = "one of the job's objects" if rejection.replica is None else f"the {rejection.replica.role}'s pod"
    return f"the API server rejected {what}: {rejection.message}"


def refresh_conditions(draft: PlanBuilder) -> None:
    """Update the conditions at the end of a plan. The step that finishes a job sets Succeeded or Failed."""
    _set_accepted(draft)
    # While scripts run after their loops, `wait_for_scripts` sets Ready.
    if draft.status.scripts is None and (ready := _update_readiness(draft)):
        draft.condition("Ready", *ready)
    draft.condition("Suspended", *_suspended(draft))
    _set_straggler_conditions(draft)
    draft.condition("CrashLooping", *_crash_looping(draft))
    if not draft.status.shards:
        draft.remove_condition("SlowShards")
    if not draft.status.active:
        draft.remove_condition("SlowAggregator")
    shard_redundancy.set_shards_redundant(draft)
    for kind in ("Succeeded", "Failed"):
        if draft.find_condition(kind) is None:
            draft.condition(kind, "False", reasons.NOT_FINISHED)


def _update_readiness(draft: PlanBuilder) -> ConditionValue | None:
    if draft.status.phase == "Succeeded":  # ends a `kubectl wait` for Ready
        return "True", reasons.FINISHED, "the job has succeeded"
    if draft.status.phase == "Suspended" and queued(draft):
        return "False", reasons.QUEUED, draft.observed.why_queued
    if not draft.status.active:
        return "False", *_why_inactive(draft)
    ready = draft.kind.readiness(draft)
    if ready is None or not draft.kind.cannot_train(draft):
        if all(map(draft.is_running, draft.needed())):  # the aggregator may not have noticed a loss yet
            draft.update(last_failure="")
        return ready
    status, reason, message = ready
    cause = f"cause: {draft.status.last_failure}" if draft.status.last_failure else ""
    return status, reason, join_clauses(message, _describe_backoff(draft), cause)


def _describe_backoff(draft: PlanBuilder) -> str:
    missing = (id_ for id_ in draft.needed() if id_ not in draft.replicas)
    starts = (draft.status.group.retry_at, *(draft.history(id_.rank, id_.role).retry_at for id_ in missing))
    at = min((at for at in starts if at > draft.now), default=None)
    return "" if at is None else f"the restart backs off until {datetime.fromtimestamp(at, UTC):%H:%M:%S} UTC"


def _why_inactive(draft: PlanBuilder) -> tuple[reasons.Reason, str]:
    if draft.finished:
        return reasons.FINISHED, "the job has ended"
    return reasons.SUSPENDED, "no workers run while the job is suspended"


def _list_and_describe_pending(draft: PlanBuilder) -> tuple[list[pending_pods.PendingPod], str]:
    pending = pending_pods.list_pending(draft) if draft.observed.uses_pods else []
    return pending, join_clauses(
        pending_pods.describe_pending(pending), pending_pods.describe_sidecars(draft)
    )


def readiness_with_aggregator(draft: PlanBuilder) -> ConditionValue | None:
    """Return the condition Ready of a job with a parameter server, or None to keep its last value."""
    pending, pending_text = _list_and_describe_pending(draft)
    agg = draft.aggregator
    if stopped_responding(draft):
        return _not_responding(draft)
    if draft.status.quota_wait is not None:
        return "False", _root_cause(pending, reasons.AGGREGATOR_NOT_READY), pending_text
    if agg is None:
        if draft.is_running(draft.aggregator_id) and briefly_silent(draft):
            return None  # a newly started backend keeps the condition until its first poll
        shards = describe_shard_wait(draft)
        message = join_clauses("the aggregator is not responding yet", shards, pending_text)
        return "False", _root_cause(pending, reasons.AGGREGATOR_NOT_READY), message
    return _assess_training_readiness(draft, agg, pending, pending_text)


def _not_responding(draft: PlanBuilder) -> ConditionValue:
    replica = draft.replicas[draft.aggregator_id]
    message = f"the aggregator{on_node(replica.node)} has stopped responding"
    if replica.ready:
        return "Unknown", reasons.AGGREGATOR_UNREACHABLE, f"{message}; {_UNREACHABLE}"
    cause = "" if replica.node_ready else "; its node is unreachable"
    return "False", reasons.AGGREGATOR_NOT_READY, message + cause


def readiness_with_ddp(draft: PlanBuilder) -> ConditionValue | None:
    """Return the value of the condition Ready for a DDP job, or None to keep its last value."""
    pending, pending_text = _list_and_describe_pending(draft)
    total = draft.spec.aggregation.total
    agg = draft.aggregator
    downtime = draft.status.group.downtime
    cause = "" if downtime is None else downtime.later_cause or downtime.cause
    if draft.kind.cannot_train(draft):
        restart = f"the ranks are restarting; cause: {cause}" if cause else ""
        message = join_clauses(f"training needs all {total} workers to run", pending_text, restart)
        return "False", _root_cause(pending, reasons.JOINING), message
    if (hang := describe_hang(draft)) is not None:
        reason, message = hang
        return "True" if may_be_normal(draft, reason) else "False", reason, message
    if draft.status.phase == "Pending":
        awaited = f"waiting for the aggregator to see the script start on all {total} workers"
        message = join_clauses(awaited, pending_text)
        return "Unknown", _root_cause(pending, reasons.JOINING), message
    silent = stopped_responding(draft)
    if not silent and briefly_silent(draft):
        return None
    alone = "no backward pass is skipped until the aggregator responds" if silent or agg is None else ""
    started = f"all {total} workers have started"
    if cause:
        progress = "" if agg is None else ", but have not completed an iteration yet"
        started += f" again{progress}; cause: {cause}"
    return "True", reasons.TRAINING, join_clauses(started, alone, pending_text)


def _assess_training_readiness(
    draft: PlanBuilder, agg: AggregatorStatus, pending: list[pending_pods.PendingPod], pending_text: str
) -> ConditionValue | None:
    needed = agg.required if agg.live_workers >= agg.required > 0 else draft.quorum
    workers = f"{format_count(agg.live_workers, 'live worker')}; an iteration needs {needed}"
    if agg.reason == reasons.REDISTRIBUTED or pending_pods.awaits_data_shard(draft):
        workers = agg.message
    if catching_up := sum(member.is_catching_up for member in agg.members):
        workers += f"; {catching_up} {'is' if catching_up == 1 else 'are'} catching up with the stream"
    crash_loops = _describe_crash_loops(draft)
    shards = describe_shard_wait(draft)
    missing = [] if shards else draft.missing_shards
    if missing:
        awaited = f"waiting for shard{'s' if len(missing) > 1 else ''} {format_ranks(missing)}"
        shards = shard_redundancy.describe_silence(draft) or awaited
    summary = join_clauses(shards, workers, pending_text, crash_loops)
    phase = reasons.Reason(agg.phase)
    if draft.kind.cannot_train(draft):
        if crash_loops:
            reason = reasons.CRASH_LOOP
        elif missing:
            reason = reasons.WAITING_FOR_SHARDS
        else:
            reason = reasons.BELOW_QUORUM if agg.is_training else phase
        # The aggregator's message counts seconds, which would cause an API write on every reconcile.
        message = summary if draft.observed.uses_pods or not agg.message else agg.message
        return "False", _root_cause(pending, reason), message
    if not agg.is_training:
        return "False", phase, agg.message or summary
    usual = reasons.REDISTRIBUTED if draft.is_redistributing and agg.phase == "Training" else phase
    reason = agg.reason if agg.reason in _PERSISTENT_REASONS else usual
    was_reported = any(c.type == "Ready" and c.reason == reason for c in draft.status.conditions)
    if reason == reasons.CHECKPOINT_FAILED:
        summary = f"{agg.message}; {summary}"
        if not was_reported:
            draft.emit_event("Warning", reason, f"{agg.message}; training continues")
    if reason == reasons.REDISTRIBUTED and was_reported and agg.reason not in (reason, reasons.NONE):
        return None  # keep the cost in the message while a short-lived reason replaces the aggregator's
    return "True", reason, summary


def _latest_node(history: RankHistory) -> str:
    return f", most recently on node {history.crash_node}" if history.crash_node else ""


def _describe_crashes(draft: PlanBuilder, who: str, history: RankHistory) -> str:
    limit = draft.spec.run_policy.backoff_limit
    return f"{who} crashed {history.crashes} times{_latest_node(history)} (backoffLimit is {limit})"


def _describe_crash_loops(draft: PlanBuilder) -> str:
    ranks = {member.rank for member in draft.status.members}
    shards = (("shard", draft.history(shard.index, "shard")) for shard in draft.current_shards)
    workers = (("worker", history) for history in draft.status.ranks if history.rank in ranks)
    loops = []
    for role, history in (*shards, *workers):
        who = f"{role} {history.rank}"
        if history.crashes >= _CRASHES_IN_A_LOOP:
            loops.append(_describe_crashes(draft, who, history))
        elif history.start_failures >= _CRASHES_IN_A_LOOP and draft.status.refused_at is None:
            loops.append(
                f"{who} failed {history.start_failures} times before it could train{_latest_node(history)}"
            )
    return "; ".join(loops)


def _crash_looping(draft: PlanBuilder) -> ConditionValue:
    """Return the condition CrashLooping. Unlike Ready, it lasts through restarts, so alerts can use it."""
    if not draft.status.active:
        return "False", *_why_inactive(draft)
    history = draft.status.aggregator.history
    if history.crashes >= _CRASHES_IN_A_LOOP:
        looping = _describe_crashes(draft, "the aggregator", history)
        return "True", reasons.AGGREGATOR_CRASHES, f"{looping}; {_BACKOFF_NOTE}"
    if looping := _describe_crash_loops(draft):
        crashes = (draft.history(shard.index, "shard").crashes for shard in draft.current_shards)
        shards_crash = max(crashes, default=0) >= _CRASHES_IN_A_LOOP
        reason = reasons.SHARDS_CRASH if shards_crash else reasons.WORKERS_CRASH
        return "True", reason, f"{looping}; {_BACKOFF_NOTE}"
    return "False", reasons.NOT_LOOPING, "no replica is crashing repeatedly"


def _set_straggler_conditions(draft: PlanBuilder) -> None:
    """Set StragglersPresent and MetricsAvailable while straggler detection is not running."""
    is_active = draft.status.active
    why = (reasons.NOT_JUDGED, "straggler detection has not run yet") if is_active else _why_inactive(draft)
    if not is_active or draft.find_condition("StragglersPresent") is None:
        draft.condition("StragglersPresent", "False", *why)
    if not is_active or draft.find_condition("MetricsAvailable") is None:
        draft.condition("MetricsAvailable", "Unknown", *why)


def _root_cause(pending: list[pending_pods.PendingPod], otherwise: reasons.Reason) -> reasons.Reason:
    return next((pod.reason for pod in pending if pod.reason), otherwise)


def _suspended(draft: PlanBuilder) -> ConditionValue:
    status = draft.status
    if draft.finished:
        return "False", reasons.FINISHED, ""
    if status.phase == "Suspended":
        if any(
            replica.phase != "Exited" or replica.has_running_sidecars for replica in draft.observed.replicas
        ):
            return "False", reasons.SUSPENDING, "waiting for the last pods to terminate"
        if queued(draft):
            return "True", reasons.QUEUED, draft.observed.why_queued
        if status.halt == "Stopped":
            return "True", reasons.STOPPED, f"the user stopped the job; {_describe_resumption(draft)}"
        cause = "spec.runPolicy.suspend is true" if status.halt == "Suspended" else "the job was suspended"
        return "True", reasons.SUSPENDED, f"{cause}; {_describe_resumption(draft)}"
    if status.halting_since is not None:
        return "False", reasons.SUSPENDING, draft.kind.suspension.message
    if status.suspend_refused:
        return "False", reasons.SUSPEND_REFUSED, why_refused(draft)
    return "False", reasons.ACTIVE, ""


def _describe_resumption(draft: PlanBuilder) -> str:
    """Say where a suspended job would continue, unless it is known to have saved everything."""
    progress = draft.status.progress
    if draft.spec.is_ddp or progress is None or progress.iteration == (progress.checkpoint_iteration or 0):
        return "training can be resumed"
    saved = progress.checkpoint_iteration or 0
    if progress.phase != "Suspended":  # the aggregator may have saved after its last report
        return f"training resumes from the latest checkpoint; the last one reported is of iteration {saved}"
    lost = format_count(progress.iteration - saved, "iteration")
    return f"its last checkpoint failed, so training resumes from iteration {saved}, and repeats {lost}"


def forward_warnings(draft: PlanBuilder, agg: AggregatorStatus) -> None:
    """Emit each of the aggregator's warnings and evaluation failures once, and set WellSplit."""
    _report_evaluation(draft, agg.evaluation_problem)
    if agg.choice is not None:
        _set_well_split(draft, agg.choice)
    if agg.phase in ("Succeeded", "Failed"):
        return  # the final message already includes them
    for remark in agg.remarks:
        if remark.reason not in draft.status.remarked:
            draft.update(remarked=(*draft.status.remarked, remark.reason))
            is_normal = remark.reason == SUMMED_UP
            draft.emit_event("Normal" if is_normal else "Warning", remark.reason, remark.message)


def _set_well_split(draft: PlanBuilder, choice: SplitChoice) -> None:
    value: ConditionStatus = "False"
    if choice.reason == reasons.SPLIT_KEPT:
        value = "True"
    elif choice.reason == reasons.SPLIT_UNKNOWN:
        value = "Unknown"
    if value == "False" and all(c.message != choice.message for c in draft.status.conditions):
        draft.emit_event("Normal", choice.reason, choice.message)
    draft.condition("WellSplit", value, choice.reason, choice.message)


def _report_evaluation(draft: PlanBuilder, problem: str) -> None:
    if problem == draft.status.evaluation_problem:
        return
    draft.update(evaluation_problem=problem)
    if problem:
        more = "; the traceback is in the log of the worker that ran it" if "\n" in problem.strip() else ""
        last_line = problem.strip().splitlines()[-1]
        message = f"the latest evaluation failed: {last_line}{more}"
        draft.emit_event("Warning", reasons.EVALUATION_FAILED, message)
