"""Real jobs with `adaptiveWait` and `overlapForward`."""

import pytest
import torch

from backupsync.trace import Gradient, Noticed

from .test_shards import assert_replays

PROGRAM = """
import time, torch

class Texts:
    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.Tanh(), torch.nn.Linear(8, 1))

    def dataset(self):
        return [torch.full((8 if index % 5 == 0 else 1, 1), index / 500) for index in range(500)]

    def loss(self, model, batch):
        time.sleep(0.01 * batch.numel())
        return (model(batch) - batch).square().mean()

class Scripted(Texts):
    def model(self):
        return torch.jit.script(super().model())
"""


def write(job, iterations, fields, program="Texts", **training):
    (job.directory / "texts.py").write_text(PROGRAM)
    return job.write(
        program={"entrypoint": f"texts:{program}", "args": {}},
        aggregation={"workers": 2, "backupWorkers": 1} | fields,
        training={"iterations": iterations, "batchSize": 1, "optimizer": {"name": "SGD", "lr": 0.01}}
        | training,
    )


@pytest.mark.parametrize("shards", [{"wire": {"transport": "Tcp"}}, {"shards": 2, "mirrorShards": True}])
def test_extra_gradients_leave_the_learning_rate_alone_and_replay_bit_for_bit(jobs, shards):
    job, fields = jobs("adaptive"), {"adaptiveWait": True, "overlapForward": True} | shards
    rate = {"scaling": "Linear", "warmup": {"examples": 200, "startFactor": 0.5}}
    for iterations in (50, 60):
        assert write(job, iterations, fields, **rate).run(resume=iterations > 50) == 0, job.explain()
    assert {3} <= {line.accepted for line in job.updates()} <= {2, 3}
    rates = [0.01 * (0.5 + 0.5 * 2 * iteration / 200) for iteration in range(60)]
    assert [line.learning_rate for line in job.updates()] == pytest.approx(rates)
    assert {line.ticket for line in job.lines(Gradient) if line.outcome == "accepted"} >= set(range(90))
    assert_replays(job)


def test_the_fields_can_be_set_on_a_resume_and_a_scripted_model_says_that_it_waits(jobs):
    has_torchscript = hasattr(torch.jit, "script")
    program = "Scripted" if has_torchscript else "Texts"
    job, fields = jobs("scripted"), {"adaptiveWait": True, "overlapForward": True}
    assert write(job, 5, {}, program).run() == 0, job.explain()
    assert write(job, 40, fields, program).run(resume=True) == 0, job.explain()
    assert 3 in {line.accepted for line in job.updates()}
    assert all("TorchScript" in line.fact for line in job.lines(Noticed))
    assert bool(job.lines(Noticed)) == has_torchscript
    assert_replays(job)
