"""Real jobs with `checkpoint.from.continue` go on as their source did, and leave it untouched."""

import math
import shutil
import sys

import pytest
import torch
from message_facts import mentions
from safetensors.torch import load_file
from typer.testing import CliRunner

from backupsync import load_model
from backupsync.checkpoints.layout import AVERAGED, MODEL
from backupsync.trace import Noticed, Resumed
from backupsync_client.cli.app import app
from backupsync_client.local.state_directory import JobDirectory

from .test_shards import assert_replays

PROGRAM = """
import backupsync, torch
from torch import nn

class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.base = torch.nn.Linear(4, 16).requires_grad_(False)
        self.rest = nn.Sequential(nn.BatchNorm1d(16), nn.Dropout(0.2), nn.Linear(16, 1))
        self.register_buffer("scale", torch.ones(()), persistent=False)

    def forward(self, x):
        return self.rest(self.base(x)) * self.scale

class Train(backupsync.Program):
    def __init__(self, rows=100):
        self.x = torch.randn(rows, 4, generator=torch.Generator().manual_seed(0))

    def model(self):
        return Net()

    def dataset(self):
        return torch.utils.data.TensorDataset(self.x, self.x.sum(1, keepdim=True))

    def loss(self, model, batch):
        model.scale.mul_(0.99)
        return (model(batch[0]) - batch[1]).square().mean()

class OwnOptimizer(Train):
    def __init__(self, decay_from=1.0):
        super().__init__()
        self.decay_from = decay_from

    def optimizer(self, model):
        head = model.rest[2]
        others = [head.bias, *model.rest[0].parameters()]
        return [torch.optim.Muon([head.weight], lr=0.02), torch.optim.AdamW(others, lr=0.01)]

    def schedule(self, optimizer, step):
        muon = optimizer[0].param_groups[0]
        muon["momentum"] = 0.5 + step.iteration / 100
        if step.progress > self.decay_from:
            muon["lr"] = muon["initial_lr"] * (1 - step.progress) / (1 - self.decay_from)
"""
LENGTH = 24
FORK = 12
SOURCE = {"job": "main", "iteration": FORK, "continue": True}
TRAINING = {
    "iterations": LENGTH,
    "optimizer": {"name": "AdamW", "lr": 0.02},
    "schedule": {"name": "CosineAnnealingLR"},
    "emaDecay": 0.9,
}


def write(job, *, program="Train", args=(), aggregation=(), checkpoint=(), **training):
    (job.directory / "train.py").write_text(PROGRAM)
    return job.write(
        program={"entrypoint": f"train:{program}", "args": dict(args)},
        aggregation=dict(aggregation),
        training=TRAINING | training,
        checkpoint={"everyIterations": 6, "keep": 5} | dict(checkpoint),
    )


def beside(source, job):
    """Put `job` into the state directory of `source`, so that it finds that by its name."""
    job.state = source.state
    job.home = JobDirectory(source.state, job.name)
    return job


def files(job):
    return {path: path.read_bytes() for path in job.home.checkpoints.rglob("*") if path.is_file()}


def assert_same_models(job, other):
    for name in (MODEL, AVERAGED):
        torch.testing.assert_close(
            load_file(job.home.checkpoints / name), load_file(other.home.checkpoints / name)
        )


@pytest.fixture(scope="module")
def main(module_jobs):
    job = write(module_jobs("main"), aggregation={"shards": 2})
    assert job.run() == 0, job.explain()
    return job


@pytest.mark.parametrize("shards", [1, 3])
def test_a_branch_that_changes_nothing_ends_with_the_weights_of_the_main_run(main, jobs, shards):
    before = files(main)
    branch = beside(main, jobs(f"same-{shards}"))
    write(branch, aggregation={"shards": shards}, checkpoint={"from": SOURCE})

    assert branch.run() == 0, branch.explain()

    assert_same_models(branch, main)
    assert files(main) == before
    ours = [(line.iteration, line.examples, line.learning_rate) for line in branch.updates()]
    assert ours == [(line.iteration, line.examples, line.learning_rate) for line in main.updates()[FORK:]]
    assert branch.lines(Noticed) == []
    report = branch.report
    for figure in ("iterations", "examples", "coverage", "passes", "resumes", "remarks"):
        assert report[figure] == pytest.approx(main.report[figure]), figure
    assert report["inherited"] == {"iterations": FORK, "examples": main.updates()[FORK - 1].examples}
    own_examples = report["examples"] - report["inherited"]["examples"]
    assert report["examples_per_second"] == pytest.approx(own_examples / report["wall_seconds"])
    assert_replays(branch)


def test_the_model_of_a_checkpoint_is_that_of_a_job_that_ends_there(main, jobs, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path[:])
    short = write(jobs("short"), iterations=FORK, schedule={"name": "CosineAnnealingLR", "T_max": LENGTH})
    assert short.run() == 0, short.explain()
    command = [
        "get-model",
        "main",
        "--local",
        "--state-dir",
        str(main.state),
        "--out",
        str(tmp_path),
        "--ema",
    ]

    result = CliRunner().invoke(app, [*command, "--iteration", str(FORK)])

    assert (result.exit_code, result.stderr) == (0, "")
    for name in (MODEL, AVERAGED):
        expected = load_file(short.home.checkpoints / name)
        torch.testing.assert_close(load_file(tmp_path / name), expected)
        model = load_model(main.manifest, main.home.checkpoints, iteration=FORK, averaged=name == AVERAGED)
        torch.testing.assert_close(dict(model.state_dict()), expected)
    assert mentions(CliRunner().invoke(app, [*command, "--iteration", "7"]).stderr, "0, 6, 12, 18, 24")


def test_a_cool_down_follows_its_own_schedule_and_resumes_without_its_source(main, jobs, tmp_path):
    source = shutil.copytree(main.home.checkpoints, tmp_path / "source")
    start = {"from": {"path": str(source), "iteration": FORK, "continue": True}}
    rate = {"name": "AdamW", "lr": 0.01}
    branch = write(jobs("cool-down"), checkpoint=start, iterations=18, optimizer=rate)
    assert branch.run() == 0, branch.explain()
    expected = [0.005 * (1 + math.cos(math.pi * iteration / 18)) for iteration in range(FORK, 18)]
    assert [line.learning_rate for line in branch.updates()] == pytest.approx(expected)

    shutil.rmtree(source)
    assert_replays(branch)
    assert write(branch, checkpoint=start, iterations=20, optimizer=rate).run(resume=True) == 0, (
        branch.explain()
    )
    assert [line.iteration for line in branch.lines(Resumed)] == [FORK, 18]
    assert [line.iteration for line in branch.updates()] == list(range(FORK, 20))
    assert [branch.report[figure] for figure in ("iterations", "resumes", "coverage")] == [20, 1, 1]


def test_a_cool_down_of_a_programs_optimizer_equals_a_run_that_had_planned_it(jobs):
    own = {"program": "OwnOptimizer", "optimizer": None, "schedule": None}
    cooling = own | {"args": {"decay_from": FORK / 16}, "iterations": 16}
    stable = write(jobs("main"), aggregation={"shards": 2}, **own)
    assert stable.run() == 0, stable.explain()
    planned = write(jobs("planned"), **cooling)
    assert planned.run() == 0, planned.explain()

    branch = write(beside(stable, jobs("cool-down")), checkpoint={"from": SOURCE}, **cooling)
    assert branch.run() == 0, branch.explain()

    assert [line.learning_rate for line in branch.updates()] == pytest.approx([0.02, 0.015, 0.01, 0.005])
    assert_same_models(branch, planned)
    assert_replays(branch)


def test_a_branch_whose_epochs_are_already_over_is_refused(main, jobs):
    branch = beside(main, jobs("over"))
    assert write(branch, checkpoint={"from": SOURCE}, iterations=None, epochs=1).run() == 1
    assert mentions(branch.explain(), "spec.training.epochs = 1", "set it to 2")


def test_a_branch_of_a_running_job_obeys_changed_data(jobs):
    endless = {"iterations": None, "epochs": 10_000, "schedule": None}
    running = write(jobs("main"), checkpoint={"keep": 10_000}, **endless).start()
    running.wait_for_iteration(FORK + 7)
    branch = beside(running, jobs("other-data"))
    changes = {"args": {"rows": 200}, **endless, "epochs": 2}

    assert write(branch, checkpoint={"from": SOURCE}, **changes).run() == 1
    assert running.stop() == 130
    assert mentions(branch.explain(), "DataChanged", "changedData")

    write(branch, checkpoint={"from": SOURCE, "changedData": "Restart"}, **changes)
    assert branch.run(resume=True) == 0, branch.explain()
    assert branch.updates()[0].iteration == FORK
