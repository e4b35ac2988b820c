"""Figures that a program logs reach other tools: read back with their own libraries."""

import csv

import pytest
from local_job import TINY
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from typer.testing import CliRunner

from backupsync_client.cli.app import app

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
    return lambda *words: CliRunner().invoke(app, ["export", "tiny", *words])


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
    assert not any(name.startswith(("=", "+", "-", "@")) for name in rows[0]), "a sheet would compute it"
    assert [float(row["train/loss"]) for row in rows if row["train/loss"]] == pytest.approx(losses)
    assert {row["logged/=1+1"] for row in rows} == {"2.0"}
    assert [row["iteration"] for row in rows if row["evaluation/mse"]] == ["2", "4", "5"]


def test_what_cannot_be_exported_is_refused_with_the_remedy(call):
    assert "say where to: --tensorboard DIRECTORY or --csv FILE" in call().stderr
    assert "--csv missing/run.csv: cannot be written" in call("--csv", "missing/run.csv").stderr
    assert "cannot be written" in call("--tensorboard", "tiny.yaml").stderr
