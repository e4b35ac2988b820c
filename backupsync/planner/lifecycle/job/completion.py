"""Job completion: detecting success, failure and deadlines, stopping replicas, and deletion after the TTL."""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle.roles.aggregator_desired_state import request_shutdown, send_desired
from backupsync.planner.lifecycle.roles.gpus import describe_missing_gpus
from backupsync.planner.lifecycle.roles.pending_pods import describe_pending, list_pending
from backupsync.planner.lifecycle.roles.recovery import failures
from backupsync.planner.lifecycle.roles.recovery.start_failures import describe_start_failure
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.actions import DRAIN_SECONDS, Delete
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.protocol.control_api import AggregatorStatus, JobOutcome
from backupsync.runtime.formatting import join_clauses

POD_DRAIN_SECONDS = 60.0
"""Pods get longer than local processes to exit on their own, because deleting one deletes its log."""
LONGEST_SAVE_SECONDS: Final = 3600.0
"""How long a stop waits beyond `suspendGraceSeconds` for a checkpoint that is still being written. Storage
that needs longer has probably hung, and the job must not hold its machines for ever."""
_SAVE_CHECK_SECONDS: Final = 5.0
"""The time between two looks at such a checkpoint, since an aggregator that hangs triggers no reconcile."""


def check_completion(draft: PlanBuilder) -> None:
    """Finish the job when the aggregator reports that training succeeded or failed."""
    agg = draft.last_aggregator_status
    if agg is None or draft.finished:
        return
    if agg.phase == "Succeeded":
        draft.succeed(agg.reason or reasons.COMPLETED, describe_training(agg))
    elif agg.phase == "Failed":
        draft.fail(agg.reason or reasons.AGGREGATOR_FAILED, _describe_failure(draft, agg))


def version_conflict(draft: PlanBuilder) -> JobOutcome | None:
    """Return the job's failure if its aggregator has refused a worker's protocol version; else None."""
    agg = draft.aggregator
    if agg is None or not agg.version_conflict or not draft.status.active:
        return None
    return JobOutcome("Failed", reasons.BAD_CONFIGURATION, agg.version_conflict)


def describe_training(agg: AggregatorStatus) -> str:
    """Return the message of a job that has succeeded, which says how far it has trained."""
    return agg.message or f"trained for {agg.iteration} iterations on {agg.examples} examples"


def _describe_failure(draft: PlanBuilder, agg: AggregatorStatus) -> str:
    pending_pods = describe_pending(list_pending(draft)) if draft.observed.uses_pods else ""
    parts = [agg.message or "the aggregator reported a failure", pending_pods]
    if agg.reason == reasons.BELOW_QUORUM:
        parts += [describe_missing_gpus(draft), describe_start_failure(draft)]
    return join_clauses(*parts)


def check_deadline(draft: PlanBuilder) -> None:
    """Fail the job if it has been active, excluding suspensions, for longer than its deadline."""
    limit = draft.spec.run_policy.active_deadline_seconds
    if limit is None or draft.finished or draft.status.start_time is None:
        return
    seconds_left = limit - draft.status.active_seconds
    if seconds_left <= 0:
        message = (
            f"the job ran {draft.status.active_seconds:.1f} s and reached its time limit "
            f"(spec.runPolicy.activeDeadlineSeconds is {limit:g})"
        )
        draft.fail(reasons.DEADLINE_EXCEEDED, message)
    else:
        draft.requeue_at(draft.now + seconds_left)


def clean_up(draft: PlanBuilder) -> None:
    """Stop the replicas of a finished job, and delete the job once its TTL has passed."""
    since = draft.now if draft.status.completion_time is None else draft.status.completion_time
    pod_policy = draft.spec.run_policy.clean_pod_policy if draft.observed.uses_pods else None
    timeout = POD_DRAIN_SECONDS if pod_policy == "Running" else DRAIN_SECONDS
    # A finished aggregator stays to tell its workers to exit. One that is still training is stopped at once.
    if not draft.dismissed or not draft.running_replicas("worker") or draft.now >= since + timeout:
        request_shutdown(draft, stop=True)
    send_desired(draft)
    if pod_policy == "None":
        draft.note("cleanPodPolicy is None, so running replicas are left alone")
    else:
        notified = draft.dismissed or draft.aggregator is not None
        drain(draft, since=since, dismissed=notified, reason="the job has ended", timeout=timeout)
        for pod in draft.observed.replicas:
            if draft.observed.uses_pods and pod.phase == "Exited" and pod.has_running_sidecars:
                draft.stop_sidecars(pod, "the job has ended and only sidecars are still running in the pod")
    if pod_policy == "All":
        remove_exited(draft, "cleanPodPolicy is All, which also deletes finished pods")
    _apply_ttl(draft, since)


def delete_lost_pods(draft: PlanBuilder) -> None:
    """Force-delete exited pods on lost nodes, where no kubelet would confirm the deletion."""
    for replica in draft.replicas.values():
        if replica.phase == "Exited" and replica.stopping and replica.node_lost:
            draft.stop(replica, "it has exited, and its node is lost")


def drain(
    draft: PlanBuilder, *, since: float, dismissed: bool, reason: str, timeout: float = DRAIN_SECONDS
) -> None:
    """Stop the workers, then the aggregator, and then the shards.

    If the workers were `dismissed`, they have `timeout` seconds from `since` to exit on their own.
    """
    _drain_shards(draft, reason, since + timeout)
    workers = draft.running_replicas("worker")
    aggregators = draft.running_replicas("aggregator")
    waiting = dismissed and draft.now < since + timeout
    leaving = [r for r in workers if waiting and not _unreachable(draft, r) and not _never_joined(draft, r)]
    for replica in workers:
        if replica not in leaving:
            draft.stop(replica, reason)
    if leaving:
        draft.requeue_at(since + timeout)
        draft.note(f"waiting for {len(leaving)} workers to exit on their own")
        return
    for replica in aggregators:
        # After its final status an aggregator stops responding, but still needs time to exit.
        notified = draft.aggregator is not None or draft.dismissed
        is_current = replica.id == draft.aggregator_id and notified
        if is_current and draft.finished and awaits_checkpoint(draft, since):
            draft.note("waiting for the aggregator to write its final output and exit")
        else:
            draft.stop(replica, reason)


def awaits_checkpoint(draft: PlanBuilder, since: float) -> bool:
    """Whether an aggregator that was asked to stop at `since` is within its grace period, or still saving."""
    until = since + draft.spec.run_policy.suspend_grace_seconds
    if draft.wait_until(until):
        return True
    last = draft.aggregator or draft.status.progress
    if last is None or not last.is_saving or last.epoch != draft.aggregator_id.attempt:
        return False
    limit = until + LONGEST_SAVE_SECONDS
    # A poll may fail while it writes.
    silent_since = failures.track_silence(draft, draft.aggregator_id, silent=draft.aggregator is None)
    if silent_since is not None:
        limit = min(limit, silent_since + failures.lost_timeout(draft))
    return draft.wait_until(min(limit, draft.now + _SAVE_CHECK_SECONDS))


def _drain_shards(draft: PlanBuilder, reason: str, until: float) -> None:
    """Stop the shards once the aggregator, which reads its last checkpoint from them, is gone."""
    aggregator = draft.replicas.get(draft.aggregator_id)
    is_lost = aggregator is not None and aggregator.node_lost and draft.aggregator is None
    aggregator_runs = draft.is_running(draft.aggregator_id) and not is_lost
    # Deleting a pod deletes its log, so a shard that the aggregator has told to exit may do so on its own.
    were_dismissed = draft.finished and draft.observed.uses_pods and draft.dismissed
    progress = draft.status.progress
    states = {} if progress is None else {(s.index, s.attempt): s.state for s in progress.shards}
    for replica in draft.running_replicas("shard"):
        state = states.get((replica.id.rank, replica.id.attempt))
        if state == "Lost":
            draft.stop(replica, reason, grace_seconds=0.0)
        elif aggregator_runs and replica.phase == "Running":
            draft.note("the shards keep running until the aggregator has exited")
        elif were_dismissed and state is not None and not replica.node_lost and draft.wait_until(until):
            draft.note("waiting for the shards to exit on their own")
        else:
            draft.stop(replica, reason)


def _unreachable(draft: PlanBuilder, replica: Replica) -> bool:
    """Whether a worker cannot be told to exit, because it is pending, or it or its node is lost."""
    return replica.phase == "Pending" or replica.node_lost or draft.state_of(replica.id) == "Lost"


def _never_joined(draft: PlanBuilder, replica: Replica) -> bool:
    """Whether the aggregator exited before this worker joined, so that nothing will tell it to exit."""
    progress = draft.status.progress
    joined = () if progress is None else ((m.rank, m.attempt) for m in progress.members)
    return not draft.running_replicas("aggregator") and (replica.id.rank, replica.id.attempt) not in joined


def remove_exited(draft: PlanBuilder, reason: str) -> None:
    """Delete the pods of replicas that have exited. `reason` goes into the plan's explanation."""
    for replica in draft.observed.replicas:
        if replica.phase == "Exited":
            draft.stop(replica, reason)


def _apply_ttl(draft: PlanBuilder, since: float) -> None:
    ttl = draft.spec.run_policy.ttl_seconds_after_finished
    if ttl is None:
        draft.note("the job has ended and is kept until it is deleted")
        return
    due = since + ttl
    # Pods that cleanPodPolicy leaves running are deleted with the job. Nothing else would stop them.
    abandoned = draft.observed.uses_pods and draft.spec.run_policy.clean_pod_policy == "None"
    if draft.wait_until(due):
        draft.note(f"the job will be deleted {ttl} s after it ended")
    elif not abandoned and any(replica.phase != "Exited" for replica in draft.observed.replicas):
        draft.note("the job will be deleted once its replicas have exited")
    else:
        draft.add_action(Delete(f"ttlSecondsAfterFinished ({ttl}) has passed since the job ended"))
