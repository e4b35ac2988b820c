"""Starting, replacing and stopping the shards of a job."""

from unittest.mock import ANY

import msgspec
import pytest
from message_facts import mentions
from simulations.simulated_backend import World

from backupsync.planner.lifecycle import is_idle
from backupsync.planner.lifecycle.types.actions import Stop
from backupsync.planner.lifecycle.types.observed import Rejection, ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.lifecycle.types.stored_status import upgrade_status
from backupsync_client.local.state_directory import status_document


def sharded(*, pods: bool = True, **options) -> World:
    world = World(workers=2, backups=1, **{"backoffLimit": 1} | options)
    world.aggregation["shards"], world.pods = 2, pods
    return world


def wait(world: World, seconds: float):
    world.now += seconds
    return world.reconcile()


def test_shards_start_with_the_aggregator_and_before_the_workers(actions_of):
    world = sharded()
    made = world.reconcile()
    assert actions_of(made)[:4] == [
        "Start aggregator-1",
        "Start shard-0-1",
        "Start shard-1-1",
        "Start worker-0-1",
    ]
    assert [(shard.index, shard.attempt) for shard in world.status.desired.shards] == [(0, 1), (1, 1)]
    assert mentions(made.explanation, "start shards 0-1", "attempt 1")


@pytest.mark.parametrize("shards", [None, 1])
def test_a_job_without_shards_stores_nothing_about_them(shards):
    world = World()
    world.aggregation["shards"] = shards
    stored = msgspec.json.encode(status_document(world.up().status))
    assert b"shard" not in stored.lower()
    assert msgspec.convert(upgrade_status(msgspec.json.decode(stored)), JobStatus) == world.status


@pytest.mark.parametrize("pods", [False, True])
def test_a_crash_replaces_that_shard_and_the_aggregator_and_nothing_else(pods):
    world = sharded(pods=pods).up()
    world.exit(world.shard(1), 1, "RuntimeError: boom")
    world.settle()
    assert [(id_.role, id_.attempt) for id_ in world.alive()] == [
        ("aggregator", 2),
        ("shard", 1),
        ("shard", 2),
        *[("worker", 1)] * 3,
    ]
    assert "shard 1 (attempt 1) crashed" in world.events("ShardReplaced")[-1].message
    assert "boom" in world.events("ShardReplaced")[-1].message
    assert "shard 1" in world.events("AggregatorReplaced")[-1].message
    assert (world.status.shard_histories[1].crashes, world.status.aggregator.history.crashes_total) == (1, 0)


def test_a_shard_that_exits_before_it_holds_state_costs_no_aggregator():
    world = sharded()
    world.stuck["shard", 0] = ("Unschedulable", "no node")
    world.up().exit(world.shard(1), 1)
    world.reconcile()
    assert (world.shard(1).attempt, world.epoch.attempt) == (2, 1)


def test_crashes_exceed_the_backoff_limit_and_disruptions_do_not():
    world = sharded().up()
    for _ in range(4):
        world.vanish(world.shard(0))
        world.settle()
    assert world.status.phase == "Running"
    for _ in range(2):
        world.oom(world.shard(0))
        world.settle()
    failed = world.condition("Failed")
    assert failed.reason == "ShardBackoffLimitExceeded"
    assert "shard 0 failed 2 times" in failed.message
    assert "raise spec.aggregation.shards" in failed.message
    assert world.alive() == []


def test_repeated_crashes_back_off_and_training_resets_them():
    world = sharded(backoffLimit=5).up()
    world.exit(world.shard(0), 1)
    world.settle()
    world.exit(world.shard(0), 1)
    world.reconcile()
    world.reap()
    assert mentions(wait(world, 1).explanation, "shard 0 (attempt 3)", "backoff", "10 s")
    assert world.condition("CrashLooping").reason == "ShardsCrash"
    world.settle()
    world.train(10)
    wait(world, 600)
    assert world.status.shard_histories[0].crashes == 0


def test_a_misconfigured_shard_fails_the_job_at_once():
    world = sharded().up()
    world.exit(world.shard(1), 78, "cannot listen")
    world.reconcile()
    assert world.condition("Failed").reason == "BadConfiguration"
    assert "shard 1" in world.condition("Failed").message


def test_a_loss_without_durable_checkpoints_fails_the_job():
    world = sharded(checkpoint=False).up()
    world.vanish(world.shard(1))
    world.reconcile()
    assert world.condition("Failed").reason == "NoCheckpoint"
    assert "shard 1" in world.condition("Failed").message


def test_a_frozen_shard_is_killed_and_only_a_repeated_loss_is_a_crash():
    world = sharded().up()
    frozen = world.shard(0)
    world.freeze(frozen)
    assert world.reconcile().requeue_after == 5
    assert world.epoch.attempt == 1, "the next aggregator would wait for the frozen shard"
    assert Stop(frozen, ANY, 0.0) in wait(world, 5).actions
    assert (world.epoch.attempt, world.status.shard_histories[0].crashes) == (2, 0)
    world.reap()
    world.reconcile()
    world.boot()
    world.freeze(world.shard(0))
    world.reconcile()
    wait(world, 5)
    assert world.status.shard_histories[0].crashes == 1


def test_an_eviction_that_the_aggregator_notices_first_is_no_crash():
    world = sharded(backoffLimit=0).up()
    world.freeze(world.shard(0))
    world.reconcile()
    world.evict(world.shard(0))
    world.settle()
    assert (world.status.phase, world.status.shard_histories[0].evictions) == ("Running", 1)


def test_a_shard_that_never_connects_ends_the_job_and_no_worker_is_blamed():
    world = sharded().up()
    world.vanish(world.shard(1))
    for _ in range(20):
        world.frozen.update(id_ for id_ in world.alive() if id_.role == "shard" and id_.rank == 1)
        world.obey()
        world.boot()
        wait(world, 100)
    assert world.condition("Failed").reason == "ShardBackoffLimitExceeded"
    assert mentions(world.condition("Failed").message, "not connected", "300 s")
    assert [history.attempts for history in world.status.ranks] == [1, 1, 1]


def test_a_pending_shard_is_named_pauses_the_quorum_deadline_and_has_its_own():
    world = sharded(pendingDeadlineSeconds=200)
    world.stuck["shard", 1] = ("Unschedulable", "0/3 nodes are available")
    world.up()
    ready = world.condition("Ready")
    assert (ready.status, ready.reason) == ("False", "Unschedulable")
    assert "waiting for shard 1" in ready.message
    assert "shard 1 (attempt 1) is pending" in ready.message
    wait(world, 100)
    assert world.status.desired.waiting
    wait(world, 100)
    assert world.condition("Failed").reason == "PendingDeadlineExceeded"


def test_a_spare_worker_gives_its_quota_to_a_shard():
    world = sharded().up()
    world.vanish(world.shard(1))
    world.reconcile()
    world.reap()
    world.replicas.pop(world.shard(1))
    world.boot()
    world.rejections = (Rejection(replica=world.shard(1), reason="Forbidden", message="exceeded quota: q"),)
    for _ in range(2):
        world.now += 20
        world.reconcile(lose=range(9))
    assert world.worker(2).attempt == 2


@pytest.mark.parametrize("end", ["suspend", "stop", "deadline"])
def test_shards_outlive_the_aggregator_that_writes_the_last_checkpoint(end):
    world = sharded(activeDeadlineSeconds=5 if end == "deadline" else 1000).up()
    world.policy["suspend"], world.stop_requested = end == "suspend", end == "stop"
    for _ in range(4):
        wait(world, 6)
        assert not any(replica.stopping for _, replica in world.running("shard"))
    world.settle()
    assert is_idle(world.status, world.observe())
    assert world.status.shards == ()


def test_the_pods_of_a_finished_job_keep_their_logs_and_a_frozen_shard_is_stopped():
    world = sharded().up()
    healthy, frozen = world.shard(0), world.shard(1)
    world.finish()
    world.frozen.add(frozen)
    world.settle()
    assert world.replicas[healthy].exit_code == 0
    assert frozen not in world.replicas


@pytest.mark.parametrize(("count", "attempts"), [(3, [2, 2, 1]), (1, [])])
def test_a_job_resumes_with_another_number_of_shards(count, attempts):
    world = sharded().up()
    world.policy["suspend"] = True
    world.settle()
    world.policy["suspend"], world.aggregation["shards"] = False, count
    world.settle()
    assert [id_.attempt for id_ in world.alive() if id_.role == "shard"] == attempts
    assert world.condition("Ready").status == "True"


def test_a_running_aggregator_keeps_its_number_of_shards():
    world = sharded().up()
    world.aggregation["shards"] = 3
    assert world.reconcile().actions == ()
    world.vanish(world.epoch)
    world.settle()
    assert world.shard(2) == ReplicaId("shard", 2, 1)
    assert world.condition("Ready").status == "True"
