"""Finds out whether a restart or replacement under the break-even rule has helped, and what it has gained."""

from typing import Final, NamedTuple

from msgspec import structs

from backupsync import reasons
from backupsync.planner.stragglers.samples import Samples
from backupsync.planner.stragglers.types import Event, FollowUp, MemberView, ProgressMark, StragglerHistory

FOLLOW_UP_BLOCKS: Final = 5
"""How long a new process is watched. That is enough to find it slow even if only one of its mini-batches in
four is timed.
"""
_WARM_UP_BLOCKS: Final = 2
"""The blocks before the job's speed is measured: that of the new process's arrival, and one more."""


class Result(NamedTuple):
    """Whether a remediation has helped, or is still `pending`. Both are None if it never took place."""

    pending: FollowUp | None = None
    helped: bool | None = None


def mark_of(samples: Samples) -> ProgressMark:
    """Return how far the job had trained at the latest Prometheus scrape, to measure its speed from there."""
    return ProgressMark(epoch=samples.epoch, at=samples.at, blocks=samples.blocks, examples=samples.examples)


def examples_per_second(since: ProgressMark | None, samples: Samples) -> float:
    """Return the throughput between `since` and the latest scrape; 0 if unknown, as across aggregators."""
    if since is None or since.epoch != samples.epoch or samples.at <= since.at:
        return 0.0
    return max(0.0, samples.examples - since.examples) / (samples.at - since.at)


def check_follow_up(
    follow_up: FollowUp,
    member: MemberView | None,
    samples: Samples,
    history: StragglerHistory,
    *,
    is_slow: bool,
    stays_slow: bool,
) -> Result:
    """Check a remediation. With `is_slow` its process may be slow, and with `stays_slow` that is sure."""
    if member is None:
        return Result()
    if not is_new_process(follow_up, member):
        was_cancelled = history.under_way is None
        return Result() if was_cancelled else Result(follow_up)
    arrived = follow_up.arrived
    if not member.ready:
        return Result(follow_up)
    if arrived is None or arrived.epoch != samples.epoch:
        return Result(structs.replace(follow_up, arrived=mark_of(samples), warm=None))
    blocks = samples.blocks - arrived.blocks
    if follow_up.warm is None and blocks >= _WARM_UP_BLOCKS:
        return Result(structs.replace(follow_up, warm=mark_of(samples)))
    has_speed = follow_up.warm is not None and samples.at != follow_up.warm.at
    may_still_recover = is_slow and not stays_slow
    if blocks < FOLLOW_UP_BLOCKS or not has_speed or may_still_recover:
        return Result(follow_up)
    return Result(helped=not stays_slow)


def is_new_process(follow_up: FollowUp, member: MemberView) -> bool:
    """Whether `member` is a later process than the slow one that was to be restarted or replaced."""
    return (member.attempt, member.start) > (follow_up.attempt, follow_up.start)


def gain_event(follow_up: FollowUp, samples: Samples) -> Event:
    """Return the event that a remediation has helped, with the speed before and after if both are known."""
    action = "restart" if follow_up.kind == "Restart" else "replacement"
    message = f"worker {follow_up.rank} is as fast as the others since its {action}"
    before = follow_up.examples_per_second
    after = examples_per_second(follow_up.warm, samples)
    if before and after:
        change = after / before - 1
        direction = "more" if change >= 0 else "fewer"
        message += (
            f"; the job now trains {after:,.1f} examples per second, {abs(change):.0%} {direction} than the "
            f"{before:,.1f} before"
        )
    return Event(kind="Normal", reason=reasons.STRAGGLER_RECOVERED, message=message)


def failure_event(follow_up: FollowUp, price: float) -> Event:
    """Return the event that a worker is still slow. `price` is that of the job's next replacement."""
    if follow_up.kind == "Restart":
        message = f"worker {follow_up.rank} is still slow after its restart, so its pod will be replaced"
    else:
        message = (
            f"replacing worker {follow_up.rank} has not ended the slowdown, so the cost of the job's next "
            f"replacement rises to {price:.0f} s"
        )
    return Event(kind="Normal", reason=reasons.STRAGGLER_STILL_SLOW, message=message)
