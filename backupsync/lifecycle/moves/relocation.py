"""Moves of replicas that cannot run beside their successors: the aggregator, and the workers of a DDP job.

Stopping such a replica would stop the job if no other node had room for it. A placeholder pod with its
requests and constraints is therefore scheduled first, and holds the room until the successor's pod is
created. The backend keeps exactly the placeholders that `JobStatus.relocations` lists.
"""

from typing import NamedTuple

from backupsync import reasons
from backupsync.lifecycle import structs
from backupsync.lifecycle.moves.new_pods import back_off, describe_blocked_pod, follow
from backupsync.lifecycle.roles.recovery.failures import node_of
from backupsync.lifecycle.state.plan_builder import PlanBuilder
from backupsync.lifecycle.types import Placeholder, Relocation, Replica, ReplicaId, Role
from backupsync.lifecycle.types.status import RelocationStage
from backupsync.moves import Cause, Move, NewPod, Stage, TakeOver, Withdraw


class MoveRequest(NamedTuple):
    """Replicas of one role that should leave their nodes, and why."""

    replicas: tuple[Replica, ...]
    cause: str
    policy: Cause = Cause.NOTICE
    nodes: tuple[str, ...] | None = None
    """The nodes that the replicas must leave; None for the nodes of all replicas in the request."""


def reserve_room(draft: PlanBuilder, role: Role, request: MoveRequest | None, *, can_stop: bool) -> bool:
    """Reserve room on other nodes with idle placeholder pods, for the aggregator or for DDP workers.

    Call this in every reconcile. It returns True once: when the room is ready and the old replicas must be
    stopped. `request` is None while the replicas should stay, and `can_stop` says whether stopping them now
    would lose nothing.
    """
    for earlier in draft.status.relocations:  # of every role, because one may hold up another
        _follow_replacement(draft, earlier)
    relocation = draft.status.relocation(role)
    if relocation is not None and relocation.stage in ("Stopping", "Starting"):
        return False
    if request is None:
        if relocation is not None and relocation.stage == "Reserving":
            report_cancellation(draft, role, "it is no longer needed", needed=False)
        _store(draft, role, None)
        return False
    can_stop = can_stop and not _has_stopped_replicas(draft)
    if relocation is not None and relocation.stage == "Reserving":
        return _await_placeholders(draft, relocation, request, can_stop=can_stop)
    if relocation is not None and back_off(draft, request.policy, relocation.tries, relocation.since):
        return False
    if can_stop and not describe_blocked_pod(draft):
        tries = 1 if relocation is None else relocation.tries + 1
        attempt = request.replicas[0].id.attempt
        relocation = Relocation(role=role, attempt=attempt, stage="Reserving", since=draft.now, tries=tries)
        _await_placeholders(draft, relocation, request, can_stop=can_stop)
    return False


def cancel_relocation(draft: PlanBuilder, relocation: Relocation, why: str) -> None:
    """Cancel a move to other nodes: keep the replicas, and give up the pods that reserve room for them.

    `reserve_room` tries again after a backoff.
    """
    report_cancellation(draft, relocation.role, why, needed=True)
    _enter_stage(draft, structs.replace(relocation, placeholders=()), "Backoff")


def placeholder_problem(draft: PlanBuilder, relocation: Relocation) -> str:
    """Return why an idle pod that reserves room on another node for a move is broken; "" if none is."""
    pods = _observe_placeholders(draft, relocation)
    return next((f"{pod.name} {pod.detail}" for pod in pods if pod.stage is Stage.BROKEN), "")


def release_placeholders(draft: PlanBuilder) -> None:
    """Give up the idle pods that reserve room for moving replicas, as those replicas are now started.

    Once the job is ending or being stopped, cancel all moves to other nodes.
    """
    status = draft.status
    has_outcome = status.desired is not None and status.desired.outcome is not None
    ending = has_outcome or status.scripts is not None
    stopping = status.halting_since is not None or status.key.restarts_from is not None
    if ending or stopping or not status.active:
        draft.update(relocations=(), group=structs.replace(status.group, replacement=None))
    for relocation in draft.status.relocations:
        if relocation.stage == "Stopping" and draft.starts(relocation.role):
            attempt = _intended_ids(draft, relocation.role)[0].attempt
            _enter_stage(draft, structs.replace(relocation, attempt=attempt, placeholders=()), "Starting")


def _intended_ids(draft: PlanBuilder, role: Role) -> list[ReplicaId]:
    return [id_ for id_ in draft.intended() if id_.role == role]


def _follow_replacement(draft: PlanBuilder, relocation: Relocation) -> None:
    """Update or remove a stored move to other nodes, according to what has become of its replicas.

    It is removed once the new replicas have nodes. If the old ones were replaced for another reason while
    room was being reserved, their successors get that room.
    """
    role = relocation.role
    current = _intended_ids(draft, role)
    replaced = any(id_.attempt != relocation.attempt for id_ in current)
    scheduled = all(draft.is_running(id_) or node_of(draft, id_) for id_ in current)
    is_complete = relocation.stage == "Starting" and scheduled
    is_obsolete = replaced and relocation.stage in ("Backoff", "Starting")
    if not current or is_complete or is_obsolete:
        _store(draft, role, None)
    elif replaced and relocation.stage == "Reserving":  # as in a drain; the successors still need the room
        _enter_stage(draft, relocation, "Stopping")


def _has_stopped_replicas(draft: PlanBuilder) -> bool:
    """Whether some move to other nodes has stopped its replicas, and their successors have no nodes yet.

    Those should get their room before any further move stops replicas.
    """
    return any(relocation.stage in ("Stopping", "Starting") for relocation in draft.status.relocations)


def _assign_placeholders(draft: PlanBuilder, relocation: Relocation, request: MoveRequest) -> Relocation:
    """Store and return `relocation` with one placeholder pod for each replica in `request`.

    A placeholder reserves room on another node. Their number can change during a move, as nodes become or
    cease to be marked for removal.
    """
    scheduled = {placeholder.number for placeholder in draft.observed.placeholders if placeholder.node}
    scheduled_first = sorted(relocation.placeholders, key=lambda number: number not in scheduled)
    kept = scheduled_first[: len(request.replicas)]
    first = draft.status.last_placeholder + 1
    added = range(first, first + len(request.replicas) - len(kept))
    draft.update(last_placeholder=draft.status.last_placeholder + len(added))
    own_nodes = tuple(sorted({replica.node for replica in request.replicas}))
    relocation = structs.replace(
        relocation,
        cause=request.cause,
        nodes=own_nodes if request.nodes is None else request.nodes,
        placeholders=(*sorted(kept), *added),
    )
    _store(draft, relocation.role, relocation)
    return relocation


def _await_placeholders(
    draft: PlanBuilder, relocation: Relocation, request: MoveRequest, *, can_stop: bool
) -> bool:
    """Advance a move to other nodes, and return whether its old replicas must stop now.

    They must once its placeholder pods have reserved room there, if `can_stop` says that stopping them loses
    nothing. The move is cancelled if a placeholder has failed or timed out.
    """
    relocation = _assign_placeholders(draft, relocation, request)
    pods = _observe_placeholders(draft, relocation)
    blocked = describe_blocked_pod(draft)
    decision = follow(
        draft, Move(request.policy, pods, relocation.since, yields_to=blocked, can_take_over=can_stop)
    )
    if isinstance(decision, TakeOver):
        _enter_stage(draft, relocation, "Stopping")
    elif isinstance(decision, Withdraw):
        cancel_relocation(draft, relocation, decision.why)
        back_off(draft, request.policy, relocation.tries, draft.now)
    else:
        has_room = all(pod.stage is Stage.READY for pod in pods)
        awaited = "training can be interrupted safely" if has_room else "a placeholder pod has found room"
        draft.note(f"the move of {_subject(relocation.role)} begins once {awaited}")
    return isinstance(decision, TakeOver)


def _observe_placeholders(draft: PlanBuilder, relocation: Relocation) -> list[NewPod]:
    """Return how far each placeholder pod of a move has got in reserving room on another node.

    The aggregator's placeholder is ready once it runs, which shows that its node can mount the checkpoints. A
    worker's is ready once it is scheduled, because the old node may be removed before the image has been
    pulled.
    """
    observed = {placeholder.number: placeholder for placeholder in draft.observed.placeholders}
    pods = []
    for number in relocation.placeholders:
        placeholder = observed.get(number, Placeholder(number=number))
        if placeholder.problem:
            stage = Stage.BROKEN
        elif not placeholder.node or placeholder.node in relocation.nodes:
            stage = Stage.UNSCHEDULED
        elif placeholder.running or relocation.role == "worker":
            stage = Stage.READY
        else:
            stage = Stage.STARTING
        detail = placeholder.problem or placeholder.message
        quota = None if placeholder.rejection is None else placeholder.rejection.quota
        pods.append(NewPod("a placeholder pod", stage, detail, quota=quota))
    return pods


def _subject(role: Role) -> str:
    return "the workers" if role == "worker" else f"the {role}"


def report_cancellation(draft: PlanBuilder, role: Role, why: str, *, needed: bool) -> None:
    """Emit an event that the move of a role's replicas to other nodes is cancelled, and why.

    It is a warning if the move is still `needed`.
    """
    message = f"the move of {_subject(role)} is cancelled because {why}"
    draft.emit_event("Warning" if needed else "Normal", reasons.MOVE_CANCELLED, message)


def _enter_stage(draft: PlanBuilder, relocation: Relocation, stage: RelocationStage) -> None:
    _store(draft, relocation.role, structs.replace(relocation, stage=stage, since=draft.now))


def _store(draft: PlanBuilder, role: Role, relocation: Relocation | None) -> None:
    relocations = [other for other in draft.status.relocations if other.role != role]
    if relocation is not None:
        relocations.append(relocation)
    draft.update(relocations=tuple(sorted(relocations, key=lambda stored: stored.role)))
