"""With `shards: Auto`, a model that is too small for its shards leaves some of them empty."""

import pytest
import torch
from safetensors.torch import load_file
from simulations.simulated_sharded_job import AGGREGATOR, Program, ShardedJob
from torch import nn

from backupsync.trace import Resumed


class OneTensor(Program):
    """Three parameters, which cannot be divided. Each step of Adam lowers each by the learning rate."""

    def model(self, rank):
        model = nn.Linear(3, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def loss(self, model, rank, step):
        return model.weight.sum()

    def evaluate(self, model, iteration):
        return float(model.weight.sum())


def tiny_job(**settings) -> ShardedJob:
    training = {
        "iterations": 12,
        "optimizer": {"name": "Adam", "lr": 0.5},
        "emaDecay": 0.9,
        "clipMeanNorm": 9.0,
    }
    return ShardedJob(
        OneTensor(), auto=True, training=training, checkpoint={"everyIterations": 2}, **settings
    )


def assert_trained(job: ShardedJob) -> None:
    job.finish()
    model = load_file(f"{job.checkpoints}/model.safetensors")
    torch.testing.assert_close(model["weight"], torch.full((1, 3), -6.0), atol=0.05, rtol=0)


@pytest.mark.parametrize(("lost", "compression"), [(0, None), (1, "Int8")])
def test_the_job_trains_and_survives_the_loss_of_a_shard(lost, compression):
    with tiny_job(wire={"compression": compression}, fields={"overlapForward": True}) as job:
        job.checkpoints = str(job.folder / "checkpoints")
        job.start().train(5)
        assert [len(part.entries) for part in job.store.parameters.partition.parts] == [1, 0, 0]
        job.network.kill(job.shard(lost))
        job.train(2)
        job.add_attempt(lost)
        job.network.run_until(lambda: job.mirrored or job.ended)
        assert_trained(job)


@pytest.mark.parametrize("shards_write", [False, True])
def test_the_job_resumes_from_its_checkpoint(shards_write):
    with tiny_job() as job:
        job.checkpoints = str(job.folder / "checkpoints")
        job.shards_write = shards_write
        job.start().train(5)
        job.network.kill(AGGREGATOR)
        job.start_aggregator()
        job.network.run_until(lambda: job.service is not None and job.iteration > 0)
        assert job.lines(Resumed)
        assert_trained(job)
