"""`backupsync.run`, from a script and from a notebook."""

import importlib
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import backupsync
from backupsync.errors import BackupSyncError
from backupsync_client.calling import caller
from backupsync_client.calling.assigned import Assigned, take_over
from backupsync_client.local.observer import Silent


def test_the_notebook_runs_and_its_best_model_scores_what_was_said(tmp_path, monkeypatch):
    nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path))
    notebook = nbformat.read(Path(__file__).parents[2] / "examples" / "notebook.ipynb", 4)
    nbclient.execute(notebook, cwd=str(tmp_path))
    said, scored = map(float, notebook.cells[-1].outputs[0].text.split())
    assert said == scored > 0.85
    pictures = [output.data["text/html"] for output in notebook.cells[3].outputs if "data" in output]
    assert ["Succeeded" in picture for picture in pictures] == [True, True]


def test_what_the_program_raises_is_raised(job):
    class Mistaken(backupsync.Program):
        def model(self):
            return torch.nn.Linear(1, 1)

        def dataset(self):
            return [1.0] * 99

        def loss(self, model, batch):
            return {}["labels"]

    with pytest.raises(backupsync.JobFailed, match="KeyError: 'labels'") as raised:
        backupsync.run(job.write().manifest, Mistaken, state_dir=job.state)
    assert raised.value.reason == "ProgramBroken"


def test_an_interrupt_leaves_a_checkpoint_that_the_next_call_goes_on_from(job, monkeypatch, capsys):
    class Impatient(Silent):
        def show(self, snapshot):
            if snapshot.aggregator and snapshot.aggregator.iteration:
                raise KeyboardInterrupt

    monkeypatch.setattr(caller, "progress_here", Impatient)
    with pytest.raises(KeyboardInterrupt):
        backupsync.run(job.write(training={"iterations": 10**6}).manifest, state_dir=job.state)
    monkeypatch.undo()
    end = {"training.iterations": np.int64(job.traced_iterations() + 3)}
    report = backupsync.run(job.manifest, settings=end, state_dir=job.state)
    assert "goes on from its checkpoint, with" in capsys.readouterr().err
    assert (report.resumes, job.traced_iterations()) == (1, *end.values())
    assert report.series().keys() == {
        "train/loss",
        "train/learning_rate",
        "train/gradient_norm",
        "evaluation/mse",
    }
    with pytest.raises(BackupSyncError, match=r"has succeeded already.*replace=True"):
        backupsync.run(job.manifest, state_dir=job.state)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"settings": {"training.batchSise": 3}}, "batchSize"),
        ({"settings": {"program.args.f": print}}, "only numbers, texts"),
        ({"program": object()}, "pass the class itself"),
        ({"program": type("Locked", (), {"lock": threading.Lock()})}, "cannot be sent to the workers"),
    ],
)
def test_what_cannot_run_is_refused_before_anything_is_written(job, given, said):
    with pytest.raises(BackupSyncError, match=said):
        backupsync.run(job.write().manifest, state_dir=job.state, **given)
    assert not job.state.exists()


def test_what_the_caller_has_assigned_to_an_imported_program_trains(job, monkeypatch):
    source = """
from tiny import Tiny
CONFIG = {"decay": 0}
class Assigned(Tiny):
    target = 0
    def evaluate(self, model):
        return {"target": self.target, **CONFIG}
"""
    (job.directory / "assigned.py").write_text(source)
    monkeypatch.syspath_prepend(job.directory)
    module = importlib.import_module("assigned")
    try:
        module.Assigned.target, module.CONFIG["decay"] = np.float64(3), 0.5
        final = backupsync.run(job.write().manifest, module.Assigned, state_dir=job.state, quiet=True).final
    finally:
        del sys.modules["assigned"], sys.modules["tiny"]
    assert (final["target"], final["decay"]) == (3, 0.5)


def test_a_key_that_would_become_a_text_is_refused(job):
    with pytest.raises(BackupSyncError, match="the key 0: a manifest's keys are texts"):
        backupsync.run(job.write().manifest, settings={"program.args": {"weights": {0: 5.0}}})


def test_a_flag_does_not_travel_without_the_data_that_it_stands_for():
    module, told = SimpleNamespace(__name__="mine", LOADED=False, DATA=None), []
    take_over([Assigned(module, {"LOADED": True}, ["DATA"])], lambda *said: told.append(said[1]))
    assert module.LOADED is False
    assert told == ["workers import mine anew, and lack what the caller has assigned to it: DATA, LOADED"]
