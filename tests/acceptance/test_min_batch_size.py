"""Real jobs with `minBatchSize`, whose workers change their speed."""

import pytest
import torch
import yaml
from message_facts import mentions
from safetensors.torch import load_file

from backupsync.report.trace_history import History
from backupsync.trace import Membership
from backupsync_worker.data.batches import Batches

from .test_shards import assert_replays

EXAMPLES, BATCH = 1003, 16
PROGRAM = f"""
import torch

class Line:
    def model(self):
        model = torch.nn.Linear(3, 1)
        torch.nn.init.zeros_(model.weight)
        torch.nn.init.zeros_(model.bias)
        return model

    def dataset(self):
        return list(torch.randn({EXAMPLES}, 4, generator=torch.Generator().manual_seed(0)))

    def loss(self, model, batch):
        return (model(batch[:, :3]) - batch.sum(1, keepdim=True)).square().mean()

class Norm(Line):
    def model(self):
        return torch.nn.Sequential(torch.nn.BatchNorm1d(3), super().model())

class Stream(Line, torch.utils.data.IterableDataset):
    def dataset(self):
        return self

    def __iter__(self):
        return iter(super().dataset())
"""
CHANGING = [
    {"kind": "Persistent", "factor": 2, "ranks": [0, 1], "iterations": 35},
    {"kind": "Persistent", "factor": 2, "ranks": [1, 2], "firstIteration": 35},
]


def write(job, epochs, aggregation=(), program="Line", **training):
    (job.directory / "line.py").write_text(PROGRAM)
    return job.write(
        program={"entrypoint": f"line:{program}"},
        aggregation={"workers": 2, "backupWorkers": 1, "adaptiveWait": True} | dict(aggregation),
        training={"iterations": None, "epochs": epochs, "batchSize": BATCH, "minBatchSize": 4} | training,
    )


def profile(job, rules=CHANGING):
    (path := job.directory / "speeds.yaml").write_text(yaml.safe_dump({"stepSeconds": 0.06, "rules": rules}))
    return path


def assert_equals_one_process(job, epochs):
    exec(PROGRAM, names := {})
    program, history, seen = names["Line"](), History.read(job.trace), []
    model, data = program.model(), torch.stack(program.dataset())
    batches = Batches(data, BATCH, 0, balanced=True)
    for update in history.iterations:
        own = [g for g in history.gradients if g.applied_at == update.iteration]
        seen += (indices := [index for g in own for index in batches.indices(g.ticket)])
        model.zero_grad()
        (loss := program.loss(model, data[indices])).backward()
        assert update.loss == pytest.approx(loss.item(), rel=1e-4)
        torch.optim.SGD(model.parameters(), update.learning_rate).step()
    torch.testing.assert_close(load_file(job.home.checkpoints / "model.safetensors")["weight"], model.weight)
    assert sorted(seen) == sorted(list(range(EXAMPLES)) * epochs)
    assert (job.report["coverage"], job.report["coverage_by_pass"]) == (1, [1] * epochs)
    assert sum(g.share == 0.5 for g in history.gradients if g.outcome == "accepted") > 5


@pytest.mark.parametrize(
    ("aggregation", "training"),
    [
        ({"shards": 2, "mirrorShards": True, "overlapForward": True}, {"accumulate": 2}),
        ({"adaptiveWait": False}, {"loader": {"workers": 1}}),
    ],
)
def test_a_stopped_and_resumed_job_equals_one_process_and_replays(jobs, aggregation, training):
    schedule = {"name": "LinearLR", "start_factor": 1.0, "end_factor": 0.0}
    job = write(jobs("balanced"), 3, aggregation, schedule=schedule, **training)
    job.start(profile(job)).wait_for_iteration(25)
    assert job.stop() == 130, job.explain()
    assert job.run(profile(job)) == 0, job.explain()
    assert_equals_one_process(job, 3)
    for before, update in zip(job.updates(), job.updates()[1:], strict=False):
        assert update.learning_rate / 0.05 == pytest.approx(1 - before.examples / (3 * EXAMPLES), abs=0.03)
    assert_replays(job)


def test_the_field_can_be_added_and_removed_on_a_resume(jobs):
    job = jobs("later")
    for epochs, size in ((1, None), (3, 4)):
        write(job, epochs, minBatchSize=size)
        assert job.run(profile(job), virtual=True, resume=epochs > 1) == 0, job.explain()
    assert_equals_one_process(job, 3)
    assert {"EXAMPLES", f"{3 * EXAMPLES:,}"} <= set(job.call("compare", job.name).stdout.split())
    assert write(job, 4, minBatchSize=None).run(profile(job), virtual=True, resume=True) == 0
    assert job.report["examples"] == 4 * EXAMPLES
    assert_replays(job)


def test_a_stream_is_refused(jobs):
    job = write(jobs("stream"), 1, program="Stream")
    assert job.run() != 0
    assert (job.report["reason"], job.report["iterations"]) == ("DataNotDivisible", 0)


@pytest.mark.parametrize("processes", [1, 2])
def test_batch_norm_in_a_micro_batch_of_one_crashes_once_and_names_the_field(jobs, processes):
    job = jobs("norm")
    (job.directory / "line.py").write_text(PROGRAM)
    training = {"iterations": 25, "batchSize": BATCH, "minBatchSize": 4, "accumulate": 4 // processes}
    job.write(program={"entrypoint": "line:Norm"}, training=training, worker={"processes": processes})
    slow = [{"kind": "Persistent", "factor": 6, "ranks": [1]}]
    assert job.run(profile(job, slow)) == 0, job.explain()
    remarks = {remark["reason"]: remark for remark in job.report["remarks"]}
    assert "MiniBatchesLeftOut" not in remarks
    fact = remarks["SmallBatchFailed"]["fact"]
    assert mentions(fact, "training.minBatchSize = 4", "4 of 16", "micro-batches of 1", "more than 1 value")
    assert sum(line.event == "lost" for line in job.lines(Membership)) == 1
