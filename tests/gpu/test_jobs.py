"""Jobs on GPUs: the GPU of each worker, several processes over NCCL, and torch's stream sanitizer."""

import pytest
import torch
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file

PROGRAMS = """
import torch
from tiny import Tiny
from torch import nn

import backupsync


class OnGpu(Tiny):
    def model(self):
        print("GPU:", torch.cuda.get_device_properties(backupsync.device()).uuid, flush=True)
        layers = [nn.Linear(4, 64), nn.BatchNorm1d(64), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 1)]
        layers[0].requires_grad_(False)
        return nn.Sequential(*layers)

    def evaluate(self, model):
        return {"mse": self.loss(model, [self.x.to(backupsync.device()), self.y.to(backupsync.device())])}


class Sanitized(OnGpu):
    def __init__(self, race=False):
        from torch.cuda._sanitizer import enable_cuda_sanitizer

        enable_cuda_sanitizer()
        super().__init__()
        self.race = race

    def loss(self, model, batch):
        loss = super().loss(model, batch)
        if self.race:
            with torch.cuda.stream(torch.cuda.Stream()):
                return 2 * loss
        return loss
"""
LOCAL_STEPS = {"localSteps": 2, "outerOptimizer": {"lr": 1}}


def write(job, program, aggregation, training=None, processes=1, **args):
    (job.directory / "on_gpu.py").write_text(PROGRAMS)
    return job.write(
        program={"entrypoint": program, "args": args},
        worker={"processes": processes},
        aggregation={"workers": 1} | aggregation,
        training={"device": "cuda", "iterations": 4} | (training or {}),
        runPolicy={"backoffLimit": 0},
    )


def gpus_of(job, rank):
    lines = job.home.worker_log(rank, 1, 0).read_text().splitlines()
    return {line.split()[-1] for line in lines if "GPU: " in line}


def test_local_workers_are_spread_over_the_gpus(jobs):
    job = write(jobs("spread"), "on_gpu:OnGpu", {"workers": 2}, {"device": "auto"})
    assert job.run() == 0, job.explain()
    assert len(gpus_of(job, 0) | gpus_of(job, 1)) == min(2, torch.cuda.device_count())


@pytest.mark.parametrize(
    "aggregation", [{}, LOCAL_STEPS, {"shards": 2}], ids=["plain", "local-steps", "shards"]
)
def test_processes_all_reduce_with_nccl(jobs, two_gpus, aggregation):
    training = {"iterations": None, "epochs": 1, "batchSize": 12, "optimizer": {"lr": 1}}
    job = write(jobs("nccl"), "sharing:Counting", aggregation, training, processes=2)
    assert job.run() == 0, job.explain()
    seen = load_file(job.home.checkpoints / "model.safetensors")["seen"].tolist()
    assert sorted(seen) == pytest.approx([1 / 12] * 48 + [1 / 2] * 2)  # each example counts once


@pytest.mark.parametrize(
    ("aggregation", "training"),
    [
        ({"wire": {"chunkBytes": 4096, "dtype": "bfloat16"}}, {"accumulate": 2, "autocast": "float16"}),
        ({"wire": {"compression": "Int8"}, "shards": 2}, {"clipNorm": 1.0}),
        (LOCAL_STEPS, {}),
    ],
    ids=["float16", "Int8-and-shards", "local-steps"],
)
def test_the_stream_sanitizer_finds_no_race(jobs, aggregation, training):
    job = write(jobs("sanitized"), "on_gpu:Sanitized", aggregation, training)
    assert job.run() == 0, job.explain()
    assert "mse" in job.report["final"], job.explain()
    assert "CSAN" not in job.home.worker_log(0, 1, 0).read_text()


def test_the_stream_sanitizer_finds_a_race_in_the_program(jobs, races):
    job = write(jobs("race"), "on_gpu:Sanitized", {}, race=True)
    assert job.run() == 1, job.explain()
    assert "CUDASanitizerErrors" in failed_with(job)[1]
    races()
