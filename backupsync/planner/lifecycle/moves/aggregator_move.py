"""Moves the aggregator to another node without losing an iteration, whatever the cause.

It cannot run beside its successor, and stopping it would stop the job if no other node had room. The backend
therefore keeps the placeholder that `JobStatus.relocation` names, with the aggregator's requests and
constraints. Once that runs elsewhere, the desired state asks the aggregator to hand over. It exits only after
it has written a checkpoint, and `check_aggregator` then allocates the next epoch.
"""

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.job.job_key import membership_is_frozen
from backupsync.planner.lifecycle.moves import new_pods
from backupsync.planner.lifecycle.roles.aggregator import durable
from backupsync.planner.lifecycle.roles.recovery.failures import node_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Placeholder, Role
from backupsync.planner.lifecycle.types.status import Relocation, RelocationStage
from backupsync.planner.moves import Cause, Move, NewPod, Stage, TakeOver, Withdraw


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
        request = new_pods.MoveRequest((replica,), cause, Cause.NOTICE if replica.notice else Cause.SLOW)
    _follow_replacement(draft)
    relocation = draft.status.relocation
    if relocation is not None and relocation.has_stopped:
        return
    if request is not None:
        _reserve_room(draft, relocation, request)
        return
    if relocation is not None and relocation.stage == "Reserving":
        new_pods.report_cancellation(draft, "aggregator", "it is no longer needed", needed=False)
    draft.update(relocation=None)


def _check_handover(draft: PlanBuilder) -> None:
    handover = draft.status.handover
    desired = draft.status.desired
    agg = draft.aggregator
    if handover is None or desired is None or agg is None or agg.phase == "Suspended":
        return
    # An aggregator that writes checkpoints acknowledges the request only after it has tried to write one.
    has_tried = desired.hand_over and draft.desired_applied and draft.kind.needs_aggregator
    if has_tried:
        _cancel_relocation(draft, handover, f"it could not hand over: {agg.message or 'training has ended'}")
    elif (pod := _observe_placeholder(draft, handover)).stage is Stage.BROKEN:
        _cancel_relocation(draft, handover, f"{pod.name} {pod.detail}")


def _can_hand_over(draft: PlanBuilder) -> bool:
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


def _reserve_room(draft: PlanBuilder, relocation: Relocation | None, request: new_pods.MoveRequest) -> None:
    can_stop = _can_hand_over(draft)
    if relocation is None or relocation.stage == "Backoff":
        if relocation is not None and new_pods.back_off(
            draft, request.policy, relocation.tries, relocation.since
        ):
            return
        if not can_stop or new_pods.describe_blocked_pod(draft):
            return
        draft.update(last_placeholder=draft.status.last_placeholder + 1)
        relocation = Relocation(
            attempt=draft.aggregator_id.attempt,
            stage="Reserving",
            since=draft.now,
            placeholder=draft.status.last_placeholder,
            tries=1 if relocation is None else relocation.tries + 1,
        )
    _await_placeholder(draft, relocation, request, can_stop=can_stop)


def _cancel_relocation(draft: PlanBuilder, relocation: Relocation, why: str) -> None:
    """Keep the aggregator, and give up its placeholder pod. The move is tried again after a backoff."""
    new_pods.report_cancellation(draft, "aggregator", why, needed=True)
    _enter_stage(draft, structs.replace(relocation, placeholder=0), "Backoff")


def release_placeholder(draft: PlanBuilder) -> None:
    """Give up the placeholder if this plan starts the next aggregator. In an ending job, cancel all moves."""
    status = draft.status
    has_outcome = status.desired is not None and status.desired.outcome is not None
    ending = has_outcome or status.scripts is not None
    stopping = status.halting_since is not None or status.key.restarts_from is not None
    if ending or stopping or not status.active:
        draft.update(relocation=None, group=structs.replace(status.group, replacement=None))
    relocation = draft.status.relocation
    if relocation is not None and relocation.stage == "Stopping" and draft.starts("aggregator"):
        started = structs.replace(relocation, attempt=draft.aggregator_id.attempt, placeholder=0)
        _enter_stage(draft, started, "Starting")


def _follow_replacement(draft: PlanBuilder) -> None:
    relocation = draft.status.relocation
    if relocation is None:
        return
    current = draft.aggregator_id
    is_replaced = current.attempt != relocation.attempt
    is_scheduled = draft.is_running(current) or bool(node_of(draft, current))
    is_complete = relocation.stage == "Starting" and is_scheduled
    is_obsolete = is_replaced and relocation.stage in ("Backoff", "Starting")
    if is_complete or is_obsolete:
        draft.update(relocation=None)
    elif is_replaced and relocation.stage == "Reserving":  # as in a drain; the successor still needs the room
        _enter_stage(draft, relocation, "Stopping")


def _await_placeholder(
    draft: PlanBuilder, relocation: Relocation, request: new_pods.MoveRequest, *, can_stop: bool
) -> None:
    nodes = tuple(replica.node for replica in request.replicas)
    relocation = structs.replace(relocation, cause=request.cause, nodes=nodes)
    draft.update(relocation=relocation)
    pod = _observe_placeholder(draft, relocation)
    blocked = new_pods.describe_blocked_pod(draft)
    move = Move(request.policy, [pod], relocation.since, yields_to=blocked, can_take_over=can_stop)
    decision = new_pods.follow(draft, move)
    if isinstance(decision, TakeOver):
        _enter_stage(draft, relocation, "Stopping")
    elif isinstance(decision, Withdraw):
        _cancel_relocation(draft, relocation, decision.why)
        new_pods.back_off(draft, request.policy, relocation.tries, draft.now)
    else:
        has_room = pod.stage is Stage.READY
        awaited = "training can be interrupted safely" if has_room else "a placeholder pod has found room"
        draft.note(f"the move of the aggregator begins once {awaited}")


def _observe_placeholder(draft: PlanBuilder, relocation: Relocation) -> NewPod:
    """Return how far the placeholder has got. Only running shows that its node can mount the checkpoints."""
    observed = {placeholder.number: placeholder for placeholder in draft.observed.placeholders}
    placeholder = observed.get(relocation.placeholder, Placeholder(number=relocation.placeholder))
    if placeholder.problem:
        stage = Stage.BROKEN
    elif not placeholder.node or placeholder.node in relocation.nodes:
        stage = Stage.UNSCHEDULED
    elif placeholder.running:
        stage = Stage.READY
    else:
        stage = Stage.STARTING
    detail = placeholder.problem or placeholder.message
    quota = None if placeholder.rejection is None else placeholder.rejection.quota
    return NewPod("a placeholder pod", stage, detail, quota=quota)


def _enter_stage(draft: PlanBuilder, relocation: Relocation, stage: RelocationStage) -> None:
    draft.update(relocation=structs.replace(relocation, stage=stage, since=draft.now))
