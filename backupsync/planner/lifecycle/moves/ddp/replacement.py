"""The new pods of a DDP job's `Replacement`, which wait beside the old ones until a restart adopts them."""

from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.moves.new_pods import observe_pod
from backupsync.planner.lifecycle.roles.ddp import hangs
from backupsync.planner.lifecycle.roles.ddp.supervisors import reports
from backupsync.planner.lifecycle.roles.ddp.workers import has_trained, update_group
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.status import MemberIntent, Replacement
from backupsync.planner.moves import Cause, Move, NewPod, Stage


def can_stop_together(draft: PlanBuilder) -> bool:
    """Whether all workers train, so that they can stop after the same step."""
    group = draft.status.group
    # Only after an iteration do they report whether the script lacks a SIGTERM handler.
    if not has_trained(draft) or group.finished or group.succeeded or group.exited_at is not None:
        return False
    if draft.aggregator_id not in draft.replicas or draft.replicas[draft.aggregator_id].stopping:
        return False
    live = [member for _, member in hangs.running_workers(draft) if member.state == "Live"]
    return len(live) == len(draft.status.members) and hangs.standstill_of(draft) is None


def store(draft: PlanBuilder, replacement: Replacement) -> Replacement:
    """Store and return a replacement, with `seen` set for the pods that exist by now."""
    pods = (structs.replace(pod, seen=pod.seen or pod.id in draft.replicas) for pod in replacement.pods)
    replacement = structs.replace(replacement, pods=tuple(pods))
    update_group(draft, replacement=replacement)
    return replacement


def with_pods(draft: PlanBuilder, replacement: Replacement) -> Replacement:
    """Plan a pod for each rank that has none, named after the attempt in which it will probably first run."""
    existing = {pod.rank: pod for pod in replacement.pods}
    next_attempt = draft.history(0).attempts + (0 if draft.status.group.awaits_start else 1)
    taken = [*draft.replicas, *draft.intended()]
    pods = []
    for rank in replacement.ranks:
        used = [id_.attempt for id_ in taken if (id_.role, id_.rank) == ("worker", rank)]
        attempt = max(next_attempt, max(used, default=0) + 1)
        new = MemberIntent(
            rank=rank, attempt=attempt, candidate=True, avoid=replacement.avoid, supervised=True
        )
        pods.append(existing.get(rank, new))
    return structs.replace(replacement, pods=tuple(pods))


def observe_pods(draft: PlanBuilder, replacement: Replacement) -> list[NewPod]:
    """Return how far each new pod has got."""
    answering = reports(draft)
    pods = []
    for intent in replacement.pods:
        pod = observe_pod(draft, intent.id, f"the new pod of worker {intent.rank}", was_seen=intent.seen)
        if pod.stage in (Stage.STARTING, Stage.LOADING):
            # A slow worker trains until its successor's supervisor reports. Other workers cannot wait: their
            # node may be removed, or their ranks have stopped anyway.
            is_ready = replacement.purpose != "Straggler" or intent.id in answering
            pod = NewPod(pod.name, Stage.READY if is_ready else Stage.LOADING)
        pods.append(pod)
    return pods


def as_move(draft: PlanBuilder, replacement: Replacement, cause: Cause) -> Move:
    """Describe a replacement as the input of `follow`."""
    return Move(
        cause,
        observe_pods(draft, replacement),
        replacement.since,
        can_take_over=can_stop_together(draft),
        is_paused=replacement.stage == "Stopping",
        waits_if_refused=False,
    )
