"""`make bench-cluster`: benchmarks of jobs and the operator on a real cluster.

- apply: time from `kubectl apply` to the first iteration, by phase, and writes to the API server.
- scale: convergence time, reconcile duration and operator memory for 50 to 200 jobs on KWOK nodes.
- stragglers: iteration time before two workers slow down, meanwhile, and after both are replaced.

Requires root, Linux and the images from `make images`. Results are not checked against their goals. Times
depend on the machine's load, which is recorded with them.
"""

import argparse
import json
import statistics
import time
from pathlib import Path
from typing import Any

import api_writes
import job_startup
import manifests
import operator_scale
import stragglers
from cluster_setup import IMAGE_TAG_VALUES, ROOT, BenchCluster, bench_cluster, commit, load_average
from operator_metrics import sample
from replacement_plot import draw
from rich.console import Console
from rich.table import Table

PARTS = ("apply", "scale", "stragglers")
echo = Console(width=110).print


def apply_bench(env: BenchCluster, repeats: int, steady_seconds: float) -> dict[str, Any]:
    """Run the digits example to its first iteration several times, and watch the last job keep running."""
    workers, backup = 4, 2
    took: list[dict[str, float]] = []
    costs: list[dict[str, Any]] = []
    resting: dict[str, Any] = {}
    for trial in range(repeats):
        job = manifests.in_namespace(env, f"bench-{int(time.time())}-{trial}", "digits")
        manifest = manifests.digits(workers, backup, 1_000_000)
        took.append(job_startup.measure(env, job, manifest) | {"load": load_average()[0]})
        costs.append(api_writes.to_running(env, job, manifest))
        echo(
            f"  trial {trial + 1}: first iteration after {took[-1]['total']:.1f} s, "
            f"load {took[-1]['load']:.1f}"
        )
        if trial == repeats - 1 and steady_seconds:
            resting = api_writes.steady(env, job, steady_seconds)
        job.delete()
        job.wait_until_gone()
        env.api.delete("namespace", None, job.namespace)
    page = env.operator.page("metrics")
    overlaps = sample(page, "backupsync_operator_overlapping_reconciles_total")
    return {
        "workers": workers,
        "backupWorkers": backup,
        "turns": took,
        "to_running": costs,
        "steady": resting,
        "overlapping_reconciles": overlaps,
    }


def show_apply(result: dict[str, Any]) -> None:
    """Print the phases, the writes and the steady state."""
    table = Table("phase", "median", "range", title="From apply to the first iteration (seconds)")
    for phase in (*job_startup.PHASES, "total", "running"):
        seconds = [trial[phase] for trial in result["turns"]]
        text = job_startup.TEXT.get(
            phase, {"total": "total", "running": "apply → status is Running"}.get(phase)
        )
        table.add_row(text, f"{statistics.median(seconds):.2f}", f"{min(seconds):.2f}-{max(seconds):.2f}")
    echo(table)
    ratios = [cost["ratio"] for cost in result["to_running"]]
    last = result["to_running"][-1]
    echo(
        f"writes until Running, relative to the ideal: {statistics.median(ratios):.2f} "
        f"({min(ratios):.2f}-{max(ratios):.2f}; ideal {last['ideal']}, plus {last['events']} events)"
    )
    echo(f"  {last['writes']}")
    if resting := result["steady"]:
        echo(
            f"writes per minute of a running job, excluding progress: {resting['other_writes_per_minute']:g}"
        )
        echo(f"  progress: {resting['progress_writes_per_minute']:g} per minute; other: {resting['other']}")
    echo(f"overlapping reconciliations: {result['overlapping_reconciles']:g}")


def stragglers_bench(env: BenchCluster, about: dict[str, Any], args: argparse.Namespace) -> None:
    """Run the straggler trials and plot the median one."""
    result = about | stragglers.measure(env, args.trials, args.before, args.after)
    stragglers.show(result)
    (args.out / "cluster-stragglers.json").write_text(json.dumps(result, indent=1) + "\n")
    middle = sorted(result["turns"], key=lambda trial: trial["ratio"])[len(result["turns"]) // 2]
    draw(middle, args.out / "cluster-stragglers.png", stragglers.PLOT_TITLE)
    echo(f"written: {args.out / 'cluster-stragglers.png'}")


def options() -> argparse.Namespace:
    """Parse the command line."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path, default=ROOT / "bench" / "results")
    parser.add_argument("--tag", default="0.1.0", help="tag of the images")
    parser.add_argument("--operator-tag", help="tag of the operator image, if it differs from --tag")
    parser.add_argument("--set", action="append", default=[], help="additional Helm values")
    parser.add_argument(
        "--parts", nargs="+", choices=PARTS, default=PARTS, help="parts to run (default: all)"
    )
    parser.add_argument("--repeats", type=int, default=5, help="number of trials of the apply part")
    parser.add_argument(
        "--steady", type=float, default=60.0, help="seconds to count the writes of a running job"
    )
    parser.add_argument(
        "--jobs", type=int, nargs="*", default=[50, 100, 200], help="job counts for the scale part"
    )
    parser.add_argument(
        "--trials", "--turns", type=int, default=3, help="number of trials of the stragglers part"
    )
    parser.add_argument(
        "--before", type=int, default=200, help="minimum iterations before the workers slow down"
    )
    parser.add_argument("--after", type=int, default=300, help="minimum iterations after they are replaced")
    parser.add_argument("--keep", action="store_true", help="leave the cluster running")
    return parser.parse_args()


def main() -> None:
    """Run the selected parts, print the results, and write JSON files and plots."""
    args = options()
    args.out.mkdir(parents=True, exist_ok=True)
    tags = dict.fromkeys(IMAGE_TAG_VALUES, args.tag) | {"operator": args.operator_tag or args.tag}
    with bench_cluster(tags, args.set, 1, args.keep) as env:
        about = {"commit": commit(), "values": args.set, "load_before": load_average()}
        if "apply" in args.parts and args.repeats:
            result = about | apply_bench(env, args.repeats, args.steady)
            show_apply(result)
            (args.out / "cluster.json").write_text(json.dumps(result, indent=1) + "\n")
        if "scale" in args.parts and args.jobs:
            points = operator_scale.measure(env, args.jobs)
            operator_scale.show(points)
            text = json.dumps(about | {"points": points}, indent=1)
            (args.out / "cluster-scale.json").write_text(text + "\n")
            operator_scale.plot(points, args.out / "cluster-scale.png")
        if "stragglers" in args.parts and args.trials:
            stragglers_bench(env, about, args)


if __name__ == "__main__":
    main()
