"""Reports a running job's progress and events: live on a terminal, as plain lines otherwise."""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import IO

import msgspec

from backupsync import reasons
from backupsync.planner.kube.job_status import is_aggregator_silent
from backupsync.report.comparison import label_metrics
from backupsync.runtime.formatting import format_count
from backupsync_client import formatting
from backupsync_client.display import EVERY_SECONDS, Display, LiveDisplay, PlainDisplay
from backupsync_client.local.events import Event, Observer, Snapshot
from backupsync_client.local.program_output import QUIET_SECONDS, OutputPrinter
from backupsync_client.local.progress.details import phase_of
from backupsync_client.local.progress.status import render_live
from backupsync_client.local.state_directory import JobDirectory

_ANNOUNCED_PHASES = frozenset({"Stopping", "Suspended"})
_ROUTINE = frozenset({"Started", "Exited", reasons.COMPLETED})
"""The Normal events that only `backupsync events` lists. The final summary says what Completed does."""
_STARTING_SECONDS = 15.0
"""The time between plain progress lines during a start, which takes about this long on a laptop."""
_REPEAT_SECONDS = 60.0
"""An older warning may have scrolled out of view, so a new one does not refer to it with "as above"."""
_OTHER_LINES = 12
"""Terminal lines that the live progress view reserves for everything but its table of workers."""


class _Reporter(Display, Observer):
    """A mixin that feeds a local job's snapshots, events and program output to a `Display`."""

    def __init__(self) -> None:
        self._output = OutputPrinter()
        self._shown_errors: set[str] = set()
        self._last_whole_warnings: dict[str, Event] = {}

    def show(self, snapshot: Snapshot) -> None:
        self._output.write(snapshot.output)
        if self._output.is_drawing and not snapshot.stopping:
            return
        self._output.end_line()
        phase = phase_of(snapshot)
        line = progress_line(snapshot)
        self.update(phase, line, lambda height: render_live(snapshot, max(3, height - _OTHER_LINES)))

    def show_event(self, event: Event) -> None:
        is_routine = event.kind == "Normal" and event.reason in _ROUTINE
        if is_routine or event.reason == reasons.PROGRAM_REFUSED:
            return
        shortened = self._without_repeated_error(event)
        if event.role == "worker" and shortened != event:
            return  # the planner's event about this exit names the worker and the error too
        if event.kind == "Warning":
            shortened = self._without_repeated_cause(shortened)
        self.add_event(event_line(shortened), warning=event.kind == "Warning")

    def _without_repeated_error(self, event: Event) -> Event:
        if not event.detail:
            return event
        end = event.detail.splitlines()[-1]
        if end in self._shown_errors:
            return msgspec.structs.replace(event, detail=f"(same as above: {end})")
        self._shown_errors.add(end)
        return event

    def _without_repeated_cause(self, warning: Event) -> Event:
        earlier = self._last_whole_warnings.get(warning.reason)
        if earlier is not None and warning.at - earlier.at <= _REPEAT_SECONDS:
            message = formatting.without_repeated_ending(warning.message, earlier.message)
            if message != warning.message:
                return msgspec.structs.replace(warning, message=message)
        self._last_whole_warnings[warning.reason] = warning
        return warning


class LiveProgress(LiveDisplay, _Reporter):
    """Shows a local job's progress on a terminal, by redrawing its status in place."""

    def show(self, snapshot: Snapshot) -> None:
        """Print the program's new output, and redraw the job's status below it."""
        if snapshot.output:
            self._live.stop()
        super().show(snapshot)
        if not self._live.is_started and not self._output.is_drawing:
            self._start_drawing()

    def add_event(self, line: str, *, warning: bool) -> None:
        """Show an event. A warning is permanent, so the program's unfinished line is ended first."""
        if warning:
            self._output.end_line()
        super().add_event(line, warning=warning)

    def close(self) -> None:
        """Erase the job's status from the terminal, and print a newline if the program's output lacks one."""
        super().close()
        self._output.end_line()


class PlainProgress(PlainDisplay, _Reporter):
    """Prints a local job's progress and events as plain lines, for output that is not redrawn in place."""

    def show(self, snapshot: Snapshot) -> None:
        """Print the program's new output, and a progress line if one is due (less often during startup)."""
        self._min_interval = _STARTING_SECONDS if snapshot.waiting_for else EVERY_SECONDS
        super().show(snapshot)

    def add_event(self, line: str, *, warning: bool) -> None:
        """Print the event on a line of its own."""
        self._output.end_line()
        super().add_event(line, warning=warning)

    def close(self) -> None:
        """End the program's last line, so that the summary begins on a new one."""
        self._output.end_line()
        super().close()


class DdpProgress(PlainProgress):
    """Prints a DDP job's progress as plain lines, mainly while the script on the same terminal is quiet."""

    def __init__(self, directory: JobDirectory, stream: IO[str] | None = None) -> None:
        super().__init__(stream)
        self._directory = directory
        self._log: Path | None = None
        self._ended_at: tuple[Path, int] | None = None

    def show(self, snapshot: Snapshot) -> None:
        """Print progress if the script has been quiet, or if the job is newly stopping or suspended."""
        if members := snapshot.status.members:
            self._log = self._directory.worker_log(0, members[0].attempt, 0)
        phase = phase_of(snapshot)
        if self._is_quiet() or (phase != self._phase and phase in _ANNOUNCED_PHASES):
            super().show(snapshot)

    def close(self) -> None:
        """End the script's last line, so that the summary begins on a new one."""
        self._end_line()
        super().close()

    def _is_quiet(self) -> bool:
        seconds = time.monotonic() - max(self._printed_at, self._began)
        with suppress(OSError):
            stat = self._log.stat() if self._log is not None else None
            if stat is not None and stat.st_size:
                seconds = min(seconds, time.time() - stat.st_mtime)
        return seconds > QUIET_SECONDS

    def _end_line(self) -> None:
        """Start a new line if the script has left one unfinished, as a progress bar does."""
        if self._log is None:
            return
        with suppress(OSError), self._log.open("rb") as file:
            end = (self._log, file.seek(-1, os.SEEK_END))
            if end != self._ended_at and file.read() != b"\n":
                self._stream.write("\n")
            self._ended_at = end

    def _print(self, line: str) -> None:
        self._end_line()
        super()._print(line)


def progress_line(snapshot: Snapshot) -> str:
    """Format a job's progress as one line."""
    status = snapshot.aggregator
    head = f"{snapshot.job.metadata.name}: {phase_of(snapshot)}"
    if status is None or snapshot.waiting_for:
        return f"{head} {snapshot.waiting_for}".rstrip()
    is_starting = snapshot.status.phase == "Pending"  # after a resume, no aggregator has answered yet
    if status.iteration and is_aggregator_silent(snapshot.status.conditions) and not is_starting:
        return f"{head}  iteration {formatting.count(status.iteration)}  {formatting.AGGREGATOR_SILENT_TEXT}"
    if formatting.hang_text(status) and snapshot.status.active:
        return f"{head}  iteration {formatting.count(status.iteration)}  {formatting.hang_text(status)}"
    if not status.iteration and snapshot.job.spec.is_ddp:
        return f"{head}  waiting for the script's first training step"
    total = f"/{formatting.count(status.iterations_total)}" if status.iterations_total else ""
    live = sum(member.state == "Live" for member in status.members)
    dropped = sum(member.dropped for member in status.members)
    # The aggregator lists no counts for a worker between its crash and its replacement.
    listed_ranks = {member.rank for member in status.members}
    lists_all = all(member.rank in listed_ranks for member in snapshot.status.members)
    refused = sum(member.refused for member in status.members)
    aggregation = snapshot.job.spec.aggregation
    total_workers = sum(aggregation.in_force(status.required, status.backups))
    is_redistributing = status.phase == "Training" and 0 < status.fewest_workers <= live
    is_training = phase_of(snapshot) == "Training"
    logged, evaluated = label_metrics(status.metrics, status.evaluation)
    parts = [
        f"iteration {formatting.count(status.iteration)}{total}",
        f"epoch {status.data_epochs:,.2f}" if status.data_epochs is not None else "",
        f"{status.rate:.3g} it/s",
        f"virtual time {formatting.clock(status.virtual.seconds)}" if status.virtual is not None else "",
        f"loss {formatting.number(status.loss)}" if status.loss is not None else "",
        f"lr {formatting.number(status.learning_rate)}" if status.learning_rate is not None else "",
        formatting.metrics_text(logged),
        formatting.evaluation_text(evaluated, status.evaluation_iteration, status.iteration),
        f"N={status.required} b={status.backups}" if aggregation.chooses else "",
        formatting.live_workers_text(live, total_workers, status.required if is_redistributing else 0),
        formatting.skipping_text(status, status.backups),
        f"{format_count(dropped, 'gradient')} dropped" if lists_all and status.skipped_ratio is None else "",
        f"{formatting.count(refused)} refused" if refused else "",
        f"eta {formatting.clock(status.eta_seconds)}"
        if status.eta_seconds is not None and is_training
        else "",
    ]
    return "  ".join([head, *(part for part in parts if part)])


def event_line(event: Event) -> str:
    """Format an event as a line, followed by any error output of the process that the event is about."""
    timestamp = time.strftime("%H:%M:%S", time.localtime(event.at))
    mark = "warning: " if event.kind == "Warning" else ""
    detail = "".join(f"\n    {line}" for line in event.detail.splitlines())
    return f"{timestamp} {mark}{event.reason}: {event.message}{detail}"
