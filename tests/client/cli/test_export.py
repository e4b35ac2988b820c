"""`backupsync export`, with its output read back by TensorBoard and the csv module."""

import csv
from contextlib import closing

import pytest
from message_facts import mentions
from real_jobs.local_job import TINY
from sample_runs.trace_lines import header, update
from tensorboard.backend.event_processing import plugin_event_accumulator
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from typer.testing import CliRunner

from backupsync.trace import Resumed
from backupsync.trace.files import encode
from backupsync_client.cli.app import app
from backupsync_client.cli.commands.export import EventFile

MANIFEST = """
apiVersion: backupsync.dev/v1alpha1
kind: BackupSyncJob
metadata: {name: tiny}
spec:
  program: {entrypoint: "tiny:Logging"}
  aggregation: {workers: 1, backupWorkers: 0}
  training:
    iterations: 5
    batchSize: 8
    optimizer: {name: SGD, lr: 0.1}
    evaluation: {everyIterations: 2}
"""
LOGGING = """
from backupsync import log

class Logging(Tiny):
    def loss(self, model, batch):
        loss = super().loss(model, batch)
        log(**{"=1+1": 2.0, "root": loss.detach() ** 0.5})
        return loss
"""


@pytest.fixture
def call(tmp_path, monkeypatch):
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tiny.py").write_text(TINY + LOGGING)
    (tmp_path / "tiny.yaml").write_text(MANIFEST)
    assert CliRunner().invoke(app, ["run", "tiny.yaml", "--quiet"]).exit_code == 0
    return lambda *arguments: CliRunner().invoke(app, ["export", "tiny", *arguments])


@pytest.mark.integration
def test_a_run_reaches_tensorboard_and_spreadsheets(call, tmp_path):
    for _ in range(2):  # the second replaces the first
        assert call("--tensorboard", "runs", "--follow").exit_code == 0
    events = EventAccumulator(str(tmp_path / "runs" / "tiny")).Reload()
    steps = {name: [event.step for event in events.Scalars(name)] for name in events.Tags()["scalars"]}
    assert steps["train/loss"] == steps["logged/root"] == [1, 2, 3, 4, 5]
    assert steps["evaluation/mse"][-1] == 5
    losses = [event.value for event in events.Scalars("train/loss")]
    roots = [event.value for event in events.Scalars("logged/root")]
    assert roots == pytest.approx([loss**0.5 for loss in losses])

    assert call("--csv", "run.csv", "--tensorboard", "runs", "--follow").exit_code == 0
    with (tmp_path / "run.csv").open(newline="") as file:
        rows = list(csv.DictReader(file))
    assert not any(name.startswith(("=", "+", "-", "@")) for name in rows[0]), (
        "a spreadsheet would evaluate it as a formula"
    )
    assert [float(row["train/loss"]) for row in rows if row["train/loss"]] == pytest.approx(losses)
    assert {row["logged/=1+1"] for row in rows} == {"2.0"}
    assert [row["iteration"] for row in rows if row["evaluation/mse"]] == ["2", "4", "5"]


@pytest.mark.integration
def test_an_impossible_export_is_refused_with_a_remedy(call):
    assert mentions(call().stderr, "no destination", "--tensorboard", "--csv")
    assert "--csv missing/run.csv: cannot be written" in call("--csv", "missing/run.csv").stderr
    assert "cannot be written" in call("--tensorboard", "tiny.yaml").stderr


def test_following_retracts_the_iterations_that_a_crash_rolled_back(tmp_path):
    trace, lines = tmp_path / "trace.jsonl", []
    page = plugin_event_accumulator.EventAccumulator(
        str(tmp_path / "run"), tensor_size_guidance={"scalars": 0}
    )

    def shown_after(*more):
        lines.extend(more)
        trace.write_bytes(b"".join(map(encode, lines)))
        events.catch_up(trace)
        return {event.step: event.tensor_proto.float_val[0] for event in page.Reload().Tensors("train/loss")}

    with closing(EventFile(tmp_path / "run")) as events:
        assert len(shown_after(header(), *(update(i, at=i, loss=9.0) for i in range(5)))) == 5
        resumed = Resumed(at=6, epoch=2, iteration=2, next_ticket=4)
        assert shown_after(resumed, update(2, at=7, loss=1.0)) == {1: 9, 2: 9, 3: 1}
        assert shown_after(update(3, at=8, loss=2.0)) == {1: 9, 2: 9, 3: 1, 4: 2}
