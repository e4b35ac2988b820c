"""The files in `data/local-frozen`, which 7a7c5164 wrote with `frozenParameters: Local`, are still checked.

Their digest ignores the order of the values, and covers a random projection that a new job would save.
"""

import shutil
import sys
from pathlib import Path

import pytest
import torch
from message_facts import mentions
from real_jobs.local_job import jobs_of
from real_jobs.threaded_job import ThreadedJob, failed_with
from safetensors.torch import load_file

from backupsync import load_model
from backupsync.checkpoints.layout import MODEL
from backupsync.errors import CheckpointError
from backupsync.spec import load_manifest
from backupsync_client.local.job_setup import RunOptions, prepare

SAMPLE = Path(__file__).parent / "data" / "local-frozen"
CHECKPOINT = "checkpoint-00000004-epoch-00000001"


@pytest.fixture(autouse=True)
def forget_imports(monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    sys.modules.pop("words", None)


@pytest.fixture
def stopped(tmp_path, fork_server):
    """Return a function that creates a job with the sample's checkpoint, and the program's `args`."""

    def create(args):
        job = make("words")
        shutil.copy(SAMPLE / "words.py", job.directory)
        manifest = (SAMPLE / "job.yaml").read_text().replace("path: out, ", "")
        job.manifest.write_text(manifest.replace('"words:Words"', f'"words:Words", args: {args}'))
        with job.home.lock.held("words"):
            prepare(load_manifest(job.manifest), job.manifest, job.home, RunOptions())
        shutil.copytree(SAMPLE / CHECKPOINT, job.home.checkpoints / CHECKPOINT)
        return job

    with jobs_of(ThreadedJob, tmp_path) as make:
        yield create


def test_the_model_file_loads_with_its_own_frozen_parameters_and_no_others():
    model = load_model(SAMPLE / "job.yaml", SAMPLE / MODEL)
    assert torch.equal(model[2].weight, load_file(SAMPLE / MODEL)["2.weight"])
    with pytest.raises(CheckpointError, match="other frozen parameters"):
        load_model(SAMPLE / "job.yaml", SAMPLE / MODEL, settings={"program.args.scale": 2})


@pytest.mark.integration
def test_the_checkpoint_resumes_to_the_same_model_whose_file_then_knows_the_order(stopped):
    job = stopped({})
    assert job.run(resume=True) == 0, job.explain()
    file = job.home.checkpoints / MODEL
    assert [line.iteration for line in job.updates()] == [4, 5, 6, 7]
    torch.testing.assert_close(load_file(file), load_file(SAMPLE / MODEL))
    load_model(job.manifest, file)
    with pytest.raises(CheckpointError) as raised:
        load_model(job.manifest, file, settings={"program.args.reverse": True})
    assert mentions(str(raised.value), "other frozen parameters")


@pytest.mark.integration
def test_the_checkpoint_refuses_other_frozen_parameters(stopped):
    job = stopped({"scale": 2})
    assert job.run(resume=True) == 1, job.explain()
    assert mentions(failed_with(job)[1], "different frozen parameters")
    assert not job.updates()
    assert not (job.home.checkpoints / MODEL).exists()
