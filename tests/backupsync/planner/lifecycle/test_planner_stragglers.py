"""Straggler remediation in the planner: one at a time, and persisted before it is applied."""

from typing import Any
from unittest.mock import ANY

import pytest
from msgspec import structs
from simulations.slow_workers import (
    RULE,
    SlowWorkers,
    begin,
    members,
    message,
    stopped,
    straggler_events,
    surged,
)

from backupsync.planner.lifecycle import must_persist, plan
from backupsync.planner.lifecycle.types.actions import Start
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.control_api import DesiredMember

# ---- from detection to recovery


@pytest.mark.parametrize("pods", [True, False])
def test_with_a_spare_backup_a_straggler_is_restarted_in_place_and_then_replaced(make_world, pods):
    windows = begin(make_world, {2: 1}, pods=pods)
    world = windows.world
    windows.until(lambda: "StragglerRecovered" in straggler_events(world))
    assert straggler_events(world) == [
        "StragglerDetected",
        "StragglerRestarted",
        "WorkerRestarted",
        "StragglerSurged",
        "CandidatePromoted",
        "StragglerReplaced",
        "StragglerRecovered",
    ]
    assert members(world) == [(0, 1, False), (1, 1, False), (2, 2, False), (3, 1, False), (4, 1, False)]
    assert [(s.kind, s.rank, s.attempt) for s in world.status.stragglers.steps] == [
        ("Restart", 2, 1),
        ("Surge", 2, 1),
    ]
    assert world.status.stragglers.under_way is None
    assert all(h.crashes == h.crashes_total == 0 for h in world.status.ranks)
    assert {id_ for id_ in stopped(world) if id_.rank == 2} == {ReplicaId("worker", 2, 1)}


def test_a_restart_that_helps_ends_the_remediation(make_world):
    windows = begin(make_world, {})
    world, recovered = windows.world, []
    windows.factor = lambda rank, attempt: 3.0 if rank == 2 and not recovered else 1.0
    windows.until(lambda: "WorkerRestarted" in straggler_events(world))
    recovered.append(True)
    windows.until(lambda: "StragglerRecovered" in straggler_events(world))
    for _ in range(5):
        windows.window()
    assert straggler_events(world) == [
        "StragglerDetected",
        "StragglerRestarted",
        "WorkerRestarted",
        "StragglerRecovered",
    ]
    assert members(world) == [(rank, 1, False) for rank in range(5)]


def test_every_rank_of_an_asynchronous_job_is_assessed(make_world):
    world = make_world(workers=5, backups=0)
    world.aggregation["mode"], world.stragglers, world.pods, world.durable = "Async", RULE, True, True
    windows = SlowWorkers(world, lambda rank, attempt: 3.0 if (rank, attempt) == (4, 1) else 1.0)
    world.reconcile()
    windows.obey()
    windows.until(lambda: "StragglerRecovered" in straggler_events(world))
    assert "worker 4" in message(world, "StragglerDetected")


def test_without_a_spare_backup_stragglers_are_replaced_one_after_the_other(make_world):
    windows = begin(make_world, {1: 1, 3: 1}, restartFirst=False)
    world = windows.world
    windows.until(lambda: straggler_events(world).count("StragglerRecovered") == 2)
    assert (
        straggler_events(world).count("StragglerReplaced")
        == straggler_events(world).count("StragglerSurged")
        == 2
    )
    assert max(map(len, windows.surges)) == 1, "one at a time"
    assert {(1, 2, False), (3, 2, False)} <= set(members(world))
    assert [s.rank for s in world.status.stragglers.steps] in ([1, 3], [3, 1])


def test_a_replacement_avoids_the_stragglers_node(make_world):
    windows = surged(make_world)
    candidate = next(m for m in windows.world.status.members if m.candidate)
    assert candidate.avoid == ("n-2-1",)
    windows.until(lambda: (2, 2, False) in members(windows.world))
    windows.world.vanish(ReplicaId("worker", 2, 2))
    windows.reconcile()
    assert next(m for m in windows.world.status.members if m.rank == 2).avoid == ("n-2-1",)


def test_training_never_waits_for_a_replacement_while_a_backup_is_spare(make_world):
    windows = surged(make_world)
    world = windows.world
    world.stuck[("worker", 2)] = ("Unschedulable", "0/2 nodes")
    assert world.aggregator.desired.workers == 4
    for _ in range(3):
        before = world.aggregator.iteration
        windows.window()
        assert world.aggregator.iteration == before + 20
        assert world.condition("Ready").status == "True"
        assert world.running("worker") == [pair for pair in world.running("worker") if pair[0].attempt == 1]


# ---- status before actions


def test_a_remediation_is_in_the_status_before_it_is_applied(make_world):
    windows = begin(make_world, {2: 1}, restartFirst=False)
    world = windows.world
    windows.reconcile = lambda: world.reconcile(lose=range(99))  # the backend crashes after each write
    windows.until(lambda: world.status.stragglers.under_way is not None)
    assert (2, 2, True) in members(world)
    assert ReplicaId("worker", 2, 2) not in world.replicas
    result = plan(world.job, world.observe(), world.status, world.now)
    assert result.status == world.status, "planned again, nothing changes"
    assert Start(ReplicaId("worker", 2, 2), ANY) in result.actions
    assert DesiredMember(2, 2, candidate=True) in world.status.desired.members


@pytest.mark.parametrize("lost", range(6))
def test_lost_actions_are_eventually_applied_once(make_world, lost):
    """If the backend crashes after its write, the next one completes exactly the remaining actions."""
    windows = begin(make_world, {2: 1}, restartFirst=False)
    world, reconciles = windows.world, 0

    def dying() -> Any:
        nonlocal reconciles
        reconciles += 1
        result = world.reconcile(lose={lost, lost + 6} if reconciles % 2 else ())
        windows.surges.append({m.rank for m in world.status.members if m.candidate})
        return result

    windows.reconcile = dying
    windows.until(lambda: (2, 2, False) in members(world) or (2, 3, False) in members(world))
    for _ in range(4):
        windows.window()
    failed = straggler_events(world).count("CandidateFailed")  # it started before the aggregator knew of it
    successor = 2 + failed
    assert members(world) == [(r, successor if r == 2 else 1, False) for r in range(5)]
    assert len(world.status.stragglers.steps) == 1 + failed
    assert [id_ for id_ in world.alive() if id_.rank == 2] == [ReplicaId("worker", 2, successor)]


def test_window_counters_need_no_write_but_remediations_do(make_world):
    windows = begin(make_world, {2: 1}, restartFirst=False)
    world = windows.world
    windows.window()
    written = 0
    while "StragglerSurged" not in straggler_events(world):
        before = world.status
        result = windows.window()
        intends = result.status.stragglers.under_way is not None or "StragglerDetected" in straggler_events(
            world
        )
        # Ignore the commit counts and conditions, which change with every reconcile.
        after = structs.replace(world.status, ranks=before.ranks, conditions=before.conditions)
        assert must_persist(before, after) == intends
        written += 1
    assert written >= 2
    assert world.status.stragglers.windows >= 3
