"""The peer: a Program by PyTorch DistributedDataParallel over gloo, one process per worker.

`python bench/ddp_peer.py TASK` takes a Task as JSON and prints one JSON object. An endless task tells of its
iterations until it is ended, and leaves out every second step of the optimizer, unless slowness is injected.
"""

import itertools
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from runs import LEARNING_RATE, MOMENTUM, WARM_UP, peer_environment, tell
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel

from backupsync.allocator import keep_freed_memory
from backupsync.inject import Injector, load_profile, local_node
from backupsync.spec import ProgramSpec
from backupsync_worker.data.batches import Batches
from backupsync_worker.program import load_program, make_model

NO_STEP: Final = ", no optimizer step"


class Task(NamedTuple):
    """What all processes do."""

    workers: int
    iterations: int
    """0 for an endless task."""
    program: dict[str, Any]
    """As in a manifest: entrypoint and args."""
    dtype: str = "float32"
    """In which gradients travel."""
    batch: int = 1
    learning_rate: float = LEARNING_RATE
    profile: str | None = None
    """Straggler profile: steps take as long as under `backupsync run --inject`."""
    bucket_megabytes: int | None = None
    """None for DDP's default: 25, and a first one of 1."""
    host: str = "127.0.0.1"
    port: int = 0
    local_steps: int = 1
    """Above 1: post-local SGD. An iteration is so many steps, and the mean of all parameters."""


def run(task: Task) -> dict[str, Any]:
    """Start the processes; return `seconds` and `losses` by iteration, and `peak_bytes` by process."""
    command = [sys.executable, __file__, json.dumps(task._asdict())]
    answer = subprocess.run(command, check=False, capture_output=True, text=True, env=peer_environment())
    if answer.returncode:
        raise RuntimeError(f"{' '.join(command)} failed:\n{answer.stderr}")
    told: dict[str, Any] = json.loads(answer.stdout.splitlines()[-1])
    return told


def train(rank: int, task: Task) -> Iterator[tuple[float, float]]:
    """Yield the seconds and the loss of one iteration after the other."""
    program = load_program(ProgramSpec(**task.program), ".")
    model = make_model(program, 0)
    if task.local_steps == 1:
        model = DistributedDataParallel(
            model,
            gradient_as_bucket_view=True,
            bucket_cap_mb=task.bucket_megabytes,
            static_graph=True,
        )
    if task.dtype == "bfloat16":
        model.register_comm_hook(None, bf16_compress_hook)
    optimizer = torch.optim.SGD(model.parameters(), lr=task.learning_rate, momentum=MOMENTUM, fused=True)
    profile = load_profile(Path(task.profile)) if task.profile else None
    injector = Injector(profile, rank, 1, local_node(rank, 1))
    batches = Batches(program.dataset(), task.batch, seed=0)
    averager = PeriodicModelAverager(task.local_steps) if task.local_steps > 1 else None
    began = due = time.perf_counter()
    for iteration in itertools.count():
        exchanges = not iteration % task.local_steps
        ticket = iteration * task.workers + rank
        loss = program.loss(model, batches.get(ticket)[0].data)
        # Where a worker of ours waits, too: between the last loss before an exchange and its gradient.
        due += injector.step(iteration, ticket).seconds or 0.0
        if exchanges:
            time.sleep(max(0.0, due - time.perf_counter()))
        loss.backward()  # type: ignore[no-untyped-call]
        if not _leaves_out_step(task, iteration):
            optimizer.step()
        if averager is not None:
            averager.average_parameters(model.parameters())
        optimizer.zero_grad(set_to_none=True)
        told = loss.item()
        if exchanges:
            yield time.perf_counter() - began, told
            began = due = time.perf_counter()


def _leaves_out_step(task: Task, iteration: int) -> bool:
    return not task.iterations and task.profile is None and iteration % 2 == 1


def work(rank: int, task: Task) -> None:
    """Be one process, to its end; that of rank 0 prints what all of them measured."""
    keep_freed_memory()  # as our workers do; DDP gains by it, too
    torch.set_num_threads(1)
    os.environ.update(MASTER_ADDR=task.host, MASTER_PORT=str(task.port))
    dist.init_process_group("gloo", rank=rank, world_size=task.workers)
    iterations = train(rank, task)
    if not task.iterations:
        for iteration, (spent, _) in enumerate(iterations):
            if rank == 0:
                tell(spent, NO_STEP if _leaves_out_step(task, iteration) else "")
    made = list(itertools.islice(iterations, WARM_UP + task.iterations))[WARM_UP:]
    told: list[Any] | None = [None] * task.workers if rank == 0 else None
    dist.gather_object((made, peak_bytes()), told)
    if told is not None:
        together = zip(*(theirs for theirs, _ in told), strict=True)
        result = {
            "seconds": [spent for spent, _ in made],
            "losses": [sum(loss for _, loss in one) / task.workers for one in together],
            "peak_bytes": [peak for _, peak in told],
        }
        print(json.dumps(result), flush=True)
    dist.barrier()
    # gloo has threads left, with which an interpreter that ends in the usual way hangs or aborts at times.
    os._exit(0)


def peak_bytes(pid: int | str = "self") -> int:
    """Most memory that a process has had resident so far."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024


def free_port() -> int:
    """A port nobody listens on."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def main() -> None:
    """Run the task of the command line: all processes, or the one rank that is named after it."""
    task = Task(**json.loads(sys.argv[1]))
    if len(sys.argv) > 2:
        work(int(sys.argv[2]), task)
    task = task._replace(port=task.port or free_port())
    # Forked from a process that has torch, as our own workers are; the first optimizer imports as much again.
    torch.optim.SGD([torch.zeros(1)])
    start_processes(  # type: ignore[no-untyped-call]
        work, args=(task,), nprocs=task.workers, start_method="fork"
    )


if __name__ == "__main__":
    main()
