"""Renders a local job's status for the terminal."""

import re
from collections.abc import Callable

from msgspec import structs
from rich.console import Group, RenderableType
from rich.text import Text

from backupsync import reasons
from backupsync.control_api import SHARD_LOST, WAITING_FOR_CHIEF, AggregatorStatus, MemberStatus, PartStatus
from backupsync.lifecycle.job.job_time import job_time
from backupsync.lifecycle.state.straggler_status import applied_rule, straggler_ranks
from backupsync.lifecycle.types import JobStatus
from backupsync.spec import BackupSyncJob
from backupsync.status_fields import Member
from backupsync.waiting.slow_workers import SlowWorker
from backupsync_client.formatting import clock, rule_text
from backupsync_client.local.events import Snapshot
from backupsync_client.local.job_kinds import kind_of
from backupsync_client.relevance import current_breakdown
from backupsync_client.status_view import (
    ConditionLines,
    ShardRow,
    ShardTable,
    Title,
    WorkerRow,
    WorkerTable,
    chief_line,
    device_line,
    hang_lines,
    heading,
    metrics_line,
    progress_bar,
    render_job_time,
)

_TERMINAL_CODES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]|[\x00-\x1f]")
"""Matches escape sequences, such as colours, and control characters."""


def startup_message(
    status: JobStatus,
    aggregator: AggregatorStatus | None,
    seconds: float,
    last_line: Callable[[int, int], str],
) -> str:
    """Describe what a starting job is waiting for, with the last output line of a missing worker."""
    if not status.active or (aggregator is not None and aggregator.phase != "Joining"):
        return ""
    since = f"for {clock(seconds)}"
    if aggregator is None:
        return f"{since}: the aggregator is starting"
    if aggregator.reason == SHARD_LOST:
        return f"{since}: a parameter server shard was lost, and the aggregator is being replaced"
    shards = {shard.index for shard in status.shards}
    if absent := shards - {shard.index for shard in aggregator.shards}:
        return f"{since}: {len(absent)} of {len(shards)} parameter server shards are starting"
    if aggregator.reason == WAITING_FOR_CHIEF:
        return f"{since}: the chief has not reached the script's first training step"
    joined = {member.rank for member in aggregator.members if member.state == "Live"}
    missing = [member for member in status.members if member.rank not in joined]
    if not missing:
        return ""
    trains_alone = any(remark.reason == reasons.TRAINS_WITHOUT_JOINING for remark in aggregator.remarks)
    doing = (
        "are training without calling join() to connect to the job"
        if trains_alone
        else "are loading the program, model and data"
    )
    text = f"{since}: {len(missing)} of {len(status.members)} workers {doing}"
    printed = _TERMINAL_CODES.sub("", last_line(missing[0].rank, missing[0].attempt))
    return f"{text}; last output of worker {missing[0].rank}: {printed[:120]}" if printed else text


def render(snapshot: Snapshot, rows: int = 40, width: int | None = None) -> RenderableType:
    """Render a job's progress, with `rows` lines of workers and shards, in `width` or the terminal's."""
    status = snapshot.aggregator
    parts: list[RenderableType] = [_title(snapshot)]
    if status is None or snapshot.starting:
        parts.append(Text(snapshot.starting or _waiting(snapshot), style="dim"))
        return Group(*parts)
    parts += [progress_bar(status), metrics_line(status), *hang_lines(status, active=snapshot.status.active)]
    if snapshot.job.spec.has_chief and (chief := chief_line(status.chief, active=snapshot.status.active)):
        parts.append(chief)
    parts.append(Text())
    # Shards get the lines that workers leave, and at least a third. Their heading and the gap take two.
    shard_rows = min(len(status.shards), max(rows - len(status.members) - 2, rows // 3))
    if status.shards:
        rows = max(1, rows - shard_rows - 2)
    if status.members:
        workers = _workers(status, straggler_ranks(snapshot.status))
        parts.append(WorkerTable(workers, rows, width, active=snapshot.status.active))
    if status.shards:
        shards = _shards(status, snapshot.status.parts)
        parts += [Text(), ShardTable(shards, shard_rows, width, active=snapshot.status.active)]
    return Group(*parts)


def render_live(snapshot: Snapshot, rows: int) -> RenderableType:
    """Render a job for `backupsync run`, which shows no conditions, but says what missing workers cost."""
    missing = [
        Text(condition.message, "yellow")
        for condition in snapshot.status.conditions
        if condition.reason == reasons.REDISTRIBUTED
    ]
    return Group(render(snapshot, rows), *missing)


def _shards(status: AggregatorStatus, parts: tuple[PartStatus, ...]) -> list[ShardRow]:
    places = {part.index: {"served_by": part.primary, "mirrored_by": part.mirror} for part in parts}
    ordered = sorted(status.shards, key=lambda shard: (shard.index, shard.attempt))
    return [structs.replace(ShardRow.of(shard), **places.get(shard.index, {})) for shard in ordered]


def render_status(
    job: BackupSyncJob, status: JobStatus, pid: int | None, manifest: str = "MANIFEST"
) -> RenderableType:
    """Render a job for `backupsync status`. `pid` is that of its `backupsync run` process."""
    if pid is None and status.active:
        return _interrupted(job, status, manifest)
    aggregator = status.progress.for_display() if status.progress else None
    snapshot = Snapshot(job=job, status=status, replicas=(), aggregator=aggregator)
    where = Text(
        f"`backupsync run` is running this job (pid {pid})"
        if pid
        else "no `backupsync run` process is running this job",
        style="dim",
    )
    # A local job that exists was accepted.
    conditions = ConditionLines(
        [c for c in status.conditions if (c.type, c.status) != ("Accepted", "True")], is_local=True
    )
    remarks = () if status.progress is None else status.progress.remarks
    warnings = [Text(remark.message, style="yellow") for remark in (*remarks, *status.remarks)]
    devices = device_line(status.progress.members if status.progress else ())
    measured = aggregator.time_breakdown if aggregator else None
    breakdown = current_breakdown(measured, members_of(status), has_ended=not status.active)
    rule = applied_rule(status, job.spec.stragglers.mode)
    times = render_job_time(job_time(status), breakdown, rule)
    if rule is not None and status.active and straggler_ranks(status):
        times.append(Text(rule_text(rule), style="dim"))
    return Group(render(snapshot), *devices, Text(), *times, *warnings, conditions, where)


def members_of(status: JobStatus) -> list[Member]:
    """Return each rank's attempt and failures, in the form that a job on a cluster has."""
    attempts = {member.rank: member.attempt for member in status.members if not member.candidate}
    return [
        Member(
            rank=history.rank,
            attempt=attempts.get(history.rank, history.attempts),
            crashes=history.crashes,
            crashes_total=history.crashes_total,
            restarts=history.restarts_total,
        )
        for history in status.ranks
    ]


def _interrupted(job: BackupSyncJob, status: JobStatus, manifest: str) -> RenderableType:
    """Render a job whose status still says active because `backupsync run` was killed."""
    progress = structs.replace(status.progress.for_display(), phase="Suspended") if status.progress else None
    interrupted = structs.replace(status, phase="Interrupted", progress=progress)
    why = Text(f"`backupsync run` was killed; resume with `backupsync run {manifest}`", "yellow")
    if progress is None:
        return Group(heading(job.metadata.name, "Interrupted"), why)
    return Group(render(Snapshot(job=job, status=interrupted, replicas=(), aggregator=progress)), Text(), why)


def phase_of(snapshot: Snapshot) -> str:
    """Return the phase to display."""
    if snapshot.stopping:
        return "Stopping"
    if snapshot.status.scripts is not None:
        return "Finishing"
    if snapshot.aggregator is not None and snapshot.status.phase == "Running":
        phase = kind_of(snapshot.job.spec).phase(snapshot.aggregator)
        return "Finishing" if phase == "Succeeded" else phase  # the scripts may still fail
    return snapshot.status.phase


def _title(snapshot: Snapshot) -> Text:
    aggregation = snapshot.job.spec.aggregation
    status = snapshot.aggregator
    workers = aggregation.workers
    backups = aggregation.backup_workers
    live = None
    if status is not None:
        workers, backups = aggregation.in_force(status.required, status.backups)
        live = sum(member.state == "Live" for member in status.members) if snapshot.status.active else None
    name = snapshot.job.metadata.name
    mode = kind_of(snapshot.job.spec).mode
    title = Title(
        name, phase_of(snapshot), mode, workers, backups, aggregation.steps, aggregation.shard_replicas
    ).render(live, workers + backups)
    if status is not None and status.epoch > 1:
        title.append(f"  aggregator attempt {status.epoch}", "dim")
    return title


def _waiting(snapshot: Snapshot) -> str:
    running = sum(replica.phase == "Running" for replica in snapshot.replicas)
    return f"{running} processes are starting …" if running else "starting …"


def _workers(status: AggregatorStatus, stragglers: list[int]) -> list[WorkerRow]:
    """Return the workers by rank. Replaced workers are shown only if there are no others."""
    members = sorted(status.members, key=lambda member: (member.rank, member.attempt))
    slow_workers = status.time_breakdown.slow_workers if status.time_breakdown else ()
    slow = {(worker.rank, worker.attempt): worker for worker in slow_workers}
    rows = [_worker_row(member, slow.get((member.rank, member.attempt)), stragglers) for member in members]
    if status.skipped_ratio is not None:  # a DDP worker is fenced when its script ends
        return [structs.replace(row, state="Finished") if row.state == "Fenced" else row for row in rows]
    return [row for row in rows if row.state != "Fenced"] or rows


def _worker_row(member: MemberStatus, slow: SlowWorker | None, stragglers: list[int]) -> WorkerRow:
    """`stragglers` also has the ranks that only the thresholds have found, as in mode Async."""
    row = structs.replace(WorkerRow.of(member), restarts=member.start, slow=member.rank in stragglers)
    if slow is None:
        return row
    return structs.replace(row, slow=True, busy_ratio=slow.slowdown, lost_seconds=slow.lost_seconds)
