"""Shards and their aggregator wait for each other through a silence, as long as a last copy is at stake."""

from itertools import permutations

import pytest
from message_facts import mentions
from simulations.simulated_sharded_job import AGGREGATOR, TIMEOUT, ShardedJob

from backupsync.protocol.control_api import DesiredShard
from backupsync_aggregator.network.shard_links import last_copy_seconds

from .checked_training import CheckedTraining
from .test_faults_at_every_step import with_checkpoints


def cut_off(job: ShardedJob, *node: str) -> None:
    """Hold back all messages between these processes and the others. Only the workers' connections end."""
    for ends in permutations(job.network.processes, 2):
        if (ends[0] in node) != (ends[1] in node):
            job.network.delayed.add(ends)


def wait(job: ShardedJob, seconds: float) -> None:
    """Let time pass in steps that the aggregator does not take for a pause of its own."""
    end = job.network.now + seconds
    while job.network.now < end and not job.loss:
        while job.network.act():
            pass
        job.network.now += 0.5


def quick_job(**settings) -> CheckedTraining:
    """The heartbeat threads use real time, and stay idle only with a long interval."""
    return CheckedTraining(wire={"heartbeatSeconds": 30, "timeoutSeconds": 60}, **settings)


def served_status(job: ShardedJob):
    return job.service._mailbox.read()


@pytest.mark.parametrize(
    ("mirrors", "node"),
    [
        (True, [AGGREGATOR]),
        (True, [AGGREGATOR, "shard 0.1", "worker 0"]),
        (None, [AGGREGATOR]),
        (None, ["shard 1.1", "worker 1"]),
    ],
)
@pytest.mark.parametrize(
    "moment", [0, *(pytest.param(n, marks=pytest.mark.extra_seed) for n in (30, 60, 90))]
)
def test_an_outage_of_several_timeouts_loses_no_update(mirrors, node, moment):
    training = quick_job(mirrors=mirrors)
    with training.job as job:
        job.network.random.seed(moment)
        job.start().train(2)
        for _ in range(moment):
            job.network.act()
        cut_off(job, *node)
        wait(job, 150)
        silence = served_status(job).shard_silence
        assert (job.loss, silence.number, silence.has_ended) == ("", 1, False)
        job.network.delayed.clear()
        job.train(3)
        training.check_shards()
        job.network.run_until(lambda: job.parts.links.silence.has_ended)
        assert job.status.shard_silence.shards == silence.shards
        assert sorted(training.applied) == list(range(len(training.applied)))
        assert {shard.state for shard in job.status.shards} <= {"Live", "Waiting"}


def test_a_shard_that_returns_a_little_after_the_others_is_not_lost():
    with quick_job(mirrors=True).job as job:
        job.start().train(2)
        cut_off(job, AGGREGATOR)
        wait(job, 100)
        job.network.delayed = {(job.shard(2), AGGREGATOR)}
        job.network.run_until(lambda: job.parts.links.silence.has_ended)
        assert not job.parts.links.lost
        job.network.delayed.clear()
        job.network.run_until(lambda: job.mirrored and len(set(job.live)) == 3)


def test_the_backend_can_give_up_a_last_copy_while_the_aggregator_waits_for_its_reply():
    with quick_job().job as job:
        job.start().train(1)
        job.network.frozen.add(job.shard(1))
        job.network.cut("worker 0", job.shard(1))  # the aggregator then asks that shard
        wait(job, 70)
        assert served_status(job).shard_silence.shards == ((1, 1),)
        job.desire(shards=(DesiredShard(0, 1), DesiredShard(1, 2), DesiredShard(2, 1)))
        wait(job, 2)
        assert mentions(job.loss, "shard 1 (attempt 1)", "no message")


def test_the_wait_for_a_last_copy_is_bounded_without_a_backend():
    with quick_job().job as job:
        job.start().train(1)
        job.network.frozen.add(job.shard(1))
        wait(job, last_copy_seconds(job.spec) - 40)
        assert not job.loss
        wait(job, 50)
        assert mentions(job.loss, "shard 1 (attempt 1)", "no message")


def test_a_suspension_waits_for_a_silent_last_copy_only_for_a_part_of_its_grace_period():
    with with_checkpoints(quick_job().job) as job:
        job.start().train(1)
        job.network.frozen.add(job.shard(1))
        job.network.cut("worker 0", job.shard(1))
        wait(job, 30)
        job.desire(suspend=True)
        wait(job, 20 + 60)  # of which 60 s are the timeout
        job.network.run_until(lambda: job.ended)
        assert mentions(job.status.message, "shard 1", "without a new checkpoint")
        assert job.parts.links.silence.seconds <= 60 + 20 + 1


def test_shards_send_nothing_to_an_aggregator_that_is_frozen_for_long_and_continue_with_it():
    with ShardedJob(mirrors=True) as job:
        job.start().train(1)
        job.network.frozen.add(AGGREGATOR)
        shards = [client for client in job.network.clients if client.up.ends[1] == AGGREGATOR]
        shards = [client for client in shards if client.up.ends[0].startswith("shard")]
        queued = []
        for _ in range(3):
            job.network.run_for(last_copy_seconds(job.spec))
            queued.append([len(client.up.messages) for client in shards])
        assert queued[1] == queued[2]
        job.network.frozen.clear()
        job.train(2)


def test_the_bound_outlasts_the_operators_wait_for_a_node_and_for_a_frozen_pod():
    def bound(timeout, grace):
        sections = {"runPolicy": {"nodeLostGraceSeconds": grace}}
        with ShardedJob(wire={"heartbeatSeconds": 1, "timeoutSeconds": timeout}, **sections) as job:
            return last_copy_seconds(job.spec)

    assert bound(10, 30) == 150
    assert bound(10, 600) > 600 + 50
    assert bound(100, 1) > 4 * 100


def test_shards_leave_a_silent_aggregator_only_for_a_newer_one():
    with with_checkpoints(ShardedJob(mirrors=True)) as job:
        job.start().train(1)
        servers = dict(job.servers)
        job.network.frozen.add(AGGREGATOR)
        job.network.run_for(3 * TIMEOUT)
        assert job.servers == servers
        # Its node is dead, so its connections stay open.
        silent = job.network.processes.pop(AGGREGATOR)
        for client in job.network.clients:
            client.up.ends = client.down.ends = ("dead", "dead")
        job.network.frozen = {"dead"}
        try:
            job.start_aggregator()
            job.network.run_until(lambda: not set(servers.values()) & set(job.servers.values()))
        finally:
            silent.kill()
        assert len(job.parts.links.connected) == 3
