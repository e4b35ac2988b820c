"""DDP mode over NCCL, and on a device that runs behind its host."""

import sys

import forked_python
import pytest
from ddp_scripts import balance_cases, ddp_cases, rank_cases

pytestmark = pytest.mark.usefixtures("fork_server")

CASES = [
    "Plain",
    "BucketViews",
    "UnusedParameters",
    "AccumulationIntoZeros",
    "AccumulationWithoutNoSync",
    "GradScaler",
    "ReentrantCheckpointing",
    "CollectiveBeforeBackward",
    "CollectiveBeginsLater",
]
SLOW_DEVICE = """
import os, mock_cuda, torch, torch.distributed as dist

rank = int(os.environ["LOCAL_RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")

class Slow(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        mock_cuda.busy(0.2 * rank)
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        mock_cuda.busy(0.4 * rank)
        return gradient

class Model(torch.nn.Linear):
    def forward(self, x):
        return Slow.apply(super().forward(x))

model = torch.nn.parallel.DistributedDataParallel(Model(1, 1).cuda())
gradients = []
while gradients.count(1) < 3:
    model.zero_grad()
    model(torch.full((1, 1), 1.0 + 2 * rank, device="cuda")).sum().backward()
    gradients.append(model.module.weight.grad.item())
    assert gradients[-1] in (1, 2, 3) and len(gradients) < 100, gradients
dist.destroy_process_group()
"""
NO_WAIT = """
import torch, torch.distributed as dist

dist.init_process_group("nccl")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1).cuda())
for step in range(8):
    if step == 4:
        torch.cuda.set_sync_debug_mode("error")
    model.zero_grad(set_to_none=False)
    with model.no_sync():
        model(torch.ones(1, 1, device="cuda")).sum().backward()
    model(torch.ones(1, 1, device="cuda")).sum().backward()
torch.cuda.set_sync_debug_mode("default")
dist.destroy_process_group()
"""


def torchrun(directory, ranks, script):
    (directory / "train.py").write_text(script)
    launcher = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    command = [
        *launcher,
        f"--nproc-per-node={ranks}",
        "-m",
        "backupsync.ddp",
        "--script-shuffles",
        "train.py",
    ]
    result = forked_python.run(command, cwd=directory, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stderr


def test_skipped_passes_over_nccl_train_as_one_process_on_the_computed_ones(two_gpus, tmp_path, subtests):
    for name, ranks in ddp_cases.run(tmp_path, "nccl", 2, CASES).items():
        with subtests.test(name):
            ddp_cases.check(name, ranks)


def test_a_rank_whose_host_is_on_time_but_whose_gpu_is_slow_skips(mock_cuda, two_gpus, tmp_path):
    assert "worker 1 skipped 3 of" in torchrun(tmp_path, 2, SLOW_DEVICE)


def test_a_rank_that_is_on_time_never_waits_for_its_gpu(tmp_path):
    assert "8 iterations" in torchrun(tmp_path, 1, NO_WAIT)


def test_the_ranks_keep_their_gradients_and_numbers_the_same_over_nccl(two_gpus, tmp_path, subtests):
    for name, ranks in rank_cases.run(tmp_path, "nccl", rank_cases.ON_GPUS).items():
        with subtests.test(name):
            assert ranks == [rank_cases.EXPECTED[name]] * 2


def test_what_only_a_gpu_needs(mock_cuda, two_gpus, tmp_path, subtests):
    for name, ranks in rank_cases.run(tmp_path, "nccl", rank_cases.ON_THE_MOCK).items():
        with subtests.test(name):
            assert ranks == [rank_cases.EXPECTED[name]] * 2


def test_a_slow_gpu_gets_smaller_batches_while_its_host_never_waits(mock_cuda, two_gpus, tmp_path):
    balance_cases.check(balance_cases.run(tmp_path, "nccl", ["SlowGpu"])["SlowGpu"])
