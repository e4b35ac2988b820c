"""Downloading a model: the real sender script on real checkpoints, then unpacking and verification."""

import io
import os
import subprocess
import sys
from functools import partial

import pytest
import torch
from message_facts import mentions
from safetensors.torch import load_file, save_file

from backupsync.checkpoints.model_metadata import RUN, RUN_KEY
from backupsync.checkpoints.safetensors_file import extract_model, model_iteration, model_run, read_header
from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.schema import Schema
from backupsync.spec import JobSpec
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.model_files import state_dict, write_models
from backupsync_aggregator.tensors.gradient_mean import WeightedGradient
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_client.cluster import ClusterError, Conflict
from backupsync_client.cluster.download import (
    AVERAGED,
    MODEL,
    MODEL_SCRIPT,
    ModelRequest,
    fetch_intact,
    fetch_stored,
    model_command,
    unpack,
    write_model_files,
)

SCHEMA = Schema(
    (
        TensorEntry("w", "float32", (7, 5), "trainable"),
        TensorEntry("half", "bfloat16", (9,), "trainable", ("tied",)),
        TensorEntry("quarter", "float16", (4,), "trainable"),
        TensorEntry("wide", "float64", (3,), "trainable"),
        TensorEntry("scalar", "float32", (), "trainable"),
        TensorEntry("empty", "float32", (0, 3), "trainable"),
        TensorEntry("base", "float32", (4,), "frozen"),
        TensorEntry("mean", "float32", (3,), "buffer"),
        TensorEntry("steps", "int64", (), "buffer"),
    )
)


def trained(ema=True) -> ModelState:
    """A state after two updates, with master weights that half precision cannot hold and a lagging EMA."""
    torch.manual_seed(0)
    training = {"iterations": 10, "batchSize": 4, "optimizer": {"name": "SGD", "lr": 0.1}}
    spec = JobSpec.model_validate(
        {
            "program": {"entrypoint": "program:Program"},
            "aggregation": {"workers": 1},
            "training": training | ({"emaDecay": 0.5} if ema else {}),
        }
    )
    moving = bytes(SCHEMA.section_bytes(SCHEMA.moving))
    state = ModelState.initial(SCHEMA, spec, moving, bytes(SCHEMA.section_bytes(SCHEMA.frozen)))
    for tensor in state.frozen_tensors():
        tensor.fill_(2.5)
    for step in range(2):
        gradient = torch.randn(SCHEMA.gradient_elements)
        buffers = bytes(SCHEMA.section_bytes(SCHEMA.buffer_section))
        state.apply([WeightedGradient(ChunkedArray([gradient]), 4, 1.0, (), buffers)], 4 * step)
    return state


@pytest.fixture
def directory(tmp_path):
    checkpoints = CheckpointDirectory(tmp_path / "checkpoints", 3)
    checkpoints.claim(1, "test")
    return checkpoints


def sent(root, kind="newest", *unusable) -> subprocess.CompletedProcess:
    """Run the sender as the pod does."""
    command = [sys.executable, "-c", MODEL_SCRIPT, str(root), kind, *unusable]
    return subprocess.run(command, capture_output=True, check=False, timeout=60)


class Output(io.BytesIO):
    """A command's output, and whether it succeeded."""

    def __init__(self, done: subprocess.CompletedProcess):
        super().__init__(done.stdout)
        self._done = done

    def finish(self):
        if self._done.returncode:
            raise ClusterError(self._done.stderr.decode())


def from_pod(root, kind, request):
    kind = model_command(str(root), kind, request)[-1]
    return fetch_intact(lambda folder, unusable: unpack(Output(sent(root, kind, *unusable)), folder), request)


def from_store(root, kind, request):
    return fetch_stored(str(root), kind, request)


each_source = pytest.mark.parametrize("fetch", [from_pod, from_store])


def fetched(tmp_path, root, *, averaged=False, kind="newest"):
    return from_pod(root, kind, ModelRequest(tmp_path / "out", averaged))


def same(path, expected):
    found = load_file(path)
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        assert found[name].dtype == tensor.dtype, name
        assert torch.equal(found[name], tensor), name


def test_a_checkpoint_becomes_the_model_that_the_aggregator_would_write(directory, tmp_path):
    state = trained()
    directory.save(7, state, {})
    files = fetched(tmp_path, directory.path, averaged=True)
    assert [file.name for file in files] == [MODEL, AVERAGED]
    assert [model_iteration(file) for file in files] == [7, 7]
    same(files[0], state_dict(state, averaged=False))
    same(files[1], state_dict(state, averaged=True))
    assert load_file(files[0])["half"].dtype == torch.bfloat16


@each_source
@pytest.mark.parametrize(("iteration", "has_ema"), [(0, False), (20, True), (30, False)])
def test_any_kept_checkpoint_is_preferred_to_the_final_model(fetch, directory, tmp_path, iteration, has_ema):
    for saved in (0, 20, 30):
        directory.save(saved, trained(ema=saved == 20), {})
    directory.save_files(partial(write_models, trained(), iteration=30))
    directory.make_newest(directory.listing().at(20)[0])
    files = fetch(directory.path, "finished", ModelRequest(tmp_path / "out", has_ema, iteration=iteration))
    assert [model_iteration(file) for file in files] == [iteration] * (1 + has_ema)
    same(files[-1], state_dict(trained(), averaged=has_ema))

    with pytest.raises(BackupSyncError) as raised:
        fetch(directory.path, "finished", ModelRequest(tmp_path / "out", iteration=2))
    assert mentions(str(raised.value), "no checkpoint of iteration 2", "0, 20, 30 (abandoned)")


@each_source
def test_a_chosen_checkpoint_replaces_no_final_model_and_is_replaced_by_no_other(fetch, directory, tmp_path):
    directory.save(10, trained(), {})
    damaged = directory.save(20, trained(), {})
    with pytest.raises(Conflict, match="final model"):
        fetch(directory.path, "newest", ModelRequest(directory.path, run="test", iteration=10))
    (damaged / "state.safetensors").write_bytes(b"")
    with pytest.raises(CheckpointError, match="no intact model"):
        fetch(directory.path, "newest", ModelRequest(tmp_path / "out", iteration=20))


def test_a_final_model_is_transferred_unchanged(directory, tmp_path):
    state = trained()
    directory.save(7, trained(), {})
    directory.save_files(partial(write_models, state))
    files = fetched(tmp_path, directory.path, kind="finished", averaged=True)
    assert files[0].read_bytes() == (directory.path / MODEL).read_bytes()
    assert files[1].read_bytes() == (directory.path / AVERAGED).read_bytes()


def test_the_newest_checkpoint_is_the_one_of_the_latest_epoch(directory, tmp_path):
    directory.save(9, trained(), {})
    later = CheckpointDirectory(directory.path, 3)
    later.claim(2, "successor")
    state = trained()
    state.apply([WeightedGradient(ChunkedArray([torch.ones(SCHEMA.gradient_elements)]), 4, 1.0, (), None)], 8)
    later.save(8, state, {})
    same(fetched(tmp_path, directory.path)[0], state_dict(state, averaged=False))


@pytest.mark.parametrize("path", ["", "out/digits"])
def test_the_latest_run_on_a_shared_claim_is_read(tmp_path, path):
    for index, uid in enumerate(("older", "newer")):
        checkpoints = CheckpointDirectory(tmp_path / "claim" / path / uid, 3)
        checkpoints.claim(1, uid)
        checkpoints.save_files(partial(write_models, trained(ema=uid == "newer")))
        os.utime(checkpoints.path, (1000 + index, 1000 + index))
    (tmp_path / "claim" / "lost+found").mkdir()
    files = fetched(tmp_path, tmp_path / "claim", kind="retained", averaged=True)
    assert [file.name for file in files] == [MODEL, AVERAGED]


def test_a_deleted_job_does_not_return_the_model_of_the_job_that_it_had_resumed(tmp_path):
    succeeded = CheckpointDirectory(tmp_path / "claim" / "uid", 3)
    succeeded.claim(1, "uid")
    succeeded.save_files(partial(write_models, trained(ema=False)))
    os.utime(succeeded.path / MODEL, (1000, 1000))
    resumed = CheckpointDirectory(succeeded.path, 3)
    resumed.claim(2, "later")
    resumed.save(8, trained(ema=True), {})
    files = fetched(tmp_path, tmp_path / "claim", kind="retained", averaged=True)
    assert [file.name for file in files] == [MODEL, AVERAGED]


@pytest.mark.parametrize(("made", "message"), [(True, "no checkpoint in"), (False, "there is no directory")])
def test_a_missing_checkpoint_is_reported(tmp_path, made, message):
    if made:
        (tmp_path / "root").mkdir()
    done = sent(tmp_path / "root")
    assert done.returncode != 0
    assert message in done.stderr.decode()
    with pytest.raises(ClusterError, match=message):
        unpack(Output(done), tmp_path)


def test_a_missing_moving_average_is_reported(directory, tmp_path):
    directory.save(7, trained(ema=False), {})
    with pytest.raises(CheckpointError, match=r"set spec.training.emaDecay"):
        fetched(tmp_path, directory.path, averaged=True)


@pytest.mark.parametrize("missing", [1, 600, 3000])
def test_a_truncated_download_is_rejected(directory, tmp_path, missing):
    directory.save(7, trained(), {})
    done = sent(directory.path)
    done.stdout = done.stdout.rstrip(b"\0")[:-missing]  # an archive ends with padding
    (tmp_path / "scratch").mkdir()
    with pytest.raises((ClusterError, CheckpointError)):
        unpack(Output(done), tmp_path / "scratch")
        write_model_files(tmp_path / "scratch", ModelRequest(tmp_path))
    assert not (tmp_path / MODEL).exists()


def test_a_checkpoint_that_was_damaged_is_refused(directory, tmp_path):
    path = directory.save(7, trained(), {}) / "state.safetensors"
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)
    with pytest.raises(CheckpointError, match=r"state.safetensors does not match its SHA-256"):
        fetched(tmp_path, directory.path)


@each_source
@pytest.mark.parametrize(
    ("name", "size"), [("state.safetensors", 100), ("state.safetensors", None), ("SHA256SUMS", 0)]
)
def test_a_damaged_checkpoint_is_skipped_with_a_warning(directory, tmp_path, fetch, name, size):
    directory.save(6, trained(), {})
    directory.save(7, trained(), {})
    newest = directory.save(8, trained(), {})
    if size is None:
        (newest / name).unlink()
    else:
        os.truncate(newest / name, size)
    warnings = []
    (model,) = fetch(directory.path, "newest", ModelRequest(tmp_path / "out", warn=warnings.append))
    assert model_iteration(model) == 7
    (warning,) = warnings
    assert mentions(warning, "from checkpoint-00000007", newest.name, name)
    assert list((tmp_path / "out").iterdir()) == [model]


@each_source
@pytest.mark.parametrize("is_foreign", [False, True])
def test_a_damaged_or_foreign_final_model_gives_way_to_the_checkpoint(directory, tmp_path, fetch, is_foreign):
    directory.save(7, trained(), {RUN: "a"})
    directory.save_files(partial(write_models, trained(), iteration=9, origin={RUN_KEY: "b"}))
    if not is_foreign:
        os.truncate(directory.path / MODEL, 100)
    with pytest.warns(UserWarning, match="another run, b" if is_foreign else "truncated"):
        (model,) = fetch(directory.path, "finished", ModelRequest(tmp_path / "out", run="a"))
    assert (model_run(model), model_iteration(model)) == ("a", 7)


@each_source
def test_only_a_model_of_the_same_run_is_replaced(directory, tmp_path, fetch):
    request = ModelRequest(tmp_path / "out", averaged=True, run="a")
    for iteration in (1, 2):
        directory.save(iteration, trained(), {})  # it records no run, like an old one
        model, averaged = fetch(directory.path, "newest", request)
        assert (model_run(model), model_iteration(model)) == ("a", iteration)
    model.unlink()
    with pytest.raises(Conflict, match=rf"{AVERAGED}.*another run \(a\).*--overwrite"):
        fetch(directory.path, "newest", request._replace(run="b"))
    assert list(request.out.iterdir()) == [averaged]
    fetch(directory.path, "newest", request._replace(run="b", overwrite=True))
    assert model_run(averaged) == "b"


@pytest.mark.parametrize("run", ["a", None])
def test_a_model_without_a_run_is_replaced_only_by_an_equal_one(directory, tmp_path, run):
    request = ModelRequest(tmp_path / "out", run=run)
    directory.save_files(partial(write_models, trained(), iteration=1))
    assert from_store(directory.path, "finished", request) == from_store(directory.path, "finished", request)
    directory.save_files(partial(write_models, trained(), iteration=2))
    with pytest.raises(Conflict, match="not known to be from this run"):
        from_store(directory.path, "finished", request)
    assert model_iteration(request.out / MODEL) == 1


def test_no_model_is_saved_among_the_checkpoints_of_another_run(directory, tmp_path):
    directory.save(1, trained(), {})
    other = CheckpointDirectory(tmp_path / "out", 3)
    other.claim(1, "a on host")
    with pytest.raises(Conflict, match=r"checkpoints of another run \(a\)"):
        from_store(directory.path, "newest", ModelRequest(other.path, run="b"))
    assert not (other.path / MODEL).exists()


def test_an_unexpected_file_is_rejected(tmp_path):
    import tarfile

    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w|") as archive:
        archive.addfile(tarfile.TarInfo("../../.bashrc"), io.BytesIO())
    done = subprocess.CompletedProcess([], 0, b"model.safetensors\n" + packed.getvalue(), b"")
    with pytest.raises(CheckpointError, match=r"sent an unexpected file, '../../.bashrc'"):
        unpack(Output(done), tmp_path)


def test_files_written_by_the_safetensors_library_are_read(tmp_path):
    tensors = {"a": torch.zeros(2, 3), "b": torch.zeros((), dtype=torch.int64), "c": torch.zeros(0)}
    save_file(tensors, tmp_path / "x.safetensors")
    found, _ = read_header(tmp_path / "x.safetensors")
    assert {name: t.shape for name, t in found.items()} == {"a": (2, 3), "b": (), "c": (0,)}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda data: data[:4], "not a safetensors file"),
        (lambda data: b"\xff" * 8 + data[8:], "not a safetensors file"),
        (lambda data: data[:-1], "is truncated"),
        (lambda data: data + b"x", "is truncated"),
        (lambda data: data[:8] + b"x" + data[9:], "cannot parse the safetensors header"),
        (lambda data: data.replace(b"[2,3]", b"[2,4]"), "does not match its shape"),
    ],
)
def test_a_file_that_is_damaged_is_refused(tmp_path, change, message):
    path = tmp_path / "x.safetensors"
    save_file({"a": torch.zeros(2, 3)}, path)
    path.write_bytes(change(path.read_bytes()))
    with pytest.raises(CheckpointError, match=message):
        read_header(path)


def test_a_state_that_lacks_a_tensor_is_refused(tmp_path):
    save_file({"trainable.a": torch.zeros(1)}, tmp_path / "state")
    entries = [{"name": "b", "dtype": "float32", "shape": [1], "role": "trainable"}]
    with pytest.raises(CheckpointError, match=r"lacks the tensor trainable.b"):
        extract_model(tmp_path / "state", entries, tmp_path / "out", averaged=False)
