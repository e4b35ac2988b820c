"""Benchmarks `cores` and `shard-cpu`: how many workers an aggregator can serve with more CPUs or shards.

The aggregator is configured for a given CPU count, whatever the machine has. With one CPU per thread, an
iteration would take as long as its main thread plus its busiest other thread; that time feeds the saturation
model. Memory bandwidth is assumed to keep up. With shards, every process counts as having one CPU.
"""

import tempfile
from pathlib import Path
from typing import Any, Final

import psutil
from harness import network_namespaces as network
from harness.interleaving import record_trials
from harness.measurement import Config, Row, row, write

from figures.saturation_model import Cost, Server, fit, saturated

WORKERS: Final = 8
CPUS: Final = (1, 4, 8)
GIGABITS: Final = 100
SHARDS: Final = 27
"""As in the paper, for 106 workers."""
SHARD_WORKERS: Final = (4, 12)
"""The worker counts from which the CPU time per worker is fitted."""
SHARD_GIGABITS: Final = 10
SMALL_MILLION: Final = 1
"""The model for the aggregator's CPU time, which does not depend on its size. With a large one, each worker
lengthens the iteration on a small machine, and is charged for the aggregator's timers and heartbeats."""


def measure(config: Config) -> list[Row]:
    """Measure each CPU count. Raises RuntimeError if network namespaces are unavailable."""
    network.require()
    spent = {cpus: _seconds(config, cpus) for cpus in CPUS}
    found = [
        row(
            f"workers that saturate an aggregator of {cpus} CPUs, {GIGABITS} Gbit, {config.million} M "
            f"parameters",
            [
                saturated(Server(Cost(each / WORKERS / config.million, 0.0), GIGABITS), config.million)
                for each in seconds
            ],
            "simulated",
            unit="workers",
        )
        for cpus, seconds in spent.items()
    ]
    write(config, "cores", found, spent)
    return found


def measure_shards(config: Config) -> list[Row]:
    """Measure the CPU time of the busiest shard and of the aggregator, and simulate larger jobs."""
    network.require()
    shards = [
        fit([(workers, config.million / SHARDS, max(cpu[workers:-1])) for workers, cpu in trial])
        for trial in _cpu_per_iteration(config, config.million, iterations=3)
    ]
    aggregators = [
        fit([(workers, 1, cpu[-1]) for workers, cpu in trial])
        for trial in _cpu_per_iteration(config, SMALL_MILLION, iterations=10)
    ]
    servers = [
        Server(shard, SHARD_GIGABITS, shards=SHARDS, coordination=aggregator)
        for shard, aggregator in zip(shards, aggregators, strict=False)
    ]
    name = f"workers that saturate {SHARDS} shards, {SHARD_GIGABITS} Gbit, {config.million} M parameters"
    served = [saturated(server, config.million) for server in servers]
    found = [row(name, served, "simulated", ">= 100", unit="workers")]
    costs = [{"shard": each.cost._asdict(), "aggregator": each.coordination._asdict()} for each in servers]
    write(config, "shard-cpu", found, costs)
    return found


def _cpu_per_iteration(config: Config, million: int, iterations: int) -> list[list[tuple[int, list[float]]]]:
    """Return, for each trial and worker count, the CPU seconds per iteration of each process."""
    starts = [
        network.start_job(
            str(workers),
            _program(million),
            {"workers": workers, "shards": SHARDS},
            port=network.PORT + workers,
        )
        for workers in SHARD_WORKERS
    ]
    with network.machines(max(SHARD_WORKERS) + 1, GIGABITS):
        taken = record_trials(starts, config, config.seconds, iterations=iterations, warm_up=3)
    trials = []
    for spans, used in zip(taken.spans, taken.cpu, strict=True):
        sides = zip(taken.timings, spans, strict=True)
        made = [sum(begin < timing.end <= end for timing in timings) for timings, (begin, end) in sides]
        each = [[seconds / count for seconds in cpu] for cpu, count in zip(used, made, strict=True)]
        trials.append(list(zip(SHARD_WORKERS, each, strict=True)))
    return trials


def _program(million: int) -> dict[str, Any]:
    return {"entrypoint": "programs.linear_model:TrivialGradient", "args": {"million_parameters": million}}


def _seconds(config: Config, cpus: int) -> list[float]:
    """Return, for each trial, the CPU seconds per iteration that cannot be parallelised."""
    start, found = network.start_job("ours", _program(config.million), {"workers": WORKERS}, threads=cpus), []
    with (
        tempfile.TemporaryDirectory() as place,
        network.machines(WORKERS + 1, GIGABITS),
        start(Path(place)) as side,
    ):
        side.warm_up()
        aggregator = psutil.Process(side.pids[-1])
        for _ in range(config.repeats):
            before, made = _by_thread(aggregator), len(side.timings())
            side.run_trial(3)
            used = {thread: now - before.get(thread, 0.0) for thread, now in _by_thread(aggregator).items()}
            found.append((used.pop(aggregator.pid) + max(used.values())) / (len(side.timings()) - made))
    return found


def _by_thread(process: psutil.Process) -> dict[int, float]:
    return {thread.id: thread.user_time + thread.system_time for thread in process.threads()}
