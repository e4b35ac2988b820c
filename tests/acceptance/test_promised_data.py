"""Real jobs resume only with the same data, and do not succeed on a stream that has ended early."""

from collections import Counter

import pytest
from message_facts import mentions
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL

from .programs.promised_data import EXAMPLES, OPTIMIZER
from .test_data_cases import trained
from .test_programs_in_the_docs import blocks

BATCH = 8
FIRST_UPDATES = 12
FIRST_EXAMPLES = 2 * BATCH * FIRST_UPDATES


@pytest.fixture
def job(jobs, programs):
    made = jobs("promised")
    programs(made.directory)
    return made


def write(job, kind, *, is_reversed=False, is_script=False, changed_data=None, processes=1, **training):
    program = {"entrypoint": "promised_data:Count", "args": {"kind": kind, "is_reversed": is_reversed}}
    if is_script:
        program |= {"entrypoint": None, "script": "promised_data.py"}
    return job.write(
        program=program,
        aggregation={"workers": 2},
        training={"batchSize": BATCH, "iterations": FIRST_UPDATES, "optimizer": OPTIMIZER} | training,
        checkpoint={"changedData": changed_data},
        worker={"processes": processes},
    )


def times_trained(job, processes=1) -> Counter:
    return Counter((2 * processes * load_file(job.home.checkpoints / MODEL)["seen"]).round().int().tolist())


def checkpoint_files(job) -> dict:
    return {file: file.read_bytes() for file in job.home.checkpoints.glob("checkpoint-*/*")}


@pytest.mark.parametrize(
    ("before", "after", "loaders"),
    [
        ("stream", "stream", 0),
        ("stream", "stream", 1),
        ("state", "state", 0),
        ("large seed", "large seed", 0),
        ("sharded", "sharded", 0),
        ("sharded", "sharded", 1),
        ("dataset", "stream", 0),
        ("stream", "dataset", 0),
    ],
)
def test_other_data_is_refused_until_the_job_may_read_it_from_its_start(job, before, after, loaders):
    loader = {"workers": loaders}
    assert write(job, before, loader=loader).run() == 0, job.explain()
    saved = checkpoint_files(job)
    one_epoch = {"is_reversed": True, "iterations": None, "epochs": 1, "loader": loader}

    assert write(job, after, **one_epoch).run(resume=True) == 1
    reason, message = failed_with(job)
    assert reason == "DataChanged"
    assert mentions(message, "when the job was stopped", "changedData", "Restart")
    assert checkpoint_files(job) == saved

    assert write(job, after, changed_data="Restart", **one_epoch).run(resume=True) == 0, job.explain()
    assert times_trained(job) == {2: FIRST_EXAMPLES, 1: EXAMPLES - FIRST_EXAMPLES}


@pytest.mark.parametrize(("kind", "processes"), [("stream", 1), ("state", 2), ("sharded", 1)])
def test_the_same_stream_continues_although_changed_data_would_restart(job, kind, processes):
    assert write(job, kind, processes=processes).run() == 0, job.explain()
    write(job, kind, changed_data="Restart", processes=processes, iterations=None, epochs=1)
    assert job.run(resume=True) == 0, job.explain()
    assert times_trained(job, processes) == {1: EXAMPLES}


@pytest.mark.parametrize("kind", ["samples", "sharded sampler"])
def test_a_stream_that_samples_from_the_systems_entropy_trains_and_resumes(job, kind):
    assert write(job, kind).run() == 0, job.explain()
    assert write(job, kind, iterations=None, epochs=1).run(resume=True) == 0, job.explain()


@pytest.mark.parametrize("loaders", [0, 1])
def test_data_shards_with_seeds_from_the_clock_resume_with_a_warning(job, loaders):
    loader = {"workers": loaders}
    assert write(job, "shards by clock", loader=loader).run() == 0, job.explain()
    assert write(job, "shards by clock", loader=loader, iterations=20).run(resume=True) == 0, job.explain()
    assert "DataChanged" in {remark["reason"] for remark in job.report["remarks"]}


def test_a_changed_stream_that_a_script_passes_late_is_refused_too(job):
    assert write(job, "stream", is_script=True).run() == 0, job.explain()
    assert write(job, "stream", is_script=True, is_reversed=True, iterations=20).run(resume=True) == 1
    assert failed_with(job)[0] == "DataChanged"
    assert write(job, "stream", is_script=True, iterations=30).run(resume=True) == 0, job.explain()
    assert times_trained(job) == {1: EXAMPLES}


def test_a_stream_that_cannot_begin_again_fails_the_job_which_keeps_its_model(job):
    assert write(job, "once", iterations=100).run() == 1
    reason, message = failed_with(job)
    assert reason == "DataEndedEarly"
    assert mentions(message, "training.iterations = 100", "30 iterations", "__iter__")
    assert times_trained(job) == {1: EXAMPLES}


def test_the_manuals_sharded_stream_holds_out_its_file_and_loses_about_a_buffer_with_a_worker(job):
    datasets = pytest.importorskip("datasets", reason="datasets is not installed")
    rows = datasets.Dataset.from_dict({"row": range(15_000)})
    for index in range(5):
        rows.shard(5, index).to_parquet(job.directory / f"{index}.parquet")
    (recipe,) = (block for block in blocks("docs/advanced/streams.md", "python") if "class Sharded" in block)
    (job.directory / "recipe.py").write_text(f"import torch\n{recipe}".replace("size=1000", "size=100"))
    job.write(
        program={"entrypoint": "promised_data:Recipe", "args": {"directory": str(job.directory)}},
        aggregation={"workers": 2, "backupWorkers": 1},
        training={"batchSize": 32, "iterations": None, "epochs": 1},
    )
    assert job.run() == 0, job.explain()
    assert (job.directory / "killed").exists()
    numbers = trained(job)
    assert min(numbers) >= 3000
    assert len(set(numbers)) >= 12_000 - 200
    assert len(numbers) - len(set(numbers)) <= 200
