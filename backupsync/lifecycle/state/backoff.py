"""Restart backoff, and the failure history of each rank, each shard, the chief and the aggregator."""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from operator import attrgetter
from typing import Literal, Unpack

from backupsync.lifecycle import structs
from backupsync.lifecycle.types import JobStatus, RankHistory, Role
from backupsync.lifecycle.types.changes import RankHistoryChanges
from backupsync.moves import RESTART_BACKOFF

POD_SECONDS = 10.0
POD_CAP_SECONDS = 300.0
"""Pods back off like those of a Job, since each start costs the scheduler, kubelet and registry work."""
RESET_SECONDS = 600.0
RESET_GRADIENTS = 10
"""Training that resets the crash count. One gradient is not enough: a program may crash after each."""
RESET_RULE = f"{RESET_SECONDS / 60:g} minutes of training with at least {RESET_GRADIENTS} gradients"
FailureKind = Literal["crash", "loss", "eviction"]
"""The kind of a failure. Only crashes count against `backoffLimit`; a loss is any other disruption."""
_RANK = attrgetter("rank")


def restart_delay(crashes: int, losses: int, *, pods: bool) -> float:
    """Return the restart delay in seconds. For pods, crashes alone give 0, 10, 20, 40, ... 300."""
    delay = RESTART_BACKOFF.after_tries(crashes + losses)
    pod_backoff = RESTART_BACKOFF._replace(first_seconds=POD_SECONDS, longest_seconds=POD_CAP_SECONDS)
    return max(delay, pod_backoff.after_tries(crashes)) if pods else delay


def delay_after(history: RankHistory, *, pods: bool) -> float:
    """Return the restart delay after these failures. One that is not counted as a crash delays like one."""
    return restart_delay(max(history.crashes, history.start_failures), history.losses, pods=pods)


def count_progress(history: RankHistory, now: float, gradients: int) -> RankHistory:
    """Forget the disruptions of a replica that is training, and its crashes once it has trained enough."""
    since = now if history.trained_since is None else history.trained_since
    if history.crashes and (now < since + RESET_SECONDS or gradients < RESET_GRADIENTS):
        return structs.replace(history, losses=0, trained_since=since)
    return structs.replace(history, losses=0, crashes=0, trained_since=None)


def history_of(status: JobStatus, rank: int, role: Role = "worker") -> RankHistory:
    """Return the history of a role's `rank`, which is empty if it never had a replica."""
    if role == "aggregator":
        return status.aggregator.history
    if role == "chief":
        return RankHistory(rank=0) if status.chief is None else status.chief.history
    # Binary search: a job may have hundreds of ranks, and a plan looks up each of them many times.
    histories = status.ranks if role == "worker" else status.shard_histories
    index = bisect_left(histories, rank, key=_RANK)
    if index < len(histories) and histories[index].rank == rank:
        return histories[index]
    return RankHistory(rank=rank)


def with_history(
    status: JobStatus, rank: int, role: Role = "worker", **changes: Unpack[RankHistoryChanges]
) -> JobStatus:
    """Return `status` with fields of the history of a role's `rank` replaced."""
    return with_rank(status, structs.replace(history_of(status, rank, role), **changes), role)


def with_rank(status: JobStatus, changed: RankHistory, role: Role = "worker") -> JobStatus:
    """Return `status` with one history of `role` added or replaced."""
    match role:
        case "aggregator":
            return structs.replace(status, aggregator=structs.replace(status.aggregator, history=changed))
        case "chief":
            assert status.chief is not None
            return structs.replace(status, chief=structs.replace(status.chief, history=changed))
        case "shard":
            return structs.replace(status, shard_histories=_with_entry(status.shard_histories, changed))
        case "worker":
            return structs.replace(status, ranks=_with_entry(status.ranks, changed))


def _with_entry(histories: tuple[RankHistory, ...], changed: RankHistory) -> tuple[RankHistory, ...]:
    """Add or replace one of the histories, which are ordered by rank."""
    before = histories[: bisect_left(histories, changed.rank, key=_RANK)]
    after = histories[bisect_right(histories, changed.rank, key=_RANK) :]
    return (*before, changed, *after)


def map_histories(status: JobStatus, change: Callable[[RankHistory], RankHistory]) -> JobStatus:
    """Apply `change` to the histories of all ranks, all shards, the chief and the aggregator."""
    ranks = tuple(map(change, status.ranks))
    shards = tuple(map(change, status.shard_histories))
    chief = status.chief
    if chief is not None:
        chief = structs.replace(chief, history=change(chief.history))
    status = structs.replace(status, ranks=ranks, shard_histories=shards, chief=chief)
    return with_rank(status, change(status.aggregator.history), "aggregator")


def count_failure(history: RankHistory, kind: FailureKind, now: float, *, pods: bool) -> RankHistory:
    """Count one failure and set the backoff before the next start."""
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
    """Reset the crash count and the backoff, but keep the totals."""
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
