"""The job's time over its time on healthy machines, with episodes and with replacements that stop the job."""

import random

import numpy as np
import pytest

from backupsync.inject import Profile
from backupsync.inject.profile import Recorded
from backupsync_client.simulate.comparison import Setting, simulate
from backupsync_client.simulate.job_model import JobShape
from backupsync_client.simulate.scenarios import BREAK_EVEN_SCENARIOS, builtin_scenarios, default_sizes
from backupsync_client.simulate.scoring import ANY_SLOWDOWN
from backupsync_client.simulate.step_times import Episode, EpisodePattern, ProcessId
from backupsync_client.simulate.straggler_rules import NEVER, ORACLE, Decision, Rule

SHAPE = JobShape(required=4, backups=0, iterations=100, window_iterations=10, window_seconds=1.0)


def job(*rules, **setting):
    profile = Profile.model_validate({"stepSeconds": 1.0, "rules": list(rules)})
    return Setting(name="job", profiles=(profile,), **{"restarts_all": True, **setting})


def slow(factor, *ranks):
    return {"kind": "Persistent", "factor": factor, "ranks": list(ranks), "attempts": [1]}


class ReplacesRankZeroOnce:
    def judge(self, window, state):
        return Decision(np.zeros(len(state.processes), bool), surge=(0,) if window.number == 1 else ())


ONCE = Rule("once", "replaces rank 0 after the first window", ReplacesRankZeroOnce)


def test_a_group_is_replaced_in_one_stop():
    never, oracle = simulate(job(slow(2.0, 1, 3)), [NEVER, ORACLE], SHAPE)
    assert never.time_ratio == pytest.approx(2.0)
    assert oracle.actions == 2
    assert oracle.job_seconds == (pytest.approx(10 * 2 + SHAPE.surge_seconds + 90),)
    assert oracle.seconds_healthy == pytest.approx(100)


def test_the_healthy_job_has_the_same_random_step_times():
    [score] = simulate(job({"kind": "Exponential", "mean": 0.5}, slow(1.25, 0, 1, 2, 3)), [NEVER], SHAPE)
    assert score.seconds_healthy != pytest.approx(100)
    assert score.time_ratio == pytest.approx(1.25)


def test_on_healthy_machines_no_recorded_rank_is_slow():
    times = {rank: [3.0 if rank == 2 else 1.0] * 8 for rank in range(4)}
    profile = Profile(recorded=Recorded(path="times.csv", times=times))
    [score] = simulate(Setting(name="job", profiles=(profile,)), [NEVER], SHAPE)
    assert score.time_ratio == pytest.approx(3.0)


def test_an_episode_lasts_for_its_seconds_however_much_it_slows_the_job():
    episode = Episode(rank=0, begin=5.0, end=45.0, factor=4.0)
    [score] = simulate(job(episodes=((episode,),)), [NEVER], SHAPE)
    assert score.seconds == pytest.approx(40 + 90), "ten steps fit into the episode"
    assert score.seconds_healthy == pytest.approx(100)


def test_a_replacement_leaves_its_episode_behind_but_meets_later_ones():
    current = Episode(rank=0, begin=0.0, end=100.0, factor=2.0)
    later = Episode(rank=0, begin=110.0, end=130.0, factor=2.0)
    [score] = simulate(job(episodes=((current, later),)), [ONCE], SHAPE)
    assert score.seconds == pytest.approx(20 * 2 + SHAPE.surge_seconds + 80)
    assert score.false_positives == 1


def test_a_stop_does_not_end_the_episodes_of_other_machines():
    episode = Episode(rank=1, begin=0.0, end=100.0, factor=2.0)
    [score] = simulate(job(episodes=((episode,),)), [ONCE], SHAPE)
    assert score.seconds == pytest.approx(100 + 80), "ten slow steps before the stop, and ten after it"


def test_episodes_follow_their_pattern():
    pattern = EpisodePattern(1000, seconds=(10, 1000), factors=(1.5, 3.0))
    episodes = pattern.draw(random.Random(0), workers=2, until=1e6)
    durations = [episode.end - episode.begin for episode in episodes]
    assert np.median(durations) == pytest.approx(100, rel=0.2)
    assert len(episodes) == pytest.approx(2 * 1e6 / (1000 + np.mean(durations)), rel=0.1)
    assert all(1.5 <= episode.factor <= 3.0 for episode in episodes)


@pytest.mark.parametrize(("setting", "false_positives"), [({}, 1), ({"straggler_factor": ANY_SLOWDOWN}, 0)])
def test_the_scenario_decides_whether_a_slightly_slow_worker_is_a_straggler(setting, false_positives):
    [score] = simulate(job(slow(1.15, 0), **setting), [ONCE], SHAPE)
    assert (score.false_positives, len(score.found)) == (false_positives, 1 - false_positives)


@pytest.mark.parametrize("scenario", BREAK_EVEN_SCENARIOS, ids=lambda scenario: scenario.name)
def test_the_break_even_scenarios_match_their_names(scenario):
    slowdowns = {
        "one-1.15": [1.15],
        "one-1.4": [1.4],
        "one-1.4-uneven": [1.4],
        "two-1.4": [1.4, 1.4],
        "one-2.36": [2.36],
        "rank-1.4": [1.4],
    }.get(scenario.name, [])
    setting = scenario.setting(range(8), JobShape(required=4, backups=0), 2.0)
    assert setting.restarts_all
    assert any(setting.episodes) == scenario.name.endswith("episodes")

    step_times = setting.step_times(4)[0]
    first_machines = step_times.slowdown(0, [ProcessId()] * 4)
    next_machines = step_times.slowdown(0, [ProcessId(2)] * 4)
    assert first_machines[first_machines > 1].tolist() == slowdowns
    assert next_machines[next_machines > 1].tolist() == (slowdowns if scenario.name == "rank-1.4" else [])

    healthy = setting.step_times(4, healthy=True)[0].seconds(0, [ProcessId()] * 4)
    assert healthy.mean() == pytest.approx(2.0, rel=0.01)
    assert healthy.std() / 2.0 == pytest.approx(0.12 if "uneven" in scenario.name else 0.02, rel=0.1)


def test_one_name_selects_the_break_even_scenarios_and_their_size():
    selected = builtin_scenarios(["break-even"], SHAPE, range(1), 2.0)
    assert [named.name for named in selected] == [scenario.name for scenario in BREAK_EVEN_SCENARIOS]
    assert default_sizes(["break-even"]) == default_sizes(["one-1.4", "uneven"]) == (4, 0)
    assert default_sizes([]) == default_sizes(["one-1.4", "bursts"]) == (8, 2)
