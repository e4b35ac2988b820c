"""`backupsync plot`: reports and traces as one picture."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer
from msgspec import structs

from backupsync.report import Report, from_trace, read_report
from backupsync.trace import read_trace
from backupsync_client.cli.options import StateDir
from backupsync_client.local.home import JobDirectory, state_root

_MOST_SERIES = 60


def plot(
    runs: Annotated[
        list[Path],
        typer.Argument(
            metavar="REPORT...", help="Reports, traces (*.jsonl) or names of local jobs, side by side."
        ),
    ],
    output: Annotated[
        Path, typer.Option("-o", "--output", metavar="PICTURE", help="Where it is written: png, svg or pdf.")
    ] = Path("plot.png"),
    state_dir: StateDir = None,
) -> None:
    """Draw iteration times, arrivals, accepted and dropped per worker, and every metric of the runs."""
    reports = named_apart(
        [_report(path, state_root(state_dir)) for path in runs], [path.stem for path in runs]
    )
    # matplotlib takes a second to import; nothing else here needs it.
    from backupsync_client.plotting import plot as draw  # noqa: PLC0415
    from backupsync_client.plotting.series import names_of  # noqa: PLC0415

    draw(reports, output, names_of(reports)[:_MOST_SERIES])
    typer.echo(str(output))


def named_apart(reports: Sequence[Report], files: Sequence[str]) -> list[Report]:
    """Return the reports, those of one name (two runs of one manifest) named after their files."""
    names = [report.name for report in reports]
    return [
        structs.replace(report, name=f"{report.name}: {file}") if names.count(report.name) > 1 else report
        for report, file in zip(reports, files, strict=True)
    ]


def _report(path: Path, state: Path) -> Report:
    if not path.is_file() and (job := JobDirectory(state, str(path))).exists:
        path = job.trace_file
    return from_trace(read_trace(path)) if path.suffix == ".jsonl" else read_report(path)
