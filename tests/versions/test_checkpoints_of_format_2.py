"""A checkpoint that two shards wrote (in `data/format-2`) opens in a job without shards."""

import shutil
from pathlib import Path

import torch
from safetensors.torch import load_file
from training_cases.one_process_job import spec_of

from backupsync_aggregator.checkpoints.directory import CheckpointDirectory
from backupsync_aggregator.checkpoints.model_files import state_dict
from backupsync_aggregator.checkpoints.warm_start import read_source

STORED = Path(__file__).parent / "data" / "format-2"


def test_it_resumes_with_its_model_average_and_optimizer_state(tmp_path):
    spec = spec_of(name="Adam", lr=0.01)
    spec = spec.model_copy(update={"training": spec.training.model_copy(update={"ema_decay": 0.9})})
    loaded = CheckpointDirectory(shutil.copytree(STORED, tmp_path / "job"), 3).load_newest(spec)
    assert (loaded.iteration, loaded.skipped) == (20, ())
    for averaged, file in ((False, "model.safetensors"), (True, "model-ema.safetensors")):
        ours = state_dict(loaded.model_state, averaged=averaged)
        torch.testing.assert_close(ours, load_file(STORED / file), atol=0, rtol=0)
    optimizer, _ = loaded.model_state.optimizer_state()
    assert (optimizer["0.step"], optimizer["0.exp_avg_sq"].shape) == (20, (16, 4))
    assert optimizer["0.exp_avg_sq"].min() > 0


def test_it_starts_another_job():
    source = read_source(STORED / "checkpoint-00000020-epoch-00000001", None)
    torch.testing.assert_close(source.tensors, load_file(STORED / "model.safetensors"), atol=0, rtol=0)
    assert source.optimizer == "Adam"
