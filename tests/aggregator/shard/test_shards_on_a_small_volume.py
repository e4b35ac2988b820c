"""A job with shards on a volume that is too small, whether or not the shards write their own files."""

import pytest
import torch
from real_jobs.small_volume import SmallVolume, bytes_on_disk, checkpoints_in
from safetensors.torch import load_file
from simulations.simulated_sharded_job import Program, ShardedJob
from torch import nn

from backupsync_aggregator.checkpoints.file_sizes import file_sizes

MODEL = 400_000
SECTIONS = {
    "training": {"iterations": 4, "optimizer": {"name": "AdamW", "lr": 0.1}},
    "checkpoint": {"everyIterations": 1},
    "wire": {"chunkBytes": 1 << 18},
}


class Layers(Program):
    def model(self, rank: int) -> nn.Module:
        return nn.ParameterList(torch.ones(MODEL // 40) for _ in range(10))

    def loss(self, model: nn.Module, rank: int, step) -> torch.Tensor:
        return sum(parameter.sum() for parameter in model)

    def evaluate(self, model: nn.Module, iteration: int) -> float:
        return 0.0


@pytest.mark.parametrize("shards_write", [False, True])
@pytest.mark.parametrize("reported", [None, 1 << 40], ids=["full", "quota"])
@pytest.mark.parametrize(("models", "left"), [(8.5, [3, 4]), (1.9, [])])
def test_it_ends_with_its_model(tmp_path, monkeypatch, shards_write, reported, models, left):
    volume = SmallVolume(tmp_path, int(models * MODEL), monkeypatch)
    volume.reported = reported
    with ShardedJob(Layers(), workers=1, **SECTIONS) as job:
        job.checkpoints = str(tmp_path)
        job.shards_write = shards_write
        job.start().finish()
        assert "VolumeTooSmall" in [remark.reason for remark in job.status.remarks]
        computed = file_sizes(job.spec, job.store.parameters.schema).checkpoint
    assert checkpoints_in(tmp_path) == left
    assert float(load_file(tmp_path / "model.safetensors")["0"][0]) == pytest.approx(0.6, abs=0.01)
    assert bool(volume.refusals) == bool(reported)
    for folder in tmp_path.glob("checkpoint-*"):
        assert bytes_on_disk(folder) <= computed
        assert (folder / "state.safetensors").exists() != shards_write, (
            "shards write again after a full volume"
        )
