"""A new job warm-starts from an earlier job, or reports why it cannot."""

import uuid
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from training_cases.one_process_job import Job, spec_of

from backupsync.errors import CheckpointError
from backupsync.trace import Noticed
from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.warm_start import WarmStartSource, read_source
from backupsync_aggregator.checkpoints.warm_start_state import warm_start
from backupsync_aggregator.tensors.model_state import ModelState
from backupsync_worker.tensors.flat_model import FlatModel

ADAM = {"name": "Adam", "lr": 0.01}


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))


def loss(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    return model(batch).square().mean()


def trained(place: Path, **optimizer: object) -> Job:
    """A job that has taken three steps and saved them."""
    job = Job([network()], [loss], spec_of(**(optimizer or ADAM)))
    for _ in range(3):
        job.step([torch.randn(16, 8)])
    directory = CheckpointDirectory(place, 3)
    directory.claim(1, "them")
    directory.save(3, job.state, {})
    return job


def started_from(source: WarmStartSource, **optimizer: object) -> tuple[ModelState, Noticed | None]:
    """Warm-start a new job, whose first worker has loaded the weights."""
    model = network()
    model.load_state_dict(source.tensors)
    flat = FlatModel(model, "float32", 4096)
    initial = ModelState.initial(flat.schema, spec_of(**(optimizer or ADAM)), *flat.initial())
    return warm_start(source, initial, 1.0)


@pytest.mark.parametrize("deep", ["", "uid", "team/digits/uid"])
def test_parameters_and_optimizer_are_reused_and_the_schedule_restarts(tmp_path, deep):
    job = trained(tmp_path / deep)
    warm, notice = started_from(read_source(tmp_path, None))
    assert notice is None
    assert bytes(warm.published()) == bytes(job.state.published())
    theirs, ours = job.state.optimizer_state()[0], warm.optimizer_state()[0]
    assert ours.keys() == theirs.keys()
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
    assert (warm.updates, warm.rate.updates) == (0, 0)


def test_a_different_optimizer_starts_from_scratch_with_a_warning(tmp_path):
    job = trained(tmp_path)
    warm, notice = started_from(read_source(tmp_path, None), name="SGD", lr=0.1, momentum=0.9)
    assert bytes(warm.published()) == bytes(job.state.published())
    assert notice is not None
    assert notice.reason == "OptimizerBegunAnew"
    assert "was trained with Adam" in notice.fact


def test_different_optimizer_arguments_reset_its_state(tmp_path):
    trained(tmp_path, name="SGD", lr=0.1, momentum=0.9)
    _, notice = started_from(read_source(tmp_path, None), name="SGD", lr=0.1)
    assert notice is not None
    assert "different arguments" in notice.fact


def test_a_model_file_can_be_the_source(tmp_path):
    model = network()
    save_file(model.state_dict(), tmp_path / "model.safetensors")
    for place in (tmp_path, tmp_path / "model.safetensors"):
        warm, notice = started_from(read_source(place, None))
        assert notice is None, "a model file has no optimizer state, so no warning is expected"
        assert torch.equal(warm.masters.views[0], model[0].weight)


def test_the_newest_run_below_the_path_is_used_but_never_the_job_itself(tmp_path):
    trained(tmp_path / str(uuid.UUID(int=1)))
    newer = trained(tmp_path / str(uuid.UUID(int=2)))
    own = tmp_path / str(uuid.UUID(int=3))
    trained(own)
    warm, _ = started_from(read_source(tmp_path, own))
    assert bytes(warm.published()) == bytes(newer.state.published())


def test_a_damaged_checkpoint_is_refused_and_the_one_before_is_named(tmp_path):
    newest = trained(tmp_path / "b")
    directory = CheckpointDirectory(tmp_path / "b", 3)
    directory.claim(2, "them")
    torn = directory.save(4, newest.state, {})
    (torn / "state.safetensors").write_bytes(b"torn")
    older = tmp_path / "b" / "checkpoint-00000003-epoch-00000001"
    with pytest.raises(CheckpointError, match=rf"from: .*cannot be read: {torn}.*name their path.* {older}"):
        read_source(tmp_path, None)
    assert read_source(older, None).path == older


def test_the_error_names_a_path_without_checkpoints(tmp_path):
    with pytest.raises(CheckpointError, match=rf"from: {tmp_path} holds no checkpoint"):
        read_source(tmp_path, None)
    with pytest.raises(CheckpointError, match=r"from: .*/gone: No such file"):
        read_source(tmp_path / "gone", None)
    (tmp_path / "model.safetensors").write_text("no such thing")
    with pytest.raises(CheckpointError, match=r"checkpoint or model.*cannot be read"):
        read_source(tmp_path, None)
