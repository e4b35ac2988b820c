"""Benchmark `slower`: iteration time vs. DDP on 1 and 10 Gbit links, and the break-even step time.

All gradients and parameter copies cross the aggregator's link, whereas DDP's ring crosses each link twice for
any N. DDP therefore communicates faster, while backup workers save a fraction of each step. Break-even comes
earlier when counting iterations than applied examples, because dropped gradients are not applied.
"""

import statistics
from collections.abc import Mapping
from functools import cache, partial
from typing import Any, Final

from baselines import ddp_baseline
from harness import network_namespaces as network
from harness.interleaving import Start, alternate, printed_timings
from harness.measurement import Config, Row, Trial, ratio, row, split_budget, write

from figures import iteration_time, straggler_speedup

GIGABITS: Final = (1.0, 10.0)
MILLION: Final = 5
PORT: Final = 29500
DRAWS: Final = 2000
"""Iterations of injected step times from which the cost of stragglers is estimated."""


def ddp(
    workers: int, million: int, name: str = "DDP", slowdowns: Mapping[int, float] | None = None, **other: Any
) -> Start:
    """Start DistributedDataParallel with one process per machine; `other` overrides `Task` fields."""
    program = iteration_time.model_program(million)
    task = ddp_baseline.Task(workers, 0, program, host=network.address(0), port=PORT)._replace(**other)
    calls = [network.on_machine(rank, ddp_baseline.work, (rank, task), slowdowns) for rank in range(workers)]
    return network.machine_group(calls, partial(printed_timings, name))


def trials_of(
    config: Config, workers: int, backups: int, million: int, gigabits: float, seconds: float
) -> list[Trial]:
    """Run DDP and BackupSync on the same machines, plus one for the aggregator."""
    sizes = {"workers": workers - backups, "backupWorkers": backups, "wire": {"transport": "Tcp"}}
    mode = {"mode": "BackupSync"} if backups else {}
    with network.machines(workers + 1, gigabits):
        sides = [
            ddp(workers, million),
            network.start_job("ours", iteration_time.model_program(million), sizes | mode),
        ]
        return alternate(sides, config, seconds)


@cache
def waits() -> tuple[float, float]:
    """Return the mean time to the slowest and to the N-th fastest worker, in healthy step times."""
    profile = {"stepSeconds": 1.0, "rules": straggler_speedup.RULES[next(iter(straggler_speedup.GOALS))]}
    slowest, needed = (
        straggler_speedup.ideal_seconds(profile, range(DRAWS), place)
        for place in (straggler_speedup.MACHINES, straggler_speedup.N)
    )
    return statistics.fmean(slowest), statistics.fmean(needed)


def crossover(sample: Trial, counted: tuple[int, int]) -> float:
    """Return the break-even step time. `counted` is the work per iteration of BackupSync and of DDP."""
    (slowest, needed), (mine, theirs) = waits(), counted
    return max(0.0, theirs * sample["ours"] - mine * sample["DDP"]) / (mine * slowest - theirs * needed)


def measure(config: Config) -> list[Row]:
    """Measure every link speed and worker count. Raises RuntimeError without network namespaces."""
    network.require()
    found, details = list[Row](), dict[str, list[Trial]]()
    million = min(MILLION, config.million)
    kinds = [*((workers, 0) for workers in config.workers), (straggler_speedup.MACHINES, straggler_speedup.B)]
    links = [(gigabits, *kind) for gigabits in GIGABITS for kind in kinds]
    times = split_budget(config.seconds, [workers + 4 for _, workers, _ in links])
    for (gigabits, workers, backups), share in zip(links, times, strict=True):
        trials = trials_of(config, workers, backups, million, gigabits, share)
        what = f"{gigabits:g} Gbit, {workers} workers, {million} M parameters"
        if backups:
            what = f"step time above which N={workers - backups}, b={backups} beats DDP, {what}"
            counts = {"iterations": (1, 1), "applied examples": (workers - backups, workers)}
            for name, counted in counts.items():
                steps = [crossover(sample, counted) for sample in trials]
                found.append(row(f"{what}, by {name}", steps, "torch DDP, gloo", unit="s"))
        else:
            found.append(ratio(f"iteration / DDP, {what}", trials, "ours", "DDP", "torch DDP, gloo"))
        details[what] = trials
    write(config, "slower", found, details)
    return found
