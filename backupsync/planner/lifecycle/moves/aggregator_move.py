"""Moves the aggregator to another node without losing an iteration, whatever the cause.

Once a placeholder runs elsewhere, the desired state asks the aggregator to hand over. It exits only after it
has written a checkpoint, and `check_aggregator` then allocates the next epoch.
"""

from backupsync import reasons
from backupsync.planner.lifecycle.job.job_key import membership_is_frozen
from backupsync.planner.lifecycle.moves.new_pods import MoveRequest
from backupsync.planner.lifecycle.moves.relocation import (
    cancel_relocation,
    placeholder_problem,
    reserve_room,
)
from backupsync.planner.lifecycle.roles.aggregator import durable
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types import Role
from backupsync.planner.moves import Cause


def why_aggregator_stays(draft: PlanBuilder) -> str:
    """Return why this job's aggregator cannot be moved, or an empty string."""
    if draft.observed.checkpoint_loss_cause:
        return "the job's PVC is being deleted"
    if draft.kind.needs_aggregator and not (draft.observed.shared_storage and durable(draft)):
        return "its checkpoints are not known to be on a ReadWriteMany volume or in an object store"
    if not draft.observed.shared_storage:
        return "its trace is not known to be on a ReadWriteMany volume"
    if membership_is_frozen(draft):
        return "it refuses the operator's key"
    return ""


def move_aggregator(draft: PlanBuilder, cause: str) -> None:
    """Begin or continue a safe move. Call this in every reconcile, with no `cause` if it should stay."""
    _check_handover(draft)
    replica = draft.replicas.get(draft.aggregator_id)
    request = None
    if cause and replica is not None and not why_aggregator_stays(draft):
        request = MoveRequest((replica,), cause, Cause.NOTICE if replica.notice else Cause.SLOW)
    reserve_room(draft, request, can_stop=request is not None and _can_hand_over(draft))


def _check_handover(draft: PlanBuilder) -> None:
    """Cancel a handover if the aggregator could not save, or its placeholder is lost before it exits."""
    handover = draft.status.handover
    desired = draft.status.desired
    agg = draft.aggregator
    if handover is None or desired is None or agg is None or agg.phase == "Suspended":
        return
    # An aggregator that writes checkpoints acknowledges the request only after it has tried to write one.
    has_tried = desired.hand_over and draft.desired_applied and draft.kind.needs_aggregator
    if has_tried:
        cancel_relocation(draft, handover, f"it could not hand over: {agg.message or 'training has ended'}")
    elif problem := placeholder_problem(draft, handover):
        cancel_relocation(draft, handover, problem)


def _can_hand_over(draft: PlanBuilder) -> bool:
    """Whether the aggregator can exit for a successor now without losing anything."""
    agg = draft.aggregator
    if agg is None or draft.observed.aggregator_overdue or not draft.status.begun:
        return False
    if agg.phase != "Training" or agg.reason == reasons.CHECKPOINT_FAILED:
        return False
    if draft.status.group.exited_at is not None or draft.status.group.awaits_start:
        return False
    intended = draft.intended()
    roles: tuple[Role, ...] = ("aggregator", "shard", draft.kind.checkpoint_owner)
    with_state = (replica for role in roles for replica in draft.running_replicas(role))
    return all(replica.id in intended and not replica.stopping for replica in with_state)
