"""An edited setting reaches the aggregator, and a setting that cannot take effect is reported."""

import pytest
from message_facts import mentions
from simulations.slow_workers import begin, members

from backupsync.protocol.control_api import CheckpointIntervals, LiveSettings


@pytest.fixture
def running(make_world):
    world = make_world()
    world.pods = world.durable = True
    world.up()
    world.aggregator.settings = LiveSettings.of(world.job.spec)
    return world


def warning(world):
    """Return the only such warning, which must also be in the condition."""
    world.reconcile()
    world.reconcile()
    (event,) = world.events("SettingHasNoEffect")
    accepted = world.condition("Accepted")
    assert (event.kind, accepted.status, accepted.reason) == ("Warning", "True", "SettingHasNoEffect")
    assert event.message in accepted.message
    return event.message


def test_an_edited_window_is_sent_and_so_is_its_reversal(running):
    running.reconcile()
    assert running.status.desired.settings is None
    for window, seconds in (({"seconds": 20}, 20), ({}, 120)):
        running.stragglers = {"window": window}
        running.reconcile()
        assert running.aggregator.settings.window_seconds == seconds
        assert not running.reconcile().actions


def test_a_grace_period_that_is_edited_with_the_suspension_applies_to_it(running):
    running.policy |= {"suspend": True, "suspendGraceSeconds": 5}
    running.reconcile()
    assert running.aggregator.desired.suspend
    assert running.aggregator.settings.suspend_grace_seconds == 5


def test_the_next_aggregator_is_launched_without_them_as_its_manifest_has_them(running):
    running.stragglers = {"window": {"seconds": 20}}
    running.reconcile()
    running.vanish(running.epoch)
    running.reconcile()
    assert (running.status.aggregator.attempt, running.status.desired.settings) == (2, None)


def test_checkpoint_intervals_are_set_changed_and_removed_without_a_restart(running):
    running.reconcile()
    replicas = set(running.replicas)
    for checkpoint, intervals in (
        ({"everySeconds": 600}, CheckpointIntervals(seconds=600)),
        ({"everySeconds": 60, "everyIterations": 7}, CheckpointIntervals(iterations=7, seconds=60)),
        ({}, CheckpointIntervals(iterations=100)),
    ):
        running.sections["checkpoint"] = checkpoint
        running.reconcile()
        assert running.aggregator.settings.checkpoint_intervals == intervals
        assert not running.reconcile().actions
    assert (set(running.replicas), running.events("SettingHasNoEffect")) == (replicas, [])


def test_an_edited_trace_limit_is_reported(running):
    running.aggregator.trace_limit = 64 << 20
    running.reconcile()
    running.sections["trace"] = {"limitMebibytes": 8}
    assert mentions(warning(running), "trace.limitMebibytes", "8", "64", "suspend")


@pytest.mark.parametrize("mode", ["DryRun", "Enforce"])
def test_a_mode_that_needs_prometheus_is_reported_until_it_is_changed(running, mode):
    running.stragglers = {"mode": mode, "minimumPeers": 2}
    assert mentions(warning(running), mode, "prometheus.url")
    running.stragglers = {}
    running.reconcile()
    assert running.condition("Accepted").reason == "Accepted"


def test_scaling_below_the_minimum_of_peers_is_reported(make_world):
    windows = begin(make_world, {}, minimumPeers=4)
    windows.window()
    windows.world.aggregation["workers"] = 3
    assert mentions(warning(windows.world), "Enforce", "minimumPeers", "5 workers", "has 4")


@pytest.mark.parametrize(("windows_per_query", "detected"), [(2, True), (3, False)])
def test_short_windows_are_reported_exactly_if_they_prevent_detection(
    make_world, windows_per_query, detected
):
    windows = begin(make_world, {2: 1}, mode="DryRun")
    world = windows.world
    world.samples_interval = 10.0 * windows_per_query
    for _ in range(8):
        windows.window_id += windows_per_query - 1
        windows.window()
    assert bool(world.events("StragglerDetected")) == detected
    assert len(world.events("SettingHasNoEffect")) == (not detected)


def test_on_a_single_node_the_replacement_avoids_no_node(make_world):
    windows = begin(make_world, {2: 1}, restartFirst=False)
    windows.world.single_node = True
    windows.until(lambda: (2, 2, True) in members(windows.world))
    assert {member.avoid for member in windows.world.status.members} == {()}
