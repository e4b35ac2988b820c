"""Each kind of checkpoint in `data/f588b6e8` opens whole, and resumes to an uninterrupted run's model."""

import json
import shutil
from pathlib import Path

import pytest
import torch
import yaml
from real_jobs.local_job import jobs_of
from real_jobs.threaded_job import ThreadedJob
from safetensors.torch import load_file

from backupsync.checkpoints.resume_iteration import CheckpointListing
from backupsync.spec import load_manifest
from backupsync.trace import Resumed
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.model_files import state_dict
from backupsync_aggregator.checkpoints.warm_start import read_source
from backupsync_client.local.job_setup import RunOptions, prepare

DATA = Path(__file__).parent / "data" / "f588b6e8"
SAMPLES = {  # the format, iteration and trained examples of each
    "plain": (1, 4, 64),
    "sharded": (2, 4, 32),
    "keyed": (3, 4, 32),
    "grouped": (4, 4, 32),
    "int8": (1, 4, 32),
    "stream": (1, 100, 800),
    "data-shards": (1, 100, 1600),
}
SHAPES = {"0.weight": (16, 4), "0.bias": (16,), "2.weight": (1, 16), "2.bias": (1,)}


@pytest.fixture
def jobs(tmp_path, fork_server):
    with jobs_of(ThreadedJob, tmp_path) as make:
        yield make


def checkpoint_of(name):
    (checkpoint,) = (DATA / "checkpoints" / name).glob("checkpoint-*")
    return checkpoint


def copy_program(job, sample):
    shutil.copy(DATA / "sample_programs.py", job.directory)
    shutil.copy(sample / "job.yaml", job.manifest)


def assert_same_models(job, sample):
    for file in {"model.safetensors", *(path.name for path in sample.glob("model-*"))}:
        torch.testing.assert_close(load_file(job.home.checkpoints / file), load_file(sample / file))


@pytest.mark.parametrize("name", SAMPLES)
def test_a_checkpoint_opens_with_its_model_optimizer_state_and_progress(name, tmp_path):
    version, iteration, examples = SAMPLES[name]
    checkpoint = checkpoint_of(name)
    stored = json.loads((checkpoint / "checkpoint.json").read_text())
    shutil.copytree(checkpoint, tmp_path / checkpoint.name)

    loaded = CheckpointDirectory(tmp_path, 3).load_newest(
        load_manifest(checkpoint.with_name("job.yaml")).spec
    )

    assert (stored["format"], loaded.iteration, loaded.skipped) == (version, iteration, ())
    assert loaded.progress["examples"] == examples
    assert loaded.progress["stream"] == stored["progress"]["stream"]
    source = read_source(checkpoint, None)
    assert {key: tuple(tensor.shape) for key, tensor in source.tensors.items()} == SHAPES
    if name == "sharded":  # its tensors are in pieces, and are compared when it resumes
        return
    saved = load_file(checkpoint / "state.safetensors")
    model = {key: saved[f"trainable.{key}"] for key in SHAPES}
    torch.testing.assert_close(state_dict(loaded.model_state, averaged=False), model, atol=0, rtol=0)
    optimizer, _ = loaded.model_state.optimizer_state()
    assert optimizer["0.step"] == iteration
    assert torch.equal(optimizer["0.exp_avg_sq"], saved["optimizer.0.exp_avg_sq"])


@pytest.mark.integration
@pytest.mark.parametrize("name", SAMPLES)
def test_a_checkpoint_resumes_to_the_model_of_an_uninterrupted_run(name, jobs):
    checkpoint = checkpoint_of(name)
    job = jobs(name)
    copy_program(job, checkpoint.parent)
    with job.home.lock.held(name):
        prepare(load_manifest(job.manifest), job.manifest, job.home, RunOptions())
    shutil.copytree(checkpoint, job.home.checkpoints / checkpoint.name)

    assert job.run(resume=True) == 0, job.explain()

    assert [line.iteration for line in job.updates()] == [SAMPLES[name][1] + step for step in range(4)]
    assert_same_models(job, checkpoint.parent)


@pytest.mark.integration
@pytest.mark.parametrize("name", SAMPLES)
def test_a_branch_of_a_checkpoint_ends_with_the_model_of_an_uninterrupted_run(name, jobs):
    sample = checkpoint_of(name).parent
    job = jobs(name)
    copy_program(job, sample)
    manifest = yaml.safe_load(job.manifest.read_text())
    manifest["spec"]["checkpoint"]["from"] = {"path": str(sample), "continue": True}
    job.manifest.write_text(yaml.safe_dump(manifest))

    assert job.run() == 0, job.explain()

    assert [line.iteration for line in job.updates()] == [SAMPLES[name][1] + step for step in range(4)]
    assert_same_models(job, sample)


def test_the_checkpoint_that_a_rollback_abandoned_is_told_from_the_current_ones():
    folder = DATA / "local" / "jobs" / "rollback" / "checkpoints"
    listing = CheckpointListing.of_folders([path.name for path in folder.iterdir()])
    assert [key.iteration for key in listing.current] == [4, 0]
    assert [key.iteration for key in listing.abandoned] == [8]


@pytest.mark.integration
def test_a_state_directory_resumes_after_its_rollback_without_repeating_it(jobs):
    job = jobs("rollback")
    copy_program(job, DATA / "local")
    shutil.copytree(DATA / "local" / "jobs", job.state / "jobs")

    assert job.run() == 0, job.explain()

    assert [line.iteration for line in job.lines(Resumed)] == [4, 4]
    assert "went back to" in (job.home.logs / "aggregator-2.log").read_text()
    assert "went back to" not in (job.home.logs / "aggregator-3.log").read_text()
    assert_same_models(job, DATA / "local")
