"""The script of `ddp-loss`, `ddp-cpu` and `ddp-memory`: an ordinary DDP loop that runs until it is killed.

`ddp_script.py DIRECTORY WORKLOAD` takes a Workload as JSON. Each rank logs its steps in the directory.
"""

import itertools
import json
import os
import resource
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

from backupsync_worker import Program

ADAMW_LEARNING_RATE: Final = 3e-3


class Workload(NamedTuple):
    """How the script trains the transformer."""

    batch: int = 1
    seed: int = 0
    late: bool = False
    """Whether the last rank waits after each forward pass, for as long as that took."""
    save_every: int = 0
    cgroups: tuple[str, ...] = ()
    """The cgroup in which each rank trains."""


class Step(NamedTuple):
    """One optimizer step of one rank."""

    end: float
    """Unix time."""
    seconds: float
    cpu_seconds: float
    """Of all threads."""
    peak_bytes: int


def language_model() -> Program:
    """Return a transformer of three layers and 0.35 M parameters, with its text."""
    from charlm import CharacterModel  # noqa: PLC0415 - the examples are not always on the path

    return CharacterModel(width=96, layers=3)


def transformer_steps(work: Workload) -> Iterator[nn.Module]:
    """Yield the model before each step. Like most scripts, it holds output and loss until the next one."""
    program = language_model()
    model = DistributedDataParallel(program.model())
    optimizer = torch.optim.AdamW(model.parameters(), ADAMW_LEARNING_RATE)
    for characters, following in _batches(program, work):
        yield model.module
        start = time.monotonic()
        output = model(characters)
        if work.late and dist.get_rank() == dist.get_world_size() - 1:
            time.sleep(time.monotonic() - start)
        loss = nn.functional.cross_entropy(output.flatten(0, 1), following.flatten())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def _batches(program: Program, work: Workload) -> Iterator[list[Tensor]]:
    sampler = DistributedSampler(program.dataset(), seed=work.seed)
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        yield from DataLoader(program.dataset(), work.batch, sampler=sampler, drop_last=True)


def read_steps(directory: Path, rank: int = 0) -> list[Step]:
    """Return the steps that a rank has logged so far."""
    file = directory / f"rank-{rank}.jsonl"
    lines = file.read_text().splitlines(keepends=True) if file.exists() else []
    return [Step(*json.loads(line)) for line in lines if line.endswith("\n")]


def train(directory: Path, work: Workload) -> None:
    """Run one rank, in the environment that torchrun provides."""
    torch.set_num_threads(1)
    torch.manual_seed(work.seed)
    dist.init_process_group("gloo")
    rank, steps = dist.get_rank(), transformer_steps(work)
    next(steps)
    if work.cgroups:
        Path(work.cgroups[rank], "cgroup.procs").write_text(str(os.getpid()))
    dist.barrier()
    with (directory / f"rank-{rank}.jsonl").open("w", buffering=1) as log:
        start, cpu_before = time.time(), time.process_time()
        for count, model in enumerate(steps, 1):
            if rank == 0 and work.save_every and count % work.save_every == 0:
                torch.save(model.state_dict(), directory / f"step-{count}.pt")
            end, cpu = time.time(), time.process_time()
            peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
            print(json.dumps(Step(end, end - start, cpu - cpu_before, peak)), file=log)
            start, cpu_before = end, cpu


if __name__ == "__main__":
    train(Path(sys.argv[1]), Workload(*json.loads(sys.argv[2])))
