"""An interrupted straggler remediation leaves nothing behind."""

import pytest
from msgspec import structs
from simulations.slow_workers import members, stopped, straggler_events, surged

from backupsync.planner.lifecycle import is_idle
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.stragglers.samples import unusable_samples


def test_a_replacement_that_cannot_start_is_cancelled_and_the_straggler_kept(make_world):
    windows = surged(make_world)
    world = windows.world
    world.stuck[("worker", 2)] = ("Unschedulable", "0/2 nodes")
    asked = world.reconcile().requeue_after
    assert asked is not None
    assert asked <= 100.0, "it requeues itself, whether or not metrics arrive"
    windows.until(lambda: "SurgeCancelled" in straggler_events(world), windows=12)
    assert [m for m in members(world) if m[0] == 2] == [(2, 1, False)]
    assert ReplicaId("worker", 2, 2) in stopped(world)
    assert ReplicaId("worker", 2, 1) not in stopped(world)
    assert "StragglerReplaced" not in straggler_events(world)
    assert world.status.stragglers.under_way is None


def test_it_is_cancelled_even_without_metrics(make_world):
    windows = surged(make_world)
    world = windows.world
    world.stuck[("worker", 2)] = ("Unschedulable", "0/2 nodes")
    windows.obey()
    world.samples = unusable_samples("Unreachable", "connection refused")
    world.now += 101
    world.reconcile()
    assert "SurgeCancelled" in straggler_events(world)
    assert world.condition("MetricsAvailable").reason == "Unreachable"


def test_a_replacement_that_exits_before_its_first_gradient_leaves_the_straggler(make_world):
    windows = surged(make_world)
    world = windows.world
    windows.obey()
    world.exit(ReplicaId("worker", 2, 2), 1)
    windows.reconcile()
    assert [m for m in members(world) if m[0] == 2] == [(2, 1, False)]
    assert world.status.stragglers.under_way is None
    assert "StragglerReplaced" not in straggler_events(world)


def test_the_replacement_takes_over_if_the_straggler_crashes_meanwhile(make_world):
    windows = surged(make_world)
    world = windows.world
    world.exit(ReplicaId("worker", 2, 1), 1)
    windows.reconcile()
    assert [m for m in members(world) if m[0] == 2] == [(2, 2, False)]
    assert "StragglerReplaced" in straggler_events(world)
    assert len(world.status.stragglers.steps) == 1


@pytest.mark.parametrize("pods", [True, False])
def test_suspension_in_the_middle_leaves_nothing_behind(make_world, pods):
    windows = surged(make_world, pods=pods)
    world = windows.world
    windows.obey()
    world.policy = {"suspend": True}
    world.settle()
    assert world.alive() == []
    assert is_idle(world.status, world.observe())
    assert (world.status.members, world.status.stragglers.under_way) == ((), None)
    assert world.condition("StragglersPresent").reason == "Suspended"
    world.policy = {}
    world.samples = None
    world.settle()
    assert "StragglerReplaced" not in straggler_events(world)
    assert [id_.rank for id_ in world.alive() if id_.role == "worker"] == [0, 1, 2, 3, 4]


def test_scaling_a_rank_away_removes_its_replacement(make_world):
    windows = surged(make_world)
    world = windows.world
    windows.obey()
    world.aggregation = {"workers": 2, "backupWorkers": 0}
    world.stragglers = {}
    world.samples = None
    world.settle()
    assert world.status.stragglers.under_way is None
    assert [id_.rank for id_ in world.alive() if id_.role == "worker"] == [0, 1]


def test_growing_in_the_middle_leaves_the_surge_alone(make_world):
    windows = surged(make_world)
    world = windows.world
    world.aggregation = {"workers": 4, "backupWorkers": 2}
    windows.until(lambda: "StragglerReplaced" in straggler_events(world))
    assert (5, 1, False) in members(world)


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_job_completion_in_the_middle_leaves_nothing_behind(make_world, phase):
    windows = surged(make_world)
    world = windows.world
    windows.obey()
    world.finish(phase)
    world.settle()
    assert world.alive() == []
    assert world.status.stragglers.under_way is None
    assert world.condition("StragglersPresent").reason == "Finished"


def test_losing_the_aggregator_does_not_affect_the_surge(make_world):
    windows = surged(make_world)
    world = windows.world
    windows.obey()
    world.exit(world.epoch, 137)
    windows.reconcile()
    assert world.condition("MetricsAvailable").reason == "AggregatorSilent"
    windows.obey()
    windows.reconcile()
    windows.until(lambda: "StragglerReplaced" in straggler_events(world))
    assert [m for m in members(world) if m[0] == 2] == [(2, 2, False)]
    assert len(world.status.stragglers.steps) == 1


def unseen_takeover(make_world):
    """A surge replica takes over while the backend cannot reach the healthy aggregator."""
    windows = surged(make_world)
    world = windows.world
    windows.obey()
    windows.reconcile()
    world.silent = True
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], ready=True)
    world.train(20)
    return windows


def test_a_running_replacement_is_not_cancelled_while_it_may_have_taken_over(make_world):
    world = unseen_takeover(make_world).world
    for _ in range(5):
        world.now += 100
        world.reconcile()
    assert "SurgeCancelled" not in straggler_events(world)
    world.silent = False
    world.reconcile()
    assert [m for m in members(world) if m[0] == 2] == [(2, 2, False)]
    assert world.status.stragglers.under_way is None


@pytest.mark.parametrize("reachable", [True, False])
def test_a_rank_whose_replacement_took_over_unobserved_and_is_gone_gets_a_new_worker(make_world, reachable):
    world = unseen_takeover(make_world).world
    world.vanish(ReplicaId("worker", 2, 2))
    world.reconcile()
    assert [m for m in members(world) if m[0] == 2] == [(2, 1, False)]
    if not reachable:  # cut off, it never learns that it was fenced
        world.freeze(ReplicaId("worker", 2, 1))
    world.aggregation, world.stragglers = {"workers": 3, "backupWorkers": 0}, {}
    world.settle()
    assert [m for m in members(world) if m[0] == 2] == [(2, 3, False)]
    assert world.condition("Ready").status == "True"
    assert world.history(2).crashes_total == 0, "it was not its fault"
