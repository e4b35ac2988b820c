"""Step times by the block: the injector's numbers where nothing is random, its distributions elsewhere."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from backupsync.inject import Injector, Profile
from backupsync_client.simulate.pace import BLOCK, StepTimes, Who

JITTER = {"kind": "Normal", "deviation": 0.1}
CREW = [Who()] * 4
INDEX = st.integers(0, 3)
BINDINGS = st.fixed_dictionaries(
    {"kind": st.just("Persistent"), "factor": st.sampled_from([0.5, 1.5, 2.36])},
    optional={
        "ranks": st.lists(INDEX, min_size=1, max_size=3),
        "attempts": st.lists(st.integers(1, 3), min_size=1, max_size=2),
        "nodes": st.lists(st.sampled_from(["node-1", "node-2-*", "*-3"]), min_size=1, max_size=2),
        "firstIteration": st.integers(0, 2 * BLOCK),
        "iterations": st.integers(1, BLOCK),
    },
)


@given(st.lists(BINDINGS, max_size=4), st.lists(st.builds(Who, st.integers(1, 3)), min_size=4, max_size=4))
@settings(max_examples=60, deadline=None)
def test_what_is_not_random_is_what_the_injector_says(rules, crew):
    profile = Profile.model_validate({"stepSeconds": 0.1, "rules": rules})
    pace = StepTimes(profile, 4, 1.0)
    for block in (0, 1, 2):
        seconds = pace.seconds(block, crew)
        for rank, who in enumerate(crew):
            injector = Injector(profile, rank, who.attempt, who.node(rank))
            for at in (0, 1, 99, BLOCK - 1):
                assert seconds[at, rank] == pytest.approx(injector.step(block * BLOCK + at, 0).seconds)


@pytest.mark.parametrize(
    "rule",
    [
        JITTER,
        {"kind": "LogNormal", "sigma": 0.2},
        {"kind": "Gumbel", "loc": 0.954, "scale": 0.1115},
        {"kind": "Gumbel", "loc": 0.954, "scale": 0.1115, "drawnBy": "Ticket"},
        {"kind": "Exponential", "mean": 0.3},
        {"kind": "Pareto", "alpha": 3.0},
        {"kind": "BetaBinomialTail", "alpha": 3.1, "beta": 20.0, "threshold": 1.4, "meanExcess": 0.7},
        {"kind": "Sometimes", "probability": 0.3, "factor": 2.0},
        {"kind": "Pause", "every": 3, "minimumSeconds": 0.1, "maximumSeconds": 0.5},
    ],
    ids=lambda rule: f"{rule['kind']}{rule.get('drawnBy', '')}",
)
def test_what_is_random_is_drawn_from_the_injectors_distribution(pace, rule):
    ours = np.sort(np.concatenate([pace(rule).seconds(block, CREW).ravel() for block in range(8)]))
    profile = Profile.model_validate({"stepSeconds": 1.0, "rules": [rule]})
    injectors = [Injector(profile, rank, 1, "a") for rank in range(4)]
    drawn = [i.step(at, 4 * at + rank).seconds for rank, i in enumerate(injectors) for at in range(1000)]
    everywhere = np.sort(np.concatenate([ours, drawn]))
    ecdf = [
        np.searchsorted(np.sort(sample), everywhere, side="right") / len(sample) for sample in (ours, drawn)
    ]
    distance = np.max(np.abs(ecdf[0] - ecdf[1]))
    assert distance < 1.95 * np.sqrt(1 / len(ours) + 1 / len(drawn)), "Kolmogorov and Smirnov, 0.1 %"


def test_a_common_cause_strikes_all_ranks_alike(pace):
    seconds = pace({**JITTER, "drawnBy": "Iteration"}).seconds(0, CREW)
    assert (seconds == seconds[:, :1]).all()
    assert len(np.unique(seconds[:, 0])) == BLOCK
    assert not (pace(JITTER).seconds(0, CREW)[:, 0] == pace(JITTER).seconds(0, CREW)[:, 1]).any()


def test_a_block_is_the_same_whoever_asks_and_in_whatever_order(pace):
    forwards, backwards = pace(JITTER, seed=3), pace(JITTER, seed=3)
    first = [forwards.seconds(block, CREW).copy() for block in (0, 1, 2)]
    second = [backwards.seconds(block, CREW).copy() for block in (2, 1, 0)][::-1]
    assert all((a == b).all() for a, b in zip(first, second, strict=True))
    assert not (first[0] == first[1]).any()
    assert not (first[0] == pace(JITTER, seed=4).seconds(0, CREW)).any()


def test_a_successor_meets_the_luck_of_its_predecessor(pace):
    slow = {"kind": "Persistent", "factor": 2.0, "ranks": [1], "attempts": [1]}
    pace = pace(JITTER, slow)
    before, after = pace.seconds(0, CREW).copy(), pace.seconds(0, [Who(), Who(2), Who(), Who()])
    assert (before[:, 1] == 2 * after[:, 1]).all()
    assert (before[:, [0, 2, 3]] == after[:, [0, 2, 3]]).all()


def test_one_ticket_in_four_runs_to_the_end(pace):
    assert pace(JITTER).to_the_end(0).mean() == pytest.approx(0.25, abs=0.03)


def test_what_lasts_is_what_has_no_end(pace):
    episode = {"kind": "Persistent", "factor": 3.0, "ranks": [0], "firstIteration": 10, "iterations": 50}
    machine = {"kind": "Persistent", "factor": 2.0, "ranks": [2], "attempts": [1], "firstIteration": 700}
    pace = pace(episode, machine, JITTER)
    assert pace.lasting(20, CREW).tolist() == [1, 1, 1, 1]
    assert pace.lasting(700, CREW).tolist() == [1, 1, 2, 1]
    assert pace.lasting(700, [Who(), Who(), Who(2), Who()]).tolist() == [1, 1, 1, 1]
    assert pace.onsets(1.5) == {2: 700}
    assert pace.onsets(2.5) == {}


def test_a_leak_ends_with_its_process_and_a_bad_machine_does_not(pace):
    slow = {"kind": "Persistent", "factor": 2.0, "ranks": [1]}
    restarted = [Who(), Who(1, start=1), Who(), Who()]
    assert pace(slow, heals=True).lasting(0, restarted).tolist() == [1, 1, 1, 1]
    assert pace(slow, heals=False).lasting(0, restarted).tolist() == [1, 2, 1, 1]


def test_deaths_are_found_once_for_each_start(pace):
    kill = {"kind": "Kill", "ranks": [2], "firstIteration": 30}
    assert pace(kill).deaths(0, CREW) == [(30, BLOCK - 1, 2)]
    assert pace(kill).deaths(1, CREW) == [(BLOCK, 2 * BLOCK - 1, 2)], "at its first step from then on"
    assert pace(kill).deaths(0, [Who(), Who(), Who(1, start=1), Who()]) == []


def test_recorded_times_are_replayed_and_a_successor_plays_the_usual_rank():
    times = {0: [1.0, 1.1, 0.9], 1: [2.0, 2.2, 1.8], 2: [1.0, 1.2, 0.8]}
    profile = Profile.model_validate({"recorded": {"path": "r.csv", "times": times}})
    pace = StepTimes(profile, 4, 0.5)
    seconds = pace.seconds(0, CREW)
    assert seconds[:4, 1].tolist() == [2.0, 2.2, 1.8, 2.0]
    assert seconds[:2, 3].tolist() == [0.5, 0.5], "a rank that was not recorded"
    assert pace.lasting(0, CREW).tolist() == [1, 2, 1, 1]
    after = pace.seconds(0, [Who(), Who(2), Who(), Who()])
    assert after[:3, 1].tolist() in ([1.0, 1.1, 0.9], [1.0, 1.2, 0.8])
