"""Commands that bring a job's metrics to other tools: `export` and `metrics`."""

import csv
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Annotated, Final

import typer

from backupsync.errors import BackupSyncError
from backupsync.report.time_series import metric_samples
from backupsync.trace import Header, Resumed, read_trace
from backupsync_client.cli.backend import CommandResult
from backupsync_client.cli.backend_selection import Backend, with_backend, with_local_default
from backupsync_client.cli.options import JobName, Output, OutputOption
from backupsync_client.cli.output import print_message, print_result
from backupsync_client.console import print_text

_SUFFIX: Final = ".backupsync"
"""The suffix of exported event files, by which a later export finds and replaces them."""
_EVERY_SECONDS: Final = 5.0


class EventFile:
    """Writes one job's metrics to a TensorBoard event file in `place`, replacing earlier exports."""

    def __init__(self, place: Path) -> None:
        try:
            from tensorboard.summary.writer.event_file_writer import EventFileWriter  # noqa: PLC0415
        except ImportError as error:
            raise BackupSyncError(
                "--tensorboard: the tensorboard package is not installed: pip install tensorboard"
            ) from error
        try:
            place.mkdir(parents=True, exist_ok=True)
            for earlier in place.glob(f"events.out.tfevents.*{_SUFFIX}"):
                earlier.unlink()
            self._writer = EventFileWriter(str(place), filename_suffix=_SUFFIX)
        except OSError as error:
            raise BackupSyncError(f"--tensorboard {place}: cannot be written: {error.strerror}") from error
        self._last_written: dict[str, int] = {}
        """For each kind of metric sample, the last iteration that was written to the event file."""
        self._resumes: set[tuple[int, int]] = set()
        """The (epoch, iteration) of each resume in the trace so far."""
        self._restart_at(0)

    def catch_up(self, trace: Path) -> None:
        """Append the new metrics in `trace`, and make TensorBoard discard iterations that were undone."""
        from tensorboard.compat.proto.event_pb2 import Event  # noqa: PLC0415
        from tensorboard.compat.proto.summary_pb2 import Summary  # noqa: PLC0415

        started = 0.0
        resumes = set[tuple[int, int]]()
        for line in read_trace(trace):
            if isinstance(line, Header):
                started = line.started
            elif isinstance(line, Resumed):
                resumes.add((line.epoch, line.iteration))
        if self._last_written and (new_resumes := resumes - self._resumes):
            kept = min(iteration for _, iteration in new_resumes)
            self._restart_at(kept + 1)
            self._last_written = {kind: min(last, kept) for kind, last in self._last_written.items()}
        self._resumes |= resumes
        for sample in metric_samples(read_trace(trace)):
            if sample.iteration > self._last_written.get(sample.kind, -1):
                self._last_written[sample.kind] = sample.iteration
                values = [Summary.Value(tag=name, simple_value=value) for name, value in sample.named()]
                wall_time = started + sample.seconds
                self._writer.add_event(
                    Event(wall_time=wall_time, step=sample.iteration, summary=Summary(value=values))
                )
        self._writer.flush()

    def close(self) -> None:
        """Flush and close the file."""
        self._writer.close()

    def _restart_at(self, step: int) -> None:
        """Make TensorBoard discard its data from `step` on. The first such event discards nothing."""
        from tensorboard.compat.proto.event_pb2 import Event, SessionLog  # noqa: PLC0415

        self._writer.add_event(Event(step=step, session_log=SessionLog(status=SessionLog.START)))


@with_backend
def metrics(jobs: Backend, job: JobName, output: OutputOption = Output.TEXT) -> None:
    """Print the URLs of a job's Prometheus endpoints.

    With -o json, prints them as Prometheus file_sd targets.
    """
    targets = jobs.metrics_targets(job)
    text = []
    for target in targets:
        labels = target["labels"]
        source = f"{labels['role']} {labels.get('rank', '')}".rstrip()
        text.append(f"http://{target['targets'][0]}/metrics  {source}")
    print_result(CommandResult(text=text, data=targets), output)


@with_local_default
def export(
    jobs: Backend,
    job: JobName,
    tensorboard: Annotated[
        Path | None,
        typer.Option(metavar="DIRECTORY", help="Write a TensorBoard event file to DIRECTORY/JOB."),
    ] = None,
    table: Annotated[
        Path | None,
        typer.Option("--csv", metavar="FILE", help="Write a CSV file with one column per metric."),
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Keep exporting new metrics until the job ends.")
    ] = False,
) -> None:
    """Export a job's metrics to TensorBoard or CSV.

    Exports the loss, learning rate, gradient norm, evaluation results and the metrics that your training code
    logged. The job is looked up on this machine by default.
    """
    if tensorboard is None and table is None:
        raise BackupSyncError("export: no destination; pass --tensorboard DIRECTORY or --csv FILE")
    with ExitStack() as opened:
        events = None
        for trace in _traces(jobs, job, follow):
            _refuse_ddp(trace, job)
            if table is not None:
                _write_table(trace, table)
            if tensorboard is not None:
                events = events or opened.enter_context(closing(EventFile(tensorboard / job)))
                events.catch_up(trace)
    for destination in filter(None, (table, tensorboard and tensorboard / job)):
        print_text(str(destination))


def _refuse_ddp(trace: Path, job: str) -> None:
    header = next(iter(read_trace(trace)), None)
    if isinstance(header, Header) and header.manifest.get("spec", {}).get("program", {}).get("ddp"):
        raise BackupSyncError(
            f"job {job}: spec.program.ddp is true, so only the script knows its loss and metrics; log them "
            "in the script, and use `backupsync plot` for the iteration times"
        )


def _traces(jobs: Backend, job: str, follow: bool) -> Iterator[Path]:
    """Yield the path of the job's trace; with `follow`, repeatedly until after the job has ended."""
    while follow and jobs.is_starting(job):
        time.sleep(1.0)
    if follow:
        print_message(f"job {job}: exporting metrics until the job ends or is stopped")
    while True:
        began = time.monotonic()
        with jobs.trace(job) as (trace, is_running):
            yield trace
        if not (follow and is_running):
            return
        time.sleep(max(_EVERY_SECONDS, 4 * (time.monotonic() - began)))  # a long trace is read less often


def _write_table(trace: Path, path: Path) -> None:
    """Write a CSV row per iteration, with an evaluation in the row of the parameters it evaluated."""
    rows: dict[int, dict[str, object]] = {}
    for sample in metric_samples(read_trace(trace)):
        position = {
            "iteration": sample.iteration,
            "examples": sample.examples,
            "seconds": f"{sample.seconds:.3f}",
        }
        rows.setdefault(sample.iteration, dict(position)).update(sample.named())
    try:
        with path.open("w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, list(dict.fromkeys(name for row in rows.values() for name in row)))
            writer.writeheader()
            writer.writerows(rows.values())
    except OSError as error:
        raise BackupSyncError(f"--csv {path}: cannot be written: {error.strerror}") from error
