"""The start and the end of DDP mode under the user's own launcher, with a GPU that runs behind its host."""

import os
import subprocess
import sys

from message_facts import mentions

RAISES = """
import mock_cuda, torch, torch.distributed as dist

dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1).cuda())
x = torch.ones(1, 1, device="cuda")
for step in range(40):
    if step > 12:
        mock_cuda.busy(0.15)
    model(x).sum().backward()
raise ValueError("the script's own error")
"""
ONLY_RANK_0 = """
import os, torch, torch.distributed as dist
import backupsync.ddp

rank = int(os.environ["RANK"])
if rank == 0:
    backupsync.ddp.enable()
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1).cuda())
for step in range(4):
    model.zero_grad()
    model(torch.full((1, 1), 2.0 * rank, device="cuda")).sum().backward()
    assert model.module.weight.grad.item() == 1
dist.destroy_process_group()
"""


def python(directory, script, *arguments, **variables):
    (directory / "train.py").write_text(script)
    command = [sys.executable, *arguments, "train.py"]
    return subprocess.run(command, cwd=directory, env=os.environ | variables, capture_output=True, text=True)


def test_an_exception_with_queued_gpu_work_keeps_its_exit_code(mock_cuda, tmp_path):
    result = python(tmp_path, RAISES, "-m", "backupsync.ddp", RANK="0", MASTER_ADDR="127.0.0.1")
    assert result.returncode == 1, result.stderr
    assert "the script's own error" in result.stderr


def test_a_job_in_which_only_rank_0_has_ddp_mode_trains_as_plain_ddp(two_gpus, tmp_path):
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    result = python(tmp_path, ONLY_RANK_0, *torchrun)
    assert result.returncode == 0, result.stderr
    assert mentions(result.stderr, "plain DDP", "rank 1", "enable() in every rank")
