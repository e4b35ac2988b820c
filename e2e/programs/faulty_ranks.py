"""A DDP or FSDP2 script that resumes. Files in --faults slow a rank down, block it or end it."""

import argparse
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--timeout", type=int, default=1800)
parser.add_argument("--faults", type=Path, default=Path("/tmp"))
args = parser.parse_args()

dist.init_process_group("gloo", timeout=timedelta(seconds=args.timeout))
rank, saved = dist.get_rank(), Path("step")
step = int(saved.read_text()) if saved.exists() else 0
print(f"rank {rank} is resuming from step {step}")
model: torch.nn.Module = torch.nn.Linear(4, 4)
if args.fsdp:
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    # The test image has torch 2.6. Its CPU streams lack two methods that do nothing in later versions, and
    # its Gloo cannot average, which FSDP avoids in float16.
    for method in ("record_event", "wait_event"):
        setattr(torch.cpu.Stream, method, lambda *_: None)
    policy = MixedPrecisionPolicy(reduce_dtype=torch.float16)
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)), mp_policy=policy)
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)


def has(fault: str) -> bool:
    """Whether the test has asked this rank for a fault."""
    return bool((args.faults / f"{fault}-{rank}").exists())


finish = torch.zeros(1)
while not finish:
    if has("hang"):
        (args.faults / f"hang-{rank}").unlink()
        time.sleep(3600)
    optimizer.zero_grad()
    loss = model(torch.randn(8, 4)).square().mean()
    time.sleep(0.6 if has("slow") else 0.1)
    loss.backward()
    optimizer.step()
    step += 1
    if rank == 0:
        Path("step.tmp").write_text(str(step))
        Path("step.tmp").replace(saved)
    dist.all_reduce(finish.fill_(has("finish")))
dist.destroy_process_group()
if rank == 0:
    while not has("export"):
        time.sleep(0.1)
    Path("final").touch()
