"""Pods that cannot start: reporting why, enforcing the pending deadline, and freeing quota."""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.planner.lifecycle.roles.gpus import describe_missing_gpus
from backupsync.planner.lifecycle.roles.membership import give_way
from backupsync.planner.lifecycle.roles.sharding.default_shards import has_default_shards, is_default_shard
from backupsync.planner.lifecycle.state.descriptions import name_of
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Rejection, Replica, ReplicaId
from backupsync.planner.lifecycle.types.quota_order import describe_wait
from backupsync.planner.lifecycle.types.replica_messages import Fact, without_preemption
from backupsync.planner.lifecycle.types.status import VolumeHolder
from backupsync.planner.stragglers.surges import follow_ups_in_progress
from backupsync.runtime.formatting import join_clauses, list_names
from backupsync.spec.pods import value_at

_MAX_LISTED = 3
_FAILED_ATTACH: Final = "FailedAttachVolume"
"""The reason of the event that Kubernetes writes for a pod whose volume is attached to another node."""
_RETRIED_REASONS: Final = (_FAILED_ATTACH, "FailedCreatePodSandBox", "NetworkNotReady", "Unhealthy")
"""Warnings that are common on a new or busy node, and that the kubelet's retries usually resolve."""
TRANSIENT_REASONS: Final = (reasons.STILL_THERE, reasons.CLAIM_ENDING)
"""The operator's reasons for an object whose predecessor of that name is still being deleted."""
SETTLING_SECONDS: Final = 30.0
"""How long a usually transient reason, such as an unbound PVC, goes unreported."""
SLOW_REASONS: Final = (reasons.INITIALIZING, reasons.PULLING)
"""Reasons of a pod that may only be slow: an init container is running, or an image is being pulled."""
_SIDECAR: Final = reasons.SIDECAR_NOT_RUNNING
_NO_CLASS: Final = (
    "if `kubectl get storageclass` shows no default class, delete the job and its PVC, and set "
    "spec.checkpoint.volumeClaimTemplate.spec.storageClassName (a template replaces checkpoint.storage)"
)
_HOST_PORTS: Final = "with hostNetwork, pods use the node's ports, so each node fits only"
OVER_QUOTA_SECONDS = 20.0
"""How long a ResourceQuota must refuse the aggregator or a shard before each stop of a spare worker."""
DETACH_SECONDS: Final = 360.0
"""Kubernetes detaches a volume by force this long after the pod on an unreachable node was deleted."""
_OUT_OF_SERVICE: Final = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"


class PendingPod(NamedTuple):
    """A replica that should run but has not started."""

    name: str
    reason: reasons.Reason
    """Why the pod is pending, in CamelCase; empty during a normal start."""
    message: str
    pod: str = ""
    created: float | None = None
    facts: frozenset[Fact] = frozenset()

    @property
    def cause(self) -> str:
        """The text `reason: message` on why the pod is pending, or only the reason if it has no message."""
        return f"{self.reason}: {self.message}" if self.message else self.reason

    def __str__(self) -> str:
        return f"{self.name} is pending: {self.cause}{_pod_names([self])}"


def list_pending(draft: PlanBuilder) -> list[PendingPod]:
    """Return the replicas that have not started and the rejected objects, those with a reason first."""
    return _by_severity(_hide_transient_reason(draft, pod) for pod in _not_started(draft))


def _by_severity(pending: Iterable[PendingPod]) -> list[PendingPod]:
    return sorted(pending, key=lambda pod: (not pod.reason, pod.reason in SLOW_REASONS))


def _not_started(draft: PlanBuilder) -> list[PendingPod]:
    rejected = {r.replica: r for r in draft.observed.rejections}
    pending = []
    if (wait := draft.status.quota_wait) is not None:  # one entry, both during and between its tries
        message = describe_wait(draft.job.metadata.name, wait, draft.observed.namespace)
        pending.append(PendingPod("the job", reasons.FORBIDDEN, message))
        rejected = {id_: r for id_, r in rejected.items() if id_ is None or r.quota is None}
    if not draft.kind.cannot_train(draft):  # the replacement has its own events about a quota
        new_pods = _straggler_replacements(draft)
        rejected = {id_: r for id_, r in rejected.items() if id_ not in new_pods or r.quota is None}
    # A shard that cannot follow its worker stays where it is, which needs no warning.
    optional = {shard.id for shard in draft.status.shards if shard.candidate and shard.requires_target}
    for id_ in draft.intended():
        if id_ in optional:
            continue
        replica = draft.replicas.get(id_)
        if replica is not None and replica.phase == "Pending":
            pod = _pending_pod(draft, replica)
        elif replica is None and id_ in rejected:
            pod = PendingPod(name_of(id_), rejected[id_].reason, rejected[id_].message)
        else:
            continue
        # The job gives up a default shard that it would have to wait for, which needs no warning either.
        is_quiet = is_default_shard(draft, id_) and not draft.fails_over
        pending.append(pod._replace(reason=reasons.NONE, message="") if is_quiet else pod)
    if None in rejected:
        pending.append(PendingPod("one of the job's objects", rejected[None].reason, rejected[None].message))
    return pending


def _straggler_replacements(draft: PlanBuilder) -> set[ReplicaId]:
    slow_attempts = {f.rank: f.attempt for f in follow_ups_in_progress(draft.status.stragglers)}
    return {m.id for m in draft.status.members if m.id.attempt > slow_attempts.get(m.rank, m.id.attempt)}


def _pending_pod(draft: PlanBuilder, replica: Replica) -> PendingPod:
    if held := _describe_held_volume(draft, replica):
        return PendingPod(name_of(replica.id), reasons.CHECKPOINT_VOLUME_STUCK, held, replica.pod)
    message = ": ".join(filter(None, (replica.init_container, without_preemption(replica.message))))
    template = getattr(getattr(draft.spec, replica.id.role), "template", None)
    if Fact.PORTS_TAKEN in replica.facts and value_at(template, "spec", "hostNetwork"):
        fits = "one shard" if replica.id.role == "shard" else "one worker and one aggregator"
        message = f"{message.rstrip('.')}; {_HOST_PORTS} {fits}"
    claim = draft.spec.claim_template
    mounts_claim = replica.id.role in ("aggregator", draft.kind.checkpoint_owner)
    lacks_class = claim is not None and not value_at(claim, "spec", "storageClassName")
    if mounts_claim and lacks_class and Fact.CLAIM_UNBOUND in replica.facts:
        message = f"{message.rstrip('.')}; {_NO_CLASS}"
    reason = reasons.Reason(replica.reason)
    return PendingPod(name_of(replica.id), reason, message, replica.pod, replica.created, replica.facts)


def _hide_transient_reason(draft: PlanBuilder, pod: PendingPod) -> PendingPod:
    """Hide a reason that a healthy start can also have, such as an unbound PVC, for `SETTLING_SECONDS`."""
    since = draft.now if draft.status.pending_since is None else draft.status.pending_since
    since = min(since, pod.created or since)  # a backup worker can be pending while training runs
    if not _is_usual(pod) or not draft.wait_until(since + SETTLING_SECONDS):
        return pod
    return pod._replace(reason=reasons.NONE, message="")


def _is_usual(pod: PendingPod) -> bool:
    if pod.reason in (reasons.UNSCHEDULABLE, reasons.FAILED_MOUNT):
        return Fact.USUAL_AT_START in pod.facts
    if not pod.reason:
        return bool(pod.message)
    return pod.reason in (*TRANSIENT_REASONS, *SLOW_REASONS, *_RETRIED_REASONS)


def describe_pending(pending: list[PendingPod]) -> str:
    """Describe the pending replicas in one line. Those that start normally appear only if all do."""
    reported = [pod for pod in pending if pod.reason]
    if not reported:
        return _describe_starting(pending)
    causes = list(dict.fromkeys(pod.cause for pod in reported))
    if len(reported) == 1:
        return str(reported[0])
    text = f"{len(reported)} replicas are pending: {'; '.join(causes[:_MAX_LISTED])}{_pod_names(reported)}"
    if len(causes) > _MAX_LISTED:
        text += f"; and {len(causes) - _MAX_LISTED} more reasons"
    return text


def _describe_starting(starting: list[PendingPod]) -> str:
    if not starting:
        return ""
    text = "1 pod is starting" if len(starting) == 1 else f"{len(starting)} pods are starting"
    details = [f"{pod.pod or pod.name} {pod.message}" for pod in starting if pod.message]
    return f"{text}: {'; '.join(details[:_MAX_LISTED])}" if details else text


def _pod_names(pending: list[PendingPod]) -> str:
    names = [pod.pod for pod in pending if pod.pod]
    return f" ({list_names('pod', names)})" if names else ""


def describe_sidecars(draft: PlanBuilder) -> str:
    """Describe the sidecars that are not running in pods whose main container is; empty if there are none."""
    broken = [r for r in draft.observed.replicas if r.broken_sidecars and not (r.stopping or r.disruption)]
    if not broken:
        return ""
    more = f" (sidecars are also down in {len(broken) - 1} more pods)" if len(broken) > 1 else ""
    return f"pod {broken[0].pod} runs without {'; '.join(broken[0].broken_sidecars)}{more}"


def watch_pending(draft: PlanBuilder) -> None:
    """Report why pods are pending, and fail the job once training has waited `pendingDeadlineSeconds`."""
    if not draft.observed.uses_pods:
        return
    _record_volume_holder(draft)
    pending = list_pending(draft)
    _emit_pending_events(draft, pending)
    is_held_up = draft.kind.cannot_train(draft) and not _aggregator_unreachable(draft)
    if not is_held_up or not (pending or may_be_rejected(draft)):
        draft.update(pending_since=None)
        return
    if not pending:
        return
    since = draft.now if draft.status.pending_since is None else draft.status.pending_since
    draft.update(pending_since=since)
    limit = draft.spec.run_policy.pending_deadline_seconds
    if not draft.wait_until(since + limit + _seconds_to_begin_with_fewer(draft)):
        message = (
            f"training has waited {draft.now - since:.0f} s for pods to start "
            f"(spec.runPolicy.pendingDeadlineSeconds is {limit:g}): "
            f"{describe_pending(_by_severity(_not_started(draft)))}"
        )
        draft.fail(reasons.PENDING_DEADLINE_EXCEEDED, join_clauses(message, describe_missing_gpus(draft)))
    else:
        draft.note(describe_pending(pending))


def _seconds_to_begin_with_fewer(draft: PlanBuilder) -> float:
    """Return the extra pending time of a job that waits for N workers before it creates its shards."""
    if not draft.may_redistribute:
        return 0.0
    aggregation = draft.spec.aggregation
    pods = draft.replicas_of(member for member in draft.status.members if not member.candidate)
    scheduled = sum(bool(pod.node) for pod in pods)
    has_enough = aggregation.below_quorum.minimum <= scheduled < aggregation.workers
    may_begin = has_enough or draft.status.quota_wait is not None
    return aggregation.below_quorum.deadline_seconds if may_begin else 0.0


def may_be_rejected(draft: PlanBuilder) -> bool:
    """Whether a pod is missing that the API server may have rejected before this operator started."""
    return draft.observed.awaits_first_try and any(id_ not in draft.replicas for id_ in draft.intended())


def below_quorum(draft: PlanBuilder) -> bool:
    """Whether training lacks workers, or the aggregator does not respond."""
    agg = draft.aggregator
    return agg is None or awaits_data_shard(draft) or agg.live_workers < draft.quorum


def awaits_data_shard(draft: PlanBuilder) -> bool:
    """Whether enough workers are live, but only a missing one can read the remaining data."""
    agg = draft.aggregator
    return agg is not None and agg.reason == reasons.BELOW_QUORUM and agg.live_workers >= draft.quorum


def lacks_replicas(draft: PlanBuilder) -> bool:
    """Whether the job cannot train, for lack of its aggregator, enough workers or a shard."""
    return below_quorum(draft) or bool(draft.missing_shards)


def _aggregator_unreachable(draft: PlanBuilder) -> bool:
    """Whether the aggregator is ready but unreachable from the operator, so that it may be training."""
    replica = draft.replicas.get(draft.aggregator_id)
    return draft.aggregator is None and draft.has_responded and replica is not None and replica.ready is True


def _emit_pending_events(draft: PlanBuilder, pending: list[PendingPod]) -> None:
    sidecars = describe_sidecars(draft)
    reported: list[str] = []
    for earlier in draft.status.pending_told:
        still_applies = bool(sidecars) if earlier == _SIDECAR else bool(pending)
        if still_applies:
            reported.append(earlier)
    distinct = dict.fromkeys(pod.reason for pod in pending if pod.reason)
    messages = {
        reason: describe_pending([pod for pod in pending if pod.reason == reason]) for reason in distinct
    }
    for reason, message in (messages | {_SIDECAR: sidecars}).items():
        if message and reason not in reported:
            reported.append(reason)
            draft.emit_event("Normal" if reason in SLOW_REASONS else "Warning", reason, message)
    draft.update(pending_told=tuple(reported))


def aggregator_over_quota(rejection: Rejection) -> bool:
    """Whether a ResourceQuota rejected the pod of the aggregator or of a shard."""
    if rejection.replica is None or rejection.replica.role == "worker":
        return False
    return rejection.quota is not None


def free_quota_for_aggregator(draft: PlanBuilder) -> None:
    """Stop spare workers, one at a time, while a ResourceQuota rejects the aggregator or a shard."""
    since = draft.status.pending_since
    refused = {rejection.replica for rejection in filter(aggregator_over_quota, draft.observed.rejections)}
    needed = [id_ for id_ in draft.needed() if id_ in refused and id_ not in draft.replicas]
    if not needed or since is None or has_default_shards(draft.job):
        return
    if any(r.stopping and not r.node_lost for r in draft.replicas.values()):
        return  # quota is about to become free
    replicas = {replica.id: replica for replica in draft.running_replicas("worker")}
    holding = [member for member in draft.status.members if member.id in replicas]
    came_after_workers = needed[0].role == "shard" and draft.observed.shards_follow_workers
    may_keep_fewer = came_after_workers or draft.may_redistribute
    kept = draft.required_workers if may_keep_fewer else draft.spec.aggregation.workers
    if len(holding) <= kept:
        return
    due = max(since, *(history.retry_at for history in draft.status.ranks)) + OVER_QUOTA_SECONDS
    if draft.wait_until(due):
        return
    # Prefer a surge replica, then a worker that has not started, then the highest rank.
    spare = max(holding, key=lambda m: (m.candidate, replicas[m.id].phase == "Pending", m.rank))
    whom = f"shard {needed[0].rank}" if needed[0].role == "shard" else "the aggregator"
    give_way(draft, spare, f"{whom} exceeds the resource quota")


def _record_volume_holder(draft: PlanBuilder) -> None:
    replaced = (pod for pod in draft.running_replicas("aggregator") if pod.id != draft.aggregator_id)
    node = next((pod.node for pod in replaced if not pod.node_ready), "")
    holder = draft.status.volume_holder
    if node and (holder is None or holder.node != node):
        draft.update(volume_holder=VolumeHolder(node, draft.now))
    elif not node and draft.is_running(draft.aggregator_id):
        draft.update(volume_holder=None)


def _describe_held_volume(draft: PlanBuilder, replica: Replica) -> str:
    holder = draft.status.volume_holder
    if holder is None or replica.id.role != "aggregator" or replica.reason != _FAILED_ATTACH:
        return ""
    until = holder.since + DETACH_SECONDS
    if draft.wait_until(until):
        clock_time = f"{datetime.fromtimestamp(until, UTC):%H:%M} UTC"
        duration = f"Kubernetes detaches it after six minutes, at about {clock_time}"
    else:
        duration = "Kubernetes began to detach it after six minutes, which some storage drivers never finish"
    return (
        f"its volume is still attached to the lost node {holder.node}; {duration}; if that machine is off "
        f"and its Node still exists, `kubectl taint nodes {holder.node} {_OUT_OF_SERVICE}` ends the wait; "
        "a ReadWriteMany volume or an object store has no such wait"
    )
