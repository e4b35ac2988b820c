"""A real worker and aggregator start from what `load_state_dict` gives for the named files."""

import argparse
import copy
import json
import os
import uuid
import warnings
from contextlib import closing

import numpy as np
import pytest
import torch
from message_facts import mentions
from safetensors.torch import load_file, save_file, save_model
from torch import nn

from backupsync.checkpoints.state_dict_keys import KeyTranslator
from backupsync.errors import CheckpointError, ProgramError
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.wire import messages as wire
from backupsync_aggregator.checkpoints.warm_start import read_source
from backupsync_worker.runtime.signals_and_restart import StopRequest
from backupsync_worker.session import Session

from .running_aggregator import SIZE


class Wrapper(nn.Module):
    """Has the keys of DataParallel (`module`) or of torch.compile (`_orig_mod`)."""

    def __init__(self, attribute, inner):
        super().__init__()
        self.add_module(attribute, inner)


def plain():
    return nn.Sequential(nn.Linear(4, 3), nn.BatchNorm1d(3))


def tied():
    model = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    model[1].weight = model[0].weight
    return model


def untied():
    return nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))


def old_norm():
    with warnings.catch_warnings(action="ignore"):
        return nn.Sequential(nn.utils.weight_norm(nn.Linear(4, 3)))


def new_norm():
    return nn.Sequential(nn.utils.parametrizations.weight_norm(nn.Linear(4, 3)))


class Versioned(nn.Linear):
    """Version 1 stored its weight negated."""

    _version = 2

    def __init__(self):
        super().__init__(4, 3)

    def _load_from_state_dict(self, state, prefix, metadata, *rest):
        if metadata.get("version", 1) < 2:
            state[f"{prefix}weight"] = -state[f"{prefix}weight"]
        super()._load_from_state_dict(state, prefix, metadata, *rest)


def sharded(state, place):
    place.mkdir()
    files = {name: f"model-{number}.safetensors" for number, name in enumerate(state)}
    for name, file in files.items():
        save_file({name: state[name]}, place / file)
    (place / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))


def among_objects(state, file):
    extras = {"score": np.mean([0.5, 0.7]), "args": argparse.Namespace(lr=0.1), "rng": np.arange(3)}
    torch.save({"model": "resnet", "state_dict": state, **extras}, file)


def prefixed(prefix):
    return lambda state, file: torch.save({prefix + key: value for key, value in state.items()}, file)


def without_counter(state, file):
    torch.save({key: value for key, value in state.items() if "num_batches" not in key}, file)


def in_directory(state, place):
    place.mkdir()
    torch.save(state, place / "pytorch_model.bin")


@pytest.fixture
def attach(start, tmp_path):
    """Attach a model to a job that starts from `source`; return the state of its checkpoint 0."""
    jobs = iter(range(10))

    def run(model, source=None, **changes):
        out = tmp_path / f"out-{next(jobs)}"
        training = {"initFrom": str(source)} if source else {}
        aggregator = start({"training": training, **changes}, checkpoint_directory=str(out))
        given = {name: getattr(aggregator.launch, name) for name in ("job", "uid", "manifest", "key_file")}
        launch = WorkerLaunch(**given, endpoint=aggregator.launch.endpoint, rank=0, attempt=1)
        with closing(Session(launch, StopRequest())) as session:
            session.attach(model)
            aggregator.until(lambda: list(out.glob("checkpoint-*")), "checkpoint 0")
        aggregator.stop()
        return read_source(out, None).tensors

    return run


def assert_same(found, expected):
    assert found
    for name, tensor in found.items():
        assert torch.equal(tensor, expected[name]), name


@pytest.mark.parametrize(
    ("saved", "write", "trained"),
    [
        pytest.param(plain, without_counter, plain, id="no num_batches_tracked"),
        pytest.param(old_norm, torch.save, new_norm, id="old weight_norm"),
        pytest.param(old_norm, prefixed("module._orig_mod."), new_norm, id="old weight_norm, wrapped"),
        pytest.param(untied, torch.save, tied, id="unequal tied weights"),
        pytest.param(plain, prefixed("module."), plain, id="DDP"),
        pytest.param(plain, sharded, plain, id="shards"),
        pytest.param(plain, among_objects, plain, id="beside other objects"),
        pytest.param(plain, in_directory, plain, id="pytorch_model.bin"),
        pytest.param(Versioned, torch.save, Versioned, id="module versions"),
        pytest.param(lambda: nn.Linear(4, 3), torch.save, lambda: nn.LazyLinear(3), id="lazy module"),
        pytest.param(
            lambda: nn.Linear(1100, 1000).half(), torch.save, lambda: nn.Linear(1100, 1000), id="large"
        ),
    ],
)
def test_worker_and_aggregator_have_what_load_state_dict_gives(attach, tmp_path, saved, write, trained):
    state, expected, model = saved().state_dict(), trained(), trained()
    write(state, tmp_path / "start")
    expected.load_state_dict(state)
    first = attach(model, tmp_path / "start")
    assert_same(model.state_dict(), expected.state_dict())
    assert_same(first, expected.state_dict())


def test_tied_weights_may_be_saved_under_one_name(attach, tmp_path):
    saved, model = tied(), tied()
    save_model(saved, str(tmp_path / "start"))
    assert len(load_file(tmp_path / "start")) == 1
    assert_same(attach(model, tmp_path / "start"), saved.state_dict())


def test_a_checkpoint_fits_the_compiled_model_and_is_not_taken_for_an_old_version(attach, tmp_path, capsys):
    saved, model = Versioned(), Versioned()
    attach(saved)
    first = attach(Wrapper("_orig_mod", model), checkpoint={"from": {"path": str(tmp_path / "out-0")}})
    assert torch.equal(model.weight, saved.weight)
    assert torch.equal(first["_orig_mod.weight"], saved.weight)
    assert capsys.readouterr().err.count("CompiledKeys: torch.compile has wrapped the model") == 1


def test_a_checkpoint_is_not_converted_by_the_models_load_hook(attach, tmp_path):
    def hooked():
        model = nn.Linear(4, 3)
        model.register_load_state_dict_pre_hook(lambda _, state, *__: state.update(bias=state["bias"].exp()))
        return model

    saved, model = hooked(), hooked()
    attach(saved)
    attach(model, checkpoint={"from": {"path": str(tmp_path / "out-0")}})
    assert torch.equal(model.bias, saved.bias)


def test_the_master_copy_of_a_bfloat16_model_keeps_the_precision_of_the_file(attach, tmp_path):
    saved = nn.Linear(4, 3)
    torch.save(saved.state_dict(), tmp_path / "start")
    assert_same(attach(nn.Linear(4, 3).bfloat16(), tmp_path / "start"), saved.state_dict())


def test_a_model_that_cannot_load_its_own_keys_gets_its_tensors_by_name(attach, tmp_path):
    class Renamed(nn.Linear):
        def state_dict(self, **options):
            return {f"net.{key}": value for key, value in super().state_dict(**options).items()}

    saved = Renamed(4, 3)
    torch.save(saved.state_dict(), tmp_path / "start")
    assert_same(attach(Renamed(4, 3), tmp_path / "start"), saved.state_dict())


def test_weights_of_another_model_are_refused_with_torchs_reason(attach, tmp_path):
    torch.save(nn.Linear(5, 3, bias=False).state_dict(), tmp_path / "start")
    expected = r'initFrom: .*start .*Missing key.*"bias".*size mismatch for weight'
    with pytest.raises(ProgramError, match=expected):
        attach(nn.Linear(4, 3), tmp_path / "start")


@pytest.mark.parametrize("copied", [True, False], ids=["a copy", "another model of its class"])
def test_a_copy_made_before_attach_is_reported(attach, tmp_path, capsys, copied):
    torch.save(plain().state_dict(), tmp_path / "start")
    model = plain()
    reference = copy.deepcopy(model) if copied else plain()
    attach(model, tmp_path / "start")
    assert not torch.equal(reference[0].weight, model[0].weight)
    assert ("CopyLacksStartingWeights" in capsys.readouterr().err) is copied


def test_an_optimizer_saved_by_torch_is_reported_as_not_taken(attach, tmp_path, capsys):
    model = plain()
    optimizer = torch.optim.Adam(model.parameters())
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, tmp_path / "start")
    attach(plain(), tmp_path / "start")
    assert "the optimizer starts from scratch" not in capsys.readouterr().err
    attach(plain(), checkpoint={"from": {"path": str(tmp_path / "start")}})
    assert "the optimizer starts from scratch" in capsys.readouterr().err


def test_weights_are_sent_only_to_a_peer_with_the_key(start, join, tmp_path):
    save_file({"w": torch.zeros(SIZE)}, tmp_path / "start")
    peer = join(start({"training": {"initFrom": str(tmp_path / "start")}}), joined=False)
    peer.send(peer.hello)
    peer.expect(wire.Challenge)
    peer.send(wire.FetchWeights(bytes(32)))
    assert peer.receive().code == wire.RefusalCode.WRONG_KEY


@pytest.mark.parametrize(
    ("saved", "keys", "expected"),
    [
        (["features.module.0.weight"], ["features.0.weight"], None),
        (["a.weight", "b.weight"], ["a._orig_mod.weight", "b.weight"], None),
        (["module.module.weight", "module.head.weight"], ["module.weight", "head.weight"], None),
        (["weight", "module.weight"], ["weight", "module.weight"], None),
        (["0.weight_g"], ["_orig_mod.0.bias"], ["_orig_mod.0.weight_g"]),
        (["weight", "module.weight"], ["weight"], ["weight", "module.weight"]),
    ],
    ids=["inner DataParallel", "compiled part", "own `module`", "both", "old name", "two models in a file"],
)
def test_keys_are_translated_between_wrappers(saved, keys, expected):
    assert list(KeyTranslator(keys).translate(dict.fromkeys(saved))) == (expected or keys)


def models(place, *folders):
    """Write a model into each folder, each newer than the one before; its weight is its position."""
    for number, folder in enumerate(folders):
        (place / folder).mkdir(parents=True, exist_ok=True)
        save_file({"w": torch.tensor(number)}, place / folder / "model.safetensors")
        os.utime(place / folder / "model.safetensors", (number, number))


@pytest.mark.parametrize(
    ("folders", "taken", "expected"),
    [
        ((".", "checkpoint-1000", "checkpoint-500"), 0, ""),
        (("b", "b/checkpoint-500"), 0, ""),
        (("a/b",), 0, ""),
        ((str(uuid.UUID(int=1)),), 0, ""),
        ((str(uuid.UUID(int=1)), str(uuid.UUID(int=2))), 1, "the latest of 2 runs"),
    ],
)
def test_a_directorys_own_model_wins_and_a_choice_among_runs_is_reported(tmp_path, folders, taken, expected):
    models(tmp_path, *folders)
    found = read_source(tmp_path, None)
    assert found.tensors["w"] == taken
    assert expected in found.choice if expected else not found.choice


@pytest.mark.parametrize(
    "folders",
    [("a", "b"), (f"a/{uuid.UUID(int=1)}", f"b/{uuid.UUID(int=2)}")],
    ids=["folders", "jobs that share a volume"],
)
def test_several_subdirectories_with_weights_are_refused(tmp_path, folders):
    models(tmp_path, *folders)
    with pytest.raises(CheckpointError) as raised:
        read_source(tmp_path, None)
    assert mentions(str(raised.value), "spec.checkpoint.from", "2 subdirectories", str(tmp_path / folders[0]))
    assert read_source(tmp_path / folders[0], None).tensors["w"] == 0


def test_a_damaged_model_is_not_replaced_by_one_further_down(tmp_path):
    models(tmp_path, ".", "other")
    os.truncate(tmp_path / "model.safetensors", 20)
    with pytest.raises(CheckpointError, match=r"model\.safetensors is a damaged safetensors file"):
        read_source(tmp_path, None)


def lost_shard(_, place):
    sharded(plain().state_dict(), place)
    (place / "model-1.safetensors").unlink()


def escaping_index(_, place):
    place.mkdir()
    (place / "model.safetensors.index.json").write_text('{"weight_map": {"w": "../other.safetensors"}}')


def other_name(state, place):
    place.mkdir()
    torch.save(state, place / "last.ckpt")


@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (lost_shard, r"model-1\.safetensors cannot be read: No such file"),
        (escaping_index, "must name files in the same directory"),
        (other_name, r"its files.*last\.ckpt"),
        (lambda state, file: torch.save({"net": state, "epoch": 1}, file), "with the keys net, epoch"),
        (lambda _, file: torch.save(plain(), file), "such as a whole model"),
        (
            lambda _, file: torch.save({"w": torch.zeros(2, dtype=torch.cfloat)}, file),
            "'w' has dtype torch.complex64",
        ),
        (
            lambda state, file: torch.save(
                [state, np.float32(1)], file, _use_new_zipfile_serialization=False
            ),
            # torch 2.16 refuses every file of this format.
            r"rejects it: (Unsupported global: GLOBAL numpy|Cannot use .* not in the zipfile format)",
        ),
    ],
)
def test_a_file_that_cannot_be_read_is_refused_with_the_cause(tmp_path, write, expected):
    write(plain().state_dict(), tmp_path / "start")
    with pytest.raises(CheckpointError, match=expected):
        read_source(tmp_path / "start", None)
