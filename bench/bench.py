"""`make bench` and `make bench-full`: every figure side by side with its peer, in one table and summary.json.

Nothing is judged: the command exits 0 when it could measure. How each figure is taken stands in the README of
this folder, and at the top of the module that takes it.
"""

import argparse
import json
import signal
import sys
import time
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import across
import cores
import cost
import growth
import memory
import options
import pictures
import planner
import replacement
import slower
import startup
import tail
import traffic
from rich.console import Console
from rich.table import Table
from rows import Plan, Row, portions


class Figure(NamedTuple):
    """A module's measurement, and its share of the time: minutes, where all have what they need."""

    measure: Callable[[Plan], list[Row]]
    share: float
    always: bool = True
    """Part of `make bench`, not of `make bench-full` alone."""


FIGURES: Final = {
    "startup": Figure(startup.measure, 1.5),
    "memory": Figure(memory.measure, 6),
    "traffic": Figure(traffic.measure, 4.5),
    "tail": Figure(tail.measure, 5.5),
    "cost": Figure(cost.measure, 17.5),  # after the others: it has most to do with what they leave
    "replacement": Figure(replacement.measure, 2, always=False),
    "options": Figure(options.measure, 7.5, always=False),
    "growth": Figure(growth.measure, 42, always=False),
    "slower": Figure(slower.measure, 13, always=False),
    "across": Figure(across.measure, 14, always=False),
    "cores": Figure(cores.measure, 4, always=False),
    "planner": Figure(planner.measure, 1, always=False),
}


def run(chosen: Sequence[str], plan: Plan) -> tuple[list[Row], bool]:
    """Take the figures in order; one that cannot be taken is said, and does not keep the others."""
    found, whole = list[Row](), True
    times = portions(plan.seconds, [FIGURES[name].share for name in chosen])
    for name, seconds in zip(chosen, times, strict=True):
        print(f"{time.strftime('%H:%M:%S')} {name}: up to {seconds / 60:.1f} min", flush=True)
        try:
            found += FIGURES[name].measure(plan._replace(seconds=seconds))
        except Exception:
            traceback.print_exc()
            whole = False
        summary = [r._asdict() for r in found]
        (plan.out / "summary.json").write_text(json.dumps(summary, indent=1) + "\n")
    return found, whole


def show(rows: Sequence[Row]) -> None:
    """Print the table."""
    table = Table(
        "what", "goal", "median", "range", "unit", "beside", title="Measured here, median and range"
    )
    for row in rows:
        table.add_row(
            row.name, row.goal, f"{row.median:.3g}", f"{row.low:.3g}-{row.high:.3g}", row.unit, row.peer
        )
    # Where nobody looks at a terminal, rows are not broken: they are searched, not read.
    Console(width=None if sys.stdout.isatty() else 200).print(table)


def markdown(rows: Sequence[Row]) -> str:
    """The same as a page has it."""
    lines = ["| what | goal | median | range | beside |", "|---|---|---:|---:|---|"]
    for row in rows:
        unit = "" if row.unit == "ratio" else f" {row.unit}"
        between = f"{row.low:.3g}-{row.high:.3g}"
        lines.append(f"| {row.name} | {row.goal} | {row.median:.3g}{unit} | {between} | {row.peer} |")
    return "\n".join(lines) + "\n"


def main() -> int:
    """Measure, print and write."""
    # Sides that take turns are ended on the way out: nobody else would wake those that are stopped.
    for ending in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(ending, lambda number, _: sys.exit(128 + number))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=Path("bench/results"))
    parser.add_argument("--full", action="store_true", help="every figure there is")
    parser.add_argument("--figures", nargs="+", choices=FIGURES, help="these alone")
    parser.add_argument("--minutes", type=float, help="time of all of them together (28; 120 with --full)")
    parser.add_argument("--repeats", type=int, default=Plan._field_defaults["repeats"])
    parser.add_argument("--million", type=int, default=25, help="parameters of the model, in millions")
    parser.add_argument("--workers", type=int, nargs="+", default=[2, 4, 8])
    args = parser.parse_args()
    out: Path = args.out.resolve()
    out.mkdir(parents=True, exist_ok=True)
    minutes = args.minutes or (120.0 if args.full else 28.0)
    plan = Plan(out, args.repeats, minutes * 60, args.million, tuple(args.workers))
    chosen = args.figures or [name for name, figure in FIGURES.items() if args.full or figure.always]
    rows, whole = run(chosen, plan)
    show(rows)
    (out / "summary.md").write_text(markdown(rows))
    made = pictures.draw(out, out)
    print("\n".join(f"written: {file}" for file in (out / "summary.json", *made)))
    return 0 if whole else 1


if __name__ == "__main__":
    sys.exit(main())
