"""Benchmark `many-shards`: the messages and the CPU time that GPT-2's gradient costs with 8 and 100 shards.

The real aggregator, shards and workers take turns on the in-memory network of the tests. Each is a thread,
whose CPU time is read.
"""

import gc
import importlib
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final
from unittest import mock

import torch
from harness.local_runs import BENCH
from harness.measurement import Config, Row, Trial, ratio, row, run_trials, write
from torch import Tensor, nn

from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.partition import Partition, assign_owners
from backupsync.protocol.wire.schema import ITEM_BYTES, Schema, gradient_chunks
from backupsync.spec import WireSpec
from backupsync_worker.telemetry.script_threads import ScriptThreads
from backupsync_worker.telemetry.step_timing import RunQueue

WIDTH: Final = 768
NORM: Final = (WIDTH, WIDTH)
ATTENTION: Final = (3 * WIDTH**2, 3 * WIDTH, WIDTH**2, WIDTH)
MLP: Final = (4 * WIDTH**2, 4 * WIDTH, 4 * WIDTH**2, WIDTH)
GPT2: Final = (50257 * WIDTH, 1024 * WIDTH, *(*NORM, *ATTENTION, *NORM, *MLP) * 12, *NORM)
"""The elements of each of its parameters."""
SHRINK: Final = 64
"""The tensors and the chunks are this many times smaller when CPU time is measured."""
FEW: Final = 8
MANY: Final = 100
FURTHER_WORKERS: Final = 4
WARM_UP: Final = 5
"""Iterations in which the processes attach to each other, and a worker plans its overlap."""
ITERATIONS: Final = 9


def messages(shards: int) -> int:
    """Count the messages in which a worker sends one float32 gradient of the true size."""
    entries = (TensorEntry(str(index), "float32", (size,), "trainable") for index, size in enumerate(GPT2))
    schema = Schema(tuple(entries))
    partition = Partition(schema, assign_owners(schema, shards, lambda _: True), shards)
    item_bytes = ITEM_BYTES["float32"]
    chunks = gradient_chunks([slot.size * item_bytes for slot in schema.gradient], WireSpec().chunk_bytes)
    return sum(
        len(partition.split_gradient(offset // item_bytes, (offset + size) // item_bytes))
        for offset, size in chunks
    )


class SmallGpt2:
    """A program with GPT-2's tensors and almost no computation, which would hide the cost of the exchange."""

    dataset = None

    def model(self, _rank: int) -> nn.ParameterList:
        """Return the shrunk parameters."""
        return nn.ParameterList(torch.zeros(size // SHRINK) for size in GPT2)

    def loss(self, model: nn.ParameterList, _rank: int, _step: object) -> Tensor:
        """Return their sum."""
        return torch.stack([parameter.sum() for parameter in model]).sum()


def _act(network: Any) -> bool:
    """Give every process a turn, and return whether anything has happened.

    A worker gets one message per turn, from a random sender, as it does if its link is slower than its CPU.
    """
    pipes = [pipe for client in network.clients for pipe in (client.up, client.down) if pipe.messages]
    network.random.shuffle(pipes)
    served = set[str]()
    for pipe in pipes:
        _, receiver = pipe.ends
        while pipe.messages and receiver not in served:
            pipe.deliver()
            if receiver.startswith("worker"):
                served.add(receiver)
    ready = [process for process in network.processes.values() if process.alive and process.can_run()]
    for process in ready:
        process.take_turn()
    return bool(pipes or ready)


def _cpu_seconds(network: Any, role: str) -> float:
    """Return the CPU time of all processes of a role together."""
    threads = (process.thread for name, process in network.processes.items() if name.startswith(role))
    return sum(time.clock_gettime(time.pthread_getcpuclockid(thread.ident)) for thread in threads)


def _simulated_job() -> Callable[..., Any]:
    support = str(BENCH.parent / "tests" / "support")
    if support not in sys.path:
        sys.path.append(support)
    job: Callable[..., Any] = importlib.import_module("simulations.simulated_sharded_job").ShardedJob
    return job


def cpu_seconds(shards: int, workers: int, *, overlaps: bool = False) -> dict[str, float]:
    """Return the median CPU time per iteration of all workers together, and that of all shards."""
    wire = {"chunkBytes": WireSpec().chunk_bytes // SHRINK}
    samples: dict[str, list[float]] = {"worker": [], "shard": []}
    settings = {"mirrors": True, "wire": wire, "fields": {"overlapForward": overlaps}}
    with (
        # A worker's telemetry looks at every thread of its process, which here has the shards too.
        mock.patch.object(RunQueue, "seconds", lambda _: 0.0),
        mock.patch.object(ScriptThreads, "loads", lambda _: ()),
        _simulated_job()(SmallGpt2(), shards=shards, workers=workers, **settings) as job,
    ):
        network = job.network
        network.on_sent = lambda *_: None
        network.act = partial(_act, network)
        job.start().train(WARM_UP)
        gc.freeze()  # or one process would pay for scanning the objects of all the others
        try:
            for _ in range(ITERATIONS):
                before = {role: _cpu_seconds(network, role) for role in samples}
                job.train(1)
                for role, seconds in samples.items():
                    seconds.append(_cpu_seconds(network, role) - before[role])
        finally:
            gc.unfreeze()
    return {role: statistics.median(seconds) for role, seconds in samples.items()}


def trial(_: Path) -> Trial:
    """Measure a worker, and what the shards spend on each gradient after the first."""
    found = {}
    for shards in (FEW, MANY):
        alone = cpu_seconds(shards, 1)
        together = cpu_seconds(shards, 1 + FURTHER_WORKERS)
        found[f"worker {shards}"] = alone["worker"]
        found[f"overlap {shards}"] = cpu_seconds(shards, 1, overlaps=True)["worker"]
        found[f"shards {shards}"] = (together["shard"] - alone["shard"]) / FURTHER_WORKERS
    return found


def measure(config: Config) -> list[Row]:
    """Count the messages, and compare the CPU times."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # the CPU time of torch's other threads would not be counted
    try:
        trials = run_trials(trial, config)
    finally:
        torch.set_num_threads(threads)

    def over_few(name: str, side: str, goal: str = "") -> Row:
        return ratio(name, trials, f"{side} {MANY}", f"{side} {FEW}", f"{FEW} shards", goal)

    found = [
        row(f"GPT-2's gradient, {FEW} shards", [messages(FEW)], "", unit="messages"),
        row(f"GPT-2's gradient, {MANY} shards", [messages(MANY)], "", "<= 1000", unit="messages"),
        over_few(f"a worker's CPU time, {MANY} shards", "worker", "<= 1.5"),
        over_few(f"a worker's CPU time, {MANY} shards, overlapForward", "overlap"),
        over_few(f"CPU time of {MANY} shards per further gradient", "shards"),
    ]
    write(config, "many-shards", found, trials)
    return found
