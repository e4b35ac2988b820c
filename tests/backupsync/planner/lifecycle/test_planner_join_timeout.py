"""A worker that hangs before joining is replaced if others are training, and is always reported."""

import pytest
from message_facts import mentions
from simulations.simulated_backend import World

from backupsync.planner.lifecycle.types.observed import ReplicaId

STACK = "thread MainThread:\nit is stuck in dataset (/program/mine.py, line 9): lock.acquire()"


def started_world(*, workers: int = 2, backups: int = 1, start_seconds: float = 0.0) -> World:
    """Start all workers. All but worker 0 join after the given delay, and train."""
    world = World(workers=workers, backups=backups, backoffLimit=0)
    world.pods = True
    world.reconcile()
    world.boot()
    world.aggregator.members.clear()
    world.reconcile()
    world.frozen.add(ReplicaId("worker", 0, 1))
    world.now += start_seconds
    world.boot()
    world.train()
    world.reconcile()
    return world


def wait(world: World, seconds: float) -> int:
    """Let time pass, and return the attempt of worker 0."""
    world.now += seconds
    world.reconcile()
    return world.worker(0).attempt


def test_it_is_replaced_without_a_crash_count_if_others_are_training():
    world = started_world()
    assert (wait(world, 299), wait(world, 2)) == (1, 2)
    assert (world.history().crashes_total, world.history().losses_total) == (0, 1)
    (message,) = (a.message for a in world.events("WorkerReplaced"))
    assert mentions(message, "not joined", "300 s", "other workers")


def test_it_may_take_far_longer_than_the_slowest_of_the_others():
    world = started_world(start_seconds=200.0)
    assert (wait(world, 799), wait(world, 2)) == (1, 2)


def test_each_attempt_gets_twice_the_timeout():
    world = started_world()
    assert wait(world, 301) == 2
    for id_, _ in world.running("worker"):
        world.frozen.update({id_} if id_.rank == 0 else ())
    world.reconcile()
    world.frozen.add(ReplicaId("worker", 0, 2))
    world.boot()
    world.reconcile()
    assert (wait(world, 599), wait(world, 2)) == (2, 3)


def test_there_is_no_join_timeout_while_no_worker_is_training():
    world = World(workers=1, backups=0)
    world.pods = True
    world.reconcile()
    world.frozen.add(ReplicaId("worker", 0, 1))
    world.boot()
    world.reconcile()
    assert wait(world, 10_000) == 1


def test_a_worker_needed_for_the_quorum_is_replaced_before_the_job_fails():
    world = started_world(backups=0)
    world.stragglers = {"surge": {"pendingSeconds": 5000}}
    world.reconcile()
    assert (wait(world, 298), wait(world, 3)) == (1, 2)


@pytest.mark.parametrize("fails", [True, False])
def test_its_log_is_reported_whether_it_was_replaced_or_the_job_failed(fails):
    world = started_world(backups=0)
    hanging = world.worker(0)
    if fails:
        world.finish("Failed", "BelowQuorum", "1 of 2 workers for 600 s")
        world.reconcile()
        world.now += 60.0  # it may exit on its own
        world.reconcile()
    else:
        wait(world, 301)
    assert world.replicas[hanging].stopping
    world.exit(hanging, 71, STACK)
    for _ in range(3):
        world.reconcile()
    (message,) = (a.message for a in world.events("WorkerHung"))
    assert message.endswith("it is stuck in dataset (/program/mine.py, line 9): lock.acquire()")
