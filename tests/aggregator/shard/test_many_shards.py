"""Jobs with enough shards for groups of tensors, and for a worker to wait for only some of the shards."""

from functools import partial

import pytest
import torch
from simulations import simulated_network, simulated_sharded_job
from simulations.simulated_sharded_job import AGGREGATOR, Program, ShardedJob
from torch import nn

from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync.protocol.wire.partition import _SLICES_PER_TENSOR
from backupsync.protocol.wire.shard_messages import GradientChunk
from backupsync.trace import Ended, Resumed

SHARDS = 2 * _SLICES_PER_TENSOR
"""The fewest with which tensors form groups."""
ROUNDED = {"wire": {"compression": "Int8"}, "training": {"iterations": 3, "clipMeanNorm": 0.5}}
"""Settings with which the result depends on how the model is divided."""


class Layers(Program):
    """Twelve tensors, which form six groups."""

    def model(self, rank):
        values = torch.randn(12, 500, generator=torch.Generator().manual_seed(0))
        return nn.ParameterList([one.clone() for one in values])

    def loss(self, model, rank, step):
        return sum(parameter.square().sum() for parameter in model)

    def evaluate(self, model, iteration):
        return 0.0


def layers_job(shards=SHARDS, **settings) -> ShardedJob:
    return ShardedJob(Layers(), shards=shards, workers=1, **settings)


def slices_per_tensor(job: ShardedJob) -> set[int]:
    return set(map(len, job.store.parameters.partition.owners.values()))


def final_digest(job: ShardedJob) -> str:
    job.finish()
    return job.lines(Ended)[-1].parameter_digest


@pytest.mark.parametrize("overlaps", [False, True])
def test_groups_train_the_same_model_as_few_shards_and_survive_the_loss_of_one(overlaps):
    with layers_job(2, training={"iterations": 7}) as job:
        expected = final_digest(job.start())
    with layers_job(mirrors=True, training={"iterations": 7}, fields={"overlapForward": overlaps}) as job:
        job.start().train(4)
        assert slices_per_tensor(job) == {8}
        job.network.kill(job.shard(SHARDS - 1))
        assert final_digest(job) == expected


def test_a_run_keeps_its_division_when_it_resumes_and_is_replayed(tmp_path):
    trace = tmp_path / "trace.jsonl"
    with layers_job(checkpoint={"everyIterations": 1}, **ROUNDED) as job:
        job.checkpoints = str(job.folder / "checkpoints")
        job.start().train(2)
        job.network.kill(AGGREGATOR)
        job.start_aggregator()
        recorded = final_digest(job)
        assert job.lines(Resumed)
        assert slices_per_tensor(job) == {8}
        trace.write_bytes((job.folder / "trace.jsonl").read_bytes())
    with layers_job(**ROUNDED) as job, pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            simulated_sharded_job, "AggregatorLaunch", partial(AggregatorLaunch, replay_file=str(trace))
        )
        assert final_digest(job.start()) == recorded


def test_a_worker_waits_for_eight_of_the_shards_whose_parameters_are_missing():
    with layers_job() as job:
        job.start().train(1)
        network = job.network
        worker = network.processes["worker 0"]

        def watched_once_waiting() -> set[str]:
            network.run_for(0.1)
            network.run_until(lambda: not network.act())
            (link,) = (client for client in network.clients if client.up.ends == (worker.name, AGGREGATOR))
            return {client.up.ends[1] for client in link._others}

        network.delayed = {(job.shard(index), worker.name) for index in range(3, SHARDS)}
        assert watched_once_waiting() == {job.shard(index) for index in range(3, 11)}
        network.delayed = {(job.shard(SHARDS - 1), worker.name)}
        assert watched_once_waiting() == {job.shard(SHARDS - 1)}
        network.delayed = set()
        now = network.now
        iteration = job.iteration
        while job.iteration == iteration:
            assert network.act(), "the worker sleeps although all its parameters have arrived"
        assert network.now == now


@pytest.mark.parametrize(("seconds_per_chunk", "polls_between"), [(0.0, False), (0.06, True)])
def test_a_worker_polls_the_shards_between_chunks_only_after_some_time(seconds_per_chunk, polls_between):
    events = []
    poll = simulated_network.Poller.poll

    def on_poll(poller, milliseconds):
        if job.network.current.name == "worker 0":
            events.append("poll")
        return poll(poller, milliseconds)

    def on_sent(_, message):
        if isinstance(message, GradientChunk):
            events.append(message.serial)
            job.network.now += seconds_per_chunk

    with layers_job(2) as job, pytest.MonkeyPatch.context() as patch:
        job.start().train(1)
        job.network.on_sent = on_sent
        patch.setattr(simulated_network.Poller, "poll", on_poll)
        job.train(1)
    chunks = [at for at, event in enumerate(events) if event != "poll"]
    assert ("poll" in events[chunks[0] : chunks[-1]]) == polls_between
