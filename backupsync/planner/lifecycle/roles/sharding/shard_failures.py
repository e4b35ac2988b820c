"""Handling of shards that exit, disappear, become unresponsive or never connect.

If the shard held the last copy of a part, the aggregator reports that, and `check_aggregator` replaces it.
A last copy that is only silent may return, so the aggregator waits until this module gives it up.
"""

from typing import Final

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.recovery import failures
from backupsync.planner.lifecycle.roles.server_memory import describe_server_exit, was_killed_for_memory
from backupsync.planner.lifecycle.roles.sharding.default_shards import give_up_shards, has_default_shards
from backupsync.planner.lifecycle.roles.sharding.shard_redundancy import is_aggregator_cut_off
from backupsync.planner.lifecycle.roles.sharding.shards import candidate_for, replace_shard
from backupsync.planner.lifecycle.state.backoff import FailureKind
from backupsync.planner.lifecycle.state.descriptions import describe_exit, name_of, on_node, summarize_cause
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import Replica
from backupsync.planner.lifecycle.types.status import ShardIntent
from backupsync.runtime.exit_codes import Exit, ExitKind

POD_EXIT_SECONDS: Final = 5.0
"""How long to wait for the kubelet to report a lost shard's exit, which shows whether it crashed."""


def check_shards(draft: PlanBuilder) -> None:
    """Record which replacement shards have taken over, and handle an exit, loss or hang of each shard."""
    for shard in draft.current_shards:
        if draft.shard_states.get(shard.id) == "Live":
            failures.record_progress(draft, shard.id, draft.status.aggregator.iteration)
        candidate = candidate_for(draft, shard)
        if candidate is not None and _took_over(draft, candidate, shard):
            replace_shard(draft, shard)
            message = f"{name_of(candidate.id)} has taken over from attempt {shard.attempt}"
            draft.emit_event("Normal", reasons.SHARD_MOVED, message)
    # Candidates come first, so that a failed one does not replace a failed shard.
    for shard in sorted(draft.status.shards, key=lambda s: not s.candidate):
        if not draft.finished:
            _check_shard(draft, shard)


def _took_over(draft: PlanBuilder, candidate: ShardIntent, shard: ShardIntent) -> bool:
    replica = draft.replicas.get(shard.id)
    fenced = replica is not None and replica.phase == "Exited" and replica.exit_code == Exit.FENCED
    old_state = draft.shard_states.get(shard.id)
    new_state = draft.shard_states.get(candidate.id, "Waiting")
    # Copies move one by one, so the old shard may still hold one that a lost candidate never received.
    has_all_copies = new_state != "Waiting" and old_state is None
    return fenced or has_all_copies or (new_state, old_state) == ("Live", "Lost")


def _check_shard(draft: PlanBuilder, shard: ShardIntent) -> None:
    replica = draft.replicas.get(shard.id)
    if replica is None:
        if shard.seen:
            _replace(draft, shard, *failures.DISAPPEARED)
    elif replica.phase == "Exited":
        _handle_exit(draft, shard, replica)
    elif shard.id in draft.silent_shards:
        _await_return(draft, shard, replica)
    elif not (replica.stopping or replica.node_lost):
        _handle_silence(draft, shard, replica)
    elif draft.may_hold_state(shard.id):
        draft.note(f"{name_of(shard.id)} keeps running until its replacement has taken over")
    elif replica.node_lost:
        _replace(draft, shard, *failures.on_lost_node(replica))
    elif shard.candidate and draft.is_running(shard.id) and draft.is_running(draft.aggregator_id):
        draft.note(
            f"the replacement {name_of(shard.id)} is being terminated; the job is waiting to see whether it "
            "had already taken over from the old shard"
        )
    else:
        _replace(draft, shard, "is being terminated externally", *failures.describe_disruption(replica))


def _handle_exit(draft: PlanBuilder, shard: ShardIntent, replica: Replica) -> None:
    detail = describe_server_exit(draft, replica)
    is_fatal = replica.exit is ExitKind.PERMANENT and not shard.candidate
    if has_default_shards(draft.job) and (is_fatal or was_killed_for_memory(replica)):
        give_up_shards(draft, summarize_cause(f"{name_of(shard.id)} has failed: {describe_exit(replica)}"))
        _replace(draft, shard, "has failed", describe_exit(replica), "loss")
    elif is_fatal:
        failures.fail_permanently(draft, replica)
    elif replica.exit is ExitKind.DISRUPTED and was_killed_for_memory(replica):
        _replace(draft, shard, "was terminated externally", detail, "eviction")
    elif replica.exit is ExitKind.DISRUPTED:
        _replace(draft, shard, "was terminated externally", *failures.describe_disruption(replica))
    elif replica.exit_code == Exit.FENCED:
        # One that had connected was replaced by a candidate that is now gone.
        refused = draft.desired_applied and not shard.joined
        _replace(draft, shard, "was rejected by the aggregator", detail, "crash" if refused else "loss")
    elif replica.exit in (ExitKind.ASKED, ExitKind.SUCCEEDED):
        _replace(draft, shard, "was terminated", detail, "loss")
    else:
        # After one crash it may return, because the other nodes usually have a shard already.
        history = draft.history(shard.index, "shard")
        repeats = history.crashes > 0 and history.crash_node == replica.node
        _replace(draft, shard, "crashed", detail, "crash", replica.node if repeats else "")


def _await_return(draft: PlanBuilder, shard: ShardIntent, replica: Replica) -> None:
    """Wait for a silent last copy, until its node is lost or it has timed out on a ready node."""
    assert draft.aggregator is not None
    assert draft.aggregator.shard_silence is not None
    since = failures.track_silence(draft, shard.id, silent=True) or draft.now
    timeout = failures.lost_timeout(draft)
    if replica.node_lost:
        _replace(draft, shard, *failures.on_lost_node(replica))
    elif draft.wait_until(since + timeout) or not replica.node_ready:
        draft.note(f"{name_of(shard.id)} is silent, and is kept because it may return with its weights")
    elif is_aggregator_cut_off(draft, draft.aggregator.shard_silence):
        where = on_node(failures.node_of(draft, draft.aggregator_id))
        detail = f"the aggregator{where} was cut off for over {timeout:g} s"
        _replace(draft, shard, "was lost", detail, "loss")
    else:
        _replace_lost(draft, shard, replica, f"it stayed silent during a wait of {timeout:g} s")


def _handle_silence(draft: PlanBuilder, shard: ShardIntent, replica: Replica) -> None:
    agg = draft.aggregator
    state = draft.shard_states.get(shard.id)
    unconnected = state == "Lost" or (state is None and replica.phase == "Running")
    since = failures.track_silence(draft, shard.id, silent=agg is not None and unconnected)
    if agg is None or since is None:
        return
    timeout = _timeout(draft, shard, lost=state == "Lost")
    if draft.wait_until(since + timeout):
        draft.note(f"{name_of(shard.id)} is running but is not connected to the aggregator")
    elif state == "Lost":
        details = (s.detail for s in agg.shards if (s.index, s.attempt) == (shard.index, shard.attempt))
        _replace_lost(draft, shard, replica, next(details, "") or agg.message)
    else:
        detail = (
            f"it has not connected to the aggregator within {timeout:g} s; check its log and the network, or "
            "raise spec.stragglers.surge.pendingSeconds if shards need longer to start"
        )
        _replace(draft, shard, "timed out", detail, "crash" if replica.node_ready else "loss", replica.node)


def _replace_lost(draft: PlanBuilder, shard: ShardIntent, replica: Replica, detail: str) -> None:
    # The cause may be a node that still looks ready, or a pause of the aggregator. So only a loss that
    # stops training, and repeats before the job has got further, counts as a crash.
    repeats = draft.history(shard.index, "shard").losses > 0
    is_crash = repeats and replica.node_ready and not draft.fails_over
    what = "was lost"  # a crash names its node anyway
    if not is_crash and replica.node_ready:  # either side may have been cut off
        aggregator_node = failures.node_of(draft, draft.aggregator_id)
        what += f", as the aggregator{on_node(aggregator_node)} could not reach it{on_node(replica.node)}"
    elif not is_crash:
        what += on_node(replica.node)
    _replace(draft, shard, what, detail, "crash" if is_crash else "loss", replica.node)


def _timeout(draft: PlanBuilder, shard: ShardIntent, *, lost: bool) -> float:
    if lost:
        return POD_EXIT_SECONDS if draft.observed.uses_pods else failures.EXIT_GRACE_SECONDS
    timeout = failures.lost_timeout(draft)
    return timeout if shard.joined else max(timeout, draft.spec.stragglers.surge.pending_seconds)


def _replace(
    draft: PlanBuilder, shard: ShardIntent, what: str, detail: str, kind: FailureKind, suspect: str = ""
) -> None:
    if shard.candidate:
        where = on_node(failures.node_of(draft, shard.id)) if kind == "crash" else ""
        cancel_move(draft, shard, f"it {what}{where}: {detail}")
        return
    if kind == "crash" and has_default_shards(draft.job) and _crash_stops_job(draft, shard):
        give_up_shards(draft, summarize_cause(f"{name_of(shard.id)} {what}: {detail}"))
        kind = "loss"
    if failures.record(draft, shard.id, what, detail, kind):
        successor = replace_shard(draft, shard, suspect=suspect)
        pause_seconds = max(0.0, draft.history(shard.index, "shard").retry_at - draft.now)
        when = "replaces it" if successor.seen else f"starts in {pause_seconds:g} s"
        failure = failures.describe(draft, shard.id, what, kind)
        message = f"{failure}; attempt {successor.attempt} {when}; cause: {detail}"
        draft.emit_event("Warning" if kind == "crash" else "Normal", reasons.SHARD_REPLACED, message)


def _crash_stops_job(draft: PlanBuilder, shard: ShardIntent) -> bool:
    """Whether training cannot continue on a mirror, or one more crash would exceed `backoffLimit`."""
    is_last = draft.history(shard.index, "shard").crashes >= draft.spec.run_policy.backoff_limit
    return is_last or (draft.aggregator is not None and not draft.fails_over)


def cancel_move(draft: PlanBuilder, candidate: ShardIntent, why: str) -> None:
    """Cancel a shard's replacement, keep the old shard, and start the backoff before the next try."""
    draft.remove_shard(candidate)
    kept = next(shard for shard in draft.current_shards if shard.index == candidate.index)
    draft.set_shard(structs.replace(kept, moved_at=draft.now))
    message = (
        f"the replacement (attempt {candidate.attempt}) for {name_of(kept.id)} is cancelled because {why}"
    )
    draft.emit_event("Warning", reasons.SHARD_MOVE_CANCELLED, message)
