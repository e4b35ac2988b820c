"""`backupsync plot`."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer
from msgspec import structs

from backupsync.report import Report, from_trace, read_report
from backupsync.runtime.file_status import is_file
from backupsync.trace import read_trace
from backupsync_client.cli.options import StateDir
from backupsync_client.cli.output import print_warning
from backupsync_client.console import print_text
from backupsync_client.local.state_directory import JobDirectory, state_root

_MAX_SERIES = 60


def plot(
    runs: Annotated[
        list[Path],
        typer.Argument(
            metavar="RUN",
            help="Runs to plot. Each is the name of a local job, or a file written by `backupsync run "
            "--report` or `--trace` (*.jsonl).",
        ),
    ],
    output: Annotated[
        Path, typer.Option("-o", "--output", metavar="FILE", help="PNG, SVG or PDF file to write.")
    ] = Path("plot.png"),
    state_dir: StateDir = None,
) -> None:
    """Plot the timing and metrics of one or more runs.

    Shows iteration times, gradient arrival times, how many of each worker's gradients were used or dropped as
    late, and up to 60 logged metrics.
    """
    reports = disambiguate_names(
        [_report(path, state_root(state_dir)) for path in runs], [path.stem for path in runs]
    )
    # Imported late, because matplotlib takes a second to load.
    from backupsync_client.plotting.report import plot as draw  # noqa: PLC0415
    from backupsync_client.plotting.report_panels import metric_names  # noqa: PLC0415

    if missing := draw(reports, output, metric_names(reports)[:_MAX_SERIES]):
        print_warning(
            f"{output} shows boxes for the characters {missing}, which its font lacks; name a font that has "
            "them as font.family in a file matplotlibrc in the working directory"
        )
    print_text(str(output))


def disambiguate_names(reports: Sequence[Report], files: Sequence[str]) -> list[Report]:
    """Append the name of its file, from `files`, to each report name that is not unique."""
    names = [report.name for report in reports]
    return [
        structs.replace(report, name=f"{report.name}: {file}") if names.count(report.name) > 1 else report
        for report, file in zip(reports, files, strict=True)
    ]


def _report(path: Path, state: Path) -> Report:
    if not is_file(path) and (job := JobDirectory(state, str(path))).exists:
        path = job.trace_file
    return from_trace(read_trace(path)) if path.suffix == ".jsonl" else read_report(path)
