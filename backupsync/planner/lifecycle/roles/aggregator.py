"""Starting the aggregator, and replacing it with a new epoch when it exits, hangs or loses a shard.

Without durable checkpoints, a job that has made progress fails instead of silently restarting from zero. A
DDP job trains without its aggregator, and therefore never fails because of it.
"""

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.aggregator_desired_state import (
    is_asked_to_leave,
    is_removed_without_sigterm,
)
from backupsync.planner.lifecycle.roles.membership import wait_for_backoff
from backupsync.planner.lifecycle.roles.recovery import failures
from backupsync.planner.lifecycle.roles.server_memory import describe_server_exit
from backupsync.planner.lifecycle.roles.sharding.default_shards import give_up_shards, has_default_shards
from backupsync.planner.lifecycle.state.backoff import FailureKind
from backupsync.planner.lifecycle.state.descriptions import name_of, on_node
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.actions import Start
from backupsync.planner.lifecycle.types.observed import NODE_RESTARTED, Replica
from backupsync.planner.lifecycle.types.replica_messages import Fact
from backupsync.protocol.control_api import SHARD_LOST, TERMINATED
from backupsync.runtime.exit_codes import COUPLES_TENSORS, Exit, ExitKind
from backupsync.spec import WireSpec

SILENCE_SECONDS = 30.0
"""Minimum time without an answer to status polls before a running aggregator is considered hung."""
POLL_GRACE_SECONDS = 10.0
"""How long a missing status goes unreported. A backend that has just started has not polled yet."""
_REPORT_SECONDS = 2.0
"""How much earlier than `wire.timeoutSeconds` the aggregator counts as silent, so that the status shows it in
time. It covers the pause before the first unanswered poll, and writing the status.
"""
_MIN_OVERDUE_SHARE = 0.5
"""The least share of the timeout that is left, however short that is beside `_REPORT_SECONDS`."""
_NO_DURABLE_CHECKPOINT = "there is no durable checkpoint to resume from"


def allocate_epoch(draft: PlanBuilder) -> None:
    """Make a new aggregator the current one. A later step starts it."""
    draft.update_aggregator(attempt=draft.next_attempt(0, "aggregator"), seen=False)
    failures.track_silence(draft, draft.aggregator_id, silent=False)


def briefly_silent(draft: PlanBuilder) -> bool:
    """Whether the aggregator has stopped responding, but too recently for the job's status to say so."""
    return draft.now < silence_reported_at(draft)


def silence_reported_at(draft: PlanBuilder) -> float:
    """Return the Unix time from which to report that the aggregator does not respond; 0 if not silent."""
    since = draft.status.aggregator.history.lost_since
    return 0.0 if draft.aggregator is not None or since is None else since + POLL_GRACE_SECONDS


def overdue_seconds(wire: WireSpec) -> float:
    """Return how long the aggregator may leave polls unanswered before it is reported as silent."""
    return max(wire.timeout_seconds - _REPORT_SECONDS, _MIN_OVERDUE_SHARE * wire.timeout_seconds)


def stopped_responding(draft: PlanBuilder) -> bool:
    """Whether to report that the running aggregator, which has responded before, no longer does."""
    replica = draft.replicas.get(draft.aggregator_id)
    if replica is None or replica.phase != "Running" or replica.stopping or not draft.has_responded:
        return False
    if draft.observed.aggregator_overdue:
        return True
    is_silent = draft.aggregator is None and draft.status.aggregator.history.lost_since is not None
    return is_silent and not briefly_silent(draft)


def durable(draft: PlanBuilder) -> bool:
    """Whether the checkpoints would survive their writer, by the storage with which that was started."""
    return not draft.observed.checkpoint_loss_cause and draft.kind.keeps_checkpoints(draft)


def has_durable_storage(draft: PlanBuilder) -> bool:
    """Whether the aggregator's storage outlives it, or would if one were started now."""
    started = draft.status.aggregator.durable
    return _durable_next(draft) if started is None else started


def _durable_next(draft: PlanBuilder) -> bool:
    """Whether an aggregator that started now would write its checkpoints to storage that outlives it."""
    if draft.observed.durable is not None:
        return draft.observed.durable
    return draft.spec.checkpoint.path is not None or draft.spec.claim_template is not None


def can_restart(draft: PlanBuilder) -> bool:
    """Whether all replicas can stop without the job having to train again from the beginning."""
    return durable(draft) or not draft.status.begun


def _can_replace(draft: PlanBuilder) -> bool:
    """Whether the aggregator can be replaced without the job having to train again from the beginning."""
    return not draft.kind.needs_aggregator or can_restart(draft)


def check_resumable(draft: PlanBuilder, why: str = "") -> bool:
    """Return whether a new aggregator can resume, and fail the job if not. `why` says how the last ended."""
    if _can_replace(draft):
        return True
    remedy = draft.observed.checkpoint_loss_cause or (
        "set spec.checkpoint.path (on a cluster, spec.checkpoint.storage instead of an emptyDir), then "
        "delete this job and run it again"
    )
    message = (
        f"the aggregator stopped at iteration {draft.iteration} and there is no checkpoint to resume from; "
        f"{remedy}"
    )
    if why:
        message += f". The aggregator {why}"
    draft.fail(reasons.NO_CHECKPOINT, message)
    return False


def check_checkpoints_exist(draft: PlanBuilder) -> None:
    """Fail a job that has lost its checkpoint storage, once the pods that write to it are gone too."""
    if not draft.observed.checkpoint_loss_cause or not draft.status.begun:
        return
    owners = (draft.replicas.get(id_) for id_ in draft.intended() if id_.role == draft.kind.checkpoint_owner)
    if all(owner is None or owner.phase == "Pending" for owner in owners):
        fact = f"training stopped at iteration {draft.iteration} and there is no checkpoint to resume from"
        draft.fail(reasons.NO_CHECKPOINT, f"{fact}; {draft.observed.checkpoint_loss_cause}")


def check_aggregator(draft: PlanBuilder) -> None:
    """Handle an exit, loss or hang of the current aggregator. This may fail the job."""
    if draft.status.aggregator.attempt == 0:
        allocate_epoch(draft)
        return
    failures.record_progress(draft, draft.aggregator_id, draft.status.aggregator.iteration)
    _mark_dismissed(draft)
    replica = draft.replicas.get(draft.aggregator_id)
    handover = draft.status.handover
    if replica is None:
        if draft.status.aggregator.seen:
            _replace(draft, *failures.DISAPPEARED)
    elif handover is not None and _has_handed_over(draft, replica):
        _complete_move(draft, handover.cause)
    elif draft.status.default_shards.restart_from == replica.id.attempt and _has_handed_over(draft, replica):
        allocate_epoch(draft)
    elif replica.phase == "Exited":
        _handle_exit(draft, replica)
    elif replica.node_lost:
        _handle_lost_node(draft, replica)
    elif replica.stopping:
        # Wait: it is writing a checkpoint, and a new aggregator would fence it off.
        draft.note(f"{name_of(replica.id)} is being terminated externally; it is replaced once it has exited")
    elif draft.aggregator is not None and draft.aggregator.reason == SHARD_LOST:
        # Wait until the lost shard has a new attempt, or the next aggregator would wait for the old one.
        if all(draft.shard_states.get(shard.id) != "Lost" for shard in draft.status.shards):
            if has_default_shards(draft.job) and draft.status.aggregator.history.losses:
                give_up_shards(draft, "they were lost again before the job had got any further")
            _replace(draft, "had to stop because a shard was lost", draft.aggregator.message, "loss")
    else:
        _handle_unresponsive(draft, replica)


def _mark_dismissed(draft: PlanBuilder) -> None:
    """Mark the workers that an aggregator has told to exit, so that their exits are no crashes."""
    if draft.dismissed:
        draft.update(members=tuple(structs.replace(m, dismissed=True) for m in draft.status.members))
        return
    for member in draft.status.members:
        if member.dismissed and draft.state_of(member) in ("Live", "Candidate"):
            draft.replace_member(member, structs.replace(member, dismissed=False))


def start_aggregator(draft: PlanBuilder) -> None:
    """Start the current aggregator once its backoff has passed and its predecessors have exited."""
    if draft.aggregator_id in draft.replicas or wait_for_backoff(draft, draft.aggregator_id):
        return
    if not draft.observed.uses_pods and draft.running_replicas("aggregator"):
        name = name_of(draft.aggregator_id)
        draft.note(f"{name} is waiting for the previous aggregator to release its address")
    else:
        first = draft.status.aggregator.attempt == 1
        replaces = "it replaces the previous aggregator"
        draft.add_action(Start(draft.aggregator_id, "the job has no aggregator yet" if first else replaces))
        if draft.kind.needs_aggregator:
            draft.update_aggregator(durable=_durable_next(draft))


def stop_old_aggregators(draft: PlanBuilder) -> None:
    """Stop the aggregators that have been replaced. The workers and the checkpoint directory reject them."""
    for replica in draft.running_replicas("aggregator"):
        if replica.id != draft.aggregator_id:
            draft.stop(replica, f"{name_of(draft.aggregator_id)} replaced it", grace_seconds=0.0)


def _has_handed_over(draft: PlanBuilder, replica: Replica) -> bool:
    """Whether an aggregator that was asked to move has exited and left nothing unsaved."""
    if replica.exit is not ExitKind.ASKED or replica.exit_code != Exit.RESTART:
        return False
    if not draft.kind.needs_aggregator:
        return True
    final = draft.last_aggregator_status
    saved = final is not None and final.reason == TERMINATED and final.checkpoint_iteration == final.iteration
    return saved and durable(draft)


def _complete_move(draft: PlanBuilder, cause: str) -> None:
    """Allocate the next aggregator after a handover. A move is not counted, and has no backoff."""
    old = draft.aggregator_id
    allocate_epoch(draft)
    message = (
        f"{name_of(old)} has handed over at iteration {draft.iteration}, and attempt "
        f"{draft.status.aggregator.attempt} continues on another node, because {cause}"
    )
    draft.emit_event("Normal", reasons.AGGREGATOR_MOVED, message)


def _handle_exit(draft: PlanBuilder, replica: Replica) -> None:
    detail = describe_server_exit(draft, replica)
    can_fail_job = draft.kind.needs_aggregator or Fact.OTHER_VERSION in replica.facts
    if Fact.COUPLES_TENSORS in replica.facts and has_default_shards(draft.job) and can_restart(draft):
        give_up_shards(draft, f"{COUPLES_TENSORS}, and so needs a single process")
    elif replica.exit is ExitKind.PERMANENT and can_fail_job:
        reason = reasons.NO_CHECKPOINT if Fact.NO_CHECKPOINT in replica.facts else None
        failures.fail_permanently(draft, replica, reason)
    elif replica.disruption == NODE_RESTARTED:
        _replace(draft, "was terminated externally", *failures.describe_disruption(replica))
    elif replica.exit is ExitKind.DISRUPTED:
        _replace(draft, f"was terminated externally ({replica.disruption})", detail, "eviction")
    elif replica.exit is ExitKind.SUCCEEDED:
        _replace(draft, "exited unexpectedly with code 0", detail, "loss")
    elif replica.exit is ExitKind.ASKED and replica.exit_code == Exit.RESTART:
        _replace(draft, _why_handed_over(draft), detail, "loss")
    elif replica.exit_code == Exit.FENCED:
        # Before its first response this is not a crash: its pod was created twice, or its epoch comes from an
        # old status. Later epochs are higher, so this does not repeat forever.
        kind: FailureKind = "crash" if draft.has_responded else "loss"
        what = "exited because it found checkpoints written by the same or a newer aggregator attempt"
        _replace(draft, what, detail, kind)
    else:
        _replace(draft, "crashed", detail, "crash")


def _why_handed_over(draft: PlanBuilder) -> str:
    progress = draft.status.progress
    shards = progress.shards if progress is not None and draft.has_responded else ()
    if leaving := [shard.index for shard in shards if shard.state == "Leaving"]:
        return f"exited because shard {leaving[0]} was terminated before a replacement shard could take over"
    return "was asked to exit by something other than BackupSync"


def _keep_on_lost_node(draft: PlanBuilder, replica: Replica) -> bool:
    """Whether to keep an aggregator that may still answer, because replacing it would lose iterations.

    That lasts until Kubernetes evicts it, and then while it tries to save, for at most a grace period.
    """
    agg = draft.aggregator
    if not draft.kind.needs_aggregator:
        return False
    if agg is None:
        is_unknown = draft.observed.awaits_first_poll and draft.has_responded
        return is_unknown and draft.wait_until(draft.now + _REPORT_SECONDS)  # failed polls cause no plan
    if not agg.is_training:
        return False
    leaving_since = failures.track_silence(draft, replica.id, silent=is_removed_without_sigterm(replica))
    if leaving_since is None:
        return True
    desired = draft.status.desired
    has_tried = desired is not None and desired.hand_over and draft.desired_applied
    deadline = leaving_since + draft.spec.run_policy.suspend_grace_seconds
    return is_asked_to_leave(draft) and not has_tried and draft.wait_until(deadline)


def _handle_lost_node(draft: PlanBuilder, replica: Replica) -> None:
    failure = failures.on_lost_node(replica)
    if _keep_on_lost_node(draft, replica):
        draft.note(f"{name_of(replica.id)} stays for as long as it answers, although its {failure.detail}")
    elif _can_replace(draft) or replica.stopping:
        # If the old one returns, the checkpoint directory rejects its writes.
        _replace(draft, *failure)
    else:
        name = name_of(replica.id)
        draft.note(f"{name} is not replaced although its {failure.detail}, because {_NO_DURABLE_CHECKPOINT}")


def _handle_unresponsive(draft: PlanBuilder, replica: Replica) -> None:
    name = name_of(replica.id)
    since = failures.track_silence(draft, replica.id, silent=draft.aggregator is None and draft.has_responded)
    if since is None:
        if stopped_responding(draft):
            draft.note(f"{name} is not responding, so its last status may be out of date")
        return
    timeout = max(SILENCE_SECONDS, failures.LOST_TIMEOUTS * draft.spec.aggregation.wire.timeout_seconds)
    if draft.wait_until(since + timeout):
        draft.note(f"{name} is not responding; it is replaced unless it recovers")
    elif not replica.node_ready:
        draft.note(f"{name} is not replaced yet, because its unreachable node {replica.node} may recover")
    elif replica.ready:
        draft.note(f"{name} passes its readiness probe, but the operator cannot reach it")
    elif not _can_replace(draft):
        draft.note(f"{name} is not responding, but is not replaced, because {_NO_DURABLE_CHECKPOINT}")
    else:
        _replace(draft, "hung", f"it gave no response for more than {timeout:g} s", "crash")


def _replace(draft: PlanBuilder, what: str, detail: str, kind: FailureKind) -> None:
    old = draft.aggregator_id
    draft.update_aggregator(iteration=max(draft.status.aggregator.iteration, draft.iteration))
    if not draft.kind.needs_aggregator:
        failures.count(draft, old, kind)
    elif not failures.record(draft, old, what, detail, kind):
        return
    where = on_node(failures.node_of(draft, old)) if kind == "crash" else ""
    if check_resumable(draft, f"{what}{where}: {detail}"):
        allocate_epoch(draft)
        if draft.kind.aggregator_origin:
            origin = draft.kind.aggregator_origin
        elif durable(draft):
            origin = _describe_latest_checkpoint(draft)
        else:
            origin = "the beginning, as no iteration had completed"
        message = (
            f"{failures.describe(draft, old, what, kind)}; attempt {draft.status.aggregator.attempt} "
            f"resumes from {origin}; cause: {detail}"
        )
        draft.emit_event("Warning", reasons.AGGREGATOR_REPLACED, message)


def _describe_latest_checkpoint(draft: PlanBuilder) -> str:
    last = draft.last_aggregator_status or draft.status.progress
    if last is None or last.checkpoint_iteration is None:
        return "the beginning, as no checkpoint was reported"
    if not last.checkpoint_iteration:
        return "the beginning, as the only checkpoint is that of iteration 0"
    was_not_saved_at_exit = last.phase == "Suspended" and last.checkpoint_iteration < last.iteration
    if last.reason != reasons.CHECKPOINT_FAILED and not was_not_saved_at_exit:
        return "the latest checkpoint"
    return (
        f"the checkpoint at iteration {last.checkpoint_iteration} and loses the iterations up to "
        f"{last.iteration}, because no later checkpoint could be written"
    )
