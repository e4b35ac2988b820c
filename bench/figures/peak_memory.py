"""Benchmark `memory`: the aggregator's peak memory vs. its minimum, and a worker's vs. DDP's.

The minimum is two copies of the parameters, the optimizer state, the moving average and N + b + 1 gradients.
The memory of a bare `import torch` is subtracted. One worker is suspended (SIGSTOP) past its timeout, to
check that messages for it do not pile up.

Benchmark `shard-memory` does the same with shards. It subtracts the peaks of the same job with a tiny model.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import chain
from pathlib import Path
from typing import Any, Final

from baselines import ddp_baseline
from baselines.ddp_baseline import peak_bytes
from harness.local_runs import NEVER, Run, manifest, running
from harness.measurement import Config, Row, Trial, row, run_trials, write
from programs.linear_model import PARAMETERS

from figures import iteration_time

N: Final = 3
B: Final = 1
SHARDS: Final = 4
TINY: Final = {"entrypoint": "programs.paced_model:Paced", "args": {"parameters": 16_384, "seconds": 0.01}}
BEFORE: Final = 6
"""Iterations until memory use is steady."""
FROZEN_SECONDS: Final = 12.0
"""Longer than `wire.timeoutSeconds`."""
TIMEOUT_SECONDS: Final = 120.0
BARE: Final = "import torch; print(open('/proc/self/status').read().partition('VmHWM:')[2].split()[0])"


def needed(million: int, copies: int = 0) -> int:
    """Return the aggregator's minimum bytes, plus `copies` of the parameters."""
    parameters = gradient = 4 * PARAMETERS * million
    state = average = parameters
    return (2 + copies) * parameters + state + average + (N + B + 1) * gradient


def until(true: Callable[[], bool], run: Run) -> None:
    """Wait for a condition. Raises RuntimeError on a timeout or if the job exits."""
    end = time.monotonic() + TIMEOUT_SECONDS
    while not true():
        if run.process.poll() is not None or time.monotonic() > end:
            raise RuntimeError(f"job {run.name} is stuck at iteration {run.iterations}")
        time.sleep(0.05)


def ours(program: dict[str, Any], directory: Path, shards: int = 0, frozen: float = FROZEN_SECONDS) -> Trial:
    """Return the highest peak of each role; for the servers, before and while a worker is suspended."""
    sizes = {"mode": "BackupSync", "workers": N, "backupWorkers": B, "shards": shards or None}
    with running(manifest("memory", program, sizes, NEVER, emaDecay=0.99), directory) as run:
        until(lambda: run.iterations >= BEFORE, run)
        workers = _pids(run, [f"worker {rank} " for rank in range(N + B)])
        servers = {"aggregator": _pids(run, ["aggregator"])}
        if shards:
            servers["shard"] = _pids(run, [f"shard {index} " for index in range(shards)])
        beginning = {f"{role}, checkpoint": max(map(peak_bytes, pids)) for role, pids in servers.items()}
        # Reset the peaks (proc(5)), which include a copy of the parameters for checkpoint 0.
        for pid in chain(*servers.values()):
            Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")
        os.kill(workers[0], signal.SIGSTOP)
        try:
            time.sleep(frozen)
        finally:
            os.kill(workers[0], signal.SIGCONT)
        count = run.iterations
        until(lambda: run.iterations > count, run)
        later = {role: max(map(peak_bytes, pids)) for role, pids in (servers | {"worker": workers}).items()}
        return {**beginning, **later}


def _pids(run: Run, names: list[str]) -> list[int]:
    pids = [pid for name in names if (pid := run.pid(name)) is not None]
    assert len(pids) == len(names)
    return pids


def trial(config: Config, directory: Path) -> Trial:
    """Measure BackupSync, DDP and a process that only imports torch."""
    peer = ddp_baseline.run(ddp_baseline.Task(N + B, BEFORE, iteration_time.model_program(config.million)))
    bare = subprocess.run([sys.executable, "-c", BARE], check=True, capture_output=True, text=True)
    peaks = ours(iteration_time.model_program(config.million), directory)
    return peaks | {"DDP": max(peer["peak_bytes"]), "torch": int(bare.stdout) * 1024}


def measure(config: Config) -> list[Row]:
    """Run the trials and compare the peaks."""
    trials = run_trials(lambda directory: trial(config, directory), config)
    size = f"N={N}, b={B}, {config.million} M parameters"
    found = []
    for side, copies, when in (
        ("aggregator", 0, "one worker suspended"),
        ("aggregator, checkpoint", 1, "while writing a checkpoint"),
    ):
        shares = [(sample[side] - sample["torch"]) / needed(config.million, copies) for sample in trials]
        peer = "parameters, state, average, gradients"
        found.append(row(f"peak memory of the aggregator / needed, {when}, {size}", shares, peer, "<= 1"))
    over = [sample["worker"] / sample["DDP"] for sample in trials]
    found.append(row(f"peak memory of a worker / DDP, {size}", over, "torch DDP, gloo", "<= 1"))
    write(config, "memory", found, {"bytes": trials, "needed": needed(config.million)})
    return found


def measure_shards(config: Config) -> list[Row]:
    """Compare the largest shard with its part of the minimum, and the aggregator with the model's size."""
    (bare,) = run_trials(lambda directory: ours(TINY, directory, SHARDS, 0), config._replace(repeats=1))
    program = iteration_time.model_program(config.million)
    trials = run_trials(lambda directory: ours(program, directory, SHARDS), config)
    size, found = f"S={SHARDS}, N={N}, b={B}, {config.million} M parameters", []
    for phase, copies, when in (("", 0, "one worker suspended"), (", checkpoint", 1, "start and checkpoint")):
        for role, peer, budget, goal in (
            ("shard", "its part of the minimum", needed(config.million, copies) / SHARDS, "<= 1.2"),
            ("aggregator", "the parameters", 4 * PARAMETERS * config.million, "< 1"),
        ):
            shares = [(sample[role + phase] - bare[role + phase]) / budget for sample in trials]
            found.append(row(f"peak memory, {role} / {peer}, {when}, {size}", shares, peer, goal))
    write(config, "shard-memory", found, {"bytes": trials, "tiny model": bare})
    return found
