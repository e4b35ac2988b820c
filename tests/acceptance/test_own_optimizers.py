"""A program's optimizer and schedule train as in a plain loop, through a killed shard and a resume."""

from itertools import groupby
from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

from backupsync.checkpoints.layout import MODEL
from backupsync.trace import Gradient, Resumed
from backupsync_client.local.events import read_events
from backupsync_worker.data.batches import Batches
from backupsync_worker.tensors.seeding import seed_everything

from .programs.own_optimizers import BATCH, Gpt, ResNet
from .test_shards import assert_replays

pytestmark = pytest.mark.frameworks
ITERATIONS = 16


def train_in_plain_loop(program, updates):
    """Return the trained model. Each update lists the examples of its mini-batches."""
    seed_everything(0, "init")
    model = program.model()
    returned = program.optimizer(model)
    optimizers = returned if isinstance(returned, list) else [returned]
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            group["initial_lr"] = group["lr"]
    for iteration, batches in enumerate(updates):
        program.schedule(returned, SimpleNamespace(iteration=iteration, progress=iteration / ITERATIONS))
        model.zero_grad()
        for batch in batches:
            (program.loss(model, program.dataset()[batch]) / len(batches)).backward()
        for optimizer in optimizers:
            optimizer.step()
    return model


def has_mirrors(job):
    parts = status.parts if (status := job.asked()) else ()
    return [part.primary for part in parts if part.mirror is not None] == [0, 1]


@pytest.mark.parametrize("program", [Gpt, ResNet])
def test_a_recipe_matches_a_plain_loop(jobs, program):
    job = jobs("recipe")
    gates = {str(iteration): str(job.gate(iteration)) for iteration in (5, 10)}
    job.write(
        program={"entrypoint": f"own_optimizers:{program.__name__}", "args": {"gates": gates}},
        aggregation={"backupWorkers": 1, "shards": 2, "mirrorShards": True, "overlapForward": True},
        training={"iterations": ITERATIONS, "batchSize": BATCH, "optimizer": None},
    ).start()
    job.wait_for_iteration(5)
    job.wait(lambda: has_mirrors(job))
    job.kill(job.shard_pid(1))
    job.gate(5).touch()
    job.wait_for_iteration(10)
    assert job.stop() == 130, job.explain()
    job.gate(10).touch()
    assert job.run() == 0, job.explain()

    assert "ShardTakenOver" in [event.reason for event in read_events(job.home.events_file)]
    assert [line.iteration for line in job.lines(Resumed)] == [10]
    accepted = [line for line in job.lines(Gradient) if line.outcome == "accepted"]
    order = Batches(program().dataset(), BATCH, seed=0)
    updates = [
        [order.indices(line.ticket) for line in lines]
        for _, lines in groupby(accepted, lambda line: line.iteration)
    ]
    assert len(updates) == ITERATIONS
    expected = dict(train_in_plain_loop(program(), updates).named_parameters())
    trained = load_file(job.home.checkpoints / MODEL)
    torch.testing.assert_close({name: trained[name] for name in expected}, expected, atol=1e-6, rtol=0)
    assert_replays(job)
