"""Each correction that decides whether a cause is named, with given times on both sides of it."""

from collections import Counter

import pytest

from backupsync.analysis.waiting.late_step import causes_of
from backupsync.analysis.waiting.slow_ranks import UNEXPLAINED, Slowness
from backupsync.analysis.waiting.steps import Step

USUAL = Step(1.0, data=0.0, size=100)
SHORT = Step(0.01, data=0.0)
WITH_OTHER = Step(1.0, data=0.0, other=1.0)


def causes(usual, slowdown=1.0, exponent=1.0, **fields):
    """Return the seconds of each cause, for a step that differs from the usual one in `fields`."""
    totals = Counter()
    for cause, seconds in causes_of(usual._replace(**fields), usual, Slowness("compute", slowdown), exponent):
        totals[cause] += seconds
    return {cause: round(seconds, 6) for cause, seconds in totals.items() if seconds > 1e-9}


@pytest.mark.parametrize("cause", ["gc", "data", "push"])
@pytest.mark.parametrize(("usual", "noise", "delay"), [(USUAL, 0.025, 0.035), (SHORT, 0.0015, 0.0025)])
def test_a_delay_within_the_noise_has_no_cause(cause, usual, noise, delay):
    assert causes(usual, **{cause: noise}) == {UNEXPLAINED: noise}
    assert causes(usual, **{cause: delay}) == {cause: delay}


def test_a_slow_machine_explains_only_its_known_slowdown():
    assert causes(USUAL, slowdown=2, compute=5) == {"compute": 2.5, UNEXPLAINED: 1.5}
    assert causes(USUAL, slowdown=2, compute=1.5) == {"compute": 0.5}


def test_a_slow_machine_is_also_slower_between_passes():
    assert causes(WITH_OTHER, slowdown=2, compute=2, other=2) == {"compute": 2}
    assert causes(WITH_OTHER, slowdown=2, compute=2, other=1.5) == {"compute": 1.5}
    assert causes(WITH_OTHER, slowdown=2, compute=2, other=3) == {"compute": 2, "extra": 1}


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        pytest.param({"size": 101}, UNEXPLAINED, id="hardly larger"),
        pytest.param({"size": 103}, "batches", id="larger"),
        pytest.param({"size": 200, "exponent": 0.15}, UNEXPLAINED, id="the size hardly matters"),
        pytest.param({"size": 200, "exponent": 0.25}, "batches", id="the size matters"),
        pytest.param({"size": 200, "batch_size": 2}, UNEXPLAINED, id="a balanced batch"),
        pytest.param({"size": 200, "compilations": 1}, UNEXPLAINED, id="it has compiled"),
    ],
)
def test_when_a_larger_input_explains_a_delay(fields, cause):
    assert causes(USUAL, compute=1.04, **fields) == {cause: 0.04}


def test_an_input_explains_nothing_if_the_usual_size_is_unknown():
    assert causes(USUAL._replace(size=0), compute=2, size=200) == {UNEXPLAINED: 1}


def test_an_input_explains_at_most_the_square_of_its_size_and_some_noise():
    assert causes(USUAL, compute=11, size=200) == {"batches": 3.03, UNEXPLAINED: 6.97}


@pytest.mark.parametrize("wait", ["contention", "throttling"])
@pytest.mark.parametrize(("part", "cause"), [("data", "data"), ("push", "push"), ("other", "extra")])
def test_waiting_for_a_cpu_excuses_up_to_half_a_step(wait, part, cause):
    assert causes(USUAL, **{part: 0.3, wait: 0.3}) == {UNEXPLAINED: 0.3}
    assert causes(USUAL, **{part: 0.4, wait: 0.3}) == {cause: 0.4}
    assert causes(USUAL, **{part: 0.5, wait: 9}) == {UNEXPLAINED: 0.5}
    assert causes(USUAL, **{part: 0.6, wait: 9}) == {cause: 0.6}


def test_a_transfer_must_take_twice_the_usual_time():
    usual = USUAL._replace(push=1)
    assert causes(usual, push=2) == {UNEXPLAINED: 1}
    assert causes(usual, push=2.1) == {"push": 1.1}


def test_a_short_pause_between_passes_may_be_the_schedulers():
    assert causes(SHORT, other=0.015) == {UNEXPLAINED: 0.015}
    assert causes(SHORT, other=0.025) == {"extra": 0.025}


def test_the_work_between_passes_may_vary_by_a_tenth():
    assert causes(WITH_OTHER, other=1.15) == {UNEXPLAINED: 0.15}
    assert causes(WITH_OTHER, other=1.17) == {"extra": 0.17}


def test_the_work_between_passes_may_grow_somewhat_faster_than_the_passes():
    assert causes(WITH_OTHER, compute=2, other=2.6) == {UNEXPLAINED: 2.6}
    assert causes(WITH_OTHER, compute=2, other=2.7) == {UNEXPLAINED: 1, "extra": 1.7}


def test_a_loader_that_cannot_be_seen_is_not_called_extra_work():
    assert causes(USUAL, data=None, other=1) == {"unknown": 1}


def test_noise_between_passes_is_also_allowed_for_on_a_slow_machine():
    assert causes(WITH_OTHER, slowdown=2, other=2.05) == {"compute": 1, UNEXPLAINED: 0.05}


def test_extra_work_is_found_if_the_usual_step_has_no_computing():
    assert causes(WITH_OTHER._replace(compute=0), other=2) == {"extra": 1}


@pytest.mark.parametrize("part", ["gc", "data"])
def test_only_the_time_beyond_that_of_a_healthy_rank_is_a_delay(part):
    assert causes(USUAL._replace(**{part: 1}), **{part: 1.5}) == {part: 0.5}


def test_time_saved_in_one_part_takes_nothing_from_the_delay_in_another():
    assert causes(WITH_OTHER, slowdown=2, compute=0.5, other=2) == {"compute": 1}
    assert causes(WITH_OTHER, slowdown=2, compute=2, other=0.5) == {"compute": 1}


def test_an_input_explains_only_what_a_slow_machine_leaves():
    assert causes(USUAL, slowdown=2, compute=4, size=200) == {"compute": 2, "batches": 1}
