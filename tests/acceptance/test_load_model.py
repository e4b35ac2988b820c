"""`backupsync.load_model` gives the model that the job has evaluated, or says why it cannot."""

import importlib
import random
import shutil
import sys

import numpy as np
import pytest
import torch
from message_facts import mentions
from real_jobs.threaded_job import failed_with
from safetensors.torch import load_file, save_file

from backupsync import load_model
from backupsync.checkpoints.layout import AVERAGED, BEST, INITIAL, MODEL
from backupsync.errors import BackupSyncError
from backupsync_client.cluster.download import ModelRequest, write_model_files
from backupsync_worker.tensors.local_parameters import LocalParameters, have_digests

PROGRAM = """
import random

import numpy as np
import torch
from torch import nn

from backupsync import Program, current_iteration

AT_IMPORT = torch.rand(()).item()


class Net(nn.Module):
    def __init__(self, width, tied, offset):
        super().__init__()
        self.offset = offset
        self.base = nn.Linear(4, width).requires_grad_(False)
        self.norm = nn.BatchNorm1d(width)
        self.first = nn.Linear(width, width)
        self.second = nn.Linear(width, width)
        if tied:
            self.second.weight = self.first.weight
        self.register_buffer("projection", torch.randn(width), persistent=False)
        self.register_buffer("scale", torch.ones(0))

    def forward(self, x):
        hidden = self.second(self.first(self.norm(self.base(x))).tanh())
        return hidden @ self.projection + self.offset + self.scale.sum()


class Everything(Program):
    def __init__(self, width=3, tied=True, base=1.0, unfreezes=False, scale=0):
        self.scale = scale
        self.width, self.tied, self.base, self.unfreezes = width, tied, base, unfreezes
        draws = (random.random, random.Random().random, np.random.rand, np.random.default_rng().random)
        self.offset = AT_IMPORT + torch.rand(()).item() + sum(draw() for draw in draws)

    def model(self):
        net = Net(self.width, self.tied, self.offset)
        loaded = torch.Generator().manual_seed(1)  # stands for a file; the bias stays random
        net.base.weight.copy_(torch.randn(self.width, 4, generator=loaded) * self.base)
        net.scale = torch.ones(self.scale)
        return net

    def dataset(self):
        return torch.randn(64, 4)

    def loss(self, model, batch):
        if self.unfreezes and current_iteration().iteration >= 2:
            model.base.requires_grad_(True)
        model.scale = torch.full((2,), 0.25)
        return (model(batch) - batch.sum(1)).square().mean()

    def evaluate(self, model):
        return {"output": model(torch.linspace(-1, 2, 4)[None]).item()}
"""


def output(model):
    return model(torch.linspace(-1, 2, 4)[None]).item()


def evaluated(job):
    return pytest.approx(job.report["final"]["output"], rel=1e-6)


def train(job, args=None, aggregation=None, checkpoint=None, exit_code=0, **training):
    (job.directory / "everything.py").write_text(PROGRAM)
    job.write(
        program={"entrypoint": "everything:Everything", "args": {"width": 5, **(args or {})}},
        aggregation={"workers": 1, **(aggregation or {})},
        training={"iterations": 10, "optimizer": {"name": "SGD", "lr": 0.01}, **training},
        checkpoint={"path": str(job.directory / "out"), **(checkpoint or {})},
    )
    assert job.run() == exit_code, job.explain()
    return job


def file_of(job, name=MODEL):
    return job.directory / "out" / name


def refusal(*arguments, **keywords):
    with pytest.raises(BackupSyncError) as raised:
        load_model(*arguments, **keywords)
    return str(raised.value)


@pytest.fixture(autouse=True)
def forget_imports(monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path[:])
    yield
    sys.modules.pop("everything", None)


def train_with_local_parameters(job, shards=1):
    """Run a job that saves no frozen parameters, and evaluates the moving average only at its end."""
    return train(
        job,
        aggregation={"shards": shards},
        evaluation={"everyIterations": 100},
        checkpoint={"best": {"metric": "output", "direction": "Minimize"}},
        frozenParameters="Local",
        emaDecay=0.5,
        seed=7,
    )


@pytest.fixture(scope="module")
def local(module_jobs):
    return train_with_local_parameters(module_jobs("local"))


@pytest.mark.parametrize("name", [AVERAGED, BEST])
def test_the_model_gives_the_result_of_the_jobs_evaluation(local, name):
    model = load_model(str(local.manifest), str(file_of(local, name)))
    assert output(model) == evaluated(local)
    assert model.second.weight is model.first.weight
    assert not model.training


@pytest.mark.parametrize("name", [MODEL, AVERAGED, BEST])
def test_other_frozen_parameters_are_refused(local, name):
    message = refusal(local.manifest, file_of(local, name), settings={"program.args.base": 1.001})
    assert mentions(message, name, "other frozen parameters", "same revision")


def test_the_files_of_a_job_with_shards_and_a_model_from_its_checkpoint_are_checked_too(jobs, tmp_path):
    job = train_with_local_parameters(jobs("sharded"), shards=2)
    shutil.copytree(max(file_of(job).parent.glob("checkpoint-*")), tmp_path / "fetched")
    _, from_checkpoint = write_model_files(tmp_path / "fetched", ModelRequest(tmp_path, averaged=True))
    for file in (file_of(job, AVERAGED), file_of(job, BEST), from_checkpoint):
        assert output(load_model(job.manifest, file)) == evaluated(job)
        assert "other frozen parameters" in refusal(job.manifest, file, settings={"program.args.base": 2})


@pytest.mark.parametrize("name", [MODEL, AVERAGED, BEST])
def test_a_file_has_only_the_frozen_parameters_that_are_random(local, name):
    assert [key for key in load_file(file_of(local, name)) if key.startswith("base.")] == ["base.bias"]


def test_the_file_knows_a_seed_that_the_manifest_lacks(local):
    model = load_model(local.manifest, file_of(local, BEST), settings={"training.seed": None})
    assert output(model) == evaluated(local)


def test_an_older_file_loads_unchecked_with_the_manifests_seed(local, tmp_path):
    older = tmp_path / MODEL
    save_file(load_file(file_of(local, BEST)), older)
    assert output(load_model(local.manifest, older)) == evaluated(local)
    assert output(load_model(local.manifest, older, settings={"program.args.base": 2})) != evaluated(local)
    synchronized = {"training.frozenParameters": None}
    assert "the file lacks base.weight" in refusal(local.manifest, older, settings=synchronized)


@pytest.mark.parametrize(
    ("change", "fact"),
    [
        (lambda tensors: tensors.pop("first.bias"), "the file lacks first.bias"),
        (lambda tensors: tensors.pop("norm.running_mean"), "the file lacks norm.running_mean"),
        (lambda tensors: tensors.update(third=torch.ones(1)), "the model has no third"),
        (lambda tensors: tensors.update({"first.bias": torch.ones(1)}), "shape [1] instead of [5]"),
        (lambda tensors: tensors["second.weight"].add_(1), "ties first.weight and second.weight"),
    ],
    ids=["parameter", "buffer", "surplus", "shape", "tied"],
)
def test_a_file_of_another_model_is_refused(local, tmp_path, change, fact):
    tensors = load_file(file_of(local))
    change(tensors)
    save_file(tensors, tmp_path / MODEL)
    assert mentions(refusal(local.manifest, tmp_path / MODEL), fact, "use the manifest and the program")


def test_the_state_of_a_checkpoint_is_not_taken_for_another_programs_model(local, tmp_path):
    state = tmp_path / "state.safetensors"
    state.touch()
    assert mentions(refusal(local.manifest, state), str(state), "training state", "get-model")


def test_a_checkpoint_is_loaded_by_its_iteration_or_its_directory(local):
    out = file_of(local).parent
    assert output(load_model(local.manifest, out, iteration=10, averaged=True)) == evaluated(local)
    (first,) = out.glob("checkpoint-00000000-*")
    assert output(load_model(local.manifest, first)) != evaluated(local)
    assert mentions(refusal(local.manifest, out, iteration=5), "iteration 5", "0, 10")
    assert mentions(refusal(local.manifest, out), "0, 10", "`iteration`")
    assert mentions(refusal(local.manifest, first, iteration=10), "iteration 0, not 10")
    assert mentions(refusal(local.manifest, file_of(local), iteration=10), "not a directory")


def test_a_directory_or_a_damaged_file_is_refused(local, tmp_path):
    assert mentions(refusal(local.manifest, tmp_path), str(tmp_path), "is not a file", "get-model")
    (tmp_path / MODEL).write_bytes(file_of(local).read_bytes()[:-1])
    assert mentions(refusal(local.manifest, tmp_path / MODEL), MODEL, "cannot be read", "fetch it again")


def test_the_callers_random_state_and_command_line_are_left_alone(local):
    def draws_after(action):
        random.seed(3)
        np.random.seed(3)
        torch.manual_seed(3)
        np.random.randn()  # leaves a second value in NumPy's cache
        action()
        return random.random(), np.random.randn(), torch.rand(()).item()

    patched = (random.Random.seed, np.random.bit_generator.randbits, sys.argv)
    expected = draws_after(lambda: None)
    assert draws_after(lambda: load_model(local.manifest, file_of(local))) == expected
    wider = {"program.args.width": 6}
    assert draws_after(lambda: refusal(local.manifest, file_of(local), settings=wider)) == expected
    assert (random.Random.seed, np.random.bit_generator.randbits, sys.argv) == patched


@pytest.mark.parametrize("is_same_file", [True, False])
def test_a_module_of_that_name_that_the_caller_has_imported_stays(local, tmp_path, is_same_file):
    (tmp_path / "everything.py").write_text("")
    sys.path.insert(0, str(local.directory if is_same_file else tmp_path))
    callers_module = importlib.import_module("everything")
    assert output(load_model(local.manifest, file_of(local, BEST))) == evaluated(local)
    assert sys.modules["everything"] is callers_module


def test_a_parameter_that_was_unfrozen_later_is_loaded_in_a_job_without_a_seed(jobs, tmp_path):
    job = train(jobs("unfrozen"), {"unfreezes": True})
    assert output(load_model(job.manifest, file_of(job))) == evaluated(job)
    save_file(load_file(file_of(job)), tmp_path / "older.safetensors")
    assert output(load_model(job.manifest, tmp_path / "older.safetensors")) == evaluated(job)


@pytest.mark.parametrize("source", ["file", "checkpoint"])
def test_a_warm_start_is_refused_if_its_weights_were_trained_on_another_base(jobs, local, source):
    path = file_of(local) if source == "file" else file_of(local).parent
    job = train(
        jobs("other"), {"base": 2, "scale": 2}, exit_code=1, frozenParameters="Local", initFrom=str(path)
    )
    assert mentions(
        failed_with(job)[1], "spec.training.initFrom", "other frozen parameters", "load the base model"
    )
    assert not list(file_of(job).parent.glob("checkpoint-*"))


def test_a_warm_start_with_another_seed_takes_the_random_frozen_parameters_and_saves_them(jobs, local):
    job = train(jobs("second"), {"scale": 2}, frozenParameters="Local", initFrom=str(file_of(local)), seed=8)
    assert torch.equal(load_file(file_of(job))["base.bias"], load_file(file_of(local))["base.bias"])


def test_frozen_parameters_from_the_starting_weights_are_loaded(jobs, tmp_path):
    pretrained = file_of(train(jobs("pretrained"), {"unfreezes": True}, seed=1))
    start = tmp_path / "start.safetensors"
    save_file(load_file(pretrained) | {"scale": torch.ones(0)}, start)
    job = train(jobs("adapted"), frozenParameters="Local", initFrom=str(start))
    assert not any(key.startswith("base.") for key in load_file(file_of(job)))
    fetched = shutil.copy(file_of(job), tmp_path / MODEL)

    assert output(load_model(job.manifest, fetched)) == evaluated(job)
    start.unlink()
    assert output(load_model(job.manifest, file_of(job))) == evaluated(job)
    assert mentions(refusal(job.manifest, fetched), "spec.training.initFrom", str(start), f"copy {INITIAL}")


@pytest.mark.parametrize(
    ("program", "remedy"),
    [
        (
            "{script: train.py}, training: {iterations: 1, batchSize: 1, optimizer: {lr: 1}}",
            "load_state_dict",
        ),
        ("{script: train.py, ddp: true}", "saves its own model"),
    ],
    ids=["session", "ddp"],
)
def test_a_job_without_a_program_is_refused(tmp_path, program, remedy):
    manifest = tmp_path / "job.yaml"
    manifest.write_text(
        "apiVersion: backupsync.dev/v1alpha1\nkind: BackupSyncJob\nmetadata: {name: script}\n"
        f"spec: {{aggregation: {{workers: 2}}, program: {program}}}\n"
    )
    assert mentions(refusal(manifest, tmp_path / MODEL), "spec.program.entrypoint", "train.py", remedy)


def test_the_digest_that_files_store_does_not_change():
    frozen = {"weight": torch.arange(5.0), "bias": torch.ones(3, dtype=torch.bfloat16)}
    digests = {kind: digest.hex()[:16] for kind, digest in LocalParameters(frozen).digests().items()}
    assert digests == {
        "<frozen parameters>": "243871a60653f086",
        "<frozen parameters in order>": "6d4be41317d93c52",
    }


def test_the_digest_of_frozen_parameters_is_the_same_in_a_compiled_model():
    weight = torch.arange(5.0)
    stored = {kind: one.hex() for kind, one in LocalParameters({"a.weight": weight}).digests().items()}
    assert have_digests({"_orig_mod.a.weight": weight}, stored)
    assert not have_digests({"_orig_mod.b.weight": weight}, stored)
