"""`backupsync export`: the figures of a local run for other tools, also while it trains."""

import csv
import time
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from backupsync.errors import BackupSyncError
from backupsync.report.scalars import Moment, moments
from backupsync.trace import Header, read_trace
from backupsync_client.cli.boundary import say
from backupsync_client.cli.local_jobs import Local
from backupsync_client.cli.options import JobName, StateDir
from backupsync_client.local.home import JobDirectory, state_root

if TYPE_CHECKING:
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

_SUFFIX: Final = ".backupsync"
"""Of event files that this command has written, and may replace."""
_EVERY_SECONDS: Final = 5.0


def export(
    job: JobName,
    tensorboard: Annotated[
        Path | None,
        typer.Option(
            "--tensorboard",
            metavar="DIRECTORY",
            help="Write an event file into DIRECTORY/JOB: `tensorboard --logdir DIRECTORY` shows its runs.",
        ),
    ] = None,
    table: Annotated[
        Path | None, typer.Option("--csv", metavar="FILE", help="Write a table, a column for each figure.")
    ] = None,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Go on until the job ends; with --tensorboard.")
    ] = False,
    state_dir: StateDir = None,
) -> None:
    """Write loss, learning rate, what the program logged, and its evaluations, for other tools."""
    if (tensorboard is None) == (table is None):
        raise BackupSyncError("export: say where to: --tensorboard DIRECTORY or --csv FILE")
    if follow and tensorboard is None:
        raise BackupSyncError("export: --follow goes with --tensorboard; a table is written once")
    directory = Local(state_root(state_dir)).job(job)
    if not directory.trace_file.exists():
        raise BackupSyncError(f"job {job}: has no trace; spec.trace.limitMebibytes = 0 leaves it out")
    if table is not None:
        _write_table(directory, table)
        typer.echo(str(table))
    elif tensorboard is not None:
        _write_events(directory, tensorboard / job, follow)
        typer.echo(str(tensorboard / job))


def _write_table(directory: JobDirectory, path: Path) -> None:
    """Write a line for each update and each evaluation, as they happened."""
    names = dict.fromkeys(name for moment in _moments(directory) for name, _ in moment.named())
    try:
        with path.open("w", newline="", encoding="utf-8") as file:
            writer = csv.DictWriter(file, ["iteration", "examples", "seconds", *names])
            writer.writeheader()
            for moment in _moments(directory):
                place = {"iteration": moment.iteration, "examples": moment.examples}
                writer.writerow(place | {"seconds": f"{moment.seconds:.3f}"} | dict(moment.named()))
    except OSError as error:
        raise BackupSyncError(f"--csv {path}: cannot be written: {error.strerror}") from error


def _write_events(directory: JobDirectory, place: Path, follow: bool) -> None:
    """Write what there is, and with `follow` what comes, as TensorBoard reads it."""
    try:
        from tensorboard.summary.writer.event_file_writer import EventFileWriter  # noqa: PLC0415
    except ImportError as error:
        raise BackupSyncError(
            "--tensorboard: needs a package that is not installed: pip install tensorboard"
        ) from error
    try:
        place.mkdir(parents=True, exist_ok=True)
        for earlier in place.glob(f"events.out.tfevents.*{_SUFFIX}"):
            earlier.unlink()
        writer = EventFileWriter(str(place), filename_suffix=_SUFFIX)
    except OSError as error:
        raise BackupSyncError(f"--tensorboard {place}: cannot be written: {error.strerror}") from error
    told: dict[str, int] = {}
    if follow:
        say(f"job {directory.name}: figures are written to {place} until it ends")
    try:
        while True:
            runs = directory.lock.holder() is not None
            _add(writer, _started(directory), _moments(directory), told)
            writer.flush()
            if not (follow and runs):
                return
            time.sleep(_EVERY_SECONDS)
    finally:
        writer.close()


def _add(writer: "EventFileWriter", started: float, told: Iterable[Moment], until: dict[str, int]) -> None:
    """Add what is newer than `until`, the last iteration of each kind."""
    from tensorboard.compat.proto.event_pb2 import Event  # noqa: PLC0415
    from tensorboard.compat.proto.summary_pb2 import Summary  # noqa: PLC0415

    for moment in told:
        if moment.iteration <= until.get(moment.kind, -1):
            continue
        until[moment.kind] = moment.iteration
        values = [Summary.Value(tag=name, simple_value=value) for name, value in moment.named()]
        at = started + moment.seconds
        writer.add_event(Event(wall_time=at, step=moment.iteration, summary=Summary(value=values)))


def _moments(directory: JobDirectory) -> Iterable[Moment]:
    return moments(read_trace(directory.trace_file))


def _started(directory: JobDirectory) -> float:
    """Return when the job began, in Unix time."""
    header = next(iter(read_trace(directory.trace_file)), None)
    return header.started if isinstance(header, Header) else 0.0
