"""The desired state for the aggregator, which is versioned by generation and resent until acknowledged."""

from collections import Counter
from typing import Final

from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.ddp.supervisors import desired_group
from backupsync.planner.lifecycle.roles.pending_pods import list_pending
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.actions import SendDesired
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.protocol.control_api import Desired, DesiredMember, DesiredShard, JobOutcome, LiveSettings

RESEND_SECONDS = 2.0
"""The pause before the desired state is sent again. A lost request triggers no reconcile."""
WAITING_SECONDS = 60.0
"""The longest delay before the aggregator is told of pending pods, so that it does not fail the job."""
_WAITING_DEADLINE_SHARE: Final = 0.25
"""That delay is at most this share of `belowQuorum.deadlineSeconds`, so that it ends well before it."""
_UNREACHABLE: Final = "node.kubernetes.io/unreachable"
"""The taint of a node whose kubelet has stopped reporting to the API server."""


def update_desired(draft: PlanBuilder) -> None:
    """Update the desired state for the aggregator from the spec and the current workers and shards."""
    aggregation = draft.spec.aggregation
    members = tuple(DesiredMember(m.rank, m.attempt, m.candidate) for m in draft.status.members)
    current = draft.status.desired or Desired(
        term=draft.observed.term, generation=1, members=(), workers=0, backup_workers=0
    )
    wanted = structs.replace(
        current,
        members=members,
        shards=tuple(DesiredShard(shard.index, shard.attempt) for shard in draft.status.shards),
        workers=aggregation.workers,
        backup_workers=aggregation.backup_workers,
        suspend=False,
        stop=False,
        restart=tuple((r.rank, r.attempt) for r in draft.status.restarts),
        waiting=_check_pending_pods(draft),
        notice=_termination_notice(draft),
        hand_over=draft.status.handover is not None or is_asked_to_leave(draft) or _shards_must_change(draft),
        settings=_edited_settings(draft),
        group=desired_group(draft),
    )
    _set_desired(draft, wanted)


def _shards_must_change(draft: PlanBuilder) -> bool:
    is_due = draft.status.default_shards.restart_from == draft.status.aggregator.attempt
    return is_due and bool(draft.status.shards) and not draft.observed.checkpoint_loss_cause


def _edited_settings(draft: PlanBuilder) -> LiveSettings | None:
    agg = draft.aggregator
    current = draft.status.desired
    sent = current.settings if draft.has_responded and current is not None else None
    if agg is None:
        return sent
    wanted = LiveSettings.of(draft.spec)
    was_edited = sent is not None or agg.settings not in (None, wanted)
    return wanted if was_edited else None


def _termination_notice(draft: PlanBuilder) -> str:
    """Return the taints that threaten the training state, upon which the aggregator writes a checkpoint.

    Waiting for SIGTERM is not enough, as it may never come: Karpenter does not evict a `do-not-disrupt` pod,
    even from a spot node, a PodDisruptionBudget protects the shards, and an unreachable kubelet sends none.
    """
    agg = draft.aggregator
    current = draft.status.desired
    if agg is None:
        return current.notice if draft.has_responded and current is not None else ""
    doomed = (copies for copies in _copies_of_state(draft) if all(map(_taint_of, copies)))
    taints = Counter(_taint_of(replica) for copies in doomed for replica in copies)
    # The aggregator saves again whenever this text changes, so an old cordon hides no further notice.
    return ", ".join(taint if count == 1 else f"{taint} ({count})" for taint, count in sorted(taints.items()))


def _taint_of(replica: Replica) -> str:
    return replica.notice if replica.node_ready else _UNREACHABLE


def _copies_of_state(draft: PlanBuilder) -> list[list[Replica]]:
    """Return the holders of each piece of the training state: the aggregator, and each part's shards."""
    aggregator = draft.replicas.get(draft.aggregator_id)
    copies = [[] if aggregator is None else [aggregator]]
    shards = [shard for shard in draft.running_replicas("shard") if draft.may_hold_state(shard.id)]
    if not draft.status.parts:
        return copies + [[shard] for shard in shards]
    holders = ((part.primary, part.mirror) for part in draft.status.parts)
    return copies + [[shard for shard in shards if shard.id.rank in indexes] for indexes in holders]


def is_removed_without_sigterm(replica: Replica) -> bool:
    """Whether Kubernetes is deleting a pod that gets no SIGTERM, because its node is unreachable or gone."""
    return replica.node_deleted or (replica.stopping and not replica.node_ready)


def is_asked_to_leave(draft: PlanBuilder) -> bool:
    """Whether the aggregator must be asked to save and exit, because its node can send no SIGTERM."""
    agg = draft.aggregator
    replica = draft.replicas.get(draft.aggregator_id)
    if agg is None or replica is None:
        return False
    saves = draft.kind.needs_aggregator and draft.kind.keeps_checkpoints(draft)
    return saves and is_removed_without_sigterm(replica)


def _check_pending_pods(draft: PlanBuilder) -> bool:
    """Return whether to tell the aggregator of pending pods, so that `pendingDeadlineSeconds` applies."""
    agg = draft.aggregator
    since = draft.status.pending_since
    current = draft.status.desired
    if agg is None:  # not responding, or a new aggregator that has not answered yet
        return draft.has_responded and current is not None and current.waiting
    if since is None or not draft.kind.cannot_train(draft) or not list_pending(draft):
        return False
    # Every pod is pending briefly, and each change costs an API write.
    deadline_seconds = draft.spec.aggregation.below_quorum.deadline_seconds
    delay = min(WAITING_SECONDS, _WAITING_DEADLINE_SHARE * deadline_seconds)
    return not draft.wait_until(since + delay)


def request_shutdown(draft: PlanBuilder, *, suspend: bool = False, stop: bool = False) -> None:
    """Ask the aggregator to suspend or, with `stop`, to save and exit. A flag that is set stays set."""
    old = draft.status.desired
    if old is not None:
        wanted = structs.replace(old, suspend=suspend or old.suspend, stop=stop or old.stop)
        _set_desired(draft, structs.replace(wanted, settings=_edited_settings(draft)))


def report_outcome(draft: PlanBuilder, outcome: JobOutcome | None) -> None:
    """Tell a DDP job's aggregator of the job's outcome. None clears it, for a job that resumes."""
    if draft.status.desired is not None:
        _set_desired(draft, structs.replace(draft.status.desired, outcome=outcome))


def pass_on_progress(draft: PlanBuilder) -> None:
    """Tell a DDP job's new aggregator its predecessor's counts, as it has no checkpoint to read them from."""
    progress = draft.status.progress
    desired = draft.status.desired
    if progress is not None and desired is not None and not draft.has_responded:
        _set_desired(draft, structs.replace(desired, continues_from=(progress.iteration, progress.examples)))


def bump_generation(draft: PlanBuilder) -> None:
    """Raise the generation, so that a status that acknowledges it is known to be newer than this plan."""
    if (old := draft.status.desired) is not None:
        draft.update(desired=structs.replace(old, generation=old.generation + 1))


def send_desired(draft: PlanBuilder) -> None:
    """Send the aggregator its desired state (its workers and settings) until it acknowledges that."""
    desired = draft.status.desired
    agg = draft.aggregator
    if desired is None or agg is None or draft.desired_applied:
        return
    if draft.aggregator_id not in {replica.id for replica in draft.running_replicas("aggregator")}:
        return
    draft.requeue_at(draft.now + RESEND_SECONDS)
    versions = f"it has version {agg.applied}, and the latest is {desired.order}"
    reason = f"the aggregator has not yet applied the latest worker list and settings ({versions})"
    draft.add_action(SendDesired(desired, reason))


def _set_desired(draft: PlanBuilder, wanted: Desired) -> None:
    old = draft.status.desired
    term = draft.observed.term
    if old is None:
        draft.update(desired=wanted)
        return
    agg = draft.aggregator
    # A status restored from a backup must exceed the applied generation, or it would be rejected forever.
    applied_term, applied_generation = (term, 0) if agg is None else agg.applied
    is_overtaken = applied_term == term and applied_generation > old.generation
    wanted = structs.replace(wanted, term=term)
    if wanted == old and not is_overtaken:
        return
    generation = (applied_generation if is_overtaken else old.generation) + 1
    draft.update(desired=structs.replace(wanted, generation=generation))
