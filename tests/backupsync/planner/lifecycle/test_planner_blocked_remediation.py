"""Stragglers that are not remediated, and how that is reported."""

import pytest
from msgspec import structs
from simulations.slow_workers import begin, members, stopped, straggler_events

from backupsync.planner.lifecycle.moves.straggler_remediation import PAUSE_ANNOTATION, is_oversubscribed
from backupsync.planner.lifecycle.types.actions import EmitEvent


@pytest.mark.parametrize("mode", ["Observe", "DryRun"])
def test_observe_and_dry_run_touch_no_worker(make_world, mode):
    windows = begin(make_world, {2: 1}, mode=mode)
    world = windows.world
    for _ in range(10):
        windows.window()
    assert members(world) == [(rank, 1, False) for rank in range(5)]
    assert (world.status.restarts, world.status.stragglers.steps, stopped(world)) == ((), (), [])
    assert world.condition("StragglersPresent").status == "True"
    dry = [a.message for a in world.log if isinstance(a, EmitEvent) and "would" in a.message]
    assert len(dry) == (mode == "DryRun")


def test_a_paused_job_is_left_alone_until_it_is_not(make_world):
    windows = begin(make_world, {2: 1}, restartFirst=False)
    world = windows.world
    world.annotations = {PAUSE_ANNOTATION: "true"}
    for _ in range(8):
        windows.window()
    assert members(world) == [(rank, 1, False) for rank in range(5)]
    world.annotations = {}
    windows.until(lambda: (2, 2, False) in members(world))


@pytest.mark.parametrize("run_queue", [0.9, None])
def test_workers_that_compete_for_cpu_are_only_observed(make_world, run_queue):
    windows = begin(make_world, {2: 1}, pods=False)
    windows.run_queue = run_queue
    for _ in range(8):
        windows.window()
    assert straggler_events(windows.world) == ["CPUOversubscribed", "StragglerDetected"]
    assert members(windows.world) == [(rank, 1, False) for rank in range(5)]


@pytest.mark.parametrize("run_queue", [0.0, 0.05, 0.2])
def test_processes_on_an_idle_machine_are_remediated(make_world, run_queue):
    windows = begin(make_world, {2: 1}, pods=False, restartFirst=False)
    windows.run_queue = run_queue
    windows.until(lambda: (2, 2, False) in members(windows.world))
    assert "CPUOversubscribed" not in straggler_events(windows.world)


def test_oversubscription_is_reported_once_and_remediation_resumes_when_it_ends(make_world):
    windows = begin(make_world, {2: 1}, pods=False, restartFirst=False)
    windows.run_queue = 0.05
    windows.window()
    assert "CPUOversubscribed" not in straggler_events(windows.world)
    windows.run_queue = 0.3
    for _ in range(6):
        windows.window()
    assert straggler_events(windows.world) == ["CPUOversubscribed", "StragglerDetected"]
    assert members(windows.world) == [(rank, 1, False) for rank in range(5)]
    windows.run_queue = 0.05
    windows.until(lambda: (2, 2, False) in members(windows.world))
    assert straggler_events(windows.world).count("CPUOversubscribed") == 1


def test_one_worker_that_waits_for_a_cpu_is_not_oversubscription(make_world):
    windows = begin(make_world, {2: 1}, pods=False)
    quiet = windows.samples()
    for waits in ({2: 0.9}, {1: 0.9, 2: 0.9}):
        workers = [structs.replace(w, run_queue_ratio=waits.get(w.rank, 0.05)) for w in quiet.workers]
        assert not is_oversubscribed(structs.replace(quiet, workers=tuple(workers)))
    workers = [structs.replace(w, run_queue_ratio=0.05 if w.rank < 2 else 0.9) for w in quiet.workers]
    assert is_oversubscribed(structs.replace(quiet, workers=tuple(workers))), (
        "three of five wait, so the median worker does"
    )


def test_pods_have_nodes_of_their_own_and_may_wait_for_a_cpu(make_world):
    windows = begin(make_world, {2: 1}, restartFirst=False)
    windows.run_queue = 0.9
    windows.until(lambda: (2, 2, False) in members(windows.world))
    assert "CPUOversubscribed" not in straggler_events(windows.world)


def test_without_metrics_nothing_is_done_and_that_is_reported(make_world):
    world = make_world().up()
    assert world.condition("MetricsAvailable").status == "Unknown"
    assert world.condition("MetricsAvailable").reason == "NotConfigured"
    assert world.status.stragglers.windows == 0


def test_a_job_that_is_too_short_is_reported_once(make_world):
    windows = begin(make_world, {2: 1}, window={"iterations": 60, "seconds": 1, "samples": 5})
    world = windows.world
    world.aggregator.total = 100
    for _ in range(4):
        windows.window()
    assert straggler_events(world).count("TooShortToJudge") == 1


def test_an_exhausted_budget_is_reported_once_and_stops_remediation(make_world):
    windows = begin(make_world, {2: 9}, budget={"perRank": 1, "perJob": 1})
    world = windows.world
    windows.until(lambda: "StragglerBudgetExhausted" in straggler_events(world))
    for _ in range(5):
        windows.window()
    assert straggler_events(world).count("StragglerBudgetExhausted") == 1
    assert [m for m in members(world) if m[0] == 2] == [(2, 1, False)]


def test_a_rank_that_is_slow_on_two_nodes_is_left_alone(make_world):
    windows = begin(make_world, {2: 9}, restartFirst=False)
    world = windows.world
    windows.until(lambda: "StragglerFollowsRank" in straggler_events(world))
    for _ in range(5):
        windows.window()
    assert [m for m in members(world) if m[0] == 2] == [(2, 2, False)]
    assert straggler_events(world).count("StragglerFollowsRank") == 1


def test_worker_health_is_part_of_the_plan(make_world):
    windows = begin(make_world, {2: 1})
    result = None
    for _ in range(3):
        result = windows.window()
    assert result.assessment is not None
    assert [(v.rank, v.state) for v in result.assessment.verdicts] == [
        (0, "Healthy"),
        (1, "Healthy"),
        (2, "Straggler"),
        (3, "Healthy"),
        (4, "Healthy"),
    ]
    assert all(v.reason for v in result.assessment.verdicts)
