"""Frozen weights exist once on the GPU, are never pinned as a whole, and stay there."""

import json
from pathlib import Path

import pytest
import torch
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file

from backupsync_worker.tensors.tensor_memory import ordered_digests

LAYERS = 14
FROZEN_BYTES = LAYERS * 2**20
PROGRAM = f"""
import json, pathlib
import mock_cuda, torch
from torch import nn
from backupsync import Program

class Adapter(Program):
    def __init__(self, log, merges=False):
        self.log, self.merges = pathlib.Path(log), merges

    def model(self):
        base = [nn.Linear(512, 512, bias=False).requires_grad_(False) for _ in range({LAYERS})]
        for layer in base:
            nn.init.eye_(layer.weight)
        return nn.Sequential(*base, nn.Linear(512, 1))

    def dataset(self):
        return list(torch.ones(64, 512))

    def loss(self, model, batch):
        self.record("step", model)
        return model(batch).square().mean()

    def evaluate(self, model):
        self.record("evaluation", model)
        if self.merges:
            model[0].weight.data += 1
        return {{"output": model(torch.ones(1, 512).cuda()).item()}}

    def record(self, when, model):
        corner = model[0].weight[0, 0].item()
        seen = {{"when": when, "peak": torch.cuda.max_memory_allocated(), "corner": corner}}
        with self.log.open("a") as log:
            print(json.dumps(seen | mock_cuda.counters()), file=log)
"""


def train(job, args=None, **training) -> list[dict]:
    """Run a job whose GPU has no room for a second copy, and return what its program recorded."""
    log: Path = job.directory / "log.jsonl"
    (job.directory / "adapter.py").write_text(PROGRAM)
    job.write(
        program={"entrypoint": "adapter:Adapter", "args": {"log": str(log), **(args or {})}},
        aggregation={"workers": 1},
        training={
            "iterations": 9,
            "evaluation": {"everyIterations": 3},
            "optimizer": {"name": "SGD", "lr": 1e-4},
            **training,
        },
        checkpoint={"path": str(job.directory / "out")},
    ).run()
    return [json.loads(line) for line in log.read_text().splitlines()]


def plain_loop_peak() -> int:
    base = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    layers = [torch.nn.Linear(512, 512, bias=False).requires_grad_(False) for _ in range(LAYERS)]
    model = torch.nn.Sequential(*layers, torch.nn.Linear(512, 1)).cuda()
    model(torch.ones(8, 512).cuda()).square().mean().backward()
    return torch.cuda.max_memory_allocated() - base


@pytest.mark.parametrize(("mode", "copies_to_host"), [("Synchronized", 1), ("Local", 0)])
def test_memory_and_copies(job, mock_cuda, mode, copies_to_host):
    records = train(job, frozenParameters=mode)
    assert job.status.phase == "Succeeded", job.explain()
    assert [one["when"] for one in records].count("evaluation") >= 3
    assert records[-1]["peak"] <= 1.1 * plain_loop_peak()
    assert records[-1]["pinned"] <= FROZEN_BYTES / 8
    assert records[-1]["to_host_bytes"] / FROZEN_BYTES == pytest.approx(copies_to_host, abs=0.02)
    saved = load_file(job.directory / "out" / "model.safetensors")
    assert len(saved) == 2 + LAYERS * copies_to_host


def test_an_evaluation_that_merges_into_the_frozen_weights_does_not_affect_training(job, mock_cuda):
    records = train(job, {"merges": True})
    assert job.status.phase == "Succeeded", job.explain()
    assert {one["corner"] for one in records} == {1.0}
    assert len(records) >= 12


def test_such_an_evaluation_is_an_error_if_the_job_has_no_copy_to_restore(job, mock_cuda):
    train(job, {"merges": True}, frozenParameters="Local")
    assert "'0.weight': was modified by the program" in failed_with(job)[1]


def test_the_digest_of_frozen_weights_is_the_same_as_on_the_cpu():
    tensors = {str(size): torch.randn(size).bfloat16() for size in (0, 3, 2**14, 2**22 + 1)}
    assert ordered_digests({name: tensor.cuda() for name, tensor in tensors.items()}) == ordered_digests(
        tensors
    )
