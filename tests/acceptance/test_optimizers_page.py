"""The recipes of docs/advanced/optimizers.md run as written, and train what a plain loop trains."""

import importlib
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file
from torch.utils.data import default_collate

from backupsync_client.local.state_directory import JobDirectory
from backupsync_worker.data.batches import Batches
from backupsync_worker.program import build_model

PAGE = (Path(__file__).parents[2] / "docs" / "advanced" / "optimizers.md").read_text(encoding="utf-8")
COUNTING, LAYERS = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
STABLE, COOLED = re.findall(r"```yaml\n(.*?)```", PAGE, re.DOTALL)
WARMUP_UPDATES = 5
MUON_ROUNDING = 0.25
"""Muon computes in bfloat16, so two plain loops end 0.08 apart if only one has a fused AdamW. A missing
cool-down makes that 0.8, and a constant momentum 1.2."""


@pytest.fixture
def job(jobs, monkeypatch):
    job = jobs("stable")
    (job.directory / "train.py").write_text(COUNTING, encoding="utf-8")
    (job.directory / "layers.py").write_text(LAYERS, encoding="utf-8")
    monkeypatch.chdir(job.directory)
    monkeypatch.syspath_prepend(job.directory)
    yield job
    for name in ("train", "layers"):
        sys.modules.pop(name, None)


def run(job, manifest, name):
    job.home = JobDirectory(job.state, name)
    job.name = name
    job.manifest.write_text(manifest, encoding="utf-8")
    assert job.run() == 0, job.explain()
    return load_file(job.directory / "out" / name / "model.safetensors")


def plain_loop(program, iterations):
    model = build_model(program, 0)
    dataset = program.dataset()
    batches = Batches(dataset, 8, 0)
    returned = program.optimizer(model)
    optimizers = returned if isinstance(returned, list) else [returned]
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    for group in groups:
        group["initial_lr"] = group["lr"]
    for iteration in range(iterations):
        program.schedule(returned, SimpleNamespace(iteration=iteration, progress=iteration / iterations))
        for group in groups:
            group["lr"] *= min(1, iteration / WARMUP_UPDATES)
        model.zero_grad()
        for ticket in (2 * iteration, 2 * iteration + 1):
            batch = default_collate([dataset[index] for index in batches.indices(ticket)])
            (program.loss(model, batch) / 2).backward()
        for optimizer in optimizers:
            optimizer.step()
    return model.state_dict()


def distance(first, second):
    return sum(float((first[name] - second[name]).square().sum()) for name in second) ** 0.5


@pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="this torch has no Muon")
def test_the_stable_run_and_its_cool_down(job):
    counting = importlib.import_module("train").Counting
    stable = run(job, STABLE, "stable")
    cooled = run(job, COOLED, "cooled")
    assert distance(stable, plain_loop(counting(), 60)) < MUON_ROUNDING
    assert distance(cooled, plain_loop(counting(cooldown=0.2), 50)) < MUON_ROUNDING


@pytest.mark.frameworks
@pytest.mark.filterwarnings("ignore")
def test_a_rate_for_each_layer(job):
    pytest.importorskip("timm")
    weights = run(job, STABLE.replace("train:Counting", "layers:Layers"), "stable")
    expected = plain_loop(importlib.import_module("layers").Layers(), 60)
    torch.testing.assert_close(weights, dict(expected), rtol=0, atol=1e-5)
