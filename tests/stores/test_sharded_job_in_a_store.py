"""A job with shards keeps its checkpoints in an object store, whether or not the shards can reach it."""

import pytest
import torch
from safetensors.torch import load
from simulations.simulated_sharded_job import AGGREGATOR, ShardedJob

from backupsync.checkpoints.object_store import ObjectStore

SETTINGS = {"workers": 1, "training": {"iterations": 3}, "checkpoint": {"everyIterations": 2, "keep": 1}}


@pytest.mark.parametrize(("shards_write", "files"), [(False, 3), (True, 6)], ids=["streamed", "parallel"])
@pytest.mark.parametrize("mirrors", [False, True], ids=["blocking", "background"])
def test_a_job_that_resumes_with_fewer_shards_ends_with_the_same_model(address, shards_write, files, mirrors):
    with ShardedJob(**SETTINGS) as job:
        job.start().finish()
        wanted = job.models[0].state_dict()
    with ShardedJob(shards=3, mirrors=mirrors, **SETTINGS) as job:
        job.checkpoints, job.shards_write = address, shards_write
        job.start().network.run_until(lambda: job.iteration == 2)
        job.network.frozen.add("worker 0")
        job.network.run_until(lambda: job.service._saver.newest == 2)
        job.network.kill(AGGREGATOR)
    store = ObjectStore(address)
    kept = [name for name in store.names() if name.startswith("checkpoint-")]
    assert [name.split("-")[1] for name in kept] == ["00000002"] * files
    with ShardedJob(shards=2, **SETTINGS) as job:
        job.checkpoints, job.shards_write, job.epoch = address, shards_write, 1
        job.start()
        assert job.iteration == 2
        job.finish()
    torch.testing.assert_close(load(store.read("model.safetensors", 1 << 20)), wanted)
