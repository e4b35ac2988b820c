"""Loops ported from plain PyTorch: finishing the job, leftover code and weighted losses."""

import re

import pytest
import torch
import yaml
from safetensors.torch import load_file

from backupsync.trace import Ended, Evaluation, Noticed


def existing(jobs, name, *, finish):
    return jobs(name).write(
        program={"entrypoint": None, "script": "existing.py", "args": {"finish": finish}},
        aggregation={"workers": 2, "backupWorkers": 1},
        training={"iterations": 4000, "batchSize": 8, "optimizer": {"name": "SGD", "lr": 0.05}},
    )


def test_a_loop_that_calls_finish_ends_its_job_successfully(jobs):
    job = existing(jobs, "enough", finish=True)
    assert job.run() == 0, job.explain()
    (ended,) = job.lines(Ended)
    assert (ended.outcome, ended.reason) == ("Succeeded", "FinishedByProgram")
    assert ended.message.startswith("the loss is small enough")
    assert 0 < ended.iteration < 4000
    assert job.lines(Noticed) == []  # its optimizer equals the manifest's


def test_a_loop_that_clips_and_schedules_fails_until_the_manifest_does_the_same(jobs):
    training = {"epochs": 4, "iterations": None, "batchSize": 16, "optimizer": {"name": "SGD", "lr": 0.1}}

    def job_with(name):
        program = {"entrypoint": None, "script": "clips_and_schedules.py"}
        aggregation = {"workers": 2, "backupWorkers": 0}
        return jobs(name).write(program=program, aggregation=aggregation, training=training)

    for field in ("schedule", "clipMeanNorm"):
        job = job_with(field.lower())
        assert job.run() == 1
        assert "ProgramRefused" in job.explain()
        assert job.traced_iterations() <= 1
        remedy = re.search(
            rf"set spec\.training\.{field} to (\{{.*?\}}|[\d.]+)", " ".join(job.explain().split())
        )
        training[field] = yaml.safe_load(remedy[1])

    job = job_with("remedied")
    assert job.run() == 0, job.explain()
    assert job.lines(Noticed) == []
    weight = load_file(job.home.checkpoints / "model.safetensors")["weight"]
    # A plain loop gives 0.012, and 42.8 without the clipping and the schedule.
    assert (weight - 1).square().sum() < 0.05


def test_a_loop_that_is_merely_left_fails_its_job_and_says_what_to_do(jobs):
    job = existing(jobs, "left", finish=False)
    assert job.run() == 1
    assert 'end the job early with session.finish("reason")' in job.explain()


@pytest.mark.parametrize("transport", ["Auto", "Tcp"])
def test_a_loop_with_custom_epochs_ends_with_the_final_model(jobs, transport):
    """Each epoch leaves a mini-batch unfinished; when the job ends, so does the outer `while True`."""
    job = jobs("epochs")
    job.write(
        program={"entrypoint": None, "script": "own_epochs.py"},
        aggregation={"workers": 2, "backupWorkers": 0, "wire": {"transport": transport}},
        training={"iterations": 12, "batchSize": 8, "optimizer": {"name": "SGD", "lr": 0.05}},
        checkpoint={"path": str(job.directory / "out")},
    )
    assert job.run() == 0, job.explain()
    final = load_file(job.directory / "out" / "model.safetensors")
    for rank in range(2):
        mine = torch.load(job.directory / f"mine-{rank}.pt")
        assert mine.keys() == final.keys()
        assert all(torch.equal(mine[name], final[name]) for name in final)


def test_the_mean_over_words_does_not_depend_on_how_batches_are_cut(jobs):
    found = []
    for workers, accumulate in ((1, 1), (1, 8), (2, 4)):
        job = jobs(f"words-{workers}-{accumulate}").write(
            program={"entrypoint": "words:Words"},
            aggregation={"workers": workers},
            training={
                "iterations": 10,
                "batchSize": 8 // workers,
                "accumulate": accumulate,
                "optimizer": {"name": "SGD", "lr": 0.5},
            },
        )
        assert job.run() == 0, job.explain()
        found.append(job.lines(Evaluation)[-1].metrics["mean_over_words"])
    assert found == pytest.approx([found[0]] * 3, rel=1e-4)


@pytest.mark.parametrize("transport", ["Auto", "Tcp"])
def test_writes_between_custom_epochs_count(jobs, transport):
    job = jobs("target").write(
        program={"entrypoint": None, "script": "target_network.py"},
        aggregation={"workers": 1, "wire": {"transport": transport}},
        training={"iterations": 6, "optimizer": {"lr": 1}},
    )
    assert job.run() == 0, job.explain()
    assert load_file(job.home.checkpoints / "model.safetensors")["trained"].item() == 2 * (0 + 1 + 2)
