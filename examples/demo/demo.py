"""`make demo`: compares N=4 with b=2, N=6 with b=0, and 6 asynchronous workers under the same stragglers.

It trains the digits model three times with the same seeds and number of examples, prints a comparison, and
writes report.json (`runs[]`), demo.png and details.png. The stragglers come from profile.yaml: step times
have a Gumbel tail measured in production traces, and rank 5 is always 2.36 times slower.

The synchronous runs share one optimizer, whose learning rate scales with the number of averaged gradients.
The asynchronous run uses the best optimizer of a small sweep, because it barely trains with their momentum.
"""

import argparse
import json
import os
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

import yaml
from matplotlib.figure import Figure
from rich.console import Console
from rich.table import Table

from backupsync.report import read_report
from backupsync_client.plotting.report import COLOURS, plot

HERE = Path(__file__).resolve().parent
TARGET = 0.95
EVALUATE_EXAMPLES = 1920
ASYNC_TRAINING = {"optimizer": {"name": "SGD", "lr": 0.2}, "scaling": "None"}
RUNS = (
    ("N=4, b=2", {"mode": "BackupSync", "workers": 4, "backupWorkers": 2}),
    ("N=6, b=0", {"mode": "Sync", "workers": 6}),
    ("async on 6", {"mode": "Async", "workers": 6}),
)
BAR_LABELS = (
    "Backup workers\nwait for the first 4 of 6",
    "Sync\nwaits for all 6",
    "Async\napplies stale gradients",
)


def manifest(name: str, aggregation: dict[str, Any], out: Path) -> dict[str, Any]:
    """Return the manifest with another aggregation, evaluated at the same example counts."""
    job = yaml.safe_load((HERE / "digits.yaml").read_text())
    job["metadata"]["name"] = name
    job["spec"]["aggregation"] = aggregation
    if aggregation["mode"] == "Async":
        job["spec"]["training"].update(ASYNC_TRAINING)
    accepted = 1 if aggregation["mode"] == "Async" else aggregation["workers"]
    batch = job["spec"]["training"]["batchSize"]
    job["spec"]["training"]["evaluation"] = {"everyIterations": EVALUATE_EXAMPLES // (accepted * batch)}
    job["spec"]["checkpoint"] = {"path": str(out / name / "checkpoints"), "everyIterations": 100}
    return job


def run(label: str, aggregation: dict[str, Any], out: Path) -> Path:
    """Run one job to its end; return the path of its report."""
    name = "demo-" + aggregation["mode"].lower()
    path = out / f"{name}.yaml"
    path.write_text(yaml.safe_dump(manifest(name, aggregation, out), sort_keys=False))
    report = out / f"{name}.json"
    print(f"\n=== {label} ===", flush=True)
    command = [sys.executable, "-m", "backupsync.cli", "run", str(path), "--replace"]
    command += ["--inject", str(HERE / "profile.yaml"), "--report", str(report)]
    command += ["--trace", str(out / f"{name}.trace.jsonl"), "--state-dir", str(out / "state")]
    subprocess.run(command, check=True, env={**os.environ, "PYTHONPATH": str(HERE.parent)})
    return report


def time_to(report: dict[str, Any], accuracy: float) -> float | None:
    """Return the wall seconds until an evaluation first reached `accuracy`, or None."""
    reached = (
        e["wall_seconds"] for e in report["evaluations"] if e["metrics"].get("accuracy", 0) >= accuracy
    )
    return next(reached, None)


def table(reports: list[dict[str, Any]]) -> Table:
    """Build the table that compares the three runs."""
    result = Table(title="Three runs with the same examples and stragglers")
    result.add_column("", justify="left")
    for label, _ in RUNS:
        result.add_column(label, justify="right")

    def row(name: str, cell: Any) -> None:
        result.add_row(name, *(cell(report) for report in reports))

    row("iterations", lambda r: f"{r['iterations']}")
    row("iteration time, median", lambda r: f"{r['iteration_seconds']['p50'] * 1e3:.0f} ms")
    row("iteration time, p99", lambda r: f"{r['iteration_seconds']['p99'] * 1e3:.0f} ms")
    row("ideal iteration time", ideal)
    row("measured / ideal", over_ideal)
    row("gradients dropped", lambda r: f"{r['dropped_ratio']:.0%}")
    row("wall time", lambda r: f"{r['wall_seconds']:.1f} s")
    row(f"wall time to {TARGET:.0%}", lambda r: seconds(time_to(r, TARGET)))
    row("test accuracy", lambda r: f"{r['final']['accuracy']:.1%}")
    return result


def ideal(report: dict[str, Any]) -> str:
    """Format the N-th order statistic of the injected step times, which asynchronous runs do not have."""
    return f"{report['ideal_seconds']['p50'] * 1e3:.0f} ms" if report["ideal_seconds"] else "-"


def over_ideal(report: dict[str, Any]) -> str:
    """Median iteration time over the median ideal one."""
    if not report["ideal_seconds"]:
        return "-"
    return f"{report['iteration_seconds']['p50'] / report['ideal_seconds']['p50']:.2f} ×"


def seconds(value: float | None) -> str:
    """Format a duration, or "not reached"."""
    return "not reached" if value is None else f"{value:.1f} s"


def draw(reports: list[dict[str, Any]]) -> Figure:
    """Draw each run's wall time as a bar, labelled with its final accuracy."""
    figure = Figure(figsize=(8, 2.7), layout="constrained")
    figure.suptitle("Time to train on the same number of examples, with one slow worker of six")
    axes = figure.subplots()
    bars = axes.barh((1, 2, 0), [r["wall_seconds"] for r in reports], color=COLOURS, tick_label=BAR_LABELS)
    times = [seconds(r["wall_seconds"]) for r in reports]
    axes.bar_label(bars, times, label_type="center", color="white", fontsize=14, fontweight="bold")
    axes.bar_label(bars, [f"{r['final']['accuracy']:.1%} test accuracy" for r in reports], padding=8)
    axes.margins(x=0.33)
    axes.set(xticks=[], frame_on=False)
    axes.tick_params(length=0, pad=8, labelsize=11)
    return figure


def conclusion(reports: list[dict[str, Any]]) -> str:
    """Explain the result. It quotes times and names no winner, as a busy machine can change the order."""
    backup, sync, asynchronous = (seconds(r["wall_seconds"]) for r in reports)
    return (
        f"Training took {sync} when it waited for the slow worker, {backup} with backup workers, and "
        f"{asynchronous} with Async, which never waits and whose gradients were only "
        f"{reports[2]['staleness']['mean']:.0f} updates old on average. They get staler with more workers: "
        "on 100 simulated machines, backup workers reach the same quality sooner than Async "
        "(bench/paper/results.md)."
    )


def summarize(paths: list[Path], out: Path) -> None:
    """Write the combined report and the plots, and print the comparison."""
    reports = [json.loads(path.read_text()) for path in paths]
    (out / "report.json").write_text(json.dumps({"runs": reports}, indent=1))
    draw(reports).savefig(out / "demo.png", dpi=150)
    plot([read_report(path) for path in paths], out / "details.png")
    Console().print("", table(reports))
    print(f"report: {out / 'report.json'}\nplot: {out / 'demo.png'}\ndetails: {out / 'details.png'}\n")
    print(textwrap.fill(conclusion(reports), 80, break_on_hyphens=False))
    print("\nNext, watch slow workers being detected and replaced:\n  make demo-stragglers")


def main() -> None:
    """Run the three jobs and compare them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("out/demo"), help="output directory")
    out: Path = parser.parse_args().out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    summarize([run(label, aggregation, out) for label, aggregation in RUNS], out)


if __name__ == "__main__":
    main()
