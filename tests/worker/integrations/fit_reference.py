"""Trains `fit_script` with Lightning's own strategy, in one process, on the batches that a job accepted."""

import contextlib
import json
from dataclasses import replace
from pathlib import Path

import fit_script
import pytest
import torch
from training_cases.accepted_batches import accepted_batches

TOLERANCE = 1e-6
OF_AN_EPOCH = (
    "loss_epoch",
    "examples",
    "collected",
    "auroc",
    "correlation",
    "MulticlassPrecision",
    "MulticlassRecall",
)
"""Lightning's checkpoints do not hold an epoch's running values, so these differ after a resume."""


def train_reference(job, options, processes=1) -> Path:
    """Return the directory with the results. The workers' batches are joined into one."""
    accumulate = options.trainer.get("accumulate_grad_batches", 1)
    loader = fit_script.Data().train_dataloader()
    steps = accepted_batches(job.trace, loader, fit_script.SEED, accumulate, processes)
    world_size = len(steps[0])
    batches = (
        [torch.cat(parts) for parts in zip(*(worker[index] for worker in step), strict=True)]
        for step in steps
        for index in range(accumulate)
    )

    class Accepted:
        def __len__(self):
            return len(loader) // world_size

        def __iter__(self):
            return (next(batches) for _ in range(len(self)))

    class Data(fit_script.Data):
        def train_dataloader(self):
            return Accepted()

    class Model(fit_script.Model):
        def forward(self, x):
            if not self.training or world_size == 1:
                return super().forward(x)
            return with_mean_buffers(self, super().forward, x.chunk(world_size))

    directory = job.directory / "reference"
    directory.mkdir()
    with contextlib.chdir(directory):
        fit_script.train(replace(options, faults={}), "auto", Model, Data)
    return directory


def with_mean_buffers(model, forward, parts):
    """Normalize each part on its own, as a worker does, and average the running statistics."""
    norm = model.head[0]
    start, ends, outputs = dict(norm.named_buffers()), [], []
    for part in parts:
        norm._buffers.update({name: buffer.clone() for name, buffer in start.items()})
        outputs.append(forward(part))
        ends.append(dict(norm.named_buffers()))
    for name, buffer in start.items():
        setattr(norm, name, torch.stack([end[name] for end in ends]).double().mean(0).to(buffer.dtype))
    return torch.cat(outputs)


def assert_same_results(found: Path, expected: Path, ignore=()):
    """Compare parameters, buffers, optimizer state, the callback's average, outputs and logged values."""
    ours, theirs = (torch.load(directory / "result.pt") for directory in (found, expected))
    assert (ours.pop("steps"), ours.pop("best")) == (theirs.pop("steps"), theirs.pop("best"))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=TOLERANCE)
    ours, theirs = (logged(directory, ignore) for directory in (found, expected))
    assert ours == pytest.approx(theirs, rel=0, abs=TOLERANCE)


def logged(directory: Path, ignore=()) -> dict[tuple[int, str], float]:
    """Return the last value that was logged for each step and name."""
    lines = map(json.loads, (directory / "logged.jsonl").read_text().splitlines())
    return {(line["step"], name): line[name] for line in lines for name in line if name not in ignore}
