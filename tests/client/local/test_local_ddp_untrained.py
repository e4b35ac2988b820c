"""Which examples a DDP job does not train on, as the script itself sees it, and what the job says of them."""

import pytest
import torch
import yaml
from message_facts import mentions

from .test_local_ddp import write

ONE_EPOCH = """
import contextlib, sys, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
examples, accumulation = torch.arange(int(sys.argv[1])), int(sys.argv[2])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Embedding(len(examples), 1))
torch.nn.init.zeros_(model.module.weight)  # each example's weight stays 0 unless it is trained on
optimizer = torch.optim.SGD(model.parameters(), lr=8)
for number, batch in enumerate(DataLoader(examples, batch_size=4, sampler=DistributedSampler(examples)), 1):
    with model.no_sync() if number % accumulation else contextlib.nullcontext():
        (model(batch) - 1).square().mean().backward()
    if number % accumulation == 0:
        optimizer.step()
        optimizer.zero_grad()
torch.save(int((model.module.weight == 0).sum()), f"untrained-{dist.get_rank()}")
dist.destroy_process_group()
"""
SLOW_TO_LOAD = """
import time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

class Cost(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        time.sleep(0.02)
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        time.sleep(0.15)
        return gradient

class Model(torch.nn.Embedding):
    def forward(self, index):
        return Cost.apply(super().forward(index))

class Scans(list):
    def __getitem__(self, index):
        time.sleep(0.3 if index < 2 else 0)
        return index

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(Model(16, 1))
scans, uses = Scans(range(16)), torch.zeros(16)
sampler = DistributedSampler(scans)
for epoch in range(3):
    sampler.set_epoch(epoch)
    for batch in DataLoader(scans, batch_size=1, sampler=sampler):
        model.zero_grad()
        (model(batch) - 10).square().mean().backward()
        uses += model.module.weight.grad[:, 0] != 0
torch.save(uses.tolist(), f"uses-{dist.get_rank()}")
dist.destroy_process_group()
"""


def assert_reported(job, line):
    assert mentions(" ".join(job.output.split()), line)
    assert mentions(" ".join(job.call("explain", job.name, "--local").stdout.split()), line)


@pytest.mark.parametrize(
    ("processes", "examples", "accumulation"),
    [(1, 3 * 72, 1), (2, 6 * 93, 2)],
    ids=["plain", "accumulation, two processes and a short last batch"],
)
def test_the_job_counts_the_examples_that_a_slow_machine_leaves_untrained(
    job, processes, examples, accumulation
):
    write(job, ONE_EPOCH, workers=2, processes=processes, backups=1, argv=[str(examples), str(accumulation)])
    slow = {"stepSeconds": 0.15, "rules": [{"kind": "Persistent", "factor": 3, "ranks": [2]}]}
    (job.directory / "slow.yaml").write_text(yaml.safe_dump(slow))
    assert job.run("--inject", str(job.directory / "slow.yaml")) == 0, job.explain()
    untrained = torch.load(job.directory / "untrained-0")
    assert untrained > 0
    assert_reported(job, f"examples not trained on: {untrained} of {examples} (")


def test_examples_that_are_slow_to_load_are_trained_on_in_every_epoch(job):
    write(job, SLOW_TO_LOAD, workers=1, backups=1)
    assert job.run() == 0, job.explain()
    assert torch.load(job.directory / "uses-0") == [3] * 16
    assert_reported(job, "examples not trained on: 0")
