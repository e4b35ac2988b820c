"""Renders the status and events of cluster jobs, once or live until a job ends."""

import sys
import time
from contextlib import closing
from datetime import UTC, datetime
from typing import Final

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from backupsync import reasons
from backupsync.control_api import AggregatorStatus, ChiefStatus, Phase
from backupsync.formatting import format_count
from backupsync.report.comparison import disambiguate
from backupsync.status_fields import Chief, ChiefMetrics, Member, Shard, TrainingMetrics, values_of
from backupsync_client.cluster import Client, ClusterError, Forbidden
from backupsync_client.cluster.connection import RetryPolicy
from backupsync_client.cluster.types import Event, Job
from backupsync_client.display import Display, LiveDisplay, PlainDisplay
from backupsync_client.formatting import (
    chief_wait,
    clock,
    count,
    evaluation_text,
    hang_text,
    live_workers_text,
    number,
    rule_text,
    seconds,
    skipping_text,
)
from backupsync_client.relevance import current_breakdown
from backupsync_client.status_view import (
    PHASE_STYLES,
    ConditionLines,
    ShardRow,
    ShardTable,
    Title,
    WorkerRow,
    WorkerTable,
    device_line,
    hang_lines,
    metrics_line,
    progress_bar,
    render_job_time,
)

_MAX_ROWS: Final = 40
_COUNTERS: Final = ("crashes_total", "losses", "evictions", "restarts")
ENDED: Final = 1
"""Exit code for a job that failed or can no longer reach the awaited state."""
_POLL_SECONDS: Final = 1.0
_MAX_LINE_INTERVAL_SECONDS: Final = 2.0
_FORBIDDEN_SECONDS: Final = 30.0
"""How long to wait before listing events again after a Forbidden error."""
_OTHER_LINES: Final = 20
"""Lines of the view other than worker rows."""


def render_job(job: Job, rows: int = _MAX_ROWS, now: datetime | None = None) -> RenderableType:
    """Render a job's status, with at most `rows` workers and shards."""
    now = now or datetime.now(UTC)
    parts: list[RenderableType] = [_title(job, now)]
    if job.progress is not None:
        status = _as_aggregator_status(job)
        parts += [
            progress_bar(status),
            metrics_line(status),
            *hang_lines(status, active=job.state == "Running"),
        ]
    elif not job.conditions:
        parts.append(Text("no operator has reconciled the job yet", style="dim"))
    parts.append(Text())
    shard_rows = min(len(job.shards), max(1, rows // 3))
    if any(_has_pod_or_history(member) for member in job.ranks):
        parts += [_ranks(job, rows - shard_rows), *device_line(job.ranks), Text()]
    if any(map(_has_pod_or_history, job.shards)):
        parts += [ShardTable([ShardRow.of(shard) for shard in job.shards], shard_rows), Text()]
    if job.aggregator.epoch:
        parts.append(_aggregator(job))
    if job.chief is not None:
        parts.append(_chief(job, job.chief))
    parts.append(ConditionLines(job.conditions, suspending=job.suspend))
    parts += [Text(f"{remark.reason}: {remark.message}", style="yellow") for remark in job.remarks]
    measured = job.progress.time_breakdown if job.progress else None
    breakdown = current_breakdown(measured, job.ranks, has_ended=job.finished)
    times = render_job_time(job.job_time, breakdown, job.straggler_rule)
    if job.straggler_rule is not None and not job.finished and any(m.slow for m in job.ranks):
        times.append(Text(rule_text(job.straggler_rule), style="dim"))
    return Group(*parts, *times)


def render_jobs(jobs: list[Job], *, namespaces: bool, now: datetime | None = None) -> RenderableType:
    """Render jobs as a table, like `kubectl get`."""
    now = now or datetime.now(UTC)
    headings = ("JOB", "STATE", "WORKERS", "ITERATION", "RATE", "AGE")
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", show_edge=False)
    for title in (*(["NAMESPACE"] if namespaces else []), *headings):
        table.add_column(title, no_wrap=True, justify="right" if title in ("ITERATION", "RATE") else "left")
    for job in jobs:
        progress = job.progress
        total = f"/{count(progress.iterations)}" if progress and progress.iterations else ""
        rate = f"{progress.iterations_per_second:.3g}/s" if progress and job.state == "Running" else "–"
        cells: tuple[RenderableType, ...] = (
            *([job.namespace] if namespaces else []),
            job.name,
            Text(job.state, style=PHASE_STYLES.get(job.state, "bold cyan")),
            f"{job.workers.live}/{job.workers.desired}",
            f"{count(progress.iteration)}{total}" if progress else "–",
            rate,
            age(job.created, now),
        )
        table.add_row(*cells)
    return table


def job_line(job: Job) -> str:
    """Format a job's status as one line."""
    progress = job.progress
    if progress is None:
        return f"{job.name}: {job.state}, {job.workers.live} of {job.workers.desired} workers live"
    total = f"/{count(progress.iterations)}" if progress.iterations else ""
    is_redistributing = any(condition.reason == reasons.REDISTRIBUTED for condition in job.conditions)
    shared_batches = job.aggregation.workers if is_redistributing else 0
    parts = [
        f"{job.name}: {job.state}",
        f"iteration {count(progress.iteration)}{total}",
        f"epoch {progress.data_epochs:,.2f}" if progress.data_epochs is not None else "",
        f"{progress.iterations_per_second:.3g} it/s" if job.state == "Running" else "",
        f"loss {number(progress.loss)}" if progress.loss is not None else "",
        evaluation_text(
            disambiguate(progress.evaluation, {}), progress.evaluation_iteration, progress.iteration
        ),
        live_workers_text(job.workers.live, job.workers.desired, shared_batches) if not job.finished else "",
        skipping_text(progress, job.aggregation.backup_workers),
        hang_text(progress) if job.state == "Running" else "",
        f"eta {clock(progress.eta_seconds)}"
        if progress.eta_seconds is not None and job.state == "Running"
        else "",
    ]
    return "  ".join(part for part in parts if part)


def event_line(event: Event) -> str:
    """Format an event as one line."""
    timestamp = event.time.astimezone().strftime("%H:%M:%S") if event.time else "--:--:--"
    mark = "warning: " if event.kind == "Warning" else ""
    about = "" if event.object.startswith("BackupSyncJob/") else f"  ({event.object.lower()})"
    repeats = f"  {event.count}×" if event.count > 1 else ""
    return f"{timestamp} {mark}{event.reason}: {event.message}{about}{repeats}"


def age(since: datetime | None, now: datetime) -> str:
    """Format an age like kubectl: 12s, 5m, 3h, 4d."""
    if since is None:
        return "–"
    seconds = max(0, int((now - since).total_seconds()))
    for size, unit in ((86400, "d"), (3600, "h"), (60, "m")):
        if seconds >= 2 * size:
            return f"{seconds // size}{unit}"
    return f"{seconds}s"


def _title(job: Job, now: datetime) -> Text:
    state = "Suspending" if job.suspend and job.state == "Running" else job.state
    size = job.aggregation
    mode = "DDP" if job.ddp else job.aggregation.mode
    shards = len(job.shards) if isinstance(size.shards, str) else size.shards
    title = Title(job.name, state, mode, size.workers, size.backup_workers, size.local_steps or 1, shards)
    text = title.render(None if job.finished else job.workers.live, job.workers.desired)
    if job.deleting:
        text.append("  being deleted", "bold yellow")
    took = job.completion_time - job.start_time if job.completion_time and job.start_time else None
    text.append(f"  took {clock(took.total_seconds())}" if took else f"  age {age(job.created, now)}", "dim")
    return text.append(f"  in {job.namespace}", "dim")


def _as_aggregator_status(job: Job) -> AggregatorStatus:
    """Convert a job's progress to the form that the shared status view renders."""
    progress = job.progress
    assert progress is not None
    phase: Phase = "Training"
    if job.state != "Pending" and job.state != "Running":
        phase = "Suspended" if job.state == "Queued" else job.state
    metrics = values_of(TrainingMetrics, progress)
    # The status keeps the last rate and ETA, which mean nothing once the job stops running.
    metrics["eta_seconds"] = progress.eta_seconds if job.state == "Running" else None
    return AggregatorStatus(
        **metrics,
        job=job.name,
        uid=job.uid,
        epoch=job.aggregator.epoch,
        phase=phase,
        backups=job.aggregation.backup_workers,
        iterations_total=progress.iterations,
        rate=progress.iterations_per_second if job.state == "Running" else 0.0,
    )


def _ranks(job: Job, rows: int) -> RenderableType:
    """Render the workers. If not all fit, those that are not running come first."""
    shown = list(job.ranks)
    if len(shown) > rows:
        shown = sorted(shown, key=lambda member: (member.phase == "Running", member.rank))
    return WorkerTable([WorkerRow.of(member) for member in shown], rows)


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
    text += _node_and_failures(status.node, status.crashes, status.losses)
    return text if job.chief is not None else text + _checkpoint(job)


def _chief(job: Job, chief: Chief) -> Text:
    text = Text.assemble(
        ("chief       ", "dim"), chief.pod or f"started {format_count(chief.attempt, 'time')}"
    )
    if job.state in ("Pending", "Running"):
        state = chief.state or ("Starting" if chief.phase == "Running" else chief.phase)
        text.append(f"  {state.lower()}", "green" if state == "Live" else "yellow")
    text += _node_and_failures(chief.node, chief.crashes_total, chief.losses + chief.evictions)
    if chief.step_seconds is not None:
        text.append(f"  step p50 {seconds(chief.step_seconds)}", "dim")
    if chief.state == "Live":
        live = ChiefStatus(**values_of(ChiefMetrics, chief), attempt=chief.attempt, state="Live")
        if waiting := chief_wait(live):
            text.append(f"  {waiting}", "yellow")
    return text + _checkpoint(job)


def _node_and_failures(node: str, crashes: int, disruptions: int) -> Text:
    text = Text()
    if node:
        text.append(f"  on {node}", "dim")
    for name, value in (("crash", crashes), ("disruption", disruptions)):
        if value:
            text.append(f"  {format_count(value, name)}", "yellow")
    return text


def _checkpoint(job: Job) -> Text:
    iteration = job.progress.checkpoint_iteration if job.progress else None
    return Text("" if iteration is None else f"  checkpoint at iteration {count(iteration)}", "dim")


def _has_pod_or_history(member: Member | Shard) -> bool:
    """Whether a rank or a shard has a pod or a failure history."""
    has_failed = any(getattr(member, name, 0) for name in _COUNTERS)
    return has_failed or member.slow or member.phase not in ("", "Absent")


def follow_job(client: Client, name: str) -> Job:
    """Show the job until it ends, and return its final state. Survives restarts of the API server."""
    display = LiveDisplay() if sys.stderr.isatty() else PlainDisplay(max_interval=_MAX_LINE_INTERVAL_SECONDS)
    feed = _EventFeed()
    retry = RetryPolicy()
    with closing(display):
        while True:
            try:
                job = client.get(name)
                _show(job, display)
                feed.show_new(client, job, display)
                retry.record_success()
                if job.finished:
                    return job
            except ClusterError as error:
                retry.raise_if_fatal(error)
            time.sleep(_POLL_SECONDS)


def _show(job: Job, display: Display) -> None:
    display.update(job.state, job_line(job), lambda height: render_job(job, max(3, height - _OTHER_LINES)))


class _EventFeed:
    """Shows each relevant event once. A user who may not list events sees none."""

    def __init__(self) -> None:
        self._shown: set[tuple[str, str, str]] = set()
        self._retry_at = 0.0

    def show_new(self, client: Client, job: Job, display: Display) -> None:
        if time.monotonic() < self._retry_at:
            return
        try:
            events = client.events(job.name)
        except Forbidden:
            self._retry_at = time.monotonic() + _FORBIDDEN_SECONDS
            return
        for event in events:
            key = (event.object, event.reason, event.message)
            if key not in self._shown and _is_relevant(event):
                self._shown.add(key)
                display.add_event(event_line(event), warning=event.kind == "Warning")


def _is_relevant(event: Event) -> bool:
    """Whether an event is about the job or warns about a pod.

    Probes normally fail while a pod starts, and once while it exits.
    """
    if event.reason == "Unhealthy" and (event.message.startswith("Startup probe") or event.count < 2):
        return False
    return event.kind == "Warning" or event.object.startswith("BackupSyncJob/")
