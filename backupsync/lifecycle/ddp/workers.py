"""Starting, stopping and restarting the workers of a DDP job, which form one process group.

Nothing shows whether a script has really resumed, so every restart is announced, and training never resets
the count of failures. An interruption, such as an eviction, counts only while the job does not train.
"""

from typing import Final, Unpack

from backupsync import reasons
from backupsync.lifecycle import structs
from backupsync.lifecycle.backoff import RESET_SECONDS, restart_delay
from backupsync.lifecycle.ddp.saving import saves_on_sigterm
from backupsync.lifecycle.membership import id_of
from backupsync.lifecycle.plan_builder import PlanBuilder
from backupsync.lifecycle.straggler_remediation import assess_stragglers
from backupsync.lifecycle.types import MemberIntent, Replica, Start, WorkerGroup
from backupsync.lifecycle.types.changes import WorkerGroupChanges
from backupsync.spec import StragglerRule
from backupsync.stragglers.remediation_history import MAX_NODES, suspect_nodes

BLOCKED_GRACE_SECONDS: Final = 5.0
"""The grace period after a hang. A rank that waits in a collective never runs its handler for SIGTERM."""


def update_group(draft: PlanBuilder, **changes: Unpack[WorkerGroupChanges]) -> None:
    """Replace fields of the workers' shared state."""
    draft.update(group=structs.replace(draft.status.group, **changes))


def lacks_workers(draft: PlanBuilder) -> bool:
    """Whether a worker is neither running nor finished. Training needs all of them, and nothing else."""
    members = draft.status.members
    succeeded = draft.status.group.succeeded
    return not all(draft.is_running(id_of(m)) or m.rank in succeeded for m in members)


def allocate_workers(draft: PlanBuilder) -> None:
    """Allocate N + b workers for a job that is new, resumed or restored from a backup."""
    if len(draft.status.members) == draft.spec.aggregation.total:
        return
    if draft.status.ranks:
        loses = draft.status.begun and not draft.spec.program.resumes
        draft.emit_event("Warning" if loses else "Normal", reasons.RESUMED, _describe_start(draft))
    _allocate_attempt(draft)


def _allocate_attempt(draft: PlanBuilder) -> None:
    """Give all workers the same new attempt. All avoid the suspected nodes, as any of them could get one."""
    status = draft.status
    ranks = range(draft.spec.aggregation.total)
    observed_attempts = [id_.attempt for id_ in draft.replicas if id_.role == "worker"]
    allocated_attempts = [history.attempts for history in status.ranks]
    attempt = max([*observed_attempts, *allocated_attempts], default=0) + 1
    avoid = suspect_nodes(status.stragglers, draft.observed.suspect_nodes, draft.now) if attempt > 1 else ()
    for rank in ranks:
        draft.update_history(rank, attempts=attempt)
    draft.update(
        members=tuple(MemberIntent(rank=rank, attempt=attempt, avoid=avoid) for rank in ranks),
        group=WorkerGroup(
            restarts=status.group.restarts,
            interruptions=_interruptions(draft),
            unsaved_attempt=status.group.unsaved_attempt,
            awaits_save_error=status.group.awaits_save_error,
            iteration=draft.iteration,
        ),
    )


def _describe_start(draft: PlanBuilder) -> str:
    if draft.spec.program.resumes:
        return "all workers start again, and the script must resume from its own checkpoint"
    return "all workers run the script again from the beginning"


def _has_trained(draft: PlanBuilder) -> bool:
    """Whether the current attempt of the workers has completed an iteration.

    Only an aggregator counts iterations. Without one, workers that have run for long are taken to train.
    """
    if draft.iteration > draft.status.group.iteration:
        return True
    if draft.is_running(draft.aggregator_id):
        return False
    workers = filter(None, (draft.replicas.get(id_of(member)) for member in draft.status.members))
    started = [worker.created for worker in workers if worker.phase != "Pending" and worker.created]
    return bool(started) and draft.now - max(started) >= RESET_SECONDS


def _interruptions(draft: PlanBuilder) -> int:
    return 0 if _has_trained(draft) else draft.status.group.interruptions


def why_no_restart(draft: PlanBuilder, *, counts: bool = True) -> str:
    """Return why the workers must not be restarted, or an empty string.

    `counts` says whether the restart would count against backoffLimit, as in `restart_workers`.
    """
    if not draft.spec.program.resumes:
        return "spec.program.resumes does not say that the script resumes from its own checkpoints"
    return draft.observed.losing or describe_restart_limit(draft, counts=counts)


def describe_restart_limit(draft: PlanBuilder, *, counts: bool = True) -> str:
    """Say that the job has no restart left; return an empty string if it has, or needs none."""
    limit = draft.spec.run_policy.backoff_limit
    restarts_used = draft.status.group.restarts + _interruptions(draft)
    is_free = not counts and _has_trained(draft)
    if restarts_used < limit or is_free:
        return ""
    rule = "" if counts else "; an interruption counts if no iteration was counted since the last one"
    return f"the job has no restarts left (spec.runPolicy.backoffLimit is {limit}{rule})"


def restart_workers(draft: PlanBuilder, cause: str, *, counts: bool = True) -> None:
    """Announce a restart of all workers. It is delayed if the last one led to no iteration.

    `counts` is False for an interruption, which counts against backoffLimit only until the job trains again.
    """
    has_trained = _has_trained(draft)
    _allocate_attempt(draft)
    restarts = draft.status.group.restarts
    interruptions = draft.status.group.interruptions
    if counts:
        restarts += 1
    elif not has_trained:
        interruptions += 1
    used = restarts + interruptions
    delay = 0.0 if has_trained else restart_delay(restarts, interruptions, pods=draft.observed.pods)
    update_group(draft, restarts=restarts, interruptions=interruptions, retry_at=draft.now + delay)
    when = f"at iteration {draft.iteration}"
    if counts or not has_trained:
        limit = draft.spec.run_policy.backoff_limit
        restart = f"restart {used} of at most {limit}, {when}: {_describe_start(draft)}"
    else:
        restart = f"{when}, {_describe_start(draft)}; this does not count against backoffLimit"
    message = f"{restart}; cause: {cause}"
    draft.emit_event("Warning", reasons.WORKERS_RESTARTED, message)


def abandon_hung_workers(draft: PlanBuilder, silent: list[Replica]) -> None:
    """Have the restart that was just decided skip the grace period, and avoid the nodes of silent workers.

    Kubernetes keeps scheduling pods on a dead node until it notices.
    """
    update_group(draft, follows_hang=True, abandoned=tuple(replica.id.rank for replica in silent))
    nodes = (*(replica.node for replica in silent if replica.node), *draft.status.members[0].avoid)
    avoid = tuple(dict.fromkeys(nodes))[:MAX_NODES]
    draft.update(members=tuple(structs.replace(member, avoid=avoid) for member in draft.status.members))


def replace_straggler(draft: PlanBuilder) -> None:
    """Run straggler detection, and restart all workers if it decides to replace one."""
    group = draft.status.group
    counts = replacement_counts(draft)
    exiting = bool(group.succeeded) or group.exited_at is not None
    blocked = "some workers have already exited" if exiting else why_no_restart(draft, counts=counts)
    if not blocked and reasons.PROGRAM_EDITED in draft.status.remarked:
        blocked = "they would then run the edited script, which may not work"
    remedy = assess_stragglers(draft, restarts_all=True, no_restart=blocked)
    if remedy is None:
        return
    cause = f"stragglers.mode is Enforce, so the job will {remedy.reason}"
    if remedy.facts:
        cause = f"{remedy.facts}, so mode Enforce replaces it"
    restart_workers(draft, cause, counts=counts)


def replacement_counts(draft: PlanBuilder) -> bool:
    """Whether replacing a straggler counts against backoffLimit. It need not if it repeats no step."""
    is_break_even = draft.status.straggler_rule.rule is StragglerRule.BREAK_EVEN
    return not (is_break_even and saves_on_sigterm(draft.spec, draft.status))


def start_workers(draft: PlanBuilder) -> None:
    """Start the workers once those of the previous attempt, which may still be saving, have exited."""
    wanted = set(draft.intended())
    group = draft.status.group
    old = [replica for replica in draft.running_replicas("worker") if replica.id not in wanted]
    grace = draft.spec.run_policy.suspend_grace_seconds
    if group.follows_hang:
        grace = min(grace, BLOCKED_GRACE_SECONDS)
    for replica in old:
        draft.stop(replica, "all workers restart", 0.0 if replica.id.rank in group.abandoned else grace)
    if draft.observed.pods:  # a dead node never confirms a deletion
        old = [replica for replica in old if not (replica.stopping and replica.id.rank in group.abandoned)]
    if old or group.exited_at is not None:
        return
    if draft.waits_until(group.retry_at):
        draft.note("the workers are waiting for their restart backoff")
        return
    for member in draft.status.members:
        if not member.seen:
            reason = "the rank has no worker yet" if member.attempt == 1 else "all workers start again"
            draft.add_action(Start(id_of(member), reason))
