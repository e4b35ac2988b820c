"""Jobs on more than ten million examples: new ones are keyed, and stored ones keep their list."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from backupsync.checkpoints.layout import DOCUMENT, MODEL
from backupsync.spec import load_manifest
from backupsync.trace import Gradient
from backupsync_client.local.replay import replay
from backupsync_worker.data.order import EpochOrder

BILLION = 10**9
ABOVE_LIMIT = 10_000_001
BATCH = 8
STORED = Path(__file__).parents[1] / "versions" / "data" / "twenty-million"
"""Commit e0e37409 wrote this checkpoint after four iterations, and the model after eight."""


def write(job, length=BILLION, iterations=4, **sections):
    defaults = {
        "program": {"entrypoint": "large_dataset:Marks", "args": {"length": length}},
        "aggregation": {"workers": 1},
        "training": {"iterations": iterations, "batchSize": BATCH, "optimizer": {"name": "SGD", "lr": 1.0}},
    }
    return job.write(
        **{name: defaults.get(name, {}) | sections.get(name, {}) for name in defaults | sections}
    )


def marks_of(kind, length, tickets, seed=0):
    """What these tickets add to the weights, with one of them in each update."""
    indices = EpochOrder(length, seed, kind=kind).indices(0, tickets.start * BATCH, tickets.stop * BATCH)
    return torch.bincount(torch.tensor(indices) % 251, minlength=251) / BATCH


def weights(folder):
    return load_file(folder / MODEL)["marks"]


def newest_checkpoint(job):
    return max(job.home.checkpoints.glob("checkpoint-*"))


def format_of(checkpoint):
    return json.loads((checkpoint / DOCUMENT).read_text())["format"]


def replays(job):
    return replay(load_manifest(job.manifest), job.manifest, job.home.trace_file, job.home.checkpoints) == 0


def test_a_billion_examples_train_resume_and_replay_in_the_keyed_order(jobs):
    job = write(jobs("billion"))
    assert job.run() == 0, job.explain()
    assert format_of(newest_checkpoint(job)) == 3
    assert write(job, iterations=8).run(resume=True) == 0, job.explain()
    assert torch.equal(weights(job.home.checkpoints), marks_of("keyed", BILLION, range(8)))
    assert all(line.keyed for line in job.lines(Gradient))
    assert replays(job)


def test_shards_write_a_checkpoint_that_resumes_in_the_keyed_order(jobs):
    job = write(jobs("sharded"), aggregation={"shards": 2})
    assert job.run() == 0, job.explain()
    assert format_of(newest_checkpoint(job)) == 3
    assert write(job, iterations=8).run(resume=True) == 0, job.explain()
    assert torch.equal(weights(job.home.checkpoints), marks_of("keyed", BILLION, range(8)))


@pytest.mark.parametrize(
    "sections",
    [
        {"worker": {"processes": 2}},
        {"training": {"loader": {"workers": 1}}},
        {"program": {"entrypoint": None, "args": {}, "script": "large_dataset.py", "argv": [str(BILLION)]}},
    ],
    ids=["processes", "loader", "script"],
)
def test_every_way_to_read_a_dataset_has_the_same_order(jobs, sections):
    job = write(jobs("ways"), **sections)
    assert job.run() == 0, job.explain()
    assert torch.equal(weights(job.home.checkpoints), marks_of("keyed", BILLION, range(4)))
    assert format_of(newest_checkpoint(job)) == 3


def test_virtual_time_has_the_same_order(jobs):
    job = write(jobs("virtual"))
    profile = job.directory / "profile.yaml"
    profile.write_text("stepSeconds: 0.1\n")
    assert job.run(profile, virtual=True) == 0, job.explain()
    assert torch.equal(weights(job.home.checkpoints), marks_of("keyed", BILLION, range(4)))
    assert format_of(newest_checkpoint(job)) == 3


@pytest.mark.parametrize(
    ("kind", "before", "after", "version"), [("list", 1000, ABOVE_LIMIT, 1), ("keyed", ABOVE_LIMIT, 1000, 3)]
)
def test_a_job_keeps_its_kind_of_order_when_its_dataset_crosses_the_limit(jobs, kind, before, after, version):
    job = write(jobs("resized"), before)
    assert job.run() == 0, job.explain()
    assert write(job, after, iterations=8).run(resume=True) == 0, job.explain()
    expected = marks_of(kind, before, range(4)) + marks_of(kind, after, range(4, 8))
    assert torch.equal(weights(job.home.checkpoints), expected)
    assert format_of(newest_checkpoint(job)) == version


def test_an_older_checkpoint_with_twenty_million_examples_continues_to_the_same_weights(jobs):
    job = write(jobs("older"), length=1000, iterations=1)
    assert job.run() == 0, job.explain()  # only to have a job that can be resumed
    (checkpoint,) = STORED.glob("checkpoint-*")
    shutil.copytree(checkpoint, job.home.checkpoints / checkpoint.name)
    assert write(job, length=20_000_000, iterations=8).run(resume=True) == 0, job.explain()
    assert torch.equal(weights(job.home.checkpoints), weights(STORED))
    assert format_of(newest_checkpoint(job)) == 1
    assert not any(line.keyed for line in job.lines(Gradient))
