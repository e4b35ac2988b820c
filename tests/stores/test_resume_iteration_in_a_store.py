"""A real job with shards goes back to a checkpoint in S3, and crashes before it writes a new one."""

import json

import pytest
import torch
from real_jobs.local_job import LocalJob
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.trace import Resumed


def listed(job):
    (run,) = json.loads(job.call("checkpoints", job.name, "--local", "-o", "json").stdout)
    return [(checkpoint["iteration"], checkpoint["abandoned"]) for checkpoint in run["checkpoints"]]


def downloaded_model(job):
    fetched = job.call("get-model", job.name, "--local")
    assert fetched.returncode == 0, fetched.stderr
    return load_file(job.directory / MODEL)["weight"].clone()


@pytest.mark.integration
@pytest.mark.usefixtures("fork_server")
def test_a_crash_before_the_first_new_checkpoint_returns_to_the_chosen_one(address, tmp_path):
    def write(iterations, **checkpoint):
        return job.write(
            program={"args": {"step_seconds": 0.01}},
            aggregation={"workers": 1, "shards": 2},
            training={"iterations": iterations},
            checkpoint={"path": address} | checkpoint,
        )

    def has_trained_in(epoch):
        progress = job.status.progress
        return progress.epoch == epoch and progress.phase == "Training" and progress.iteration > 10

    with LocalJob(tmp_path, "tiny") as job:
        assert write(10).run() == 0, job.explain()
        chosen = downloaded_model(job)
        assert write(30).run("--resume") == 0, job.explain()

        write(10**6, resumeIteration=10, everyIterations=10**6).start("--resume")
        job.wait(lambda: has_trained_in(3))
        job.kill(job.aggregator_pid())
        job.wait(lambda: has_trained_in(4))
        assert listed(job) == [(10, False), (20, True), (30, True)]
        assert torch.equal(downloaded_model(job), chosen)
        job.interrupt()
        assert job.finish() == 130, job.explain()

        assert [line.iteration for line in job.trace if isinstance(line, Resumed)] == [10, 10, 10]
        assert listed(job) == [(10, False), (job.report["iterations"], False)]
        assert job.call("delete", "tiny", "--local", "--checkpoints").returncode == 0
        assert ObjectStore(address).names() == []
