"""Scoring: false positives, ineffective replacements and detection delays."""

import numpy as np
import pytest

from backupsync_client.simulate.comparison import ALL, compare
from backupsync_client.simulate.job_model import JobShape
from backupsync_client.simulate.scenarios import builtin_scenarios
from backupsync_client.simulate.scoring import Detection, Score, ScoreKeeper, total
from backupsync_client.simulate.straggler_rules import NEVER, ORACLE

HEALTHY, SLOW = np.array([1.0, 1.0, 1.1]), np.array([1.0, 2.0, 1.1])


def flags(*ranks):
    return np.isin(np.arange(3), ranks)


def test_a_straggler_is_detected_in_the_window_that_flags_it():
    ledger = ScoreKeeper(4, {1: 100})
    ledger.window(60, HEALTHY, flags())
    ledger.window(120, SLOW, flags())
    ledger.window(180, SLOW, flags(1))
    ledger.window(240, SLOW, flags(1))
    assert ledger.found() == (Detection(job=4, rank=1, windows=2, iterations=80),)


def test_flagging_before_the_onset_is_not_a_detection():
    ledger = ScoreKeeper(0, {1: 100})
    ledger.window(60, HEALTHY, flags(1))
    ledger.window(120, SLOW, flags())
    assert ledger.found() == (Detection(job=0, rank=1),), "detectable, but not detected"


def test_a_worker_replaced_before_its_onset_is_not_a_straggler():
    ledger = ScoreKeeper(0, {1: 100})
    for at in (60, 120, 180):
        ledger.window(at, HEALTHY, flags())
    assert ledger.found() == ()


@pytest.mark.parametrize(
    ("slowdown", "after", "replaces", "false", "futile"),
    [
        (1.0, 1.0, True, 1, 0),
        (1.49, 1.0, False, 1, 0),
        (2.0, 1.0, True, 0, 0),
        (2.0, 2.0, True, 0, 1),
        (2.0, 2.0, False, 0, 0),
    ],
    ids=["healthy", "not slow enough", "right", "as slow elsewhere", "a restart may be tried"],
)
def test_actions_are_false_positive_ineffective_or_correct(slowdown, after, replaces, false, futile):
    ledger = ScoreKeeper(0, {})
    ledger.count_action(slowdown, after, replaces=replaces)
    assert (ledger.actions, ledger.false_positives, ledger.futile_actions) == (1, false, futile)


def score(**changed):
    result = {
        "scenario": "x", "rule": "r", "jobs": 2, "iterations": 2000, "workers": 5, "seconds": 3600.0,
        "seconds_without": 4000.0, "false_positives": 3, "futile_actions": 0, "actions": 4, "found": (),
    }  # fmt: skip
    return Score(**{**result, **changed})


def test_rates_follow_from_counts():
    result = score(found=(Detection(job=0, rank=1, windows=7, iterations=90), Detection(job=1, rank=1)))
    assert result.false_per_10000 == pytest.approx(3.0)
    assert result.worker_hours == pytest.approx(5.0)
    assert result.saved == pytest.approx(0.1)
    assert result.mean_iteration_seconds == pytest.approx(1.8)
    assert (result.found_share, result.delays()) == (0.5, [7])
    assert score().found_share is None


def test_scores_add_up():
    result = total([score(), score(seconds=3000.0, found=(Detection(job=0, rank=0),))], ALL)
    assert (result.jobs, result.iterations, result.false_positives, result.seconds) == (4, 4000, 6, 6600.0)
    assert result.saved == pytest.approx(1 - 6600 / 8000)
    assert len(result.found) == 1


def test_a_comparison_is_the_same_every_time_and_other_seeds_are_other_jobs():
    shape = JobShape(iterations=1500)
    names = ["tail", "bursts", "deaths", "beyond"]

    def decided(first):
        return compare(
            builtin_scenarios(names, shape, range(first, first + 1), 2.0), [ORACLE, NEVER], shape, first
        )

    assert decided(5) == decided(5)
    assert decided(5).lines != decided(6).lines


def test_never_acting_saves_nothing_and_the_oracle_detects_all():
    shape = JobShape(iterations=3000)
    result = compare(builtin_scenarios(["beyond"], shape, range(2), 2.0), [ORACLE, NEVER], shape, 0)
    oracle, never = result.totals
    assert (never.steps, never.saved, never.found) == (0, 0.0, 0)
    assert (oracle.steps, oracle.found, oracle.false_steps) == (6, 6, 0)
    assert oracle.saved > 0.3
    assert never.iteration_seconds > 1.4 * oracle.iteration_seconds
