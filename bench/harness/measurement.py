"""Benchmark settings, repeated trials and result rows.

A trial measures both sides of a ratio back to back, so that drift in the machine's speed affects both. A row
is the median and range of that ratio over the trials.
"""

import json
import os
import platform
import statistics
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple, TypeVar

import torch
import zmq

T = TypeVar("T")
Trial = dict[str, float]
"""The measurements of one trial, by side."""


class Row(NamedTuple):
    """One line of summary.json."""

    name: str
    unit: str
    goal: str
    median: float
    low: float
    high: float
    peer: str

    @property
    def range(self) -> str:
        """The lowest and the highest value, as text."""
        return f"{self.low:.3g}-{self.high:.3g}"


class Config(NamedTuple):
    """The settings of a benchmark run."""

    out: Path
    repeats: int = 7
    seconds: float = 300.0
    """Time budget. After the first trial, no trial starts that would exceed it."""
    million: int = 25
    """Model size in millions of parameters."""
    workers: tuple[int, ...] = (2, 4, 8)
    rows: tuple[str, ...] = ()
    """The rows of the benchmarks `patterns`, `template`, `shards` and `true-size` to measure."""
    against: str = "0c96a19"
    """The commit that the benchmark `regression` compares with; by default the last one without shards."""
    congestion: str = "cubic"
    """TCP congestion control on the eight machines. Linux's default, which a host may have changed."""

    def chosen_rows(self, names: Collection[str]) -> list[str]:
        """Return those of a benchmark's rows that `rows` names, or all if it names none of them."""
        return [name for name in names if name in self.rows] or list(names)


def row(name: str, values: Sequence[float], peer: str, goal: str = "", unit: str = "ratio") -> Row:
    """Summarise values as median and range."""
    return Row(name, unit, goal, statistics.median(values), min(values), max(values), peer)


def ratio(name: str, trials: Sequence[Trial], ours: str, theirs: str, peer: str, goal: str = "") -> Row:
    """Summarise the per-trial ratio of two sides."""
    return row(name, [trial[ours] / trial[theirs] for trial in trials], peer, goal)


def run_trials(one: Callable[[Path], T], config: Config, seconds: float | None = None) -> list[T]:
    """Repeat a measurement, each time in an empty directory, as often as the time budget allows."""
    started_at, results = time.monotonic(), list[T]()
    allowed = config.seconds if seconds is None else seconds
    while len(results) < config.repeats:
        used = time.monotonic() - started_at
        if results and used + used / len(results) > allowed:
            break
        with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory:
            results.append(one(Path(directory)))
    return results


def split_budget(seconds: float, weights: Sequence[float]) -> Iterator[float]:
    """Split a time budget by weight. Time that one part leaves unused goes to the later ones."""
    end = time.monotonic() + seconds
    for place, weight in enumerate(weights):
        yield max(0.0, end - time.monotonic()) * weight / sum(weights[place:])


def write(config: Config, benchmark: str, rows: Sequence[Row], details: Any) -> None:
    """Write a benchmark's result file: the machine, the rows and the raw measurements."""
    document = {"machine": machine(), "rows": [r._asdict() for r in rows], "details": details}
    (config.out / f"{benchmark}.json").write_text(json.dumps(document, indent=1) + "\n")


def machine() -> dict[str, Any]:
    """Describe this machine and its load."""
    return {
        "cpu": _first("/proc/cpuinfo", "model name"),
        "cpus": os.cpu_count(),
        "memory": _first("/proc/meminfo", "MemTotal"),
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "python": platform.python_version(),
        "torch": torch.__version__,
        "zeromq": zmq.zmq_version(),
        "load": [round(load, 1) for load in os.getloadavg()],
        "at": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
    }


MISSING: Final = "unknown"


def _first(file: str, key: str) -> str:
    """Return the value of the first line of a /proc file that starts with `key`."""
    try:
        lines = Path(file).read_text(encoding="ascii").splitlines()
    except OSError:
        return MISSING
    return next((line.partition(":")[2].strip() for line in lines if line.startswith(key)), MISSING)


def steps_to(curve: Sequence[tuple[float, float]], target: float) -> float:
    """Return when the loss first fell to `target`, between two evaluations. Raises RuntimeError for never."""
    for (before, above), (after, below) in pairwise(curve):
        if above > target >= below:
            return before + (after - before) * (above - target) / (above - below)
    raise RuntimeError(f"the held-out loss never fell to {target}: {curve}")
