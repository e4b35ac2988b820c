"""The DDP baseline: trains a Program with DistributedDataParallel over gloo, one process per worker.

`ddp_baseline.py TASK` takes a Task as JSON and prints one JSON object. An endless task prints
its iteration times until it is killed and, without injected stragglers, skips every second optimizer step.
"""

import itertools
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import torch
import torch.distributed as dist
from harness.local_runs import LEARNING_RATE, MOMENTUM, WARM_UP, baseline_environment, print_timing
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.distributed.algorithms.model_averaging.averagers import PeriodicModelAverager
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel

from backupsync.inject import Injector, load_profile, local_node
from backupsync.runtime.malloc_tuning import keep_freed_memory
from backupsync.spec import ProgramSpec
from backupsync_worker.data.batches import Batches
from backupsync_worker.program import build_model, load_program

NO_STEP: Final = ", no optimizer step"
_PORTS: Final = iter(range(20_000 + os.getpid() % 100 * 80, 30_000))


class Task(NamedTuple):
    """The configuration of a DDP run."""

    workers: int
    iterations: int
    """0 for an endless task."""
    program: dict[str, Any]
    """As in a manifest: entrypoint and args."""
    dtype: str = "float32"
    """The dtype in which gradients are sent."""
    batch: int = 1
    learning_rate: float = LEARNING_RATE
    profile: str | None = None
    """Path of an injection profile, as for `backupsync run --inject`."""
    bucket_megabytes: float | None = None
    """None for DDP's default of 25, with a first bucket of 1."""
    host: str = "127.0.0.1"
    port: int = 0
    local_steps: int = 1
    """Above 1, use post-local SGD: an iteration is this many steps followed by parameter averaging."""
    always_steps: bool = False
    """Whether an endless task makes every optimizer step."""


def run(task: Task) -> dict[str, Any]:
    """Run the task; return `seconds` and `losses` per iteration, and `peak_bytes` per process."""
    command = [sys.executable, __file__, json.dumps(task._asdict())]
    answer = subprocess.run(command, check=False, capture_output=True, text=True, env=baseline_environment())
    if answer.returncode:
        raise RuntimeError(f"{' '.join(command)} failed:\n{answer.stderr}")
    result: dict[str, Any] = json.loads(answer.stdout.splitlines()[-1])
    return result


def train(rank: int, task: Task) -> Iterator[tuple[float, float]]:
    """Yield the duration and the loss of each iteration."""
    program = load_program(ProgramSpec(**task.program), ".")
    model = build_model(program, 0)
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
    started_at = due = time.perf_counter()
    for iteration in itertools.count():
        exchanges = not iteration % task.local_steps
        ticket = iteration * task.workers + rank
        loss = program.loss(model, batches.get(ticket)[0].data)
        # Sleep where a BackupSync worker does: between the last loss before an exchange and its backward.
        due += injector.step(iteration, ticket).seconds or 0.0
        if exchanges:
            time.sleep(max(0.0, due - time.perf_counter()))
        loss.backward()  # type: ignore[no-untyped-call]
        if not _skips_step(task, iteration):
            optimizer.step()
        if averager is not None:
            averager.average_parameters(model.parameters())
        optimizer.zero_grad(set_to_none=True)
        value = loss.item()
        if exchanges:
            yield time.perf_counter() - started_at, value
            started_at = due = time.perf_counter()


def _skips_step(task: Task, iteration: int) -> bool:
    return not task.iterations and task.profile is None and not task.always_steps and iteration % 2 == 1


def work(rank: int, task: Task) -> None:
    """Run one rank. Rank 0 prints the measurements of all ranks."""
    keep_freed_memory()  # as BackupSync's workers do; it also speeds up DDP
    torch.set_num_threads(1)
    os.environ.update(MASTER_ADDR=task.host, MASTER_PORT=str(task.port))
    dist.init_process_group("gloo", rank=rank, world_size=task.workers)
    iterations = train(rank, task)
    if not task.iterations:
        for iteration, (spent, _) in enumerate(iterations):
            if rank == 0:
                print_timing(spent, NO_STEP if _skips_step(task, iteration) else "")
    measured = list(itertools.islice(iterations, WARM_UP + task.iterations))[WARM_UP:]
    gathered: list[Any] | None = [None] * task.workers if rank == 0 else None
    dist.gather_object((measured, peak_bytes()), gathered)
    if gathered is not None:
        together = zip(*(theirs for theirs, _ in gathered), strict=True)
        result = {
            "seconds": [spent for spent, _ in measured],
            "losses": [sum(loss for _, loss in one) / task.workers for one in together],
            "peak_bytes": [peak for _, peak in gathered],
        }
        print(json.dumps(result), flush=True)
    dist.barrier()
    # gloo's remaining threads can make a normal interpreter exit hang or abort.
    os._exit(0)


def peak_bytes(pid: int | str = "self") -> int:
    """Return the peak resident memory of a process."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    return int(status.partition("VmHWM:")[2].split()[0]) * 1024


def free_port() -> int:
    """Return an unused TCP port below the ephemeral range, where no other job's connection can take it."""
    while True:
        with socket.socket() as probe, suppress(OSError):
            probe.bind(("", next(_PORTS)))
            return int(probe.getsockname()[1])


def main() -> None:
    """Run the task from the command line."""
    task = Task(**json.loads(sys.argv[1]))
    task = task._replace(port=task.port or free_port())
    # Fork with torch loaded, like BackupSync's workers. The first optimizer triggers more slow imports.
    torch.optim.SGD([torch.zeros(1)])
    start_processes(  # type: ignore[no-untyped-call]
        work, args=(task,), nprocs=task.workers, start_method="fork"
    )


if __name__ == "__main__":
    main()
