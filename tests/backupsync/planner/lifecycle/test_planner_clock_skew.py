"""Setting the clock back does not extend any backoff or deadline."""

import pytest
from msgspec import structs
from simulations.slow_workers import begin, straggler_events

from backupsync.planner.stragglers.types import RemediationRecord, StragglerHistory

DAY = 86_400.0


def test_a_workers_backoff_is_not_extended(make_world, actions_of):
    world = make_world(backoffLimit=9)
    world.now = 1e9
    world.up()
    for _ in range(5):
        world.exit(world.worker(0), 1)
        world.reconcile()
        world.now += 100
        world.reconcile()
        world.boot()
    world.exit(world.worker(0), 1)
    world.reconcile()
    world.now -= DAY
    world.reconcile()
    world.now += 7.9
    assert actions_of(world.reconcile()) == []
    world.now += 0.1
    assert actions_of(world.reconcile()) == ["Start worker-0-7"]


def test_the_aggregators_backoff_is_not_extended(make_world, actions_of):
    world = make_world(backoffLimit=9)
    world.now = 1e9
    world.up()
    for _ in range(2):
        world.exit(world.epoch, 1)
        world.reconcile()
        world.boot()
    world.now -= DAY
    assert actions_of(world.reconcile()) == []
    world.now += 0.5
    assert actions_of(world.reconcile()) == ["Start aggregator-3"]


def test_the_suspension_grace_period_is_not_extended(make_world):
    world = make_world(suspendGraceSeconds=20).up()
    world.policy["suspend"] = True
    world.reconcile()
    world.now += 15 - DAY
    world.status = world.reconcile().status
    world.now += 20
    assert world.reconcile().status.phase == "Suspended"


def test_the_pending_deadline_is_not_extended(make_world):
    world = make_world(workers=1, backups=0, pendingDeadlineSeconds=100)
    world.pods = True
    world.stuck = {("worker", 0): ("Unschedulable", "0/2 nodes")}
    world.reconcile()
    world.reconcile()
    world.now += 50
    world.reconcile()
    world.now -= DAY
    world.reconcile()
    world.now += 50
    world.reconcile()
    assert world.condition("Failed").reason == "PendingDeadlineExceeded"


@pytest.mark.parametrize("by", [0.05, DAY])
def test_a_clock_change_has_no_other_effect(make_world, by):
    world = make_world().up()
    before = world.status.active_seconds
    world.now -= by
    result = world.reconcile()
    assert result.actions == ()
    assert result.status.active_seconds == before
    assert result.status.start_time == 1000.0


@pytest.mark.parametrize("back", [0.0, DAY])
def test_a_straggler_is_detected_and_remediated_in_the_same_windows(make_world, back):
    windows = begin(make_world, {2: 1}, cooldown={"seconds": 15, "factor": 1})
    world = windows.world
    world.now += 1e9
    steps = []
    for _ in range(12):
        windows.window()
        if "StragglerRestarted" in straggler_events(world) and not steps:
            world.now -= back
        steps = [s.kind for s in world.status.stragglers.steps]
    assert steps == ["Restart", "Surge"]
    assert straggler_events(world).index("StragglerReplaced") > straggler_events(world).index(
        "StragglerSurged"
    )
    assert all(s.at <= world.now for s in world.status.stragglers.steps)
    assert world.condition("MetricsAvailable").status == "True"


def test_the_remediation_cooldown_is_not_extended(make_world):
    world = make_world().up()
    step = RemediationRecord(kind="Restart", rank=0, attempt=1, at=world.now)
    world.status = structs.replace(world.status, stragglers=StragglerHistory(steps=(step,)))
    world.now -= DAY
    assert world.reconcile().status.stragglers.steps[0].at == world.now
