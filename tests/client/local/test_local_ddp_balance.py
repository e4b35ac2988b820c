"""A DDP job with balanced batches."""

import re

import torch
import yaml
from documents import job_document
from tools import ROOT

from backupsync.trace import Gradient

SCRIPT = """
import pathlib, time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
import backupsync.ddp

dist.init_process_group("gloo")
data, rank, sizes = torch.ones(96, 3, 1), dist.get_rank(), []
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
while len(set(sizes)) < 2 and len(sizes) < 300:
    loader = backupsync.ddp.balance(DataLoader(data, 8, sampler=DistributedSampler(data)), max_batch_size=12)
    for x in loader:
        sizes.append(len(x))
        time.sleep(0.01 * len(x) * rank)
        (model(x.transpose(0, 1)).mean() * loader.weight).backward()
pathlib.Path(f"sizes-{rank}").write_text(str(sizes))
dist.destroy_process_group()
"""
BEFORE_THE_RECIPE = """
import copy, time, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
import backupsync.ddp

def slow_down(_, inputs):
    sizes.append(len(inputs[0]))
    time.sleep(len(inputs[0]) * (0.001, 0.004)[dist.get_rank()])

dist.init_process_group("gloo")
torch.manual_seed(0)
dataset, epochs, sizes = [(row, row.sin()) for row in torch.randn(640, 4)], 4, []
model, criterion = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4)), torch.nn.MSELoss()
reference = copy.deepcopy(model.module)
model.module.register_forward_pre_hook(slow_down)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
"""
AFTER_THE_RECIPE = """
optimizer, sampler = torch.optim.SGD(reference.parameters(), lr=0.1), DistributedSampler(dataset, 1, 0)
for epoch in range(epochs):
    sampler.set_epoch(epoch)
    for inputs, targets in DataLoader(dataset, batch_size=64, sampler=sampler):
        criterion(reference(inputs), targets).backward()
        optimizer.step()
        optimizer.zero_grad()
result = {"sizes": sizes, "trained": model.module.state_dict(), "expected": reference.state_dict()}
torch.save(result, f"result-{dist.get_rank()}")
dist.destroy_process_group()
"""


def run(job, source):
    (job.directory / "train.py").write_text(source)
    aggregation = {"workers": 2, "backupWorkers": 0}
    spec = {"program": {"script": "train.py", "ddp": True}, "aggregation": aggregation, "training": {}}
    job.manifest.write_text(yaml.safe_dump(job_document({"name": job.name}, spec)))
    assert job.run() == 0, job.explain()


def test_the_trace_has_the_real_sizes_with_a_new_loader_per_epoch_and_the_batch_in_dimension_1(job):
    run(job, SCRIPT)
    for rank in range(2):
        sizes = [line.examples for line in job.trace if isinstance(line, Gradient) and line.rank == rank]
        assert str(sizes) == (job.directory / f"sizes-{rank}").read_text()
    assert sizes[-1] < 8


def test_the_guides_recipe_trains_the_model_of_one_process_although_a_rank_is_slow(job):
    guide = (ROOT / "docs/guide/ddp.md").read_text(encoding="utf-8")
    recipe = re.search(r"### Balance the batches\n.*?```python\n(.*?)```", guide, re.DOTALL)[1]
    run(job, BEFORE_THE_RECIPE + recipe + AFTER_THE_RECIPE)
    fast, slow = (torch.load(job.directory / f"result-{rank}") for rank in range(2))
    assert slow["sizes"][-1] < 32 < fast["sizes"][-1]
    for result in (fast, slow):
        torch.testing.assert_close(result["trained"], result["expected"])
