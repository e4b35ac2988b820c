"""Kept generators, hooks and `current_iteration()` in real jobs, their resumes and their replays."""

import json

import pytest
from typer.testing import CliRunner

from backupsync.trace import Evaluation, Gradient
from backupsync_client.cli.app import app

LOADERS = {"loader": {"workers": 2}}
EPOCHS = {"iterations": None, "epochs": 3}


def write(job, training, stream=False, **sections):
    arguments = {"directory": str(job.directory), "stream": stream}
    return job.write(
        program={"entrypoint": "drawing:Drawing", "args": arguments}, training=training, **sections
    )


def accepted_records(job):
    accepted = {(line.iteration, line.ticket) for line in job.lines(Gradient) if line.outcome == "accepted"}
    lines = {line for file in job.directory.glob("*.draws") for line in file.read_text().splitlines()}
    return [
        record for record in map(json.loads, lines) if (record["iteration"], record["ticket"]) in accepted
    ]


def indices_of(records, epoch):
    return sorted(index for record in records if record["epoch"] == epoch for index in record["indices"])


@pytest.mark.parametrize(
    ("training", "settings"),
    [
        pytest.param({"accumulate": 2}, {"aggregation": {"backupWorkers": 1}}, id="backup worker"),
        pytest.param(LOADERS, {}, id="loaders"),
        pytest.param(LOADERS, {"stream": True}, id="stream"),
        pytest.param({}, {"worker": {"processes": 2}}, id="processes"),
        pytest.param({}, {"aggregation": {"localSteps": 2}}, id="local steps"),
    ],
)
def test_draws_epochs_and_hooks_are_right_and_the_replay_is_exact(jobs, training, settings):
    job = write(jobs("drawing"), EPOCHS | training, **settings)
    assert job.run() == 0, job.explain()
    records = accepted_records(job)
    assert len({record["split"] for record in records}) == 1
    assert len({draw for record in records for draw in record["draws"]}) == 3 * 48 * 7
    assert [indices_of(records, epoch) for epoch in range(3)] == [list(range(48))] * 3
    assert job.lines(Evaluation)[-1].metrics == {"rows": 100, "error": 0}
    replay = CliRunner().invoke(app, ["run", str(job.manifest), "--replay", str(job.home.trace_file)])
    assert replay.exit_code == 0, replay.output


@pytest.mark.parametrize("batch_size", [8, 5])
def test_the_iteration_and_the_epoch_continue_after_a_resume(jobs, batch_size):
    job = jobs("drawing-resumed")
    one_worker = {"workers": 1}
    assert write(job, {"iterations": 8}, aggregation=one_worker).run() == 0, job.explain()
    write(job, {"iterations": 26, "batchSize": batch_size}, aggregation=one_worker)
    assert job.run(resume=True) == 0, job.explain()
    records = accepted_records(job)
    assert sorted(record["iteration"] for record in records) == list(range(26))
    assert [set(indices_of(records, epoch)) for epoch in range(3)] == [set(range(48))] * 3
    draws = [draw for record in records for draw in record["draws"]]
    assert len(set(draws)) == len(draws)
