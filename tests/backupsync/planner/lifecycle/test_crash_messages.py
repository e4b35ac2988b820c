"""Every message about a crash names the node."""

import pytest
from message_facts import mentions
from msgspec import structs
from simulations.simulated_backend import World
from simulations.simulated_supervisors import SupervisedWorld

from backupsync.analysis.memory_needs import ContainerMemory
from backupsync.planner.lifecycle.roles.membership import with_candidate
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import RankFailure, format_rank_failure

SEGFAULT = 139


def crash(world, replica, node, code=SEGFAULT):
    world.replicas[replica] = structs.replace(world.replicas[replica], node=node)
    world.exit(replica, code)


@pytest.mark.parametrize(
    ("shards", "current", "event"),
    [
        (1, lambda world: world.worker(1), "WorkerReplaced"),
        (1, lambda world: world.epoch, "AggregatorReplaced"),
        (2, lambda world: world.shard(1), "ShardReplaced"),
    ],
)
def test_the_event_the_condition_and_the_failure_name_the_node(shards, current, event):
    world = World(2, 1, backoffLimit=2)
    world.pods = True
    world.aggregation["shards"] = shards
    world.settle()
    for node in ("a", "b"):
        crash(world, current(world), node)
        world.settle()
        assert f"on node {node} crashed" in world.events(event)[-1].message
    assert "2 times, most recently on node b" in world.condition("CrashLooping").message
    crash(world, current(world), "c")
    world.settle()
    assert world.condition("Failed").reason.endswith("BackoffLimitExceeded")
    assert "on node c crashed" in world.condition("Failed").message


def test_a_worker_that_cannot_start_is_reported_with_its_node(world):
    for node in ("a", "b"):
        crash(world, world.worker(1), node, Exit.BROKEN)
        world.reconcile()
        assert f"on node {node} failed" in world.events("WorkerCannotStart")[-1].message
    assert "on node b" in world.condition("CrashLooping").message


def test_a_replacement_that_crashes_before_it_takes_over_is_reported_with_its_node(world):
    world.status = with_candidate(world.status, 1)
    world.reconcile()
    crash(world, ReplicaId("worker", 1, 2), "a")
    world.reconcile()
    assert "on node a " in world.events("CandidateFailed")[-1].message


@pytest.mark.parametrize(
    ("kind", "event", "message"),
    [
        (World, "WorkerReplaced", ""),
        (SupervisedWorld, "WorkersRestarted", ""),
        (SupervisedWorld, "WorkersRestarted", format_rank_failure(RankFailure(1, 1.0, "was killed"))),
    ],
)
def test_an_out_of_memory_kill_names_the_limit_and_its_field(kind, event, message):
    world = kind().up()
    pod = world.worker(1)
    world.exit(pod, Exit.OUT_OF_MEMORY, message)
    killed = structs.replace(world.replicas[pod], reason="OOMKilled", memory=ContainerMemory("1Gi", "2Gi"))
    world.replicas[pod] = killed
    world.settle()
    text = world.events(event)[0].message
    assert mentions(text, "out of memory", "limit of 2Gi", "resources.limits.memory", "spec.worker.template")
