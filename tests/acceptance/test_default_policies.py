"""With the defaults of `belowQuorum.policy` and `droppedBatches`, lost and late workers cost no accuracy."""

import pytest
import torch
from safetensors.torch import load_file

from backupsync.trace import Gradient, Iteration, Noticed

from .programs.default_cases import EXAMPLES, LONG_EVERY
from .test_redistribute import kills
from .test_shards import assert_replays

ITERATIONS = 8


@pytest.fixture
def make_job(jobs, programs):
    def make(name, program, aggregation, training, **sections):
        job = jobs(name)
        programs(job.directory)
        aggregation = {"belowQuorum": {}, **aggregation}
        return job.write(program=program, aggregation=aggregation, training=training, **sections)

    return make


def model_of(job):
    return load_file(job.home.checkpoints / "model.safetensors")


@pytest.mark.parametrize(
    ("args", "aggregation", "training", "processes"),
    [
        pytest.param({}, {"shards": 2, "mirrorShards": True}, {"accumulate": 2}, 1, id="shards"),
        pytest.param({}, {}, {}, 2, id="processes"),
        pytest.param({"normalizes": False, "teaches_from": 5}, {}, {}, 1, id="late teacher"),
    ],
)
def test_survivors_train_the_weights_buffers_and_teacher_of_an_undisturbed_job(
    make_job, args, aggregation, training, processes
):
    program = {"entrypoint": "default_cases:Pairs", "args": args}
    training = {"iterations": ITERATIONS, "batchSize": 16, **training}
    calm, lost = (
        make_job(name, program, {"workers": 3, **aggregation}, training, worker={"processes": processes})
        for name in ("calm", "lost")
    )
    assert calm.run() == 0, calm.explain()
    assert lost.run(kills(lost, {2: 2})) == 0, lost.explain()
    assert [line.note for line in lost.lines(Iteration)][2:] == ["Redistributed"] * (ITERATIONS - 2)
    assert model_of(lost)["moves"].item() == ITERATIONS - args.get("teaches_from", 0)
    torch.testing.assert_close(model_of(lost), model_of(calm), atol=1e-5, rtol=0)
    assert "NotRedistributed" not in {line.reason for line in lost.lines(Noticed)}
    if processes == 1:
        assert_replays(lost)


def test_a_teacher_moves_once_per_update_in_smaller_batches_too(make_job):
    training = {"iterations": ITERATIONS, "batchSize": 16, "minBatchSize": 8}
    job = make_job("lost", {"entrypoint": "default_cases:Pairs"}, {"workers": 3}, training)
    assert job.run(kills(job, {2: 2})) == 0, job.explain()
    assert min(line.examples for line in job.lines(Gradient) if line.outcome == "accepted") < 16
    assert model_of(job)["moves"].item() == ITERATIONS


def test_long_examples_are_trained_on_although_they_are_late(make_job):
    workers = 3
    batch_size = 4
    training = {"iterations": EXAMPLES // (workers * batch_size), "batchSize": batch_size}
    aggregation = {"workers": workers, "backupWorkers": 1}
    job = make_job("long", {"entrypoint": "default_cases:Lengths"}, aggregation, training)
    assert job.run() == 0, job.explain()
    is_untrained = model_of(job)["weight"][:, 0] == 0
    # Only the few mini-batches that are still late when the job ends are missing.
    assert is_untrained.float().mean() < 0.05
    assert is_untrained[::LONG_EVERY].float().mean() < 0.25


def test_a_script_trains_on_every_example_of_its_stream(make_job):
    program = {"entrypoint": None, "script": "default_cases.py"}
    training = {"iterations": None, "examples": EXAMPLES, "batchSize": 16}
    job = make_job("stream", program, {"workers": 2, "backupWorkers": 1}, training)
    assert job.run() == 0, job.explain()
    assert model_of(job)["weight"].min() > 0
