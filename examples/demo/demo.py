"""`make demo`: six machines train the same examples, and one of them is slow. README.md explains the result.

It waits for the slow machine, adds a backup worker, lets the job replace the slow worker, and finally trains
asynchronously. It prints a comparison, and writes demo.png, details.png and report.json (`runs[]`).
"""

import argparse
import json
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import msgspec
import summary
import timeline
import yaml
from background_job import BackgroundJob, JobFiles
from rich.console import Console, RenderableType
from rich.padding import Padding
from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
from rich.text import Text
from runs import MANIFEST, PROFILE, REPLACED, RUNS, Result, Run, manifest_of, read_result, save_digits
from shortened_settings import shortened_settings

from backupsync import reasons
from backupsync.trace import Header, Iteration, Line
from backupsync_client.plotting.report import plot

WIDTH: Final = 80
INDENT: Final = 5
POLL_SECONDS: Final = 0.5
"""Reading the trace more often would take CPU time from the job."""
SHOWN_EVENTS: Final = (reasons.STRAGGLER_DETECTED, reasons.STRAGGLER_REPLACED)
INTRODUCTION: Final = (
    "Six machines train a small network on handwritten digits, and one of them is 2.36 times slower. The "
    "training is real, but the machines are simulated: each is a process that sleeps until its step has "
    "taken about 0.1 s. No job is told which one is slow. The four runs take about two minutes."
)


def train(run: Run, out: Path, console: Console) -> Result:
    """Run one job to its end, and show its progress and what it does about the slow worker."""
    manifest = manifest_of(run, out)
    path = out / f"{run.name}.yaml"
    path.write_text(yaml.safe_dump(manifest, sort_keys=False))
    columns = (
        TextColumn(" " * (INDENT - 1)),
        BarColumn(),
        TextColumn("{task.description}"),
        TimeElapsedColumn(),
    )
    progress = Progress(
        *columns, console=console, transient=True, refresh_per_second=4, disable=not console.is_terminal
    )
    with BackgroundJob(path, PROFILE, JobFiles(out, run.name)) as job, progress:
        bar = progress.add_task("starting the workers", total=None)
        while job.is_running:
            time.sleep(POLL_SECONDS)
            if share := trained_share(job.files.trace_lines()):
                progress.update(bar, description=f"{share:4.0%} trained", completed=share, total=1)
            for event in job.new_events():
                if event.reason in SHOWN_EVENTS:
                    finding = event.message.partition(";")[0]  # the rest is advice for a real machine
                    indented(console, Text.assemble((event.reason, "yellow"), f": {finding}"))
    job.check()
    result = read_result(run, out)
    indented(console, Text(f"Trained in {result.report.wall_seconds:.1f} s.", "green"))
    return result


def trained_share(trace: Sequence[Line]) -> float:
    """Return the share of its examples that a job has trained so far."""
    examples = max((line.examples for line in trace if isinstance(line, Iteration)), default=0)
    if not examples:
        return 0.0
    header = next(line for line in trace if isinstance(line, Header))
    training = header.manifest["spec"]["training"]
    return examples / (training["epochs"] * header.batches_per_epoch * training["batchSize"])


def indented(console: Console, content: RenderableType) -> None:
    """Print something below a run's heading."""
    console.print(Padding.indent(content, INDENT))


def summarize(results: Sequence[Result], out: Path, console: Console) -> None:
    """Write the pictures and the combined report, and print the comparison."""
    sync, backup, replaced, asynchronous = results
    reports = [result.report for result in results]
    (out / "report.json").write_text(json.dumps({"runs": msgspec.to_builtins(reports)}, indent=1))
    timeline.draw([sync, backup, replaced]).savefig(out / "demo.png", dpi=150)
    plot(reports, out / "details.png")

    console.print("", summary.table(results))
    console.print(f"\n{summary.about_replacement(replaced)}\n\n{summary.about_async(asynchronous)}\n")
    for what, name in (("Picture", "demo.png"), ("Details", "details.png"), ("Report", "report.json")):
        console.print(f"{what + ':':9}{os.path.relpath(out / name)}", soft_wrap=True)
    console.print("\nNext, train a model of your own: docs/guide/first-job.md")


def main() -> None:
    """Run the four jobs and compare them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("out/demo"), help="output directory")
    out: Path = parser.parse_args().out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    console = Console(width=min(WIDTH, Console().width), markup=False, highlight=False)
    console.print(f"\n{INTRODUCTION}")
    save_digits(out)
    results = []
    for number, run in enumerate(RUNS, 1):
        console.print(Text.assemble(f"\n{number}/{len(RUNS)}  ", (run.title, "bold"), f": {run.description}"))
        if run is REPLACED:
            indented(console, "By default, that takes four minutes or more. This run shortens it:")
            console.print(Padding(shortened_settings(MANIFEST), (1, 0, 1, INDENT), expand=False))
        results.append(train(run, out, console))
    summarize(results, out, console)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
