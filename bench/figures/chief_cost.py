"""Benchmark `chief`: the iteration time with a chief, relative to that with the manifest's optimizer.

Both train the model of the benchmark `cost` on one host, with the default transport and number of threads.
"""

from typing import Final

from harness.interleaving import Start, alternate, job
from harness.local_runs import BENCH, chief_program
from harness.measurement import Config, Row, Trial, ratio, split_budget, write

from figures.iteration_time import model_program

GOAL: Final = "<= 1.15"
SHARDS: Final = 2


def sides(million: int, workers: int, shards: int) -> list[Start]:
    """Return the two jobs. `threads: 1` would limit the chief but not the aggregator, so neither sets it."""
    sizes = {"workers": workers, "shards": shards or None}
    return [
        job("manifest", model_program(million), sizes, threads=None),
        job("chief", chief_program(BENCH / "programs/linear_script.py", million), sizes, threads=None),
    ]


def measure(config: Config) -> list[Row]:
    """Measure every worker count without shards, and the middle one with shards."""
    cases = [
        *((workers, 0) for workers in config.workers),
        (config.workers[len(config.workers) // 2], SHARDS),
    ]
    times = split_budget(config.seconds, [2 if shards else 1 for _, shards in cases])
    found, details = list[Row](), dict[str, list[Trial]]()
    for (workers, shards), seconds in zip(cases, times, strict=True):
        size = f"{workers} workers, {shards} shards" if shards else f"{workers} workers"
        trials = details[size] = alternate(sides(config.million, workers, shards), config, seconds)
        name = f"iteration with a chief / without, {size}, {config.million} M parameters"
        found.append(
            ratio(name, trials, "chief", "manifest", "the manifest's optimizer", "" if shards else GOAL)
        )
    write(config, "chief", found, details)
    return found
