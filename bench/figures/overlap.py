"""Benchmarks `overlap-gain`, `overlap-loss` and `overlap-memory`: `overlapForward` and `adaptiveWait`.

The first two compute for real, on four machines with CPU quotas. Their links are as fast as it takes for an
all-reduce to last 0.4 of a step.
"""

import json
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

import torch
from baselines.ddp_baseline import peak_bytes
from harness import network_namespaces as network
from harness.interleaving import endless
from harness.measurement import Config, Row, ratio, row, run_trials, steps_to, write
from harness.pattern_sides import BOTH_FIELDS, ddp_calls, job_calls
from programs import real_script
from programs.ddp_script import ADAMW_LEARNING_RATE, language_model
from programs.real_script import BATCH, CHARACTERS, LARGE_EMBEDDING, RESNET, SAVE_EVERY, Workload
from torch.utils.data import DataLoader

from backupsync.spec import WireSpec
from backupsync.trace import Iteration, read_trace
from figures import mirrored_shards
from figures.ddp_time_to_loss import cpu_quotas
from figures.mirrored_shards import SERIES, TRIALS, series_ratios
from figures.shard_links import BUCKETS, FAST, MACHINES, MTU

CPUS: Final = (0.3,) * 4
WARM_UP: Final = 4
"""A worker overlaps from its fourth mini-batch on."""
STEPS: Final = 48
"""Steps of DDP, whose lowest held-out loss is each seed's target."""


@contextmanager
def quota_machines(
    name: str, config: Config, cpus: Sequence[float] = CPUS
) -> Iterator[tuple[Workload, float]]:
    """Create the machines for a model, and yield its workload and the seconds of a step."""
    network.require()
    torch.set_num_threads(1)
    model, dataset = real_script.build(name)
    batch, times = next(iter(DataLoader(dataset, BATCH))), [time.process_time()]
    for _ in range(4):
        real_script.loss(model, batch).backward()
        times.append(time.process_time())
    step = min(after - before for before, after in pairwise(times)) / cpus[0]
    size = sum(one.nbytes for one in model.parameters())
    gigabits = 2 * (len(cpus) - 1) / len(cpus) * 8 * size / (FAST.all_reduce * step) / 1e9
    print(f"{name}: {size / 4e6:.2f} M parameters, steps of {step:.2f} s, {gigabits:.3f} Gbit/s", flush=True)
    bucket = min(size // BUCKETS // 64 * 64, WireSpec().chunk_bytes)
    with network.machines(len(cpus), gigabits, MTU, config.congestion), cpu_quotas(cpus) as groups:
        yield Workload(name, cgroups=groups, bucket_bytes=bucket), step


@contextmanager
def _training(
    work: Workload, fields: dict[str, Any] | None
) -> Iterator[tuple[Callable[[int], list[float]], Path]]:
    """Run a job with these fields, or plain DDP. The function waits for iterations and returns their ends."""
    with tempfile.TemporaryDirectory(prefix="backupsync-bench-") as name:
        directory = Path(name)
        if fields is None:
            calls = ddp_calls(real_script.train_ddp, (directory, work), len(CPUS), 0)
        else:
            wire = {"transport": "Tcp", "chunkBytes": work.bucket_bytes}
            sizes = {"mode": "BackupSync", "workers": len(CPUS), "shards": len(CPUS), "wire": wire}
            program = {"script": real_script.__file__, "argv": [name, json.dumps(work)]}
            optimizer = {"name": "AdamW", "lr": ADAMW_LEARNING_RATE}
            training = {"batchSize": BATCH, "seed": work.seed, "optimizer": optimizer}
            training |= {"minBatchSize": BATCH // 4} if work.balanced else {}
            calls = job_calls(endless(program, sizes | fields, **training), 0)

        def ends() -> list[float]:
            if (file := directory / network.TRACE).exists():
                return [line.at for line in read_trace(file) if isinstance(line, Iteration)]
            return [float(text) for file in directory.glob("ends-0") for text in file.read_text().split()]

        def wait(count: int) -> list[float]:
            side.wait(count, ends, 0.5)
            return ends()[:count]

        with network.machine_group(calls, lambda _: [])(directory) as side:
            yield wait, directory


def measure_gain(config: Config) -> list[Row]:
    """Compare iterations with and without the overlap, with b = 0. Raises RuntimeError without root."""
    found, details = [], {}
    for name in (RESNET, LARGE_EMBEDDING):
        seconds = details[name] = list[list[float]]()
        with quota_machines(name, config) as (work, _):
            for overlaps in (True, False):
                with _training(work, {"overlapForward": overlaps}) as (wait, _):
                    ends = wait(WARM_UP + min(TRIALS, config.repeats) * SERIES)[WARM_UP - 1 :]
                seconds.append([after - before for before, after in pairwise(ends)])
        found.append(
            row(f"iteration with overlapForward / without, {name}", series_ratios(*seconds), "no overlap")
        )
    write(config, "overlap-gain", found, details)
    return found


def loss_curve(
    work: Workload, fields: dict[str, Any] | None, steps: int, target: float = 0.0
) -> list[tuple[float, float]]:
    """Return the held-out loss over the seconds since the first update, until it falls to `target`."""
    program, curve = language_model(), list[tuple[float, float]]()
    model = program.model().requires_grad_(False)
    with _training(work, fields) as (wait, directory):
        for count in range(SAVE_EVERY, steps + 1, SAVE_EVERY):
            ends = wait(count + 2)
            model.load_state_dict(torch.load(directory / f"step-{count}.pt"))
            curve.append((ends[count - 1] - ends[0], program.evaluate(model)["test_loss"]))
            if curve[-1][1] <= target:
                break
    return curve


def measure_loss(config: Config) -> list[Row]:
    """Compare the time to DDP's lowest loss, with N = 3 and b = 1. Raises RuntimeError without root."""
    found, details, fields = [], [], BOTH_FIELDS | {"workers": len(CPUS) - 1, "backupWorkers": 1}
    with quota_machines(CHARACTERS, config) as (work, step):
        for title, stall in (("no slow machine", 0.0), ("a loader stalls in every fourth step", 2 * step)):
            ratios = []
            for seed in range(min(TRIALS, config.repeats)):
                plain = loss_curve(seeded := work._replace(seed=seed, stall_seconds=stall), None, STEPS)
                seconds, target = min(plain, key=lambda point: point[1])
                ours = loss_curve(seeded, fields, 3 * STEPS, target)
                ratios.append(steps_to(ours, target) / seconds)
                details.append({"pattern": title, "DDP": plain, "ours": ours})
            found.append(row(f"both fields: time to the same held-out loss / DDP, {title}", ratios, "DDP"))
    write(config, "overlap-loss", found, details)
    return found


def _peaks(parameters: int, fields: dict[str, Any]) -> tuple[int, int]:
    """Return the peak memory of the largest worker and of the largest shard."""
    program, aggregation = mirrored_shards.paced_job(FAST._replace(parameters=parameters), mirrors=False)
    program["args"]["seconds"] = 1.0
    start = network.start_job("", program, aggregation | fields, aggregator_machine=0)
    with mirrored_shards.trained(start, WARM_UP + SERIES) as side:
        peaks = list(map(peak_bytes, side.pids))
    return max(peaks[:MACHINES]), max(peaks[MACHINES : 2 * MACHINES])


def measure_memory(config: Config) -> list[Row]:
    """Compare the peaks above those of a tiny model, on eight machines. Raises RuntimeError without root."""
    network.require()
    roles, sides = ("worker", "shard"), {"both": BOTH_FIELDS, "neither": {}}

    def trial(_: Path) -> dict[str, float]:
        return {
            f"{role}, {side}": peak - least
            for side, fields in sides.items()
            for role, peak, least in zip(roles, _peaks(config.million * 10**6, fields), tiny, strict=True)
        }

    with network.machines(MACHINES, mirrored_shards.MEMORY_GIGABITS, MTU, config.congestion):
        tiny = _peaks(mirrored_shards.TINY_PARAMETERS, {})
        trials = run_trials(trial, config._replace(repeats=min(TRIALS, config.repeats)))
    name = f"with both fields / without, {config.million} M parameters"
    found = [
        ratio(
            f"peak memory of a {role} {name}",
            trials,
            f"{role}, both",
            f"{role}, neither",
            "neither",
            "<= 1.15",
        )
        for role in roles
    ]
    write(config, "overlap-memory", found, {"bytes": trials, "tiny model": tiny})
    return found
