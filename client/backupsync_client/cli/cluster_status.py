"""Lists the jobs on a cluster, and follows one with its events until it ends."""

import sys
import time
from contextlib import closing
from datetime import UTC, datetime
from typing import Final

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from backupsync import reasons
from backupsync.planner.kube.job_status import is_aggregator_silent, live_workers_if_known, workers_column
from backupsync.report.comparison import disambiguate
from backupsync.runtime.formatting import format_short_duration
from backupsync_client import formatting
from backupsync_client.cluster import Client, ClusterError, Forbidden
from backupsync_client.cluster.connection import RetryPolicy
from backupsync_client.display import Display, LiveDisplay, PlainDisplay
from backupsync_client.job_details import JobDetails
from backupsync_client.job_types import Event, Job
from backupsync_client.status import MAX_ROWS, render_status
from backupsync_client.status_view import PHASE_STYLES

JOB_ENDED: Final = 1
"""The exit code if a job has failed, or can no longer reach the state that the command waits for."""
_POLL_SECONDS: Final = 1.0
_MAX_LINE_INTERVAL_SECONDS: Final = 2.0
_FORBIDDEN_SECONDS: Final = 30.0
"""Seconds to wait before listing a job's events again, after the API server has answered 403 Forbidden."""
_OTHER_LINES: Final = 20
"""Terminal lines that the live status of a job reserves for everything but its table of workers."""


def render_job(job: Job, rows: int = MAX_ROWS, now: datetime | None = None) -> RenderableType:
    """Render a job's status, with at most `rows` lines of workers and shards."""
    return render_status(JobDetails(job=job, now=now or datetime.now(UTC)), rows)


def render_jobs(jobs: list[Job], *, namespaces: bool, now: datetime | None = None) -> RenderableType:
    """Render jobs as a table, like `kubectl get`. With `namespaces`, it has a NAMESPACE column."""
    now = now or datetime.now(UTC)
    headings = ("JOB", "STATE", "WORKERS", "ITERATION", "RATE", "REMAINING", "AGE")
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", show_edge=False)
    for title in (*(["NAMESPACE"] if namespaces else []), *headings):
        is_number = title in ("ITERATION", "RATE", "REMAINING")
        table.add_column(title, no_wrap=True, justify="right" if is_number else "left")
    for job in jobs:
        progress = job.progress
        total = f"/{formatting.count(progress.iterations)}" if progress and progress.iterations else ""
        rate = f"{progress.iterations_per_second:.3g}/s" if progress and _has_current_rate(job) else "–"
        seconds = progress.eta_seconds if progress and _has_current_rate(job) else None
        cells: tuple[RenderableType, ...] = (
            *([job.namespace] if namespaces else []),
            job.name,
            Text(job.state, style=PHASE_STYLES.get(job.state, "bold cyan")),
            workers_column(live_workers_if_known(job.workers.live, job.conditions), job.workers.desired),
            f"{formatting.count(progress.iteration)}{total}" if progress else "–",
            rate,
            "–" if seconds is None else format_short_duration(seconds),
            formatting.age(job.created, now),
        )
        table.add_row(*cells)
    return table


def _has_current_rate(job: Job) -> bool:
    return job.state == "Running" and not is_aggregator_silent(job.conditions)


def job_line(job: Job) -> str:
    """Format a job's status as one line."""
    progress = job.progress
    if progress is None:
        return f"{job.name}: {job.state}, {job.workers.live} of {job.workers.desired} workers live"
    total = f"/{formatting.count(progress.iterations)}" if progress.iterations else ""
    is_redistributing = any(condition.reason == reasons.REDISTRIBUTED for condition in job.conditions)
    shared_batches = job.aggregation.workers if is_redistributing else 0
    workers = formatting.live_workers_text(job.workers.live, job.workers.desired, shared_batches)
    if is_aggregator_silent(job.conditions):
        workers = formatting.AGGREGATOR_SILENT_TEXT
    parts = [
        f"{job.name}: {job.state}",
        f"iteration {formatting.count(progress.iteration)}{total}",
        f"epoch {progress.data_epochs:,.2f}" if progress.data_epochs is not None else "",
        f"{progress.iterations_per_second:.3g} it/s" if _has_current_rate(job) else "",
        f"loss {formatting.number(progress.loss)}" if progress.loss is not None else "",
        formatting.evaluation_text(
            disambiguate(progress.evaluation, {}), progress.evaluation_iteration, progress.iteration
        ),
        workers if not job.finished else "",
        formatting.skipping_text(progress, job.aggregation.backup_workers),
        formatting.hang_text(progress) if job.state == "Running" else "",
        f"eta {formatting.clock(progress.eta_seconds)}"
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
    """Shows a followed job's events and its pods' warnings once each, if the user may list them."""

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
    # Probes normally fail while a pod starts, and once while it exits.
    if event.reason == "Unhealthy" and (event.message.startswith("Startup probe") or event.count < 2):
        return False
    return event.kind == "Warning" or event.object.startswith("BackupSyncJob/")
