"""Jobs that keep training while a shard is lost, suspected or slow, and what their status says."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World
from simulations.simulated_failover import MirroredWorld

from backupsync.planner.lifecycle.roles.sharding.shard_failures import POD_EXIT_SECONDS
from backupsync.planner.lifecycle.types.actions import EmitEvent


@pytest.fixture
def world() -> World:
    made = MirroredWorld(backoffLimit=0, pendingDeadlineSeconds=60)
    made.pods = True
    return made.up()


def cut_off(world: World, index: int) -> None:
    """Silence a shard on a node that still looks ready, until it has a new attempt."""
    id_ = world.shard(index)
    world.replicas[id_] = structs.replace(world.replicas[id_], node="n7")
    world.freeze(id_)
    world.reconcile()
    world.now += POD_EXIT_SECONDS
    world.reconcile()
    assert world.shard(index) != id_


def warnings(world: World) -> list[str]:
    return [one.reason for one in world.log if isinstance(one, EmitEvent) and one.kind == "Warning"]


def test_a_lost_shard_is_replaced_on_another_node_while_the_job_stays_ready(world):
    ready = world.condition("Ready").last_transition_time
    cut_off(world, 1)
    assert world.status.shards[1].avoid == ("n7",)
    assert mentions(world.events("ShardReplaced")[0].message, "n7", "10 s")
    assert "serves part 1" in world.condition("ShardsRedundant").message
    world.settle()
    world.reconcile()
    assert (world.epoch.attempt, world.condition("Ready").last_transition_time) == (1, ready)
    assert world.condition("ShardsRedundant").status == "True"
    assert (len(world.events("ShardTakenOver")), world.announced()[-1]) == (1, "ShardRestored")
    assert not warnings(world)


def test_repeated_losses_are_no_crashes(world):
    for _ in range(4):
        cut_off(world, 1)
        world.now += 60
        world.reconcile()
        world.boot()
    assert (world.status.phase, world.status.shard_histories[1].losses_total) == ("Running", 4)


def test_a_replacement_without_a_node_neither_fails_the_job_nor_blocks_other_repairs(world):
    world.stuck["shard", 1] = ("Unschedulable", "no node")
    cut_off(world, 1)
    world.give_notice(world.worker(0))
    world.freeze(world.worker(2))
    world.policy["backoffLimit"] = 1
    for _ in range(10):
        world.settle()
        world.now += 60
    assert (world.worker(0).attempt, world.worker(2).attempt) == (2, 2)
    assert world.condition("Ready").status == "True"
    assert mentions(world.condition("Ready").message, "shard 1", "no node")


def test_the_condition_names_single_copies_and_copies_on_one_node(world):
    cut_off(world, 1)
    single = world.condition("ShardsRedundant")
    assert (single.status, single.reason) == ("False", "SingleCopy")
    assert mentions(single.message, "shard 0 serves part 0", "shard 2 serves part 1")
    world.aggregator.same_node = True
    world.settle()
    world.reconcile()
    assert world.condition("ShardsRedundant").reason == "CopiesOnOneNode"
    assert len(world.events("CopiesOnOneNode")) == 1
    world.policy["suspend"] = True
    world.settle()
    assert "ShardsRedundant" not in [condition.type for condition in world.status.conditions]


@pytest.mark.parametrize("pods", [False, True])
def test_a_wrong_suspicion_replaces_nothing_and_is_no_warning(world, pods):
    world.pods = pods
    world.aggregator.suspect(1, 1)
    world.reconcile()
    world.now += 600  # a refill may take long
    world.settle()
    assert "ShardRestored" in world.announced()
    assert (world.shard(1).attempt, warnings(world)) == (1, [])


@pytest.mark.parametrize("pods", [False, True])
def test_a_terminated_shard_is_no_crash(world, pods):
    world.pods = pods
    (world.evict if pods else world.terminate)(world.shard(1))
    world.settle()
    assert (world.shard(1).attempt, world.epoch.attempt, warnings(world)) == (2, 1, [])


def test_a_candidate_that_is_lost_halfway_does_not_replace_the_old_shard(world):
    world.give_notice(world.shard(1))
    world.reconcile()
    world.boot()
    world.train(1)
    world.vanish(world.status.shards[2].id)
    world.reconcile()
    assert (world.shard(1).attempt, world.announced()[-1]) == (1, "ShardMoveCancelled")


def test_the_aggregator_is_replaced_only_when_no_shard_can_take_over(world):
    for index in range(3):
        world.vanish(world.shard(index))
    world.settle()
    assert (world.epoch.attempt, world.condition("ShardsRedundant").status) == (2, "True")


def test_a_slow_shard_that_has_handed_over_is_not_said_to_delay_iterations(world):
    world.aggregator.change_shard(1, 1, slow=True)
    world.train(1)
    world.reconcile()
    for said in (world.condition("SlowShards"), *world.events("ShardSlow")):
        assert "shard 2 serves" in said.message
        assert "iteration" not in said.message
