"""Handling of workers that exit, disappear, become unresponsive or take too long to start."""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles import gpus
from backupsync.planner.lifecycle.roles.membership import promote, replace_worker
from backupsync.planner.lifecycle.roles.pending_pods import below_quorum
from backupsync.planner.lifecycle.roles.recovery import failures, start_failures
from backupsync.planner.lifecycle.roles.recovery.crash_accounting import record_program_error
from backupsync.planner.lifecycle.roles.recovery.crash_nodes import record_crash
from backupsync.planner.lifecycle.state.backoff import FailureKind
from backupsync.planner.lifecycle.state.descriptions import describe_exit, location_first, name_of, on_node
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.planner.lifecycle.types.status import MemberIntent
from backupsync.runtime.exit_codes import Exit, ExitKind

_RESTART_FACTOR: Final = 2.0
"""A worker that restarts in place gets at least this many times its previous start to rejoin."""
_JOIN_FACTOR: Final = 4.0
"""A new worker gets this many times the slowest start to join, as a new node may have to fetch data."""
_MAX_JOIN_DOUBLINGS: Final = 16
"""This only prevents an overflow: a time limit of one minute has by then grown to 45 days."""
_QUORUM_DEADLINE_SHARE: Final = 0.5
"""The share of `belowQuorum.deadlineSeconds` for a worker to join. The rest is for its replacement."""
_SUPERSEDED: Final = failures.Failure(
    "is no longer accepted by the aggregator", "its replacement took over and has since disappeared", "loss"
)
"""The failure of a worker whose replacement took over just before the backend cancelled it."""


def record_start_times(draft: PlanBuilder) -> None:
    """Record how long each worker takes to join. Loading data or compiling a model can take minutes."""
    members = []
    for member in draft.status.members:
        since = member.running_since
        if member.joined and since is not None:
            draft.update_history(member.rank, start_seconds=draft.now - since)
            since = None
        elif since is None and not member.joined and draft.is_running(member.id):
            since = draft.now
        members.append(structs.replace(member, running_since=since))
    draft.update(members=tuple(members))


def is_restarting(draft: PlanBuilder, member: MemberIntent) -> bool:
    """Whether a worker was asked to restart in place, or has restarted and not yet rejoined."""
    return _restart_requested(draft, member) or member.starts > member.joined_start


def _is_late_to_join(draft: PlanBuilder, member: MemberIntent) -> bool:
    agg = draft.aggregator
    if agg is None or member.joined or member.running_since is None:
        return False
    return any(other.state == "Live" and other.rank != member.rank for other in agg.members)


def join_timeout(draft: PlanBuilder, member: MemberIntent) -> float:
    """Return how long a new worker has to join. That doubles with each try, as it may just be slow."""
    spec = draft.spec
    timeout = spec.stragglers.surge.pending_seconds
    if below_quorum(draft):  # replace it before the job fails for lack of a quorum
        timeout = min(timeout, _QUORUM_DEADLINE_SHARE * spec.aggregation.below_quorum.deadline_seconds)
    slowest = max(history.start_seconds for history in draft.status.ranks)
    doublings = min(draft.history(member.rank).losses, _MAX_JOIN_DOUBLINGS)
    return max(timeout, _JOIN_FACTOR * slowest) * 2.0**doublings


def response_timeout(draft: PlanBuilder, member: MemberIntent) -> float:
    """Return the seconds that a running worker may be unresponsive before it is replaced."""
    aggregation = draft.spec.aggregation
    timeout = failures.lost_timeout(draft)
    if draft.state_of(member) != "Lost":
        # It joins a new aggregator only after its micro-batch, but must do so before the quorum deadline.
        before_deadline = _QUORUM_DEADLINE_SHARE * aggregation.below_quorum.deadline_seconds
        timeout = max(timeout, min(aggregation.wire.stall_seconds, before_deadline))
    if is_restarting(draft, member):
        start_seconds = draft.history(member.rank).start_seconds
        timeout = max(timeout, draft.spec.stragglers.surge.pending_seconds, _RESTART_FACTOR * start_seconds)
    return timeout


def check_workers(draft: PlanBuilder) -> None:
    """Handle an exit, loss or hang of each worker. This may fail the job."""
    checked: set[ReplicaId] = set()
    while not draft.finished:
        members = draft.status.members
        for member in members:
            if member.id not in checked:
                checked.add(member.id)
                _check_worker(draft, member)
            if draft.status.members is not members:
                # The members changed. Start over, so that a promoted surge replica is handled as a worker.
                break
        else:
            return


def _check_worker(draft: PlanBuilder, member: MemberIntent) -> None:
    replica = draft.replicas.get(member.id)
    if replica is None:
        if member.seen:
            _replace(draft, member, *failures.DISAPPEARED)
    elif replica.phase != "Exited":
        _check_live_worker(draft, member, replica)
    elif gpus.has_unusable_gpu(replica):
        _handle_unusable_gpu(draft, member, replica)
    elif member.candidate:
        _handle_surge_exit(draft, member, replica)
    elif replica.starts < member.starts and not draft.observed.uses_pods:
        draft.note(f"{name_of(replica.id)} will restart in place")
    elif _wait_for_end_of_loop(draft, member, replica):
        name = name_of(replica.id)
        draft.note(f"{name} has exited; the job is asking the aggregator whether training is over")
    else:
        _handle_exit(draft, member, replica)


def _check_live_worker(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    if replica.node_lost:
        _replace(draft, member, *failures.on_lost_node(replica))
    elif replica.stopping:
        # Replace it now: the new attempt has another name and need not wait for the grace period.
        _replace(draft, member, "is being terminated externally", *failures.describe_disruption(replica))
    elif not member.candidate and draft.state_of(member) == "Fenced":
        _replace(draft, member, *_SUPERSEDED)
    elif not member.candidate and replica.starts > member.starts:
        _handle_restarted(draft, member, replica)
    else:
        _handle_unresponsive(draft, member, replica)


def _wait_for_end_of_loop(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> bool:
    """Whether to put off a replacement, which would hide a script's failure after its training loop."""
    if draft.spec.program.target is None or replica.exit in (ExitKind.SUCCEEDED, ExitKind.ASKED):
        return False
    if draft.aggregator is not None and (member.rank, member.attempt) in (draft.aggregator.after_loop or ()):
        return True  # the final evaluation still runs
    since = failures.exited_since(draft, replica.id, refresh=True)
    # An aggregator that responds but has not caught up may be writing the final checkpoint.
    if draft.aggregator is None:
        timeout = failures.EXIT_GRACE_SECONDS
    else:
        timeout = draft.spec.aggregation.wire.stall_seconds
    return not draft.desired_applied and draft.wait_until(since + timeout)


def _handle_exit(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    failed_to_start = start_failures.is_start_failure(
        draft, member, replica, is_restarting=is_restarting(draft, member)
    )
    match replica.exit:
        case _ if start_failures.was_turned_away(replica, failed_to_start=failed_to_start):
            start_failures.retry_or_stop(draft, member, replica)
        case _ if failed_to_start and replica.exit is not ExitKind.SUCCEEDED:
            start_failures.retry_start(draft, member, replica)
        case ExitKind.PERMANENT:
            failures.fail_permanently(draft, replica)
        case ExitKind.DISRUPTED:
            _replace(draft, member, "was terminated externally", *failures.describe_disruption(replica))
        case ExitKind.SUCCEEDED:
            _handle_clean_exit(draft, member, replica, failed_to_start=failed_to_start)
        case ExitKind.ASKED if replica.exit_code == Exit.FENCED:
            _handle_fenced(draft, member, replica)
        case ExitKind.ASKED:
            _restart_in_place(draft, member, replica)
        case _ if record_program_error(draft, member, replica):
            message = (
                f"{name_of(replica.id)}{on_node(replica.node)} failed with the same error as an earlier "
                "worker, and no gradient was ever computed; retrying will not help, so fix the program: "
                f"{describe_exit(replica)}"
            )
            draft.fail(reasons.PROGRAM_BROKEN, message)
        case _:
            # A failure during a requested restart is not the program's fault.
            requested = is_restarting(draft, member)
            unserved = draft.aggregator is None or bool(draft.missing_shards)
            unreachable = replica.exit_code == Exit.UNAVAILABLE and unserved
            what = "hung" if replica.exit_code == Exit.HUNG else "crashed"
            detail = describe_exit(replica)
            if draft.observed.uses_pods:
                detail = location_first(detail)
            _replace(draft, member, what, detail, "loss" if requested or unreachable else "crash")


def _handle_unusable_gpu(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    gpus.record_unusable_gpu(draft, replica)
    if not member.candidate:
        draft.update_history(member.rank, gpu_failures=draft.history(member.rank).gpu_failures + 1)
        gpus.fail_if_too_few_gpus(draft)
    if not draft.finished:
        _replace(draft, member, f"has no usable GPU on node {replica.node}", describe_exit(replica), "loss")


def _handle_clean_exit(
    draft: PlanBuilder, member: MemberIntent, replica: Replica, *, failed_to_start: bool
) -> None:
    """Handle an exit with code 0 in an active job. It waits briefly, as training may just have ended."""
    if member.dismissed:
        _replace(draft, member, "was told to exit", "its aggregator was terminated externally", "loss")
        return
    if draft.wait_until(failures.exited_since(draft, member.id) + failures.EXIT_GRACE_SECONDS):
        draft.note(f"{name_of(member.id)} exited with code 0; waiting to see whether the job has ended")
    elif failed_to_start:
        start_failures.retry_start(draft, member, replica)
    else:
        advice = 'to end the job from the program, call session.finish("reason")'
        message = f"it exited with code 0 before the job ended; {advice}"
        _replace(draft, member, "stopped early", message, "crash")


def _handle_fenced(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    if any(m.candidate and m.rank == member.rank for m in draft.status.members):
        promote(draft, member)
    elif draft.state_of(member) == "Fenced":
        _replace(draft, member, *_SUPERSEDED)
    else:  # rejected although it is desired, which is a crash only if the aggregator had the desired state
        kind: FailureKind = "crash" if draft.desired_applied else "loss"
        _replace(draft, member, "was rejected by the aggregator", describe_exit(replica), kind)


def _handle_restarted(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    started = structs.replace(member, starts=replica.starts)
    draft.replace_member(member, started)
    draft.update_history(member.rank, lost_since=None)  # the unresponsive process is gone
    as_crash = f"was restarted in place after a crash (restart number {replica.starts})"
    _count_restart(draft, member, replica, as_crash)
    if not draft.finished:
        _handle_unresponsive(draft, started, replica)


def _restart_requested(draft: PlanBuilder, member: MemberIntent) -> bool:
    return any((r.rank, r.attempt) == (member.rank, member.attempt) for r in draft.status.restarts)


def _count_restart(draft: PlanBuilder, member: MemberIntent, replica: Replica, as_crash: str) -> None:
    """Count a restart in place. If it was not requested, it is also a crash, which `as_crash` describes."""
    draft.update_history(member.rank, restarts_total=draft.history(member.rank).restarts_total + 1)
    if _restart_requested(draft, member):
        draft.emit_event("Normal", reasons.WORKER_RESTARTED, f"{name_of(replica.id)} restarts as requested")
    elif failures.record(draft, member.id, as_crash, describe_exit(replica), "crash"):
        message = failures.describe(draft, member.id, as_crash, "crash")
        draft.emit_event("Warning", reasons.WORKER_CRASHED, message)


def _restart_in_place(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    if draft.observed.uses_pods:  # a finished pod cannot restart, so start a new attempt
        what = "exited in order to restart"
        if _restart_requested(draft, member):
            detail = "it was asked to restart, and signalled that with exit code 75"
            _replace(draft, member, what, detail, "loss")
        else:
            _replace(draft, member, what, "it used exit code 75 without a restart request", "crash")
        return
    draft.replace_member(member, structs.replace(member, starts=replica.starts + 1))
    _count_restart(draft, member, replica, "exited with code 75 without a restart request")


def _handle_unresponsive(draft: PlanBuilder, member: MemberIntent, replica: Replica) -> None:
    if member.candidate:
        return
    not_joined = _is_late_to_join(draft, member)
    lost = not_joined or draft.is_unresponsive(member)
    # Without the shards, no worker can join.
    since = failures.track_silence(draft, replica.id, silent=lost and not draft.missing_shards)
    if since is None:
        return
    timeout = join_timeout(draft, member) if not_joined else response_timeout(draft, member)
    if draft.wait_until(since + timeout):
        state = "has not connected to the aggregator yet" if not_joined else "is running but not responding"
        draft.note(f"{name_of(replica.id)} {state}; it is replaced unless it connects in time")
    elif not_joined:
        message = (
            f"it has not joined the job within {timeout:g} s while other workers are training; if workers "
            "need longer to start, raise spec.stragglers.surge.pendingSeconds"
        )
        _replace(draft, member, "timed out", message, "loss")
        draft.update_history(member.rank, late_attempt=member.attempt)
    elif is_restarting(draft, member):
        message = f"it has not rejoined the job within {timeout:g} s of an in-place restart"
        _replace(draft, member, "timed out", message, "loss")
    else:
        _replace(draft, member, *failures.hung(replica, timeout))
        if replica.node_ready:
            draft.update_history(member.rank, hung_attempt=member.attempt)


def _handle_surge_exit(draft: PlanBuilder, candidate: MemberIntent, replica: Replica) -> None:
    detail = describe_exit(replica)
    if start_failures.was_turned_away(replica, failed_to_start=True):
        draft.update(refused_at=draft.now)
    elif replica.exit is ExitKind.PERMANENT or replica.exit_code == Exit.BROKEN:
        detail = f"{start_failures.describe_likely_cause(draft, replica.facts)}: {detail}"
    has_crashed = replica.exit in (ExitKind.RETRYABLE, ExitKind.OUT_OF_MEMORY) and not replica.stopping
    if has_crashed and replica.exit_code != Exit.UNAVAILABLE:
        record_crash(draft, candidate, replica)
    _drop_surge_replica(draft, candidate, detail)


def _drop_surge_replica(draft: PlanBuilder, candidate: MemberIntent, detail: str) -> None:
    draft.replace_member(candidate)
    who = name_of(candidate.id) + on_node(failures.node_of(draft, candidate.id))
    message = (
        f"the replacement {who} ended before its first gradient, so the old worker is kept; cause: {detail}"
    )
    draft.emit_event("Warning", reasons.CANDIDATE_FAILED, message)


def _replace(draft: PlanBuilder, member: MemberIntent, what: str, detail: str, kind: FailureKind) -> None:
    if kind == "crash":
        record_crash(draft, member, draft.replicas[member.id])
    if member.candidate:
        _drop_surge_replica(draft, member, detail)
    elif failures.record(draft, member.id, what, detail, kind):
        failure = failures.describe(draft, member.id, what, kind)
        successor = replace_worker(draft, member)
        pause_seconds = max(0.0, draft.history(member.rank).retry_at - draft.now)
        message = f"{failure}; attempt {successor.attempt} starts in {pause_seconds:g} s; cause: {detail}"
        draft.emit_event("Warning" if kind == "crash" else "Normal", reasons.WORKER_REPLACED, message)
