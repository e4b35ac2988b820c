"""A plain loop that saves on SIGTERM and resumes in the middle of an epoch.

Each rank appends its steps to `steps-RANK`. The loop ends at the step in the file `last-step`. While a file
`pause-in-save` or `pause-in-evaluation` exists, rank 0 waits there. A file `crash-RANK` makes that rank raise
once, and `/tmp/slow-RANK` slows it down. While `outage` exists, every step raises. While `bad-NODE` exists,
the ranks on that node raise after a few steps.
"""

import argparse
import itertools
import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

BATCH_SIZE = 4
STEPS_PER_EPOCH = 25
FULL = StateDictOptions(full_state_dict=True)

parser = argparse.ArgumentParser()
parser.add_argument("--kind", choices=["ddp", "fsdp", "manual"], default="ddp")
parser.add_argument("--micro-batches", type=int, default=1)
parser.add_argument("--keep-buckets", action="store_true")
options = parser.parse_args()

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
data = torch.randn(BATCH_SIZE * STEPS_PER_EPOCH * dist.get_world_size(), 8)
model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh(), torch.nn.Linear(8, 8))
slow_marker = Path(f"/tmp/slow-{rank}")
model[1].register_forward_pre_hook(lambda *_: time.sleep(0.6 if slow_marker.exists() else 0))
if options.kind == "ddp":
    # Otherwise DDP rebuilds its buckets after the first step, which changes the rounding with three ranks.
    model = DistributedDataParallel(model, find_unused_parameters=options.keep_buckets)
elif options.kind == "fsdp":
    fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),)))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def pause_in(place: str) -> None:
    while Path(f"pause-in-{place}").exists():
        Path(f"paused-in-{place}").touch()
        if stop_requested.is_set():
            Path(f"signalled-in-{place}").touch()
        time.sleep(0.02)


def save(step: int) -> None:
    weights, optimizer_state = get_state_dict(model, optimizer, options=FULL)
    if rank == 0:
        torch.save((step, weights, optimizer_state), "checkpoint.tmp")
        pause_in("save")
        Path("checkpoint.tmp").replace("checkpoint.pt")


def load() -> int:
    if not Path("checkpoint.pt").exists():
        return 0
    step, weights, optimizer_state = torch.load("checkpoint.pt")
    set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=optimizer_state, options=FULL)
    return step


def batches_from(step: int) -> Iterator[torch.Tensor]:
    first_epoch, skipped = divmod(step, STEPS_PER_EPOCH)
    sampler = DistributedSampler(data)
    for epoch in itertools.count(first_epoch):
        sampler.set_epoch(epoch)
        indices = list(sampler)[skipped * BATCH_SIZE :]
        yield from DataLoader(
            data, BATCH_SIZE, sampler=indices, num_workers=1, multiprocessing_context="fork"
        )
        skipped = 0


def train_step(batch: torch.Tensor) -> None:
    if Path(f"crash-{rank}").exists():
        Path(f"crash-{rank}").unlink()
        raise RuntimeError("a passing error")
    if Path("outage").exists():
        raise OSError("could not read a data file")
    if step >= first_step + 20 and Path(f"bad-{os.environ.get('NODE')}").exists():
        raise RuntimeError("CUDA error: uncorrectable ECC error encountered")
    optimizer.zero_grad()
    for index, part in enumerate(batch.chunk(options.micro_batches), 1):
        accumulates = options.kind == "ddp" and index < options.micro_batches
        with model.no_sync() if accumulates else nullcontext():
            (model(part) - part).pow(2).mean().backward()
    if options.kind == "manual":
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)
    optimizer.step()
    time.sleep(0.01 * (1 + rank))  # the ranks check for a stop at different moments


def is_last(step: int) -> bool:
    return Path("last-step").exists() and step >= int(Path("last-step").read_text())


stop_requested = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop_requested.set())

first_step = load()
step = first_step
for batch in batches_from(step):
    train_step(batch)
    step += 1
    must_stop = stop_requested.is_set()
    with Path(f"steps-{rank}").open("a") as log:
        print(step, file=log)
    if must_stop or step % 40 == 0 or is_last(step):
        save(step)
    if must_stop or is_last(step):
        break
    if rank == 0 and step % 30 == 0:
        pause_in("evaluation")
dist.destroy_process_group()
