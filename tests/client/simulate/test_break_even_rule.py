"""The break-even rule in the simulator: what it sees, and the goals that it meets."""

import numpy as np
import pytest

from backupsync.analysis.waiting.lost_time import BLOCK
from backupsync.inject import Profile
from backupsync.planner.stragglers.break_even import PRICE_MULTIPLE
from backupsync.spec import StragglerSpec
from backupsync_client.simulate.comparison import FIRST_SEED, Setting, Simulation, simulate
from backupsync_client.simulate.job_model import JobShape
from backupsync_client.simulate.scenarios import JITTER, SCENARIOS, builtin_scenarios
from backupsync_client.simulate.scoring import ANY_SLOWDOWN
from backupsync_client.simulate.straggler_rules import (
    NEVER,
    BreakEvenDetector,
    Rule,
    backupsync_rule,
    other_backupsync_rule,
)

SPEC = StragglerSpec()
SMALL = JobShape(required=4, backups=0)
SHORT = SMALL._replace(iterations=600)


def slow_job(factor, *ranks, **setting):
    slow = {"kind": "Persistent", "factor": factor, "ranks": list(ranks), "attempts": [1]}
    profile = Profile.model_validate({"rules": [*JITTER, slow]})
    return Setting(name="job", profiles=(profile,), straggler_factor=ANY_SLOWDOWN, **setting)


def scores(name, shape, jobs, *others):
    [scenario] = builtin_scenarios([name], shape, range(FIRST_SEED, FIRST_SEED + jobs), 2.0)
    return simulate(scenario, [backupsync_rule(SPEC, shape), *others], shape)


@pytest.mark.parametrize(
    ("settings", "uses_break_even", "other"),
    [
        ({}, True, "threshold"),
        ({"rule": "Threshold"}, False, "break-even"),
        ({"slow": {"ratio": 2}}, False, "break-even"),
        ({"slow": {"ratio": 2}, "rule": "BreakEven"}, True, "threshold"),
    ],
)
def test_ours_is_the_rule_that_the_job_would_get(settings, uses_break_even, other):
    spec = StragglerSpec.model_validate(settings)
    ours = backupsync_rule(spec, SMALL)
    second = other_backupsync_rule(spec, SMALL)
    assert (ours.name, second.name) == ("ours", other)
    assert isinstance(ours.new_detector(), BreakEvenDetector) == uses_break_even
    assert isinstance(second.new_detector(), BreakEvenDetector) != uses_break_even


def test_the_block_of_a_dropped_worker_has_only_its_timed_steps(world):
    world = world([{"kind": "Persistent", "factor": 3.0, "ranks": [3]}], iterations=10 * BLOCK)
    timed = []
    for _ in world.iterations():
        if world.ended_blocks:
            block = world.block(0)
            assert (block.accepted[:, :3] == 1.0).all()
            assert np.isnan(block.accepted[:, 3]).all()
            assert np.isnan(block.dropped[:, :3]).all()
            timed += block.dropped[~np.isnan(block.dropped)].tolist()
    assert set(timed) == {3.0}
    assert len(timed) < world.iteration / 4


class WithoutTruth(BreakEvenDetector):
    def measure(self, block, state):
        super().measure(block, state._replace(slowdown=None))

    def judge(self, window, state):
        return super().judge(window, state._replace(slowdown=None))

    def judge_losses(self, state):
        return super().judge_losses(state._replace(slowdown=None))


def test_two_slow_workers_are_replaced_in_one_stop_without_knowing_their_slowdown():
    rule = Rule("blind", "", lambda: WithoutTruth(SPEC, SHORT))
    simulation = Simulation(slow_job(1.4, 0, 2, restarts_all=True), [rule], SHORT)
    for _ in simulation.run():
        pass
    [score] = simulation.scores()
    assert (score.actions, score.false_positives, simulation.world.stops[0]) == (2, 0, 1)
    lost_before_stop = score.seconds - score.seconds_healthy - SHORT.surge_seconds
    loss_per_block = BLOCK * 0.4 * 2.0
    assert 0 <= lost_before_stop - PRICE_MULTIPLE * SHORT.surge_seconds <= loss_per_block


def test_a_detection_between_two_windows_counts():
    shape = SHORT._replace(window_iterations=500)
    [score] = simulate(slow_job(1.4, 1, restarts_all=True), [backupsync_rule(SPEC, shape)], shape)
    [found] = score.found
    assert found.windows == 1
    assert found.iterations < shape.window_iterations


def test_a_worker_that_a_backup_hides_is_replaced():
    shape = SHORT._replace(backups=1)
    ours, never = simulate(slow_job(10.0, 1), [backupsync_rule(SPEC, shape), NEVER], shape)
    assert never.time_ratio < 1.02
    assert (ours.actions, ours.false_positives) == (1, 0)


def test_nothing_is_replaced_while_the_scrapes_are_lost():
    setting = slow_job(1.4, 1, restarts_all=True, lost_scrapes=1.0)
    [score] = simulate(setting, [backupsync_rule(SPEC, SHORT)], SHORT)
    assert (score.actions, score.found_share) == (0, 0)


@pytest.mark.parametrize(
    ("name", "goal"),
    [("one-1.15", 1.02), ("one-1.4", 1.02), ("one-1.4-uneven", 1.02), ("two-1.4", 1.03), ("one-2.36", 1.04)],
)
def test_a_job_with_slow_machines_takes_little_longer_than_on_healthy_ones(name, goal):
    ours, never = scores(name, SMALL, 1, NEVER)
    assert ours.time_ratio <= goal < never.time_ratio
    assert ours.false_positives == 0


@pytest.mark.parametrize("name", ["even", "uneven"])
def test_a_healthy_job_replaces_nothing(name):
    [ours] = scores(name, SMALL, 2)
    assert ours.actions == 0


@pytest.mark.parametrize("name", ["mild-episodes", "long-episodes", "short-episodes", "rank-1.4"])
def test_replacements_that_cannot_pay_cost_at_most_one_percent(name):
    ours, never = scores(name, SMALL, 6, NEVER)
    assert never.time_ratio > 1
    assert ours.seconds <= 1.01 * never.seconds


@pytest.mark.parametrize("name", [scenario.name for scenario in SCENARIOS])
def test_no_job_is_over_one_percent_slower_than_under_the_threshold_rule(name):
    shape = JobShape()
    ours, threshold = scores(name, shape, 2, other_backupsync_rule(SPEC, shape))
    assert (np.array(ours.job_seconds) <= 1.01 * np.array(threshold.job_seconds)).all()
    assert len(ours.delays()) == len(threshold.delays())
