"""Starting, stopping and restarting the workers of a DDP job, which form one process group.

Nothing shows whether a script has really resumed, so every restart is announced, and only long training
lowers the count of failures. An interruption, such as an eviction, counts only while the job does not train.
"""

from collections.abc import Collection
from typing import Any

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.ddp.pods import assign_pods
from backupsync.planner.lifecycle.roles.ddp.supervisors import grace_seconds, last_attempt_of, started_attempt
from backupsync.planner.lifecycle.roles.membership import start
from backupsync.planner.lifecycle.state.backoff import RESET_SECONDS, restart_delay
from backupsync.planner.lifecycle.state.descriptions import summarize_cause
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.changes import takes_fields_of
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.status import Downtime, JobStatus, WorkerGroup
from backupsync.runtime.formatting import format_duration, format_ranks
from backupsync.spec import JobSpec, StragglerRule


@takes_fields_of(WorkerGroup)
def update_group(draft: PlanBuilder, **changes: Any) -> None:
    """Replace fields of `status.group`, the stored state of a DDP job's workers as a whole."""
    draft.update(group=structs.replace(draft.status.group, **changes))


def lacks_workers(draft: PlanBuilder) -> bool:
    """Whether a DDP job cannot train, because some worker is neither running nor finished."""
    members = draft.status.members
    succeeded = draft.status.group.succeeded
    all_run = all(draft.is_running(member.id) or member.rank in succeeded for member in members)
    return not all_run or draft.status.group.awaits_start


def allocate_workers(draft: PlanBuilder) -> None:
    """Record all workers of a new, resumed or restored DDP job in its status, unless it has them."""
    if len(draft.status.members) == draft.spec.aggregation.total:
        return
    if draft.status.ranks:
        loses = draft.status.begun and not draft.spec.program.resumes
        draft.emit_event("Warning" if loses else "Normal", reasons.RESUMED, _describe_start(draft))
    _allocate_attempt(draft, keeps_pods=False)


def _allocate_attempt(
    draft: PlanBuilder, *, leaving: Collection[int] = (), keeps_pods: bool = True, avoid: tuple[str, ...] = ()
) -> None:
    before = draft.status.group
    group = WorkerGroup(
        restarts=before.restarts,
        refund_from=before.refund_from,
        crashes=before.crashes,
        interruptions=_interruptions(draft),
        unsaved_attempt=before.unsaved_attempt,
        awaits_save_error=before.awaits_save_error,
        iteration=draft.iteration,
        previous_attempt=started_attempt(draft),
    )
    attempt = max((history.attempts for history in draft.status.ranks), default=0) + 1
    assign_pods(draft, attempt, leaving=leaving, keeps_pods=keeps_pods, avoid=avoid)
    draft.update(group=structs.replace(group, in_place=draft.status.group.in_place))


def _describe_start(draft: PlanBuilder) -> str:
    if draft.spec.program.resumes:
        return "all workers start again, and the script must resume from its own checkpoint"
    return "all workers run the script again from the beginning"


def has_trained(draft: PlanBuilder) -> bool:
    """Whether the workers have completed an iteration in their current attempt."""
    group = draft.status.group
    if group.awaits_start:
        return False
    if draft.iteration > group.iteration:
        return True
    if draft.is_running(draft.aggregator_id):
        return False
    # Only the aggregator counts iterations. Without one, long-running workers are assumed to train.
    workers = draft.replicas_of(draft.status.members)
    started = [worker.created for worker in workers if worker.phase != "Pending" and worker.created]
    return bool(started) and draft.now - max(*started, group.started_at or 0.0) >= RESET_SECONDS


def _interruptions(draft: PlanBuilder) -> int:
    return 0 if has_trained(draft) else draft.status.group.interruptions


def why_no_restart(draft: PlanBuilder, *, counts: bool = True) -> str:
    """Return why the workers must not be restarted, if so. `counts` is False for an interruption."""
    if not draft.spec.program.resumes:
        return "spec.program.resumes does not say that the script resumes from its own checkpoints"
    return draft.observed.checkpoint_loss_cause or describe_restart_limit(draft, counts=counts)


def restarts_left(draft: PlanBuilder) -> int:
    """Return how many more restarts of a DDP job's workers `backoffLimit` allows."""
    return draft.spec.run_policy.backoff_limit - draft.status.group.restarts - _interruptions(draft)


def describe_restart_limit(draft: PlanBuilder, *, counts: bool = True) -> str:
    """Return a message if backoffLimit forbids a restart. `counts` is False for an interruption."""
    limit = draft.spec.run_policy.backoff_limit
    is_free = not counts and has_trained(draft)
    if restarts_left(draft) > 0 or is_free:
        return ""
    rule = "" if counts else "; an interruption counts if no iteration was counted since the last one"
    return f"the job has no restarts left (spec.runPolicy.backoffLimit is {limit}{rule})"


def replacement_counts(draft: PlanBuilder) -> bool:
    """Whether the restart that replaces a straggler counts against backoffLimit."""
    is_break_even = draft.status.straggler_rule.rule is StragglerRule.BREAK_EVEN
    return not (is_break_even and saves_on_sigterm(draft.spec, draft.status))


def restart_workers(
    draft: PlanBuilder,
    cause: str,
    *,
    counts: bool = True,
    leaving: Collection[int] = (),
    keeps_pods: bool = True,
    avoid: tuple[str, ...] = (),
    stopped_at: float | None = None,
) -> None:
    """Record a restart of all workers, and announce it. It backs off if the last attempt did not train.

    `counts` is False for an interruption, which counts against backoffLimit only until the job trains again.
    `stopped_at` is when training has stopped, if not now. `assign_pods` explains the other arguments.
    """
    had_trained = has_trained(draft)
    first_line = summarize_cause(cause.partition("\n")[0])
    if (downtime := draft.status.group.downtime) is None:
        downtime = Downtime(since=stopped_at or draft.now, cause=first_line)
    else:
        downtime = structs.replace(downtime, later_cause=first_line)
    _allocate_attempt(draft, leaving=leaving, keeps_pods=keeps_pods, avoid=avoid)
    restarts = draft.status.group.restarts
    interruptions = draft.status.group.interruptions
    if counts:
        restarts += 1
    elif not had_trained:
        interruptions += 1
    used = restarts + interruptions
    delay = 0.0 if had_trained else restart_delay(restarts, interruptions, pods=draft.observed.uses_pods)
    update_group(
        draft,
        restarts=restarts,
        interruptions=interruptions,
        retry_at=draft.now + delay,
        downtime=downtime if draft.status.begun else None,
    )
    when = f"at iteration {draft.iteration}"
    what = f"{_describe_start(draft)}{_describe_pods(draft)}"
    if counts or not had_trained:
        limit = draft.spec.run_policy.backoff_limit
        restart = f"restart {used} of at most {limit}, {when}: {what}"
    else:
        restart = f"{when}, {what}; this does not count against backoffLimit"
    message = f"{restart}; cause: {cause}"
    draft.emit_event("Warning", reasons.WORKERS_RESTARTED, message)


def _describe_pods(draft: PlanBuilder) -> str:
    group = draft.status.group
    if not draft.observed.uses_pods:
        return ""
    if not group.in_place:
        return "; all pods are replaced"
    new = [member.rank for member in draft.status.members if member.id.attempt > group.previous_attempt]
    if not new:
        return "; all pods stay"
    if len(new) == 1:
        return f"; worker {new[0]} gets a new pod"
    return f"; workers {format_ranks(new)} get new pods"


def report_downtime(draft: PlanBuilder) -> None:
    """Emit an event with how long a DDP job's restart has stopped training, once it trains again."""
    downtime = draft.status.group.downtime
    agg = draft.aggregator
    if downtime is None or agg is None or not draft.status.members:
        return
    attempt = draft.status.members[0].attempt
    if any(member.attempt == attempt and member.commits for member in agg.members):
        update_group(draft, downtime=None)
        duration = format_duration(draft.now - downtime.since)
        message = f"training stood still for {duration}, until attempt {attempt}; cause: {downtime.cause}"
        draft.emit_event("Normal", reasons.TRAINING_RESUMED, message)


def earlier_pods(draft: PlanBuilder) -> list[Replica]:
    """Return a DDP job's replaced pods that still run, where the script may still be saving a checkpoint."""
    abandoned = draft.status.group.abandoned
    earlier = [pod for pod in _unwanted_pods(draft) if last_attempt_of(draft, pod.id)]
    if draft.observed.uses_pods:  # a dead node never confirms a deletion
        return [pod for pod in earlier if not (pod.stopping and pod.id.rank in abandoned)]
    return earlier


def _unwanted_pods(draft: PlanBuilder) -> list[Replica]:
    wanted = set(draft.intended())
    return [pod for pod in draft.running_replicas("worker") if pod.id not in wanted]


def start_workers(draft: PlanBuilder) -> None:
    """Stop a DDP job's worker pods that are no longer needed, and create the missing ones when due."""
    group = draft.status.group
    for pod in _unwanted_pods(draft):
        if not last_attempt_of(draft, pod.id):
            draft.stop(pod, "it is no longer needed as a replacement")
        else:
            seconds = 0.0 if pod.id.rank in group.abandoned else grace_seconds(draft)
            draft.stop(pod, "all workers restart", seconds)
    for worker in draft.status.workers:
        if worker.candidate and not worker.seen:
            start(draft, worker)
    # A pod that waits for its start only needs the room of its predecessor. Any other trains at once.
    busy_ranks = {pod.id.rank for pod in earlier_pods(draft)}
    if (busy_ranks and not group.in_place) or group.exited_at is not None:
        return
    if draft.wait_until(group.retry_at):
        draft.note("the workers are waiting for their restart backoff")
        return
    for member in draft.status.members:
        if not member.seen and member.rank not in busy_ranks:
            start(draft, member)


def saves_on_sigterm(spec: JobSpec, status: JobStatus) -> bool:
    """Whether a DDP job's script saves when it is stopped, so that a stop loses no steps."""
    return not why_stop_loses(spec, status)


def why_stop_loses(spec: JobSpec, status: JobStatus) -> str:
    """Return why a DDP job's script may not save when it is stopped, or an empty string if it does."""
    if not spec.program.saves_on_sigterm:
        return "spec.program.savesOnSigterm does not say that the script saves when it is stopped"
    if reasons.NO_SIGTERM_HANDLER in status.remarked:
        return "the script has no handler for SIGTERM, although spec.program.savesOnSigterm is true"
    return ""
