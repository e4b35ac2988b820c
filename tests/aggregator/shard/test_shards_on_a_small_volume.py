"""A job with shards on a volume that is too small, whether or not the shards write their own files."""

import pytest
import torch
from real_jobs.small_volume import SmallVolume, bytes_on_disk, checkpoints_in
from safetensors.torch import load_file
from simulations.simulated_sharded_job import Program, ShardedJob
from torch import nn

from backupsync.errors import BackupSyncError
from backupsync_aggregator.checkpoints.file_sizes import file_sizes

MODEL = 400_000
QUOTA = 1 << 40
"""The size that a file system reports if it ignores its quota."""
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
@pytest.mark.parametrize(
    ("reported", "models", "left"), [(None, 8.5, [3, 4]), (QUOTA, 8.5, [3, 4]), (QUOTA, 1.9, [])]
)
def test_it_ends_with_its_model(tmp_path, monkeypatch, shards_write, reported, models, left):
    volume = SmallVolume(tmp_path, int(models * MODEL), monkeypatch)
    volume.reported = reported
    with ShardedJob(Layers(), workers=1, **SECTIONS) as job:
        job.checkpoints = str(tmp_path)
        job.shards_write = shards_write
        job.start().finish()
        computed = file_sizes(job.spec, job.store.parameters.schema).checkpoint
    assert checkpoints_in(tmp_path) == left
    assert float(load_file(tmp_path / "model.safetensors")["0"][0]) == pytest.approx(0.6, abs=0.01)
    assert bool(volume.refusals) == bool(reported)
    for folder in tmp_path.glob("checkpoint-*"):
        assert bytes_on_disk(folder) <= computed
        assert (folder / "state.safetensors").exists() != shards_write, (
            "shards write again after a full volume"
        )


@pytest.mark.parametrize("shards_write", [False, True])
def test_it_fails_before_it_trains_if_only_one_checkpoint_fits(tmp_path, monkeypatch, shards_write):
    SmallVolume(tmp_path, int(5.5 * MODEL), monkeypatch)
    with ShardedJob(Layers(), workers=1, **SECTIONS) as job:
        job.checkpoints = str(tmp_path)
        job.shards_write = shards_write
        with pytest.raises(BackupSyncError, match=r"needs a checkpoint volume of \d+Mi"):
            job.start().train(1)
    assert checkpoints_in(tmp_path) == []


def test_a_suspension_whose_checkpoint_fails_keeps_the_state_of_the_shards(tmp_path, monkeypatch):
    volume = SmallVolume(tmp_path, 14 * MODEL, monkeypatch)
    sections = SECTIONS | {"training": SECTIONS["training"] | {"iterations": 50}}
    with ShardedJob(Layers(), workers=1, **sections) as job:
        job.checkpoints = str(tmp_path)
        job.start().train(1)
        volume.size = 4 * MODEL
        job.train(2)
        job.desire(suspend=True)
        job.network.run_until(lambda: job.status.suspension_problem)
        assert job.status.phase == "Training"
        volume.size = 14 * MODEL
        job.network.run_until(lambda: job.ended)
        assert job.status.phase == "Suspended"
        assert checkpoints_in(tmp_path)[-1] == job.status.iteration
