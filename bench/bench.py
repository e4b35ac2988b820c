"""`make bench` and `make bench-full`: run the benchmarks and write a table and summary.json.

Results are not checked against their goals: the exit code is 0 if everything could be measured. The README in
this folder describes each benchmark.
"""

import argparse
import json
import signal
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import plots
from figures import (
    aggregator_cpus,
    aggregator_throughput,
    balanced_batches,
    checkpoint_time,
    ddp_overhead,
    ddp_scale,
    ddp_time_to_loss,
    diagnosis,
    diagnosis_prometheus,
    gpu_host_work,
    grouped_fine_tuning,
    grouped_lengths,
    iteration_time,
    loader_processes,
    local_steps,
    lost_machines,
    many_shards,
    mirrored_shards,
    overlap,
    pattern_times,
    peak_memory,
    planner_throughput,
    regression,
    scaling,
    shard_links,
    short_backward,
    slow_networks,
    startup_time,
    straggler_replacement,
    straggler_speedup,
    surviving_machines,
    true_size,
    wire_options,
)
from harness import network_namespaces, slow_motion
from harness.measurement import Config, Row, split_budget
from programs.slowness_patterns import DDP_PATTERNS, PATTERNS, SERVER_PATTERNS
from rich.console import Console
from rich.table import Table

from backupsync.runtime.markdown import markdown_table


class Benchmark(NamedTuple):
    """A benchmark and its share of the time budget, roughly in minutes."""

    measure: Callable[[Config], list[Row]]
    share: float
    always: bool = True
    """Whether `make bench` runs it too, and not only `make bench-full`."""
    root: bool = False
    """Whether `make bench` skips it if it cannot create network namespaces."""
    cgroups: bool = False
    """Whether `make bench` skips it without the controllers of cgroup v1."""


BENCHMARKS: Final = {
    "startup": Benchmark(startup_time.measure, 1.5),
    "loaders": Benchmark(loader_processes.measure, 1.5, always=False),
    "memory": Benchmark(peak_memory.measure, 6),
    "traffic": Benchmark(aggregator_throughput.measure, 4.5),
    "tail": Benchmark(straggler_speedup.measure, 5.5),
    "patterns": Benchmark(pattern_times.measure, 19, root=True),
    "template": Benchmark(pattern_times.measure_template, 14, root=True),
    "shortest": Benchmark(pattern_times.measure_shortest, 3, root=True),
    "lengths": Benchmark(grouped_lengths.measure, 11, always=False, root=True),
    "lengths-loss": Benchmark(grouped_fine_tuning.measure, 15, always=False),
    "true-size": Benchmark(true_size.measure, 35, always=False, root=True, cgroups=True),
    "short-backward": Benchmark(short_backward.measure, 4),
    "checkpoint-time": Benchmark(checkpoint_time.measure, 12, root=True, cgroups=True),
    "shards": Benchmark(shard_links.measure, 25, root=True),
    "overlap-gain": Benchmark(overlap.measure_gain, 3, root=True),
    "overlap-loss": Benchmark(overlap.measure_loss, 5, root=True),
    "overlap-memory": Benchmark(overlap.measure_memory, 3, root=True),
    "mirror-cost": Benchmark(mirrored_shards.measure_cost, 4, root=True),
    "mirror-slow-link": Benchmark(mirrored_shards.measure_slow_link, 12, root=True),
    "mirror-memory": Benchmark(mirrored_shards.measure_memory, 2, root=True),
    "mirror-state": Benchmark(mirrored_shards.measure_state, 3),
    "mirror-failures": Benchmark(lost_machines.measure, 28, root=True),
    "mirror-survivors": Benchmark(surviving_machines.measure_one_by_one, 12, always=False, root=True),
    "mirror-simultaneous": Benchmark(surviving_machines.measure_at_once, 12, always=False, root=True),
    **{
        name: Benchmark(partial(pattern_times.measure_patterns, name, [name]), 3, root=True)
        for name in DDP_PATTERNS
    },
    "ddp-loss": Benchmark(ddp_time_to_loss.measure, 4, root=True),
    "balance-loss": Benchmark(balanced_batches.measure, 7, root=True),
    "ddp-cpu": Benchmark(ddp_overhead.measure_cpu, 1.5),
    "ddp-memory": Benchmark(ddp_overhead.measure_memory, 1.5),
    "ddp-scale": Benchmark(ddp_scale.measure, 12, always=False),
    "diagnosis-causes": Benchmark(diagnosis.measure_causes, 10),
    "diagnosis-healthy": Benchmark(diagnosis.measure_healthy, 8),
    "diagnosis-cost": Benchmark(diagnosis.measure_cost, 6),
    "diagnosis-prometheus": Benchmark(diagnosis_prometheus.measure, 7, always=False),
    "cost": Benchmark(
        iteration_time.measure, 17.5
    ),  # after the others, since it makes the best use of leftover time
    "replacement": Benchmark(straggler_replacement.measure, 2, always=False),
    "options": Benchmark(wire_options.measure, 7.5, always=False),
    "optimizer": Benchmark(iteration_time.measure_optimizer, 3, always=False),
    "growth": Benchmark(scaling.measure, 42, always=False),
    "slower": Benchmark(slow_networks.measure, 13, always=False),
    "across": Benchmark(local_steps.measure, 14, always=False),
    "cores": Benchmark(aggregator_cpus.measure, 4, always=False),
    "shard-cpu": Benchmark(aggregator_cpus.measure_shards, 5, always=False),
    "shard-memory": Benchmark(peak_memory.measure_shards, 4.5, always=False),
    "many-shards": Benchmark(many_shards.measure, 10, always=False),
    "regression": Benchmark(regression.measure, 2, always=False),
    "gpu": Benchmark(gpu_host_work.measure, 3, always=False),
    "planner": Benchmark(planner_throughput.measure, 1, always=False),
}
GROUPS: Final = {
    group: [name for name in BENCHMARKS if name.startswith(f"{group}-")]
    for group in ("ddp", "diagnosis", "mirror", "overlap")
}
ROWS: Final = {"patterns": PATTERNS, "shards": shard_links.ROWS, "true-size": true_size.ROWS}
ALIASES: Final = {"ddp-healthy": "equal", "ddp-straggler": "one-2.36"}
"""Former benchmarks, and the rows of `patterns` that have replaced them."""


def select(figures: Sequence[str], rows: Sequence[str]) -> tuple[list[str], tuple[str, ...]]:
    """Return the benchmarks and the rows that `--figures` and `--rows` name.

    A row selects its benchmark, unless `--figures` names `template` and that has the row.
    """
    named = [each for name in figures if name not in ALIASES for each in GROUPS.get(name, [name])]
    aliased = [ALIASES[name] for name in figures if name in ALIASES]
    template_rows = SERVER_PATTERNS if "template" in named else []
    selecting = [row for row in rows if row not in template_rows] + aliased
    implied = [name for name, own in ROWS.items() if any(row in own for row in selecting)]
    return list(dict.fromkeys([*named, *implied])), (*rows, *aliased)


def run(chosen: Sequence[str], config: Config) -> tuple[list[Row], bool]:
    """Run the benchmarks in order, continuing after errors. Return the rows and whether all succeeded."""
    found, succeeded = list[Row](), True
    times = split_budget(config.seconds, [BENCHMARKS[name].share for name in chosen])
    for name, seconds in zip(chosen, times, strict=True):
        print(f"{time.strftime('%H:%M:%S')} {name}: up to {seconds / 60:.1f} min", flush=True)
        try:
            found += BENCHMARKS[name].measure(config._replace(seconds=seconds))
        except Exception:
            traceback.print_exc()
            succeeded = False
        summary = [r._asdict() for r in found]
        (config.out / "summary.json").write_text(json.dumps(summary, indent=1) + "\n")
    return found, succeeded


def default_benchmarks(*, full: bool) -> list[str]:
    """Return the benchmarks of `make bench-full`, or those of `make bench` that this user can run."""
    chosen = [name for name, benchmark in BENCHMARKS.items() if full or benchmark.always]
    if full:
        return chosen
    skipped = []
    if not network_namespaces.available():
        skipped = [name for name in chosen if BENCHMARKS[name].root]
        print(f"skipped, because they need root and iproute2: {', '.join(skipped)}")
    elif not slow_motion.available():
        skipped = [name for name in chosen if BENCHMARKS[name].cgroups]
        print(f"skipped, because they need cgroup v1: {', '.join(skipped)}")
    return [name for name in chosen if name not in skipped]


def show(rows: Sequence[Row]) -> None:
    """Print the table."""
    table = Table(
        "metric",
        "goal",
        "median",
        "range",
        "unit",
        "baseline",
        title="Results on this machine (median and range)",
    )
    for row in rows:
        table.add_row(row.name, row.goal, f"{row.median:.3g}", row.range, row.unit, row.peer)
    # Do not wrap rows when the output is piped, so that it can be searched.
    Console(width=None if sys.stdout.isatty() else 200).print(table)


def markdown(rows: Sequence[Row]) -> str:
    """Return the table as Markdown."""
    cells = []
    for row in rows:
        unit = "" if row.unit == "ratio" else f" {row.unit}"
        cells.append((row.name, row.goal, f"{row.median:.3g}{unit}", row.range, row.peer))
    return markdown_table(("metric", "goal", "median", "range", "baseline"), cells, right=(2, 3)) + "\n"


def main() -> int:
    """Run the benchmarks, then print and save the results."""
    # Exit normally on these signals, so that suspended processes are cleaned up.
    for ending in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, lambda number, _: sys.exit(128 + number))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("bench/results"))
    parser.add_argument("--full", action="store_true", help="run all benchmarks")
    parser.add_argument(
        "--figures",
        nargs="+",
        choices=[*BENCHMARKS, *GROUPS, *ALIASES],
        default=[],
        help="run only these benchmarks",
    )
    parser.add_argument("--minutes", type=float, help="total time budget (default: 180, or 290 with --full)")
    parser.add_argument("--repeats", type=int, default=Config._field_defaults["repeats"])
    parser.add_argument("--million", type=int, default=25, help="model size in millions of parameters")
    parser.add_argument("--workers", type=int, nargs="+", default=[2, 4, 8])
    parser.add_argument(
        "--rows",
        nargs="+",
        choices=[row for own in ROWS.values() for row in own],
        default=[],
        help="measure only these rows of `patterns`, `shards` or `true-size`, or of `template` with "
        "--figures template",
    )
    parser.add_argument(
        "--against", default=Config._field_defaults["against"], help="the baseline of `regression` and `gpu`"
    )
    parser.add_argument(
        "--congestion",
        default=Config._field_defaults["congestion"],
        help="TCP's algorithm on the eight machines",
    )
    args = parser.parse_args()
    out: Path = args.out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    minutes = args.minutes or (290.0 if args.full else 180.0)
    config = Config(out, args.repeats, minutes * 60, args.million, tuple(args.workers))
    chosen, chosen_rows = select(args.figures, args.rows)
    config = config._replace(rows=chosen_rows, against=args.against, congestion=args.congestion)
    rows, succeeded = run(chosen or default_benchmarks(full=args.full), config)
    show(rows)
    (out / "summary.md").write_text(markdown(rows))
    images = plots.draw(out, out)
    print("\n".join(f"written: {file}" for file in (out / "summary.json", *images)))
    return 0 if succeeded else 1


if __name__ == "__main__":
    sys.exit(main())
