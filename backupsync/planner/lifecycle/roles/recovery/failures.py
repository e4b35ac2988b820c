"""Failure handling that all roles share: counting failures, resetting the count, and timers.

Crashes count against `backoffLimit`. Disruptions, such as a deleted pod, only delay the next start. Each
role's own module decides which of the two an exit or a silence is.
"""

from typing import Final, NamedTuple

from backupsync import reasons
from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.roles.aggregator_desired_state import bump_generation
from backupsync.planner.lifecycle.state import descriptions
from backupsync.planner.lifecycle.state.backoff import FailureKind, count_failure, count_progress, with_rank
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.observed import NODE_RESTARTED, Replica, ReplicaId
from backupsync.runtime.exit_codes import Exit

LOST_TIMEOUTS: Final = 3.0
"""How long a running replica has to reconnect, as a multiple of `wire.timeoutSeconds`."""
LOST_POD_SECONDS: Final = 60.0
"""The least such time for a pod. By then the cluster knows whether its node is unreachable."""
EXIT_GRACE_SECONDS = 2.0
"""How long to wait after an exit for the aggregator's next status, which may show the job's end."""
_OVER_LIMIT: Final = {
    "aggregator": (reasons.AGGREGATOR_BACKOFF_LIMIT_EXCEEDED, "the aggregator"),
    "shard": (reasons.SHARD_BACKOFF_LIMIT_EXCEEDED, "shard {}"),
    "worker": (reasons.BACKOFF_LIMIT_EXCEEDED, "worker {}"),
}


class Failure(NamedTuple):
    """A replica's failure: what happened, the cause, and whether it is a crash or a disruption."""

    what: str
    detail: str
    kind: FailureKind


DISAPPEARED: Final = Failure("disappeared", "it was deleted, or its node was lost", "loss")


def on_lost_node(replica: Replica) -> Failure:
    """Return the failure of a replica whose node is unreachable or removed. It is not a crash."""
    return Failure("is on a lost node", descriptions.describe_lost_node(replica), "loss")


def hung(replica: Replica, timeout: float) -> Failure:
    """Return the failure of a silent replica, which is a crash unless its node is unreachable too."""
    detail = f"it was frozen or disconnected for more than {timeout:g} s"
    return Failure("hung", detail, "crash" if replica.node_ready else "loss")


def describe_disruption(replica: Replica) -> tuple[str, FailureKind]:
    """Return the cause of a replica's external termination, and whether it is an eviction or a loss."""
    if replica.disruption == NODE_RESTARTED:
        return replica.message, "loss"
    detail = "" if replica.phase == "Pending" else replica.message  # that says why it had not started yet
    message = "; ".join(
        filter(None, (replica.disruption or "deleted", detail.strip()[-descriptions.MESSAGE_LIMIT :]))
    )
    return message, "eviction" if replica.disruption else "loss"


def node_of(draft: PlanBuilder, id_: ReplicaId) -> str:
    """Return the name of a replica's node; empty for a local process, and for a pod that is gone."""
    replica = draft.replicas.get(id_)
    return "" if replica is None else replica.node


def describe(draft: PlanBuilder, id_: ReplicaId, what: str, kind: FailureKind) -> str:
    """Return a failure in words: the replica's name, its node if it has crashed, and `what` happened."""
    where = descriptions.on_node(node_of(draft, id_)) if kind == "crash" else ""
    return f"{descriptions.name_of(id_)}{where} {what}"


def count(draft: PlanBuilder, id_: ReplicaId, kind: FailureKind) -> None:
    """Count a replica's failure, and set the backoff before its successor starts."""
    history = count_failure(draft.history(id_.rank, id_.role), kind, draft.now, pods=draft.observed.uses_pods)
    if kind == "crash":
        history = structs.replace(history, crash_node=node_of(draft, id_))
    draft.status = with_rank(draft.status, history, id_.role)


def record(draft: PlanBuilder, id_: ReplicaId, what: str, detail: str, kind: FailureKind) -> bool:
    """Count a replica's failure. If that exceeds `backoffLimit`, fail the job and return False."""
    count(draft, id_, kind)
    draft.update(last_failure=descriptions.summarize_cause(f"{describe(draft, id_, what, kind)}: {detail}"))
    crashes = draft.history(id_.rank, id_.role).crashes
    limit = draft.spec.run_policy.backoff_limit
    if crashes > limit:
        reason, who = _OVER_LIMIT[id_.role]
        how_often = "once" if crashes == 1 else f"{crashes} times"
        message = (
            f"{who.format(id_.rank)} failed {how_often} (spec.runPolicy.backoffLimit is {limit}); "
            f"attempt {id_.attempt}{descriptions.on_node(node_of(draft, id_))} {what}: {detail}"
        )
        draft.fail(reason, message)
    return crashes <= limit


def record_progress(draft: PlanBuilder, id_: ReplicaId, failed_at: int) -> None:
    """Reset a replica's failure counts as the job trains beyond `failed_at`, the iteration of its failure."""
    agg = draft.aggregator
    history = draft.history(id_.rank, id_.role)
    if agg is not None and agg.iteration > failed_at and (history.crashes or history.losses):
        history = count_progress(history, draft.now, agg.iteration - failed_at)
        draft.status = with_rank(draft.status, history, id_.role)


def permanent_reason(replica: Replica) -> reasons.Reason:
    """Return the reason with which the job fails after a replica's exit with a non-retryable exit code."""
    match replica.exit_code:
        case Exit.BAD_INPUT:
            return reasons.PROGRAM_REFUSED
        case Exit.CANNOT_WRITE:
            return reasons.CANNOT_WRITE
        case Exit.CONFIGURATION:
            return reasons.BAD_CONFIGURATION
        case _:
            return reasons.BAD_INPUT


def fail_permanently(draft: PlanBuilder, replica: Replica, reason: reasons.Reason | None = None) -> None:
    """Fail the job for a replica's non-retryable error. Without a `reason`, the exit code gives it."""
    who = descriptions.name_of(replica.id) + descriptions.on_node(replica.node)
    message = f"{who} failed with a non-retryable error: {descriptions.describe_exit(replica)}"
    draft.fail(reason or permanent_reason(replica), message)


def lost_timeout(draft: PlanBuilder) -> float:
    """Return the seconds that a running replica has to reconnect to the aggregator before it is replaced."""
    timeout = LOST_TIMEOUTS * draft.spec.aggregation.wire.timeout_seconds
    return max(timeout, LOST_POD_SECONDS) if draft.observed.uses_pods else timeout


def track_silence(draft: PlanBuilder, id_: ReplicaId, *, silent: bool) -> float | None:
    """Record whether a replica is unresponsive, and return since when."""
    # Two attempts of a shard run during a move, so each has its own timer.
    shard = next(s for s in draft.status.shards if s.id == id_) if id_.role == "shard" else None
    before = shard.silent_since if shard else draft.history(id_.rank, id_.role).lost_since
    was_silent = before is not None
    if silent == was_silent:
        return before
    since = draft.now if silent else None
    if shard:
        draft.set_shard(structs.replace(shard, silent_since=since))
    else:
        draft.update_history(id_.rank, id_.role, lost_since=since)
    return since


def exited_since(draft: PlanBuilder, id_: ReplicaId, *, refresh: bool = False) -> float:
    """Return when a replica's exit was first seen. With `refresh`, ask for a status that is newer."""
    if (since := draft.history(id_.rank, id_.role).left_since) is not None:
        return since
    draft.update_history(id_.rank, id_.role, left_since=draft.now)
    if refresh:
        bump_generation(draft)
    return draft.now
