"""A forward pass that runs while its parameters arrive, and loses a shard halfway."""

import sys

import pytest
import torch
from simulations.simulated_sharded_job import AGGREGATOR, Program, ShardedJob
from torch import nn
from torch.utils.data import IterableDataset

from backupsync.protocol.wire.messages import Parameters
from backupsync.trace import Gradient
from backupsync_worker.tensors import lazy_parameters

from .checked_training import same

USED = (3, 1, 2, 0)


@pytest.fixture(autouse=True)
def _nothing_compiled():
    """The workers are threads of this process, in which another test may have used torch.compile."""
    if dynamo := sys.modules.get("torch._dynamo.utils"):
        dynamo.counters.clear()


@pytest.fixture(autouse=True)
def _small_parts(monkeypatch):
    """A fault then finds a parameter partly loaded."""
    monkeypatch.setattr(lazy_parameters, "PART_BYTES", 400)


class Layers(Program):
    """Uses its layers in another order than it defines them. Every mini-batch has the same gradient."""

    def __init__(self):
        self.after_first_layer = lambda _: None
        self.seen = {}

    def model(self, rank):
        values = torch.randn(4, 600, generator=torch.Generator().manual_seed(0))
        return nn.ParameterList([one.clone() for one in values])

    def loss(self, model, rank, step):
        loss = 0
        for index in USED:
            loss = loss + model[index].square().sum()
            self.seen.setdefault((step.iteration, index), set()).add(model[index][300].item())
            if index == USED[0]:
                self.after_first_layer(step)
        return loss

    def evaluate(self, model, iteration):
        return 0.0


def layers_job(compression=None, *, overlaps=True):
    settings = {"wire": {"compression": compression}, "training": {"iterations": 9}}
    return ShardedJob(Layers(), workers=1, mirrors=True, fields={"overlapForward": overlaps}, **settings)


def stop_in_forward(job):
    """Deliver only the first chunk of shard 1, so that the worker waits for it after the first layer."""
    ends, inside = (job.shard(1), "worker 0"), []
    job.start().train(5)
    job.network.delayed = {ends}
    job.program.after_first_layer = inside.append
    job.network.run_for(0.2)
    (client,) = (one for one in job.network.clients if one.down.ends == ends)
    sent = [client._decode([bytes(frame) for frame in frames])[0] for frames in client.down.messages]
    assert not inside
    client.down.deliver()
    job.network.run_for(0.2)
    assert [step.iteration for step in inside] == [job.iteration]
    return [one for one in sent if isinstance(one, Parameters)]


@pytest.mark.parametrize("compression", [None, "Int8"])
def test_parameters_are_sent_in_the_order_of_their_first_use(compression):
    with layers_job(compression) as job:
        offsets = [one.offset for one in stop_in_forward(job)]
        assert tuple(map(sorted(offsets).index, offsets)) == USED


@pytest.mark.parametrize("compression", [None, "Int8"])
@pytest.mark.parametrize("fault", ["killed", "frozen", "worker cut off"])
def test_a_failover_in_the_middle_of_forward_changes_no_bit(fault, compression):
    with layers_job(compression, overlaps=False) as plain:
        plain.start().finish()
    with layers_job(compression) as job:
        stop_in_forward(job)
        if fault == "worker cut off":
            job.network.cut("worker 0", AGGREGATOR)
            job.network.run_for(0.2)
        else:
            (job.network.kill if fault == "killed" else job.freeze)(job.shard(1))
        job.network.delayed.clear()
        job.finish()
        assert [line.outcome for line in job.lines(Gradient)].count("dropped") == 1
    assert same(job.models[0].state_dict(), plain.models[0].state_dict(), 0)
    assert job.program.seen == plain.program.seen


class Sums(Layers, IterableDataset):
    """Trains on a stream, whose examples are made from the parameters."""

    def __iter__(self):
        while True:
            self.after_first_layer(self.job.models[0][USED[0]][0].item())
            yield sum(self.job.models[0][index].sum() for index in USED).detach()

    def loss(self, model, rank, step):
        steps = self.job.steps[rank]
        steps._changes.custom_loop = False  # like a Program, whose forward pass may be interrupted
        scale = steps.batch(self).mean().cos()
        return scale * sum(model[index].square().sum() for index in USED)


def stream_job(*, overlaps):
    fields = {"overlapForward": overlaps}
    job = ShardedJob(Sums(), workers=1, mirrors=True, fields=fields, training={"iterations": 9})
    job.program.job = job
    return job


@pytest.mark.parametrize("fault", ["killed", "worker cut off"])
def test_a_failover_while_a_stream_waits_for_parameters_changes_no_bit(fault):
    with stream_job(overlaps=False) as plain:
        plain.start().finish()
    with stream_job(overlaps=True) as job:
        job.start().train(5)
        ends = (job.shard(1), "worker 0")
        job.network.delayed = {ends}
        job.network.run_for(0.2)
        examples = []
        job.program.after_first_layer = examples.append
        next(client for client in job.network.clients if client.down.ends == ends).down.deliver()
        job.network.run_for(0.2)
        assert len(examples) == 1, "the stream should be waiting within its first example"
        if fault == "killed":
            job.network.kill(job.shard(1))
        else:
            job.network.cut("worker 0", AGGREGATOR)
            job.network.run_for(0.2)
        job.network.delayed.clear()
        job.finish()
    assert same(job.models[0].state_dict(), plain.models[0].state_dict(), 0)


def test_a_script_that_is_stopped_in_forward_keeps_trained_values_in_its_model():
    with layers_job() as job:
        stop_in_forward(job)
        job.desire(stop=True)
        job.exit_code("worker 0")
    assert all(one.isfinite().all() and one.all() for one in job.models[0])
