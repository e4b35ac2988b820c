"""Benchmark `cost`: iteration time without stragglers, vs. PyTorch DDP over gloo.

Both use the same low-compute model, optimizer, mini-batches and worker count, with b = 0 and no encryption.
BackupSync's aggregator is one more process on the same machine.

Benchmark `optimizer` compares a program's own optimizer and schedule with the manifest's on the same model.
"""

import json
import statistics
import time
from itertools import product
from pathlib import Path
from typing import Any, Final

from baselines import ddp_baseline, raw_zmq
from baselines.ddp_baseline import NO_STEP
from harness.interleaving import Start, alternate, job, program
from harness.local_runs import LEARNING_RATE, manifest, median_seconds
from harness.measurement import Config, Row, Trial, ratio, split_budget, write

GOALS: Final = {"Tcp": "<= 0.9", "Auto": "<= 0.45"}
"""By transport: TCP, and the default for a single host."""
SLOWER: Final = {"Tcp": 1.3, "Auto": 1.0}
"""Relative duration of a trial."""
FLOORS: Final = {
    "Tcp": ("baselines/zmq_baseline.py", raw_zmq.TCP, "LinearStack"),
    "Auto": ("baselines/shared_memory_baseline.py",),
}
"""Minimal programs that do the same work over the same transport."""
DTYPES: Final = ("float32", "bfloat16")
PEERS: Final = {"float32": "torch DDP, gloo", "bfloat16": "torch DDP, gloo, bf16_compress_hook"}
OPTIMIZER_WORKERS: Final = 2
MANIFEST_OPTIMIZER: Final[dict[str, Any]] = {
    "optimizer": {
        "name": "AdamW",
        "lr": LEARNING_RATE,
        "groups": [{"match": ["*.bias"], "weight_decay": 0.0}],
    },
    "schedule": {"name": "CosineAnnealingLR"},
}
"""The same as the methods of `ScheduledStack`."""

Kind = tuple[int, str, str]
"""Workers, dtype and transport."""


def model_program(million: int) -> dict[str, Any]:
    """Return the `spec.program` of the benchmark model."""
    return {"entrypoint": "programs.linear_model:LinearStack", "args": {"million_parameters": million}}


def iterations(million: int, workers: int) -> int:
    """Return the number of measured iterations for a fresh run; more if they are short."""
    return max(3, min(60, 800 // (million * workers)))


def backupsync_seconds(workers: int, million: int, wire: dict[str, Any], directory: Path) -> float:
    """Return the median iteration time of a fresh `backupsync run`."""
    sizes, count = {"workers": workers, "wire": wire}, iterations(million, workers)
    return median_seconds(manifest("cost", model_program(million), sizes, count), directory)


def ddp_seconds(workers: int, million: int) -> float:
    """Return the median iteration time of a fresh DistributedDataParallel run."""
    task = ddp_baseline.Task(workers, iterations(million, workers), model_program(million))
    return statistics.median(ddp_baseline.run(task)["seconds"])


def sides(workers: int, million: int, transport: str, dtype: str) -> list[Start]:
    """Return the sides: DDP, BackupSync and the minimal baseline."""
    task = ddp_baseline.Task(workers, 0, model_program(million), dtype)
    wire = {"transport": transport, "dtype": dtype}
    return [
        program(dtype, "baselines/ddp_baseline.py", json.dumps(task._asdict())),
        job(f"{transport} {dtype}", model_program(million), {"workers": workers, "wire": wire}),
        program(f"{transport} floor", *FLOORS[transport], workers, million, dtype),
    ]


def rows(trials: list[Trial], size: str, transport: str, dtype: str) -> list[Row]:
    """Compare BackupSync with DDP, with and without its optimizer step, and both with the baseline."""
    side, floor, peer = f"{transport} {dtype}", f"{transport} floor", PEERS[dtype]
    what, bare = f"iteration / DDP, {size}, {side}", "the same work without a protocol"
    return [
        ratio(what, trials, side, dtype, peer, GOALS[transport]),
        ratio(f"{what}{NO_STEP} in DDP", trials, side, dtype + NO_STEP, f"{peer}{NO_STEP}"),
        ratio(f"iteration / {bare}, {size}, {side}", trials, side, floor, FLOORS[transport][0]),
        ratio(f"{bare} / DDP, {size}, {side}", trials, floor, dtype, peer),
    ]


def weight(workers: int, _: str, transport: str) -> float:
    """Return the relative duration of a trial."""
    return (workers + 2) * SLOWER[transport]


def measure_all(config: Config) -> dict[Kind, list[Trial]]:
    """Run the trials of every configuration, then spend leftover time on those with too few."""
    end = time.monotonic() + config.seconds
    taken: dict[Kind, list[Trial]] = {kind: [] for kind in product(config.workers, DTYPES, GOALS)}
    took = dict.fromkeys(taken, 0.0)
    for _ in range(2):
        short = [kind for kind, trials in taken.items() if len(trials) < config.repeats]
        times = split_budget(end - time.monotonic(), [weight(*kind) for kind in short])
        for kind, share in zip(short, times, strict=True):
            if share < took[kind]:  # not enough time to start again
                continue
            workers, dtype, transport = kind
            started_at = time.monotonic()
            taken[kind] += alternate(sides(workers, config.million, transport, dtype), config, share)
            took[kind] = time.monotonic() - started_at
    return taken


def measure(config: Config) -> list[Row]:
    """Measure all worker counts, dtypes and transports."""
    found, details = list[Row](), dict[str, list[Trial]]()
    for (workers, dtype, transport), trials in measure_all(config).items():
        size = f"{workers} workers"
        found += rows(trials, f"{size}, {config.million} M parameters", transport, dtype)
        details.setdefault(size, []).extend(trials)
    write(config, "cost", found, details)
    return found


def measure_optimizer(config: Config) -> list[Row]:
    """Compare the program's AdamW and schedule with the manifest's, for each transport."""
    arguments = {"million_parameters": config.million, "lr": LEARNING_RATE}
    scheduled = {"entrypoint": "programs.linear_model:ScheduledStack", "args": arguments}
    size = f"{OPTIMIZER_WORKERS} workers, {config.million} M parameters"
    found = list[Row]()
    details = dict[str, list[Trial]]()
    for transport, seconds in zip(SLOWER, split_budget(config.seconds, list(SLOWER.values())), strict=True):
        aggregation = {"workers": OPTIMIZER_WORKERS, "wire": {"transport": transport}}
        starts = [
            job("program", scheduled, aggregation, optimizer=None),
            job("manifest", model_program(config.million), aggregation, **MANIFEST_OPTIMIZER),
        ]
        details[transport] = alternate(starts, config, seconds)
        name = f"iteration, the program's AdamW and schedule / the manifest's, {size}, {transport}"
        found.append(ratio(name, details[transport], "program", "manifest", "the manifest's", "<= 1.02"))
    write(config, "optimizer", found, details)
    return found
