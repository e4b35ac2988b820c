"""Corrects the stored times of a job after the clock was set back, as by a new backend on another node.

A new timer in `JobStatus` must be added here, or it waits until the clock has caught up.
"""

from backupsync.lifecycle import structs
from backupsync.lifecycle.state.backoff import map_histories
from backupsync.lifecycle.types import CrashNode, JobStatus, RankHistory, WorkerGroup
from backupsync.stragglers import shift_back


def correct_clock_skew(status: JobStatus, now: float) -> JobStatus:
    """Shift the timers in `status` back if the clock was set back, so that no backoff or deadline grows."""
    if status.observed_at is None or status.observed_at <= now:
        return status
    seconds = status.observed_at - now
    scripts = status.scripts
    if scripts is not None:
        scripts = structs.replace(scripts, since=scripts.since - seconds, closing_since=None)
    return structs.replace(
        map_histories(status, lambda history: _shift_history(history, seconds)),
        observed_at=now,
        halting_since=_shifted(status.halting_since, seconds),
        halted_at=_shifted(status.halted_at, seconds),
        pending_since=_shifted(status.pending_since, seconds),
        members=tuple(
            structs.replace(member, running_since=_shifted(member.running_since, seconds))
            for member in status.members
        ),
        shards=tuple(
            structs.replace(
                shard,
                silent_since=_shifted(shard.silent_since, seconds),
                moved_at=_shifted(shard.moved_at, seconds),
            )
            for shard in status.shards
        ),
        slow_shard_moves=tuple((index, at - seconds) for index, at in status.slow_shard_moves),
        slow_aggregator=structs.replace(
            status.slow_aggregator, moved_at=tuple(at - seconds for at in status.slow_aggregator.moved_at)
        ),
        moves=tuple(
            structs.replace(move, at=move.at - seconds, running_since=_shifted(move.running_since, seconds))
            for move in status.moves
        ),
        relocations=tuple(structs.replace(move, since=move.since - seconds) for move in status.relocations),
        crash_nodes=tuple(_shift_crash_node(record, seconds) for record in status.crash_nodes),
        scripts=scripts,
        group=_shift_group(status.group, seconds),
        stragglers=shift_back(status.stragglers, seconds),
        start_timer=structs.replace(status.start_timer, since=_shifted(status.start_timer.since, seconds)),
    )


def _shift_group(group: WorkerGroup, seconds: float) -> WorkerGroup:
    replacement = group.replacement
    downtime = group.downtime
    return structs.replace(
        group,
        retry_at=max(0.0, group.retry_at - seconds),
        exited_at=None,
        closing_since=None,
        started_at=_shifted(group.started_at, seconds),
        unreachable_since=None,
        replacement=replacement and structs.replace(replacement, since=replacement.since - seconds),
        downtime=downtime and structs.replace(downtime, since=downtime.since - seconds),
    )


def _shift_history(history: RankHistory, seconds: float) -> RankHistory:
    return structs.replace(
        history,
        retry_at=max(0.0, history.retry_at - seconds),
        trained_since=_shifted(history.trained_since, seconds),
        lost_since=_shifted(history.lost_since, seconds),
        left_since=_shifted(history.left_since, seconds),
    )


def _shift_crash_node(record: CrashNode, seconds: float) -> CrashNode:
    return structs.replace(
        record,
        at=record.at - seconds,
        previous_at=record.previous_at - seconds,
        trained_since=_shifted(record.trained_since, seconds),
    )


def _shifted(time: float | None, seconds: float) -> float | None:
    return None if time is None else time - seconds
