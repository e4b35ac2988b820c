"""What is remembered of each rank and of the aggregator: looked up and replaced within a status.

Both have a `RankHistory` and the same rules for it. A status stores the aggregator's in fields of its own,
which operators of every version read.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable
from operator import attrgetter
from typing import Any, Literal

from msgspec import structs

from backupsync.lifecycle.backoff import pause_after
from backupsync.lifecycle.types import JobStatus, RankHistory

Blame = Literal["crash", "loss", "eviction"]
"""Whose fault an end was: only crashes are held against `backoffLimit`."""
_RANK = attrgetter("rank")
_OF_BOTH = [
    name for name in RankHistory.__struct_fields__ if f"aggregator_{name}" in JobStatus.__struct_fields__
]


def history_of(status: JobStatus, rank: int) -> RankHistory:
    """Return what `status` remembers of `rank`; a blank history where it has never had a member."""
    # By bisection: a job may have hundreds of ranks, and a plan looks each of them up many times.
    place = bisect_left(status.ranks, rank, key=_RANK)
    found = status.ranks[place : place + 1]
    return found[0] if found and found[0].rank == rank else RankHistory(rank=rank)


def with_history(status: JobStatus, rank: int, **changes: Any) -> JobStatus:
    """Return `status` with fields of what it remembers of `rank` replaced."""
    return with_rank(status, structs.replace(history_of(status, rank), **changes))


def with_rank(status: JobStatus, changed: RankHistory) -> JobStatus:
    """Return `status` with this history of a rank."""
    rank = changed.rank
    before = status.ranks[: bisect_left(status.ranks, rank, key=_RANK)]
    after = status.ranks[bisect_right(status.ranks, rank, key=_RANK) :]
    return structs.replace(status, ranks=(*before, changed, *after))


def with_aggregators(status: JobStatus, change: Callable[[RankHistory], RankHistory]) -> JobStatus:
    """Return `status` with the aggregator's history changed."""
    changed = change(
        RankHistory(rank=0, **{name: getattr(status, f"aggregator_{name}") for name in _OF_BOTH})
    )
    return structs.replace(status, **{f"aggregator_{name}": getattr(changed, name) for name in _OF_BOTH})


def with_everyones(status: JobStatus, change: Callable[[RankHistory], RankHistory]) -> JobStatus:
    """Return `status` with the histories of all ranks and of the aggregator changed."""
    return with_aggregators(structs.replace(status, ranks=tuple(map(change, status.ranks))), change)


def after_end(history: RankHistory, blame: Blame, now: float, *, pods: bool) -> RankHistory:
    """Count one more end, and set the pause before the next start."""
    counted = blame == "crash"
    crashes, losses = history.crashes + counted, history.losses + (not counted)
    return structs.replace(
        history,
        crashes=crashes,
        trained_since=None if counted else history.trained_since,
        trained_gradients=0 if counted else history.trained_gradients,
        crashes_total=history.crashes_total + counted,
        losses=losses,
        losses_total=history.losses_total + (blame == "loss"),
        evictions=history.evictions + (blame == "eviction"),
        retry_at=now + pause_after(crashes, losses, pods=pods),
    )


def afresh(history: RankHistory) -> RankHistory:
    """Hold nothing against it any more; its totals stay."""
    return structs.replace(
        history,
        crashes=0,
        trained_since=None,
        trained_gradients=0,
        losses=0,
        retry_at=0.0,
        lost_since=None,
        left_since=None,
    )
