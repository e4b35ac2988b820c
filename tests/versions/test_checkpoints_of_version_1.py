"""Training resumes from a checkpoint that version 1 wrote (in `data/`) as it would in plain PyTorch.

Its model has batch normalization inside activation checkpointing, whose tensor names have since changed.
"""

import re
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from simulations.simulated_sharded_job import Program, ShardedJob
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import apply_activation_checkpointing
from training_cases.one_process_job import Job

from backupsync.optim.optimizer import assign_groups
from backupsync.protocol.wire.frames import Rejected
from backupsync.spec import JobSpec
from backupsync.trace import Noticed
from backupsync_aggregator.checkpoints.directory import STATE, CheckpointDirectory
from backupsync_aggregator.checkpoints.migration import with_buffers
from backupsync_aggregator.checkpoints.model_files import BestModelTracker
from backupsync_aggregator.checkpoints.serialization import restore
from backupsync_worker.tensors.flat_model import FlatModel

CHECKPOINT = Path(__file__).parent / "data" / "checkpoint-00000020-epoch-00000001"
FORMER, TODAY = "1._checkpoint_wrapped_module.", "1."


def wrapped_model():
    body = nn.Sequential(nn.Linear(16, 8), nn.BatchNorm1d(8), nn.ReLU())
    model = nn.Sequential(nn.Flatten(), body, nn.Linear(8, 1))
    apply_activation_checkpointing(model, check_fn=lambda module: module is body)
    return model


def loss(model, batch):
    return model(batch).square().mean()


def spec(**optimizer):
    return JobSpec.model_validate(
        {
            "program": {"entrypoint": "progs:P"},
            "aggregation": {"workers": 1},
            "training": {
                "iterations": 60,
                "batchSize": 16,
                "emaDecay": 0.9,
                "optimizer": {"name": "Adam", "lr": 0.01, **optimizer},
            },
        }
    )


@pytest.fixture
def resumed(tmp_path):
    """Read the checkpoint as an aggregator does; keywords are the optimizer's."""
    shutil.copytree(CHECKPOINT, tmp_path / CHECKPOINT.name)
    return lambda **optimizer: CheckpointDirectory(tmp_path, 3).load_newest(spec(**optimizer)).model_state


def completed(state, model):
    flat = FlatModel(model, "float32", 4096)
    saved, warnings = with_buffers(state, flat.schema, flat.initial()[0])
    return restore(saved.spec, saved.document, saved.tensors), warnings


def stored():
    return load_file(CHECKPOINT / STATE)


def step_in_plain_pytorch(batch):
    """Load the checkpoint into a plain model and optimizer, and take one step."""
    model, saved = wrapped_model(), stored()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    for position, (name, parameter) in enumerate(model.named_parameters()):
        parameter.data.copy_(saved[f"trainable.{name}"])
        keys = ("step", "exp_avg", "exp_avg_sq")
        optimizer.state[parameter] = {key: saved[f"optimizer.{position}.{key}"].clone() for key in keys}
    loss(model, batch).backward()
    optimizer.step()
    return model.state_dict()


def test_a_job_resumes_with_current_names_and_the_buffers_of_a_worker(resumed):
    model, batch = wrapped_model(), torch.randn(16, 16)
    job = Job([model], [loss], spec())
    job.state, (warning,) = completed(resumed(), model)
    assert warning.reason == "BuffersBegunAnew"
    assert "(1.1.running_mean, 1.1.running_var, 1.1.num_batches_tracked)" in warning.fact
    saved = stored()
    for entry, view in zip(job.state.schema.trainable, job.state.average.views, strict=True):
        former_name = re.sub(f"^{re.escape(TODAY)}", FORMER, entry.name)
        assert torch.equal(saved[f"average.{former_name}"], view)
    job.step([batch])
    plain = step_in_plain_pytorch(batch)
    assert job.model.keys() == plain.keys()
    for name, value in plain.items():
        torch.testing.assert_close(job.model[name], value)


@pytest.mark.parametrize("shards", [0, 2])
def test_a_job_resumes_with_and_without_shards(tmp_path, shards):
    shutil.copytree(CHECKPOINT, tmp_path / CHECKPOINT.name)
    program, batch = Program(), torch.randn(16, 16)
    program.model, program.loss = lambda _: wrapped_model(), lambda model, *_: loss(model, batch)
    program.evaluate = lambda *_: 0.0
    training = {"iterations": 21, "emaDecay": 0.9, "optimizer": {"name": "Adam", "lr": 0.01}}
    with ShardedJob(program, shards=shards, workers=1, training=training) as job:
        job.checkpoints, job.epoch = str(tmp_path), 1
        job.start().finish()
        assert "BuffersBegunAnew" in [line.reason for line in job.lines(Noticed)]
    trained, plain = load_file(tmp_path / "model.safetensors"), step_in_plain_pytorch(batch)
    # BatchNorm cancels this bias, so its gradient is rounding error, which Adam scales up to a whole step.
    torch.testing.assert_close(trained.pop("1.0.bias"), plain.pop("1.0.bias"), atol=0.02, rtol=0)
    torch.testing.assert_close(trained, plain)


@pytest.mark.parametrize("prefix", [FORMER, TODAY])
def test_groups_may_use_old_or_current_names(resumed, prefix):
    groups = [{"match": [f"{prefix}0.*"], "lr": 0.5}]
    job, _ = completed(resumed(groups=groups), wrapped_model())
    assert assign_groups(job.spec.training.optimizer, job.schema.trainable)[1].positions == (0, 1)


def test_another_model_is_refused_by_name(resumed):
    with pytest.raises(Rejected, match=r"tensor '1\.0\.weight' is missing"):
        completed(resumed(), nn.Sequential(nn.Flatten(), nn.Linear(16, 1)))


def test_the_score_of_a_stored_best_model_is_read_so_that_no_worse_model_replaces_it():
    best = BestModelTracker(head=CHECKPOINT.with_name("model-best-1.safetensors").read_bytes()).written
    assert (best.metric, best.iteration, best.value) == ("err", 44, pytest.approx(0.0155051))
