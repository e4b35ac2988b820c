"""Benchmark `ddp-scale`: the CPU time and the memory of a DDP job's aggregator with 512 simulated ranks."""

import tempfile
import time
from itertools import pairwise
from pathlib import Path
from typing import Final, NamedTuple

import psutil
from harness.measurement import Config, Row, row, write
from harness.simulated_ranks import SimulatedJob, simulated_job

RANKS: Final = 512
STEPS: Final = 720
"""Each of the last two thirds of the run then includes several compactions of the trace."""
_SCRAPE_SECONDS: Final = 15


class Sample(NamedTuple):
    """The aggregator after a step."""

    at: float
    iteration: int
    cpu_seconds: float
    megabytes: float


def train(job: SimulatedJob, steps: int) -> list[Sample]:
    """Run the steps, and poll the aggregator as often as the operator and Prometheus do."""
    process, began, samples = psutil.Process(job.pid), time.monotonic(), []
    for step in range(steps):
        job.step(step, until=began + step + 1)
        usage = sum(process.cpu_times()[:2]), process.memory_info().rss / 1e6
        samples.append(Sample(time.monotonic() - began, job.status().iteration, *usage))
        if step % _SCRAPE_SECONDS == 0:
            job.get("/metrics")
    return samples


def rows(samples: list[Sample]) -> list[Row]:
    """Summarize the CPU time by minute. The first third of the run fills the trace and the histories."""
    minutes, third = list(pairwise(samples[::60])), len(samples) // 3
    cpus = [(b.cpu_seconds - a.cpu_seconds) / (b.at - a.at) for a, b in minutes]
    rates = [(b.iteration - a.iteration) / (b.at - a.at) for a, b in minutes]
    middle, last = (max(one.megabytes for one in part) for part in (samples[third:-third], samples[-third:]))
    what = f"aggregator with {RANKS} ranks"
    return [
        row(f"{what}: CPU usage", cpus, "", "< 1", "CPUs"),
        row(f"{what}: steps recorded", rates, "", "1", "per second"),
        row(f"{what}: peak memory in the last third", [last], "", unit="MB"),
        row(f"{what}: growth of that peak", [last / middle], "the middle third", "1"),
    ]


def measure(config: Config) -> list[Row]:
    """Run one job for `STEPS` seconds, whatever the time budget."""
    with (
        tempfile.TemporaryDirectory(prefix="backupsync-bench-") as directory,
        simulated_job(RANKS, Path(directory)) as job,
    ):
        samples = train(job, STEPS)
        breakdown = job.status().time_breakdown
    found = rows(samples)
    write(config, "ddp-scale", found, {"breakdown": breakdown and breakdown.lines(), "samples": samples})
    return found
