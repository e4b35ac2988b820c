"""Starting the chief, ending the job with its script, and replacing it when it is lost.

Only the chief holds training state. Its replacement resumes from the script's own checkpoint, and starts only
after its predecessor has exited, so that two chiefs never write at once.
"""

from typing import Final

from backupsync import reasons
from backupsync.lifecycle import structs
from backupsync.lifecycle.roles.aggregator import allocate_epoch, mark_dismissed, start_replica
from backupsync.lifecycle.roles.aggregator_desired_state import send_desired
from backupsync.lifecycle.roles.gpus import fail_without_gpu, has_unusable_gpu, record_unusable_gpu
from backupsync.lifecycle.roles.membership import aggregator_comes_first, replace_worker, wait_for_backoff
from backupsync.lifecycle.roles.recovery import failures
from backupsync.lifecycle.roles.recovery.start_failures import describe_likely_cause
from backupsync.lifecycle.state.backoff import FailureKind
from backupsync.lifecycle.state.descriptions import describe_exit, name_of, on_node
from backupsync.lifecycle.state.plan_builder import PlanBuilder
from backupsync.lifecycle.types import ChiefIntent, Replica, ReplicaId, RestartIntent
from backupsync.lifecycle.types.actions import DRAIN_SECONDS
from backupsync.lifecycle.types.replica_messages import Fact
from backupsync.runtime.exit_codes import Exit, ExitKind, killed_by

_LEAVING_CODES: Final[dict[int | None, str]] = {
    Exit.RESTART: "was terminated",
    Exit.FENCED: "was rejected by the aggregator",
    Exit.UNAVAILABLE: "could not reach the aggregator",
}
"""The exit codes with which the chief, the process that runs the script's optimizer, leaves although the
script has neither finished nor failed. Each maps to the words for what happened."""


def _chief(draft: PlanBuilder) -> ChiefIntent:
    assert draft.status.chief is not None
    return draft.status.chief


def allocate_chief(draft: PlanBuilder) -> None:
    """Record a new chief, the process that runs the script's optimizer, in the job's status.

    It gets the next attempt number, which tells it from its predecessors. A later step starts it.
    """
    old = draft.status.chief
    history = draft.history(0, "chief")
    attempt = draft.next_attempt(0, "chief")
    chief = ChiefIntent(
        attempt=attempt,
        workers=draft.spec.aggregation.workers,
        history=structs.replace(history, attempts=attempt, lost_since=None, left_since=None),
        iteration=0 if old is None else old.iteration,
    )
    draft.update(chief=chief)


def end_with_chief(draft: PlanBuilder) -> bool:
    """Let the job succeed or fail if the user's script has ended in the chief, which runs its optimizer.

    Return True if the chief has exited, but the outcome must wait for the aggregator's final status.
    """
    replica = draft.chief_replica
    if replica is None or replica.phase != "Exited" or not draft.status.active:
        return False
    if _script_failed(replica):
        _fail(draft, replica)
    elif _wait_for_final_status(draft, replica):
        draft.note(f"{name_of(replica.id)} has exited; the job is waiting for the aggregator's last status")
        send_desired(draft)
        return True
    # A script may exit with 0 in its own SIGTERM handler, so then the aggregator must confirm the end.
    elif replica.exit_code == Exit.SUCCESS and (not _interrupted(replica) or draft.script_finished):
        _succeed(draft)
    return False


def _interrupted(replica: Replica) -> bool:
    return replica.stopping or replica.exit is ExitKind.DISRUPTED


def _script_failed(replica: Replica) -> bool:
    """Whether the user's script has failed in the chief, the process that runs its optimizer.

    Only an error of the script's own counts, which a restart would repeat.
    """
    if _interrupted(replica) or replica.exit is ExitKind.OUT_OF_MEMORY or has_unusable_gpu(replica):
        return False
    if replica.exit is ExitKind.PERMANENT:
        return True
    code = replica.exit_code
    if code in (None, Exit.SUCCESS, Exit.HUNG, *_LEAVING_CODES):
        return False
    return not killed_by(code) and not replica.container  # neither a signal nor an init container


def _fail(draft: PlanBuilder, replica: Replica) -> None:
    who = name_of(replica.id) + on_node(replica.node)
    detail = describe_exit(replica)
    is_new = replica.id.attempt > 1 and draft.status.begun and not _has_connected(draft, replica)
    hint = f" ({describe_likely_cause(draft, replica.facts)})" if is_new else ""
    if replica.exit is not ExitKind.PERMANENT:
        message = f"the script failed on {who} with exit code {replica.exit_code}{hint}: {detail}"
        draft.fail(reasons.SCRIPT_FAILED, message)
    elif Fact.CHIEF_STARTS_OVER in replica.facts:
        message = f"the job had reached iteration {draft.iteration}, but {who} did not resume: {detail}"
        draft.fail(reasons.NO_CHECKPOINT, message)
    else:
        failures.fail_permanently(draft, replica, hint=hint)


def _has_connected(draft: PlanBuilder, replica: Replica) -> bool:
    progress = draft.status.progress
    return (
        progress is not None and progress.chief is not None and progress.chief.attempt == replica.id.attempt
    )


def _succeed(draft: PlanBuilder) -> None:
    progress = draft.status.progress
    if progress is not None and draft.script_finished and progress.message:
        draft.succeed(progress.reason or reasons.COMPLETED, progress.message)
    else:
        draft.succeed(reasons.COMPLETED, f"the script finished after {draft.iteration} iterations")


def _wait_for_final_status(draft: PlanBuilder, replica: Replica) -> bool:
    """Return whether the job's outcome must still wait for the aggregator's last status.

    `replica` is the exited chief, which ran the script's optimizer. That status shows how far it has trained.
    """
    agg = draft.last_aggregator_status
    if not draft.is_running(draft.aggregator_id) or (agg and agg.phase in ("Suspended", "Succeeded")):
        return False
    since = failures.exited_since(draft, replica.id, refresh=True)
    if replica.exit_code == Exit.SUCCESS and (agg is None or agg.chief is not None):
        return draft.wait_until(since + DRAIN_SECONDS)
    return not draft.desired_applied and draft.wait_until(since + failures.EXIT_GRACE_SECONDS)


def check_chief(draft: PlanBuilder) -> None:
    """Replace the chief, which runs the script's optimizer, if it has crashed, disappeared or hung.

    This may fail the job instead. A job that has no chief yet gets its first one recorded in the status.
    """
    if draft.status.chief is None:
        allocate_chief(draft)
        return
    _record_progress(draft)
    replica = draft.chief_replica
    if _chief(draft).workers != draft.spec.aggregation.workers and not draft.script_finished:
        _restart_scripts(draft)
    elif replica is None:
        if _chief(draft).seen:
            _replace(draft, *failures.DISAPPEARED)
    elif replica.phase == "Exited":
        _handle_exit(draft, replica)
    elif replica.node_lost and not draft.chief_is_live:
        _replace(draft, *failures.on_lost_node(replica))
    elif replica.stopping:
        draft.note(f"{name_of(replica.id)} is being terminated; it is replaced once it has saved and exited")
    else:
        _handle_unresponsive(draft, replica)


def _record_progress(draft: PlanBuilder) -> None:
    """Reset the chief's failure counts once the job has trained far enough beyond its last failure.

    The chief is the process that runs the script's optimizer. When it is replaced, the status lists the
    workers that are expected to restart their scripts. This also removes from that list those that have
    delivered a gradient to the new chief without a restart.
    """
    chief = _chief(draft)
    agg = draft.aggregator
    if agg is None or not draft.chief_is_live:
        return
    draft.update_history(0, "chief", gpu_failures=0)
    failures.record_progress(draft, chief.id, chief.iteration)
    trained = {RestartIntent(rank=m.rank, attempt=m.attempt, start=m.start) for m in agg.members if m.commits}
    followers = tuple(worker for worker in chief.followers if worker not in trained)
    draft.update(chief=structs.replace(_chief(draft), followers=followers))


def _handle_exit(draft: PlanBuilder, replica: Replica) -> None:
    if _interrupted(replica):
        _replace(draft, "was terminated externally", *failures.describe_disruption(replica))
    elif has_unusable_gpu(replica):
        _handle_unusable_gpu(draft, replica)
    elif replica.exit_code in _LEAVING_CODES:
        # The script may use these codes itself, so an exit that repeats without progress counts as a crash.
        repeated = _chief(draft).history.losses > 0
        _replace(
            draft, _LEAVING_CODES[replica.exit_code], describe_exit(replica), "crash" if repeated else "loss"
        )
    else:
        _replace(draft, "crashed", describe_exit(replica), "crash")


def _handle_unusable_gpu(draft: PlanBuilder, replica: Replica) -> None:
    record_unusable_gpu(draft, replica)
    draft.update_history(0, "chief", gpu_failures=_chief(draft).history.gpu_failures + 1)
    if _chief(draft).history.gpu_failures > draft.spec.run_policy.backoff_limit:
        fail_without_gpu(draft, "the chief")
    else:
        _replace(draft, f"had no usable GPU on node {replica.node}", describe_exit(replica), "loss")


def _handle_unresponsive(draft: PlanBuilder, replica: Replica) -> None:
    """Replace the chief, which runs the script's optimizer, if it stays frozen or disconnected too long.

    A chief that is connected but busy, for example evaluating, has no time limit.
    """
    reported = draft.chief_status
    lost = reported is not None and reported.state == "Lost" and not draft.script_finished
    since = failures.track_silence(draft, replica.id, silent=lost or replica.frozen)
    if since is None:
        return
    timeout = failures.lost_timeout(draft)
    if draft.wait_until(since + timeout):
        draft.note(f"{name_of(replica.id)} is running but not responding; it is replaced unless it recovers")
    else:
        _replace(draft, *failures.hung(replica, timeout))


def _restart_scripts(draft: PlanBuilder) -> None:
    """Restart every copy of the user's script, as `aggregation.workers` (N) has changed.

    Those are the workers and the chief, which runs the optimizer. The operator and `backupsync run` allow
    that edit only while the job is suspended, but they may miss a short suspension.
    """
    old = _chief(draft)
    workers = draft.spec.aggregation.workers
    _restart(draft)
    for member in [m for m in draft.status.members if m.candidate]:
        draft.replace_member(member)
    for member in draft.status.members:
        replace_worker(draft, member)
    if old.seen:
        message = (
            f"{name_of(old.id)} and the workers are restarted, because spec.aggregation.workers changed from "
            f"{old.workers} to {workers}, which changes the length of the script's epochs"
        )
        draft.emit_event("Normal", reasons.CHIEF_REPLACED, message)


def _replace(draft: PlanBuilder, what: str, detail: str, kind: FailureKind) -> None:
    """Count a failure of the chief, which runs the script's optimizer, and record a successor in the status.

    `what` happened and the `detail` of its cause go into the messages, and `kind` tells a crash from a
    disruption such as an eviction. If the crashes exceed `backoffLimit`, fail the job instead.
    """
    old = _chief(draft)
    draft.update(chief=structs.replace(old, iteration=max(old.iteration, draft.iteration)))
    if not failures.record(draft, old.id, what, detail, kind):
        return
    _restart(draft)
    how = "resumes from the script's latest checkpoint" if draft.status.begun else "starts the script again"
    message = (
        f"{failures.describe(draft, old.id, what, kind)} at iteration {draft.iteration}; attempt "
        f"{_chief(draft).attempt} {how}; cause: {detail}"
    )
    draft.emit_event("Warning", reasons.CHIEF_REPLACED, message)


def _restart(draft: PlanBuilder) -> None:
    """Record in the job's status that the chief, which runs the script's optimizer, is to be replaced.

    The aggregator is replaced too, if a chief has used it. The running workers are then expected to restart
    their scripts for the new chief, and keep their pods.
    """
    allocate_chief(draft)
    followers = (RestartIntent(rank=m.rank, attempt=m.attempt, start=m.starts) for m in draft.status.members)
    draft.update(chief=structs.replace(_chief(draft), followers=tuple(followers)))
    unused = draft.aggregator is not None and draft.aggregator.chief is None
    if draft.dismissed or (draft.is_running(draft.aggregator_id) and not unused):
        mark_dismissed(draft)
        allocate_epoch(draft)


def stop_old_chiefs(draft: PlanBuilder) -> None:
    """Stop any replaced chief (the process that runs the script's optimizer), giving it time to save."""
    for replica in draft.running_replicas("chief"):
        if replica.id != _chief(draft).id:
            grace = draft.spec.run_policy.suspend_grace_seconds
            draft.stop(replica, f"{name_of(_chief(draft).id)} replaces it", grace)


def start_chief(draft: PlanBuilder) -> None:
    """Start the chief, the process that runs the script's optimizer, if it does not exist yet.

    This waits until its restart backoff has passed, and the chiefs and aggregators that were replaced have
    exited.
    """
    chief = draft.status.chief
    if chief is None or chief.id in draft.replicas or aggregator_comes_first(draft):
        return
    if predecessors := _predecessors(draft):
        draft.note(f"{name_of(chief.id)} is waiting for {name_of(predecessors[0])} to exit")
    elif not wait_for_backoff(draft, chief.id):
        reason = "the job has no chief yet" if chief.attempt == 1 else "it replaces the previous chief"
        start_replica(draft, chief.id, reason)


def _predecessors(draft: PlanBuilder) -> list[ReplicaId]:
    """Return the replaced chiefs and aggregators that must exit before a new chief starts.

    The chief is the process that runs the script's optimizer and saves its checkpoints. An old one may still
    write them, and an old aggregator may still accept connections, unless its node is unreachable.
    """
    aggregators = (r for r in draft.running_replicas("aggregator") if r.node_ready)
    return [r.id for r in (*draft.running_replicas("chief"), *aggregators) if r.id != draft.aggregator_id]
