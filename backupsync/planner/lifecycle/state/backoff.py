"""Restart backoff, and the failure history of each rank, each shard and the aggregator."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from operator import attrgetter
from typing import Literal, Unpack

from backupsync.planner.lifecycle import structs
from backupsync.planner.lifecycle.types.changes import RankHistoryChanges
from backupsync.planner.lifecycle.types.observed import Role
from backupsync.planner.lifecycle.types.status import JobStatus, RankHistory
from backupsync.planner.moves import RESTART_BACKOFF

POD_SECONDS = 10.0
POD_CAP_SECONDS = 300.0
"""Pods back off like a Kubernetes Job's, since each start burdens the scheduler, kubelet and registry."""
RESET_SECONDS = 600.0
RESET_GRADIENTS = 10
"""The gradients that a reset of the crash count needs. One is too few: a program may crash after each."""
RESET_RULE = f"{RESET_SECONDS / 60:g} minutes of training with at least {RESET_GRADIENTS} gradients"
FailureKind = Literal["crash", "loss", "eviction"]
"""Only a "crash" counts against `backoffLimit`. A "loss" is any disruption other than an eviction."""
_RANK = attrgetter("rank")


def restart_delay(crashes: int, losses: int, *, pods: bool) -> float:
    """Return the seconds before a restart. For pods, crashes alone give 0, 10, 20, 40 and so on, to 300."""
    delay = RESTART_BACKOFF.after_tries(crashes + losses)
    pod_backoff = RESTART_BACKOFF._replace(first_seconds=POD_SECONDS, longest_seconds=POD_CAP_SECONDS)
    return max(delay, pod_backoff.after_tries(crashes)) if pods else delay


def delay_after(history: RankHistory, *, pods: bool) -> float:
    """Return the seconds before a restart. Failures to start delay it as crashes do."""
    return restart_delay(max(history.crashes, history.start_failures), history.losses, pods=pods)


def count_progress(history: RankHistory, now: float, gradients: int) -> RankHistory:
    """Make the resets that are due for a training replica, which has had `gradients` since its last crash."""
    since = now if history.trained_since is None else history.trained_since
    if history.crashes and (now < since + RESET_SECONDS or gradients < RESET_GRADIENTS):
        return structs.replace(history, losses=0, trained_since=since)
    return structs.replace(history, losses=0, crashes=0, trained_since=None)


def history_of(status: JobStatus, rank: int, role: Role = "worker") -> RankHistory:
    """Return the failure history of a role's `rank`, which is empty if it never had a replica."""
    if role == "aggregator":
        return status.aggregator.history
    # Binary search: a job may have hundreds of ranks, and a plan looks up each of them many times.
    histories = status.ranks if role == "worker" else status.shard_histories
    index = bisect_left(histories, rank, key=_RANK)
    if index < len(histories) and histories[index].rank == rank:
        return histories[index]
    return RankHistory(rank=rank)


def with_history(
    status: JobStatus, rank: int, role: Role = "worker", **changes: Unpack[RankHistoryChanges]
) -> JobStatus:
    """Return `status` with fields replaced in the failure history of a role's `rank`."""
    return with_rank(status, structs.replace(history_of(status, rank, role), **changes), role)


def with_rank(status: JobStatus, changed: RankHistory, role: Role = "worker") -> JobStatus:
    """Return `status` with `changed` stored as the failure history of its rank in `role`."""
    match role:
        case "aggregator":
            return structs.replace(status, aggregator=structs.replace(status.aggregator, history=changed))
        case "shard":
            return structs.replace(status, shard_histories=_with_entry(status.shard_histories, changed))
        case "worker":
            return structs.replace(status, ranks=_with_entry(status.ranks, changed))


def _with_entry(histories: tuple[RankHistory, ...], changed: RankHistory) -> tuple[RankHistory, ...]:
    before = histories[: bisect_left(histories, changed.rank, key=_RANK)]
    after = histories[bisect_right(histories, changed.rank, key=_RANK) :]
    return (*before, changed, *after)


def map_histories(status: JobStatus, change: Callable[[RankHistory], RankHistory]) -> JobStatus:
    """Return `status` with `change` applied to the failure history of each rank, shard and the aggregator."""
    ranks = tuple(map(change, status.ranks))
    shards = tuple(map(change, status.shard_histories))
    status = structs.replace(status, ranks=ranks, shard_histories=shards)
    return with_rank(status, change(status.aggregator.history), "aggregator")


def count_failure(history: RankHistory, kind: FailureKind, now: float, *, pods: bool) -> RankHistory:
    """Return the history with one more failure, and the backoff before the next start."""
    if kind == "crash":
        history = structs.replace(
            history,
            crashes=history.crashes + 1,
            crashes_total=history.crashes_total + 1,
            trained_since=None,
            trained_gradients=0,
        )
    elif kind == "eviction":
        history = structs.replace(history, losses=history.losses + 1, evictions=history.evictions + 1)
    else:
        history = structs.replace(history, losses=history.losses + 1, losses_total=history.losses_total + 1)
    return structs.replace(history, retry_at=now + delay_after(history, pods=pods))


def reset_backoff(history: RankHistory) -> RankHistory:
    """Clear the restart delay and the counts of recent failures, and keep the totals."""
    return structs.replace(
        history,
        crashes=0,
        trained_since=None,
        trained_gradients=0,
        losses=0,
        gpu_failures=0,
        start_failures=0,
        retry_at=0.0,
        lost_since=None,
        left_since=None,
    )
