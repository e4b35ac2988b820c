"""A program that unfreezes, averages and clamps parameters gives the same result resumed and replayed."""

from collections.abc import Callable

import pytest
import torch
from real_jobs.threaded_job import ThreadedJob
from safetensors.torch import load_file
from typer.testing import CliRunner

from backupsync.trace import Resumed
from backupsync_client.cli.app import app

UNFREEZES, STOPS, END = 8, 14, 24


@pytest.fixture(scope="module")
def job(module_jobs: Callable[[str], ThreadedJob]) -> ThreadedJob:
    """The aggregator is killed after tensor roles have changed; the last checkpoint predates the
    unfreezing.
    """
    job = module_jobs("changing")
    gate = job.gate("resumed")
    job.write(
        program={"entrypoint": None, "script": "changing.py", "args": {"gate": str(gate), "stop": STOPS}},
        aggregation={"workers": 2, "backupWorkers": 0},
        training={"iterations": END, "optimizer": {"name": "Adam", "lr": 0.01}},
        checkpoint={"everyIterations": 6, "keep": 9, "path": str(job.directory / "out")},
    ).start()
    job.wait_for_iteration(STOPS)
    job.kill(job.aggregator_pid())
    job.wait(lambda: bool(job.lines(Resumed)))
    gate.touch()
    assert job.finish() == 0, job.explain()
    return job


def test_the_programs_changes_reach_the_model(job: ThreadedJob) -> None:
    out = job.directory / "out"
    first = load_file(next(out.glob("checkpoint-00000006-*")) / "state.safetensors")
    model = load_file(out / "model.safetensors")
    initial = first["frozen.body.0.weight"]
    assert not torch.equal(model["body.0.weight"], initial), "the body should be unfrozen in the 8th update"
    distance = (model["teacher.weight"] - model["head.weight"]).norm() / model["head.weight"].norm()
    assert 0 < distance < 0.5
    assert model["table.weight"][:2].norm(dim=1).max() < 0.6
    assert model["table.weight"][2:].norm(dim=1).min() > 0.6, "unread rows should stay unchanged"


def test_its_replay_gives_the_same_bits(job: ThreadedJob) -> None:
    result = CliRunner().invoke(app, ["run", str(job.manifest), "--replay", str(job.home.trace_file)])
    assert result.exit_code == 0, result.output
