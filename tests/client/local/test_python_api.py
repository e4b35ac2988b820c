"""`backupsync.run`, from a script and from a notebook."""

import importlib
import os
import re
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from message_facts import mentions

import backupsync
from backupsync.errors import BackupSyncError
from backupsync.runtime.inherited_attributes import VARIABLE, AttributeImportHook, AttributeRecord, take_over
from backupsync.spec.overrides import Override, Overrides
from backupsync_client.local.events import Observer
from backupsync_client.python_api import api, serialization


@pytest.mark.integration
def test_the_notebook_runs_and_its_best_model_has_the_reported_score(tmp_path, monkeypatch):
    nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
    monkeypatch.setenv("BACKUPSYNC_HOME", str(tmp_path))
    notebook = nbformat.read(Path(__file__).parents[3] / "examples" / "notebook.ipynb", 4)
    nbclient.execute(notebook, cwd=str(tmp_path))
    expected, scored = map(float, notebook.cells[-1].outputs[0].text.split())
    assert expected == scored > 0.85
    views = [output.data["text/html"] for output in notebook.cells[3].outputs if "data" in output]
    assert ["Succeeded" in view for view in views] == [True, True]


def test_a_program_error_is_raised_in_the_caller(job):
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


def test_an_interrupt_leaves_a_checkpoint_that_the_next_call_resumes_from(job, monkeypatch, capsys):
    class Impatient(Observer):
        def show(self, snapshot):
            if snapshot.aggregator and snapshot.aggregator.iteration:
                raise KeyboardInterrupt

    monkeypatch.setattr(api, "default_progress", lambda _: Impatient())
    with pytest.raises(KeyboardInterrupt):
        backupsync.run(job.write(training={"iterations": 10**6}).manifest, state_dir=job.state)
    monkeypatch.undo()
    end = {"training.iterations": np.int64(job.traced_iterations() + 3)}
    report = backupsync.run(job.manifest, settings=end, state_dir=job.state)
    assert "resumes from its checkpoint, with" in capsys.readouterr().err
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
    ("given", "expected"),
    [
        ({"settings": {"training.batchSise": 3}}, "batchSize"),
        ({"settings": {"program.args.f": print}}, "only numbers, strings"),
        ({"program": object()}, "pass the class itself"),
        ({"program": type("Locked", (), {"lock": threading.Lock()})}, "cannot be sent to the workers"),
    ],
)
def test_an_invalid_job_is_rejected_before_anything_is_written(job, given, expected):
    with pytest.raises(BackupSyncError, match=expected):
        backupsync.run(job.write().manifest, state_dir=job.state, **given)
    assert not job.state.exists()


FILES = {
    "assigned": """
import nets
from tiny import Tiny
CONFIG = {"decay": 0}
class Assigned(Tiny):
    target = 0
    def dataset(self):
        return nets.Data()
    def loss(self, model, batch):
        self.item = batch[0, 0].item()
        return model(batch).square().mean()
    def evaluate(self, model):
        import late
        block = nets.Net.Block
        widths = {"base": nets.Net.width, "nested": block.width, "late": late.WIDTH, "item": self.item}
        objects = {"depth": nets.CONFIG.depth, "gelu": nets.Net.activation.__name__ == "GELU", "f": nets.f(3)}
        return {"target": self.target, "ready": late.READY, **widths, **CONFIG, **objects}
""",
    "nets": """
import dataclasses, logging, torch
log = logging.getLogger(__name__)
NOISE = torch.randn(3)
@dataclasses.dataclass
class Config:
    depth: int = 1
CONFIG = Config()
GUARD = object()
def f(x):
    return x
class Base(torch.nn.Module):
    width = 0
class Net(Base):
    activation = torch.nn.ReLU
    class Block:
        width = 0
class Data:
    value = 0.0
    def __len__(self):
        return 64
    def __getitem__(self, index):
        return torch.full([4], self.value)
""",
    "late": """
import types
WIDTH, READY, DATA = 0, False, None
OPTIONS = types.SimpleNamespace(depth=1)
def prepare():
    global READY
    READY = True
def build(options=OPTIONS): ...
""",
}


@pytest.fixture
def modules(job, monkeypatch):
    """The modules of FILES, imported as by a caller."""
    for name, source in FILES.items():
        (job.directory / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(job.directory)
    yield SimpleNamespace(**{name: importlib.import_module(name) for name in FILES})
    for name in (*FILES, "tiny"):
        del sys.modules[name]


def test_attributes_set_by_the_caller_are_sent_or_reported(job, modules):
    program, nets = modules.assigned.Assigned, modules.nets
    program.target, modules.assigned.CONFIG["decay"] = np.float64(3), 0.5
    nets.Base.width, nets.Net.Block.width, nets.Data.value, modules.late.WIDTH = 4, 5, 0.25, 7
    nets.Net.activation, nets.CONFIG.depth = torch.nn.GELU, 2
    nets.f, nets.GUARD = lambda x: 2 * x, threading.Lock()
    job.write(aggregation={"workers": 1}, training={"iterations": 2, "loader": {"workers": 1}})
    report = backupsync.run(job.manifest, program, state_dir=job.state, quiet=True)
    sent = {"target": 3, "decay": 0.5, "base": 4, "nested": 5, "item": 0.25, "late": 7}
    sent |= {"depth": 2, "gelu": 1, "f": 6}
    assert {name: report.final[name] for name in sent} == sent
    [remark] = report.remarks
    assert re.findall(r"imports (\w+) afresh.*?: (\w+)(?:;|$)", remark.fact) == [("nets", "GUARD")]


def import_in_worker(name, program, tmp_path, monkeypatch):
    """Import a module again as a worker does; return it and the attributes that are reported as lacking."""
    serialization.record_attributes(program, tmp_path / "record")
    monkeypatch.setenv(VARIABLE, str(tmp_path / "record"))
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    del sys.modules[name]
    worker, reported = AttributeImportHook(), []
    worker.install()
    worker.report_to(lambda *args: reported.append(args[1].rpartition(" ")[2]))
    return importlib.import_module(name), reported


@pytest.mark.parametrize(
    ("make", "is_sent"),
    [
        (lambda: torch.ones(2000), True),
        (lambda: torch.ones(20_000)[:2], False),
        (lambda: np.ones(20_000), False),
        (lambda: [str(number) for number in range(20_000)], False),
        (lambda: torch.ones(2, device="meta"), False),
        (threading.Lock, False),
    ],
)
def test_data_is_sent_with_its_flag_unless_it_is_too_large_or_cannot_be_pickled(
    modules, make, is_sent, tmp_path, monkeypatch
):
    monkeypatch.setattr(serialization, "_LARGEST_VALUE_BYTES", 50_000)
    modules.late.DATA = make()
    modules.late.WIDTH = 7
    late, reported = import_in_worker("late", modules.assigned.Assigned, tmp_path, monkeypatch)
    if is_sent:
        assert (late.DATA.sum(), late.WIDTH, reported) == (2000, 7, [])
    else:
        assert (late.DATA, late.WIDTH, reported) == (None, 0, ["WIDTH"])


def test_an_object_that_the_programs_module_has_cached_is_not_sent(modules, tmp_path, monkeypatch):
    modules.assigned._model = torch.nn.Linear(1, 1)
    assigned, reported = import_in_worker("assigned", modules.assigned.Assigned, tmp_path, monkeypatch)
    assert (hasattr(assigned, "_model"), reported) == (False, ["_model"])


def test_a_default_argument_that_keeps_the_old_settings_is_reported(modules, tmp_path, monkeypatch):
    modules.late.OPTIONS.depth = 2
    late, reported = import_in_worker("late", modules.assigned.Assigned, tmp_path, monkeypatch)
    assert (late.OPTIONS.depth, reported) == (2, ["build"])


@pytest.mark.parametrize("why", ["no program", "edited file", "state of the module"])
def test_attributes_that_are_unsafe_to_send_are_only_reported(modules, why, tmp_path, monkeypatch):
    late, program = modules.late, None if why == "no program" else modules.assigned.Assigned
    if why == "state of the module":
        late.prepare()
    elif why == "edited file":
        serialization.record_attributes(program, tmp_path / "record")
        Path(late.__file__).write_text(FILES["late"].replace("0", "10"))
        os.utime(late.__file__, (0, 0))
    else:
        late.WIDTH = 7
    late, reported = import_in_worker("late", program, tmp_path, monkeypatch)
    assert (10 if why == "edited file" else 0, False) == (late.WIDTH, late.READY)
    assert reported == ["READY" if why == "state of the module" else "WIDTH"]


def test_a_non_string_key_is_rejected(job):
    with pytest.raises(BackupSyncError, match="key 0: manifest keys must be strings"):
        backupsync.run(job.write().manifest, settings={"program.args": {"weights": {0: 5.0}}})


def test_a_flag_is_not_sent_without_the_data_that_it_guards():
    module, reported = SimpleNamespace(__name__="mine", LOADED=False, DATA=None), []
    take_over([AttributeRecord(module, {"LOADED": True}, ["DATA"])], lambda *args: reported.append(args[1]))
    assert module.LOADED is False
    (line,) = reported
    assert mentions(line, "mine", "lack", ": DATA, LOADED")


@pytest.mark.parametrize(("checkpoint", "iterations"), [({}, None), ({"everyIterations": 100}, 100)])
def test_a_setting_of_every_seconds_replaces_only_the_default_of_a_loaded_job(checkpoint, iterations):
    spec = {
        "program": {"entrypoint": "train:Model"},
        "aggregation": {"workers": 2},
        "training": {"iterations": 1, "batchSize": 1, "optimizer": {"lr": 0.1}},
        "checkpoint": checkpoint,
    }
    _, loaded = api._read(spec, Overrides())
    _, changed = api._read(loaded, Overrides((Override.of("checkpoint.everySeconds", 600),)))
    assert changed.spec.checkpoint.every_iterations == iterations
