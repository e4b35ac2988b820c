"""Benchmark `growth`: how iteration time scales with model size and worker count, vs. DDP.

It also records the aggregator's CPU time, from which the saturation model extrapolates to hundreds of
workers.
"""

import json
import tempfile
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil
from baselines import ddp_baseline
from harness.interleaving import alternate, job, program
from harness.local_runs import Run, manifest, running
from harness.measurement import Config, Row, Trial, ratio, row, run_trials, split_budget, write
from programs.linear_model import PARAMETERS

from figures import iteration_time, saturation_model

TRANSPORTS: Final = ("Auto", "Tcp")
SIZES: Final = (0.04, 0.2, 1, 4)
"""Multiples of the configured model size; by default 1, 5, 25 and 100 M parameters."""
WORKERS: Final = (0.25, 0.5, 1, 1.5, 2)
"""Multiples of the highest configured worker count; by default 2 to 16."""
COPIES: Final = {"DDP": 4.5, "Auto": 2.5, "Tcp": 6.0}
"""Observed memory use in copies of the parameters per worker, plus a margin."""


class Point(NamedTuple):
    """One point of a curve."""

    workers: int
    million: int

    @property
    def name(self) -> str:
        """Its label in result rows."""
        return f"{self.workers} workers, {self.million} M parameters"

    @property
    def weight(self) -> int:
        """The approximate relative duration of its trials."""
        return (50 + self.workers * self.million) * (1 if self.fits_in_memory(*COPIES) else 2)

    def fits_in_memory(self, *sides: str) -> bool:
        """Whether these sides fit into memory at the same time."""
        needed = sum(COPIES[side] for side in sides) * self.workers * self.million * PARAMETERS * 4
        return needed < psutil.virtual_memory().available


def points(config: Config) -> list[Point]:
    """Return the distinct points of both curves."""
    most = max(config.workers)
    grown = [Point(most, max(1, round(size * config.million))) for size in SIZES]
    more = [Point(max(1, round(share * most)), config.million) for share in WORKERS]
    return list(dict.fromkeys(grown + more))


class Meter:
    """Samples the CPU time of a run's aggregator."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._samples = [(0, 0.0)]

    def watch(self) -> None:
        """Sample until the run has finished."""
        while self._run.process.poll() is None:
            time.sleep(0.05)
            pid, done = self._run.pid("aggregator"), self._run.iterations
            if pid is not None and done > self._samples[-1][0]:
                with suppress(psutil.Error):
                    times = psutil.Process(pid).cpu_times()
                    self._samples.append((done, times.user + times.system))

    @property
    def seconds(self) -> float:
        """CPU seconds per iteration in the second half of the run, after checkpoint 0 has been written."""
        counted = self._samples[len(self._samples) // 2 :]
        if len(counted) < 2:
            raise RuntimeError(
                f"job {self._run.name} was too short to measure the CPU time of its aggregator"
            )
        (first, before), (last, after) = counted[0], counted[-1]
        return (after - before) / (last - first)


def aggregator_seconds(point: Point) -> float:
    """Return the aggregator's CPU seconds per iteration over TCP."""
    sizes = {"workers": point.workers, "wire": {"transport": "Tcp"}}
    count = 2 * iteration_time.iterations(point.million, point.workers)
    data = manifest("growth", iteration_time.model_program(point.million), sizes, count)
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory:
        with running(data, Path(directory)) as run:
            meter = Meter(run)
            meter.watch()
            run.finish()
        return meter.seconds


def trials_of(config: Config, point: Point, seconds: float) -> list[Trial]:
    """Run the trials of one point: interleaved if memory allows, otherwise with fresh runs."""
    config = config._replace(million=point.million)
    if not point.fits_in_memory(*COPIES):
        return run_trials(partial(measure_fresh, point), config, seconds)
    task = ddp_baseline.Task(point.workers, 0, iteration_time.model_program(point.million))
    sides = [program("DDP", "baselines/ddp_baseline.py", json.dumps(task._asdict()))]
    for transport in TRANSPORTS:
        sizes = {"workers": point.workers, "wire": {"transport": transport}}
        sides.append(job(transport, iteration_time.model_program(point.million), sizes))
    return alternate(sides, config, seconds)


def measure_fresh(point: Point, directory: Path) -> Trial:
    """Measure each side in a fresh run."""
    data = {"DDP": iteration_time.ddp_seconds(point.workers, point.million)}
    for transport in TRANSPORTS:
        wire = {"transport": transport}
        data[transport] = iteration_time.backupsync_seconds(
            point.workers, point.million, wire, directory / transport
        )
    return data


def measure(config: Config) -> list[Row]:
    """Measure every point that fits into memory, then simulate larger ones."""
    chosen = [point for point in points(config) if all(map(point.fits_in_memory, COPIES))]
    found, details, spent = list[Row](), list[dict[str, Any]](), list[tuple[int, int, float]]()
    times = split_budget(config.seconds, [point.weight for point in chosen])
    for point, share in zip(chosen, times, strict=True):
        spent.append((*point, aggregator_seconds(point)))
        trials = trials_of(config, point, share)
        peer = "torch DDP, gloo"
        found += [
            ratio(f"growth, iteration / DDP, {point.name}, {side}", trials, side, "DDP", peer)
            for side in TRANSPORTS
        ]
        found += [
            row(f"growth, iteration, {point.name}, {side}", [sample[side] for sample in trials], "", unit="s")
            for side in (*TRANSPORTS, "DDP")
        ]
        details.append({**point._asdict(), "turns": trials, "cpu": spent[-1][-1]})
    write(config, "growth", found, details)
    return found + saturation_model.simulate(config, spent)
