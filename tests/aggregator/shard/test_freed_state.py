"""A shard frees a state that it has discarded at once, because its memory has no room for two."""

import gc
import logging
import weakref

import pytest
from simulations.simulated_sharded_job import AGGREGATOR, ShardedJob

from .test_faults_at_every_step import with_checkpoints


@pytest.fixture(autouse=True)
def _no_garbage_collection(caplog):
    caplog.set_level(logging.ERROR)  # pytest would keep the warning's exception, and so the shard's frames
    gc.disable()
    yield
    gc.enable()


def states_of(job, name):
    return [weakref.ref(part._state.model) for part in job.servers[name].parts.values()]


@pytest.mark.parametrize("mirrors", [None, True])
def test_the_state_under_a_lost_aggregator_is_freed(mirrors):
    job = ShardedJob(workers=1, mirrors=mirrors, checkpoint={"everyIterations": 2})
    with with_checkpoints(job):
        job.start().train(3)
        states = states_of(job, job.shard(0))
        job.network.kill(AGGREGATOR)
        job.start_aggregator()
        job.train(2)
        assert {state() for state in states} == {None}


def test_the_state_of_a_wrongly_suspected_shard_is_freed():
    with ShardedJob(mirrors=True) as job:
        job.start().train(2)
        before = job.live
        states = states_of(job, job.shard(0))
        job.freeze(job.shard(0))
        job.train(3)
        job.network.frozen.clear()
        job.network.run_until(lambda: job.mirrored and job.live == before)
        assert {state() for state in states} == {None}
