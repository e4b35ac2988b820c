"""Renders `backupsync status` and the live progress, for a local job and for one on a cluster."""

from typing import Final

from msgspec import structs
from rich.console import Group, RenderableType
from rich.text import Text

from backupsync import reasons
from backupsync.planner.kube.job_status import is_aggregator_silent, live_workers_if_known
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.protocol.status_fields import Member, Shard
from backupsync.runtime.formatting import format_count, name_workers
from backupsync.spec import Mode
from backupsync.spec.retired import UPGRADE_STEP
from backupsync_client.formatting import age, clock, count, defaults_text
from backupsync_client.job_details import JobDetails, LocalRun, recovery_remedy
from backupsync_client.job_types import Aggregation, Job
from backupsync_client.status_view import (
    ConditionLines,
    ShardRow,
    WorkerRow,
    device_line,
    hang_lines,
    heading,
    metrics_line,
    progress_bar,
    render_job_time,
    shard_table,
    worker_table,
)

MAX_ROWS: Final = 40
"""The default limit on the lines of workers and shards. A live view uses the terminal's height."""
_SHARD_TABLE_LINES: Final = 2
"""The lines that the status's table of shards needs besides its rows: its heading and a blank line."""
_COUNTERS: Final = ("crashes_total", "losses", "evictions", "restarts")


def render_status(details: JobDetails, rows: int = MAX_ROWS) -> RenderableType:
    """Render a job's progress, where its time has gone, and whatever needs attention."""
    job = details.job
    local = details.local
    workers = local.aggregator.members if local is not None and local.aggregator else job.ranks
    parts = [render_progress(details, rows), *device_line(workers)]
    if local is None and job.aggregator.epoch:
        parts.append(_aggregator(job))
    if job.defaults:
        parts.append(Text(f"defaults  {defaults_text(job.defaults)}", style="dim"))
    parts.append(Text())
    parts += render_job_time(job.job_time, details.breakdown, job.straggler_rule, recovery_remedy(details))
    parts += [Text(f"{remark.reason}: {remark.message}", style="yellow") for remark in job.remarks]
    if details.unattended is None or local is None:  # the conditions of a killed run are out of date
        is_advancing = job.progress is not None and job.progress.iterations_per_second > 0
        all_train = is_advancing and job.workers.live == job.workers.desired
        # The message of Completed lists the warnings again.
        conditions = [c for c in job.conditions if not (job.remarks and c.reason == reasons.COMPLETED)]
        parts.append(ConditionLines(conditions, job.suspend, local is not None, all_train))
    if job.retired and local is not None and not job.finished:  # on a cluster, a condition says so
        parts.append(Text(UPGRADE_STEP, style="yellow"))
    elif details.unattended is not None:
        parts.append(Text("; ".join(details.unattended), style="yellow"))
    return Group(*parts)


def render_progress(details: JobDetails, rows: int = MAX_ROWS, width: int | None = None) -> RenderableType:
    """Render a job's title, progress bar and metrics, and its tables of workers and shards.

    The tables take about `rows` lines at most. `width` defaults to the terminal's.
    """
    parts: list[RenderableType] = [_title(details)]
    local = details.local
    status = details.metrics
    if local is not None and (status is None or local.waiting_for):
        waiting_for = local.waiting_for or ("starting …" if details.is_active else "")
        return Group(*parts, Text(waiting_for, style="dim"))
    if status is not None:
        is_rate_known = details.is_active and not is_aggregator_silent(details.job.conditions)
        bar = progress_bar(status, is_rate_known=is_rate_known)
        parts += [bar, metrics_line(status), *hang_lines(status, active=details.is_active)]
    elif not details.job.conditions:
        parts.append(Text("no operator has reconciled the job yet", style="dim"))
    workers = _worker_rows(details, rows)
    shards = _shard_rows(details)
    # Shards get the lines that workers leave, and at least a third.
    shard_rows = min(len(shards), max(1, rows - len(workers) - _SHARD_TABLE_LINES, rows // 3))
    if workers:
        worker_rows = max(1, rows - shard_rows - _SHARD_TABLE_LINES) if shards else rows
        parts += [Text(), worker_table(workers, worker_rows, width, active=details.is_active)]
    absent = {worker.rank for worker in details.job.ranks} - {row.rank for row in workers}
    if local is not None and workers and absent:
        parts.append(Text(f"not connected: {name_workers(absent)}", style="dim"))
    if shards:
        parts += [Text(), shard_table(shards, shard_rows, width, active=details.is_active)]
    return Group(*parts)


def _title(details: JobDetails) -> Text:
    job = details.job
    if details.local is not None:
        return _local_title(job, details.local, is_active=details.is_active)
    state = "Suspending" if job.suspend and job.state == "Running" else job.state
    live = None if job.finished else live_workers_if_known(job.workers.live, job.conditions)
    text = _heading_with_sizes(job, state, job.aggregation, live, job.workers.desired)
    if job.deleting:
        text.append("  being deleted", "bold yellow")
    took = job.completion_time - job.start_time if job.completion_time and job.start_time else None
    duration = f"took {clock(took.total_seconds())}" if took else f"age {age(job.created, details.now)}"
    return text.append(f"  {duration}  in {job.namespace}", "dim")


def _local_title(job: Job, local: LocalRun, *, is_active: bool) -> Text:
    status = local.aggregator
    size = job.aggregation
    if status is None:
        return _heading_with_sizes(job, local.phase, size, None, 0)
    if size.mode != Mode.ASYNC and status.required:
        size = structs.replace(size, workers=status.required, backup_workers=status.backups)
    live = live_workers_if_known(status.live_workers, job.conditions) if is_active else None
    text = _heading_with_sizes(job, local.phase, size, live, size.workers + size.backup_workers)
    return text.append(f"  aggregator attempt {status.epoch}", "dim") if status.epoch > 1 else text


def _heading_with_sizes(job: Job, phase: str, size: Aggregation, live: int | None, desired: int) -> Text:
    mode = "DDP" if job.ddp else size.mode
    sizes = f"{size.workers} workers" if mode == Mode.ASYNC else f"N={size.workers} b={size.backup_workers}"
    if size.local_steps and size.local_steps > 1:
        sizes += f" localSteps={size.local_steps}"
    shards = len(job.shards) if isinstance(size.shards, str) else size.shards
    if shards and shards > 1:
        sizes += f" shards={shards}"
    text = heading(job.name, phase).append(f"  {mode}  {sizes}", "dim")
    if live is not None:
        text.append(f"  {live}/{desired} workers live", "red" if live < size.workers else "dim")
    return text


def _worker_rows(details: JobDetails, rows: int) -> list[WorkerRow]:
    """Return the workers' rows. If more than `rows` are on a cluster, those not running come first."""
    workers = list(details.job.ranks)
    if details.local is not None and details.local.aggregator is not None:
        return _process_rows(details.local.aggregator, {worker.rank for worker in workers if worker.slow})
    if not any(map(_has_pod_or_history, workers)):
        return []
    if len(workers) > rows:
        workers.sort(key=lambda member: (member.phase == "Running", member.rank))
    return [WorkerRow.of(member) for member in workers]


def _process_rows(status: AggregatorStatus, stragglers: set[int]) -> list[WorkerRow]:
    slow_workers = status.time_breakdown.slow_workers if status.time_breakdown else ()
    slow_by_attempt = {(worker.rank, worker.attempt): worker for worker in slow_workers}
    rows = []
    for member in sorted(status.members, key=lambda member: (member.rank, member.attempt)):
        row = structs.replace(WorkerRow.of(member), restarts=member.start, slow=member.rank in stragglers)
        if slow := slow_by_attempt.get((member.rank, member.attempt)):
            row = structs.replace(row, slow=True, busy_ratio=slow.slowdown, lost_seconds=slow.lost_seconds)
        rows.append(row)
    if status.skipped_ratio is not None:  # a DDP worker is fenced when its script ends
        return [structs.replace(row, state="Finished") if row.state == "Fenced" else row for row in rows]
    return _with_replaced_workers_merged(rows)


def _with_replaced_workers_merged(rows: list[WorkerRow]) -> list[WorkerRow]:
    """Add each replaced worker's counts to its successor's row. `rows` are by rank and attempt."""
    merged: list[WorkerRow] = []
    for row in rows:
        if not (merged and merged[-1].rank == row.rank and merged[-1].state == "Fenced"):
            merged.append(row)
            continue
        replaced = merged[-1]
        merged[-1] = structs.replace(
            row,
            accepted=replaced.accepted + row.accepted,
            dropped=replaced.dropped + row.dropped,
            refused=replaced.refused + row.refused,
        )
    # What remains beside another row of its worker is a replacement that was cancelled.
    current_ranks = {row.rank for row in merged if row.state != "Fenced"}
    return [row for row in merged if row.state != "Fenced" or row.rank not in current_ranks]


def _shard_rows(details: JobDetails) -> list[ShardRow]:
    job = details.job
    if details.local is None or details.local.aggregator is None:
        return (
            [ShardRow.of(shard) for shard in job.shards] if any(map(_has_pod_or_history, job.shards)) else []
        )
    places = {s.index: {"served_by": s.served_by, "mirrored_by": s.mirrored_by} for s in job.shards}
    ordered = sorted(details.local.aggregator.shards, key=lambda shard: (shard.index, shard.attempt))
    return [structs.replace(ShardRow.of(shard), **places.get(shard.index, {})) for shard in ordered]


def _aggregator(job: Job) -> Text:
    status = job.aggregator
    text = Text.assemble(
        ("aggregator  ", "dim"), status.pod or f"started {format_count(status.epoch, 'time')}"
    )
    if not job.finished:
        if status.ready:
            text.append("  ready", "green")
        else:
            text.append("  not ready", "yellow")
    if status.node:
        text.append(f"  on {status.node}", "dim")
    for name, value in (("crash", status.crashes), ("disruption", status.losses)):
        if value:
            text.append(f"  {format_count(value, name)}", "yellow")
    if job.progress is not None and job.progress.checkpoint_iteration is not None:
        text.append(f"  checkpoint at iteration {count(job.progress.checkpoint_iteration)}", "dim")
    return text


def _has_pod_or_history(member: Member | Shard) -> bool:
    has_failed = any(getattr(member, name, 0) for name in _COUNTERS)
    return has_failed or member.slow or member.phase not in ("", "Absent")
