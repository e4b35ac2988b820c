"""What happens to a job whose pods hold another key than the operator derives for it.

Its aggregator trains on, but refuses the desired state, so it admits no new worker or shard. A job that is
known to resume restarts with a new Secret. Any other job keeps its pods and its Secret until the user acts.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.aggregator import allocate_epoch, can_restart, check_resumable
from backupsync.planner.lifecycle.roles.membership import wait_for_backoff
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.actions import Start
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.planner.lifecycle.types.status import JobKey
from backupsync.protocol.control_api import SHARD_LOST

_CONDITION: Final = "KeyMismatch"
_FINISHING: Final = "it is about to finish"


def observe_key(draft: PlanBuilder) -> None:
    """Record in the status whether the aggregator has accepted the operator's authentication key."""
    accepted = draft.observed.key_accepted
    if accepted is None or _operator_key_changed(draft):
        return
    # An accepted request identifies the key of a restored job, which has no ID stored.
    key_id = draft.observed.key_id if accepted else draft.status.key.id
    draft.update(key=structs.replace(draft.status.key, id=key_id, refused=not accepted))


def _operator_key_changed(draft: PlanBuilder) -> bool:
    return draft.status.key.id not in ("", draft.observed.key_id)


def _is_locked_out(draft: PlanBuilder) -> bool:
    return draft.status.key.refused or _operator_key_changed(draft)


def membership_is_frozen(draft: PlanBuilder) -> bool:
    """Whether the aggregator rejects the operator's key, and so cannot learn of new workers or shards."""
    replica = draft.replicas.get(draft.aggregator_id)
    # The successor of an aggregator gets the list of replicas at its launch.
    if not _is_locked_out(draft) or replica is None or replica.phase == "Exited":
        return False
    return draft.aggregator is None or draft.aggregator.reason != SHARD_LOST


def start_assigned_replicas(draft: PlanBuilder) -> None:
    """While the aggregator rejects the operator's key, start the workers and shards that it knows."""
    if not membership_is_frozen(draft):
        return
    shards = [shard.id for shard in draft.current_shards if not shard.seen]
    workers = [member.id for member in draft.status.members if not (member.seen or member.candidate)]
    for replica in (*shards, *workers):
        if not wait_for_backoff(draft, replica):
            draft.add_action(Start(replica, "it was assigned before the aggregator refused the operator"))


def restart_with_new_key(draft: PlanBuilder) -> bool:
    """Restart a job whose pods hold another key, if it can resume. Return whether no replica may start."""
    if not draft.observed.key_id:
        return False
    restarting = draft.status.key.restarts_from is not None
    has_pods = any(replica.phase != "Exited" for replica in draft.observed.replicas)
    if draft.status.phase == "Suspended" or not (has_pods or restarting):
        _take_operator_key(draft)
        return False
    if not restarting:
        if not _is_locked_out(draft) or _why_no_restart(draft):
            return False
        draft.update(key=structs.replace(draft.status.key, restarts_from=draft.iteration))
    if has_pods:
        _stop_in_order(draft, "the job restarts with a new key")
        return True
    _start_again(draft)
    return draft.finished


def _take_operator_key(draft: PlanBuilder) -> None:
    """Give the next pods the operator's key, in a new Secret, as it can neither read nor change the old."""
    key = draft.status.key
    if key.id == draft.observed.key_id and not key.refused:
        draft.update(key=structs.replace(key, restarts_from=None))
    else:
        may_have_secret = draft.status.aggregator.attempt > 0
        draft.update(key=JobKey(id=draft.observed.key_id, renewed=may_have_secret))
    draft.remove_condition(_CONDITION)


def _start_again(draft: PlanBuilder) -> None:
    """Allocate new replicas after a change of key. No failure is counted."""
    if draft.status.key.restarts_from == 0 and not can_restart(draft):
        draft.update(progress=None)  # its first iterations completed while it was being stopped
    _take_operator_key(draft)
    if not check_resumable(draft):
        return
    draft.clear_members()
    allocate_epoch(draft)


def _stop_in_order(draft: PlanBuilder, reason: str) -> None:
    """Stop the pods in stages. Those that save go first, because they need the others meanwhile."""
    stages: list[list[Role]] = [[draft.kind.checkpoint_owner], ["aggregator"], ["worker", "shard"]]
    for roles in stages:
        replicas = [replica for role in roles for replica in draft.running_replicas(role)]
        for replica in replicas:
            draft.stop(replica, reason, draft.spec.run_policy.suspend_grace_seconds)
        if replicas:
            return


def _why_no_restart(draft: PlanBuilder) -> str:
    """Return why a restart with a new key could lose the job's progress or would not help, if so."""
    if _was_secret_renewed(draft):
        return "its new pods would get the same Secret"
    if not draft.kind.needs_aggregator:
        return _why_ddp_may_not_resume(draft)
    if not can_restart(draft):
        return draft.observed.checkpoint_loss_cause or "its checkpoints would be deleted with its pods"
    replica = draft.replicas.get(draft.aggregator_id)
    if replica is None or replica.phase != "Running" or replica.stopping or replica.node_lost:
        return ""  # it has to resume anyway
    if draft.aggregator is None:
        return "its aggregator does not respond"
    if draft.aggregator.after_loop:
        return _FINISHING
    if draft.status.begun and draft.aggregator.reason == reasons.CHECKPOINT_FAILED:
        return "its latest checkpoint could not be written"
    return ""


def _was_secret_renewed(draft: PlanBuilder) -> bool:
    """Whether the job has had its one new Secret for this key, so that it cannot restart again and again."""
    return draft.status.key.renewed and not _operator_key_changed(draft)


def _why_ddp_may_not_resume(draft: PlanBuilder) -> str:
    if draft.status.group.succeeded or draft.status.group.finished:
        return _FINISHING
    pending = {replica.id for replica in draft.observed.replicas if replica.phase == "Pending"}
    if all(not member.seen or member.id in pending for member in draft.status.members):
        return ""
    if not draft.spec.program.resumes:
        return "spec.program.resumes does not say that the script resumes from its own checkpoints"
    return draft.observed.checkpoint_loss_cause


def handle_lockout(draft: PlanBuilder) -> None:
    """Update the condition KeyMismatch, and stop a job whose aggregator cannot be asked to suspend."""
    restarting = draft.status.key.restarts_from is not None
    if not draft.status.active:
        draft.remove_condition(_CONDITION)
    elif draft.status.halting_since is not None:
        if _is_locked_out(draft):
            _stop_in_order(draft, "the job is being suspended, and its aggregator refuses the operator")
    elif restarting:
        message = (
            f"{_describe_cause(draft)}. All pods are being replaced with a new Secret, and training resumes "
            "from the latest checkpoint; this does not count as a failure"
        )
        _report(draft, reasons.RESTARTING_WITH_NEW_KEY, message)
    elif _is_locked_out(draft):
        _report_lockout(draft)
    elif draft.find_condition(_CONDITION) is not None:
        draft.remove_condition(_CONDITION)
        draft.emit_event("Normal", reasons.KEY_RESTORED, "the job's pods hold the operator's key again")


def _report_lockout(draft: PlanBuilder) -> None:
    unpolled = draft.aggregator is None and not draft.observed.aggregator_overdue
    why = _why_no_restart(draft)
    if not why or (unpolled and draft.is_running(draft.aggregator_id)):
        return  # the next plan may restart the job
    message = (
        f"{_describe_cause(draft)}. Training continues, but no worker can be replaced or added. The job is "
        f"not restarted with a new Secret, because {why}. {_describe_remedy(draft)}"
    )
    _report(draft, reasons.OPERATOR_LOCKED_OUT, message)


def _report(draft: PlanBuilder, reason: reasons.Reason, message: str) -> None:
    condition = draft.find_condition(_CONDITION)
    if condition is None or condition.reason != reason:
        draft.emit_event("Warning", reason, message)
    draft.condition(_CONDITION, "True", reason, message)


def _secret_was_replaced(draft: PlanBuilder) -> bool:
    return draft.status.key.refused and draft.status.key.id == draft.observed.key_id


def _describe_cause(draft: PlanBuilder) -> str:
    if _secret_was_replaced(draft):
        return "the aggregator refuses the operator (401), because the job's key Secret was replaced"
    return "the aggregator refuses the operator, whose key was lost or changed after the job had started"


def _describe_remedy(draft: PlanBuilder) -> str:
    if not draft.kind.suspension.allowed(draft):
        restart = f"save the model with `{draft.get_model_command}`, and create the job again"
    elif _was_secret_renewed(draft):
        restart = "suspend the job, delete its key Secrets, and resume it"
    else:
        restart = "suspend and resume the job, which loses whatever it cannot restore from a checkpoint"
    if _secret_was_replaced(draft):
        return f"To repair it, {restart}"
    return (
        "To repair it, restore the operator's key Secret (backupsync-key by default) from a backup and "
        f"restart the operator; or {restart}"
    )
