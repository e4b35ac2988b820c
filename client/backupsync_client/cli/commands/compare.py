"""`backupsync compare` and `backupsync plot`, which set runs side by side."""

import json
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from msgspec import UNSET, structs
from rich.table import Table
from rich.text import Text

from backupsync.analysis.best_and_mean_metrics import Best
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.report import Report, from_trace, read_report
from backupsync.report.comparison import ComparedRun, Result, best, compare, disambiguate
from backupsync.runtime.file_status import exists, is_file
from backupsync.runtime.formatting import percent
from backupsync.runtime.logs import printable
from backupsync.spec.retired import is_retired
from backupsync.trace import TraceError, read_trace
from backupsync_client.cli.backend import CommandResult
from backupsync_client.cli.local_backend import LocalBackend
from backupsync_client.cli.options import Output, OutputOption, StateDir
from backupsync_client.cli.output import print_result, print_warning
from backupsync_client.console import LiteralConsole, print_text
from backupsync_client.formatting import clock, format_metric
from backupsync_client.local.state_directory import JobDirectory, state_root

_SETTINGS_IN_A_LINE: Final = 3
_MAX_SERIES = 60


def compare_jobs(
    jobs: Annotated[
        list[str],
        typer.Argument(
            metavar="JOB",
            help="Names of the local jobs to compare. They can be finished or still running.",
        ),
    ],
    output: OutputOption = Output.TEXT,
    state_dir: StateDir = None,
) -> None:
    """Compare the settings and results of local jobs.

    Shows the manifest fields and script options that differ between the jobs, next to each job's metrics.
    Jobs may still be running. Wall time excludes pauses, and a resumed job shows its latest manifest.

    `recent loss` (`metrics.loss` in JSON) is the mean training loss over the last twentieth of the run. A
    value such as `0.93 (iteration 600)` (`measuredAt`) is older than the last update, and is never marked as
    the best once the job has ended. `no result` (`missing`) means that the latest evaluation failed or gave
    NaN, or that the final parameters were not evaluated.

    If a program logs a metric that its evaluation returns too, such as `accuracy`, the logged value is
    `train accuracy`. In JSON, it is `accuracy`, and the evaluation's is `evaluation/accuracy`.
    """
    backend = LocalBackend(state_root(state_dir))
    results = []
    for directory in map(backend.job, dict.fromkeys(jobs)):
        manifest = directory.read_job().model_dump(mode="json", by_alias=True)
        results.append((manifest, _result(directory, evaluates_last_update=not is_retired(manifest))))
    runs = compare(results)
    # With minBatchSize, the same number of iterations can mean very different amounts of training.
    balanced = any(manifest["spec"].get("training", {}).get("minBatchSize") for manifest, _ in results)
    table = _table([run.with_labels() for run in runs], examples=balanced)
    print_result(
        CommandResult(text=table if sys.stdout.isatty() else _unwrapped_lines(table), data=runs), output
    )


def _unwrapped_lines(table: Table) -> list[str]:
    console = LiteralConsole(width=1000, color_system=None)
    with console.capture() as captured:
        console.print(table)
    return [line.rstrip() for line in captured.get().splitlines()]


def _result(directory: JobDirectory, *, evaluates_last_update: bool) -> Result:
    from_status = _result_from_status(directory.read_status(), evaluates_last_update=evaluates_last_update)
    with suppress(TraceError):  # the trace of a job that has not started has no header
        if exists(directory.report_file) and directory.lock.holder() is None:
            result = Result.of_report(read_report(directory.report_file))
        elif exists(directory.trace_file):
            result = Result.of_report(from_trace(read_trace(directory.trace_file)))
        else:
            return from_status
        # A job can fail even though its aggregator was only stopped.
        return structs.replace(
            result,
            outcome=from_status.outcome,
            best=from_status.best or result.best,
            reason=from_status.reason,
        )
    return from_status


def _result_from_status(status: JobStatus, *, evaluates_last_update: bool) -> Result:
    """Build a job's results for `backupsync compare` from its status, the only source if it has no trace."""
    progress = status.progress
    loss = {} if progress is None or progress.loss is None else {"loss": progress.loss}
    evaluated = disambiguate(progress.evaluation, progress.metrics) if progress else {}
    evaluated_at = progress.older_evaluation if progress else None
    outdated = evaluated_at is not None and status.phase == "Succeeded" and evaluates_last_update
    missing = tuple(evaluated) if outdated else ()
    evaluated = {} if missing else evaluated
    reasons_of_phase = (c.reason for c in status.conditions if c.type == status.phase and c.status == "True")
    return Result(
        outcome=None if status.active else status.phase,
        iterations=progress.iteration if progress else 0,
        wall_seconds=progress.virtual.seconds if progress and progress.virtual else status.active_seconds,
        metrics={**loss, **progress.metrics, **evaluated} if progress else {},
        measured_at={} if evaluated_at is None else dict.fromkeys(evaluated, evaluated_at),
        missing=missing,
        skipped_ratio=UNSET if progress is None or progress.skipped_ratio is None else progress.skipped_ratio,
        best=progress.best if progress else None,
        reason=next(reasons_of_phase, ""),
    )


def _table(runs: list[ComparedRun], *, examples: bool = False) -> Table:
    """Build the table with a row per run, or a column if many settings differ."""
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="dim", show_edge=False)
    metrics = dict.fromkeys(name for run in runs for name in run.metrics)
    metrics |= dict.fromkeys(name for run in runs for name in run.missing)
    bests = [run.best for run in runs if run.best]
    settings = list(runs[0].settings)
    skips = any(run.skipped_ratio is not UNSET for run in runs)
    counts = ["ITERATIONS", "EXAMPLES"] if examples else ["ITERATIONS"]
    numbers = (*counts, "WALL", *(["SKIPPED"] if skips else []), *metrics)
    headings = ("JOB", *settings, "STATE", *numbers, *(["BEST"] if bests else []))
    highest = {name: best(runs, name) for name in metrics}
    rows = []
    for run in runs:
        state = f"Failed: {run.reason}" if run.outcome == "Failed" else run.outcome
        row = [Text(run.job), *(_setting(run.settings[name]) for name in settings)]
        row += [Text(state or "running"), Text(f"{run.iterations:,}")]
        if examples:
            row.append(Text("–" if run.examples is UNSET else f"{run.examples:,}"))
        row.append(Text(clock(run.wall_seconds)))
        if skips:
            row.append(Text("–" if run.skipped_ratio is UNSET else percent(run.skipped_ratio)))
        row += [_metric(run, name, highest[name]) for name in metrics]
        if bests:
            row.append(_best(run.best, bests))
        rows.append(row)
    if len(settings) > max(_SETTINGS_IN_A_LINE, len(runs)):
        transposed = [list(column) for column in zip(map(Text, map(printable, headings)), *rows, strict=True)]
        names, *rows = transposed
        for name in names:
            table.add_column(name, overflow="fold")
    else:
        for heading in headings:
            right = heading in numbers
            table.add_column(Text(printable(heading)), justify="right" if right else "left", no_wrap=True)
    for row in rows:
        table.add_row(*row)
    return table


def _setting(value: Any) -> Text:
    if value is None:
        return Text("–")
    return Text(printable(value) if isinstance(value, str) else json.dumps(value))


def _best(run_best: Best | None, all_bests: list[Best]) -> Text:
    is_best_of_all = len(all_bests) > 1 and not any(other.beats(run_best) for other in all_bests)
    return Text(printable(str(run_best or "–")), style="bold green" if is_best_of_all else "")


def _metric(run: ComparedRun, name: str, highest: float | None) -> Text:
    if (value := run.metrics.get(name)) is None:
        return Text("no result", style="yellow") if name in run.missing else Text("–")
    return Text(
        format_metric(value, run.measured_at.get(name)), style="bold green" if value == highest else ""
    )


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
