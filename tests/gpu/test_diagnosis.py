"""Slow and hung ranks on NCCL, where the host runs ahead of its GPU."""

import subprocess
import sys

import pytest
from message_facts import mentions

SCRIPT = """
import os, sys, mock_cuda, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard

class Layer(torch.nn.Linear):
    def forward(self, x):
        mock_cuda.busy(0.01 + 0.15 * rank)
        return super().forward(x).tanh()

kind, rank = sys.argv[1], int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
model, x = torch.nn.Sequential(Layer(2, 2), Layer(2, 2)).cuda(), torch.ones(1, 2, device="cuda")
if kind == "DDP":
    model = torch.nn.parallel.DistributedDataParallel(model)
if kind == "FSDP2":
    for module in (*model, model):
        fully_shard(module)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(43):
    model(x).sum().backward()
    for one in model.parameters() if kind == "manual" else ():
        dist.all_reduce(one.grad)
    optimizer.step()
    optimizer.zero_grad()
torch.cuda.synchronize()
dist.destroy_process_group()
"""
TORCHRUN = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]


@pytest.mark.parametrize("kind", ["DDP", "FSDP2", pytest.param("manual", marks=pytest.mark.parity)])
def test_a_slow_gpu_is_named_although_its_host_is_not_slow(mock_cuda, two_gpus, tmp_path, kind):
    (tmp_path / "train.py").write_text(SCRIPT)
    command = [sys.executable, *TORCHRUN, "-m", "backupsync.ddp", "--backup-workers=0", "train.py", kind]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    (finding,) = (line for line in result.stderr.splitlines() if "slow machine" in line)
    assert mentions(finding, "for rank 1")


def test_a_collective_that_the_gpu_has_not_finished_is_found_although_the_host_has_gone_on(mock_cuda):
    script = """
import os, mock_cuda, torch, torch.distributed as dist
from backupsync_worker.ddp import heartbeat, host_times
from concurrent.futures import ThreadPoolExecutor

dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
heartbeat.IDLE_SECONDS, x = 0, torch.ones(3, device="cuda")
monitor = heartbeat.RankMonitor("", host_times.HostTimes(), print)
dist.broadcast(x, 0)
torch.cuda.synchronize()
mock_cuda.busy(600)
dist.all_reduce(x)
print(ThreadPoolExecutor().submit(monitor.heartbeat).result().position.collective, flush=True)
os._exit(0)
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert result.stdout == "all_reduce of 3 elements\n", result.stderr
