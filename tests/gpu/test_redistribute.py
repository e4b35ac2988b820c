"""A survivor on a GPU accumulates the examples of a lost worker."""

import pytest
import torch
import yaml
from real_jobs.threaded_job import copy_programs
from safetensors.torch import load_file

from backupsync.trace import Iteration


def train(job, rules, **training):
    copy_programs(job.directory)
    (job.directory / "continue").touch()
    profile = job.directory / "kills.yaml"
    profile.write_text(yaml.safe_dump({"rules": rules}))
    job.write(
        program={"entrypoint": "missing_workers:Regression", "args": {"directory": str(job.directory)}},
        aggregation={"workers": 3, "belowQuorum": {"policy": "Redistribute"}},
        training={"device": "cuda", "iterations": 4, **training},
    )
    assert job.run(profile) == 0, job.explain()
    return load_file(job.home.checkpoints / "model.safetensors")


@pytest.mark.parametrize(("training", "within"), [({}, 1e-5), ({"autocast": "float16"}, 2e-3)])
def test_two_workers_train_the_model_of_three(jobs, training, within):
    job = jobs("lost")
    weights = train(job, [{"kind": "Kill", "ranks": [2], "firstIteration": 1}], **training)
    assert job.lines(Iteration)[-1].note == "Redistributed"
    torch.testing.assert_close(weights, train(jobs("undisturbed"), [], **training), atol=within, rtol=0)
