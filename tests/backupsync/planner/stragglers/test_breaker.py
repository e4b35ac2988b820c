"""The circuit breaker, which blocks remediation during a job-wide slowdown."""

import pytest
from message_facts import mentions

from .simulated_job import SimulatedJob

QUICK = {"warmUpWindows": 1, "patience": {"withSlack": 2, "withoutSlack": 1}, "restartFirst": False}

OPENS = {
    "4 of N = 8, b = 2: more than 40 % would be 4, and b + 1 is 3": (8, 2, 4, False),
    "5 of N = 11, b = 1: 40 % is 4.8": (11, 1, 5, True),
    "4 of N = 11, b = 1: fewer than 4.8": (11, 1, 4, False),
    "b + 1 = 3 of N = 4, b = 2: 40 % is 2.4, but a small job must be able to act at once": (4, 2, 3, False),
    "2 of N = 5, b = 0: 40 % is 2": (5, 0, 2, False),
    "3 of N = 7, b = 0: 40 % is 2.8": (7, 0, 3, True),
}  # fmt: skip


@pytest.mark.parametrize(("workers", "backups", "slow", "opens"), OPENS.values(), ids=OPENS)
def test_it_opens_when_too_many_workers_are_slow_at_once(workers, backups, slow, opens):
    job = SimulatedJob(workers, backups, **QUICK).warm()
    result = job.slow(*range(slow)).close()
    assert job.history.breaker_open is opens
    assert bool(job.steps) is not opens
    assert ("StragglersJobWide" in job.reasons()) is opens
    if opens:
        assert mentions(job.events[-1].message, f"{slow} of {workers + backups} workers", "slow")
        assert job.verdict(0, result).guard == "CircuitBreaker"


def test_it_opens_when_all_workers_are_slow_and_none_stands_out():
    job = SimulatedJob(**QUICK).warm()
    job.close(3)
    job.iteration *= 1.6
    job.slow(*range(6))
    job.close()
    assert job.history.breaker_open
    assert mentions(job.events[0].message, "1.6 times", "0.21 s", "no single worker")
    assert (job.events[0].kind, job.steps) == ("Warning", [])


def test_it_stays_closed_until_the_baseline_is_known():
    job = SimulatedJob(**QUICK).warm()
    job.close(2)
    job.iteration *= 10
    job.close()
    assert not job.history.breaker_open


def test_an_iteration_that_is_slow_because_one_worker_stands_out_does_not_open_it():
    job = SimulatedJob(5, 0, **QUICK).warm()
    job.close(3)
    job.iteration *= 2
    job.slow(3).close()
    assert (job.history.breaker_open, job.remediations()) == (False, ["Surge 3"])


def test_it_closes_after_two_calm_windows_and_says_so():
    job = SimulatedJob(7, 0, **QUICK).warm().slow(0, 1, 2)
    job.close(3)
    job.slow(0)
    job.close()
    assert (job.history.breaker_open, job.remediations()) == (True, [])
    job.close()
    assert not job.history.breaker_open
    assert job.reasons().count("StragglersJobWide") == 2
    assert job.remediations() == ["Surge 0"]


def test_the_calm_windows_that_close_it_must_come_in_a_row():
    job = SimulatedJob(7, 0, **QUICK).warm()
    for _ in range(2):
        job.slow(0, 1, 2).close()
        job.slow().close()
        assert job.history.breaker_open
    job.close()
    assert not job.history.breaker_open


def test_windows_without_an_assessment_do_not_close_it():
    job = SimulatedJob(7, 0, **QUICK).warm().slow(0, 1, 2)
    job.close()
    job.absent = set(range(7))
    job.close(10)
    assert job.history.breaker_open


def test_a_slow_worker_without_data_still_counts_as_slow():
    job = SimulatedJob(7, 0, **QUICK).warm().slow(0, 1, 2)
    job.close()
    for silent in (0, 1, 2, 0, 1, 2):
        job.absent = {silent}
        job.close()
        assert (job.history.breaker_open, job.remediations()) == (True, []), (
            "the absent worker still counts as one of three slow ones"
        )
    job.absent = set()
    job.slow(0).close(2)
    assert (job.history.breaker_open, job.remediations()) == (False, ["Surge 0"])


def test_a_healthy_worker_without_data_does_not_count_as_slow():
    job = SimulatedJob(7, 0, **QUICK).warm()
    job.absent = {3, 4}
    job.slow(0).close()
    assert (job.history.breaker_open, job.remediations()) == (False, ["Surge 0"])


def test_a_lasting_slowdown_becomes_the_new_baseline():
    job = SimulatedJob(**QUICK).warm()
    job.close(8)
    job.iteration *= 1.6
    job.close(4)
    assert job.history.breaker_open
    assert job.history.baseline_windows == 8  # a slow window does not count towards the baseline
    job.close(60)
    assert not job.history.breaker_open
    assert job.history.baseline > 0.21


def test_the_baseline_follows_slow_drift_without_an_event():
    job = SimulatedJob(**QUICK).warm()
    for _ in range(40):
        job.iteration *= 1.02
        job.close()
    assert job.reasons() == []
    assert 0.3 < job.history.baseline < job.iteration < 0.5


def test_the_baseline_of_a_long_job_forgets_its_early_iterations():
    job = SimulatedJob(**QUICK).warm()
    job.close(24)
    job.iteration /= 2
    job.close(16)
    job.iteration *= 1.8  # still faster than at first
    job.close()
    assert job.history.breaker_open


def test_resizing_resets_the_baseline():
    job = SimulatedJob(**QUICK).warm()
    job.close(3)
    job.backups, job.iteration = 1, 0.9
    del job.members[5]
    job.close(5)
    assert not job.history.breaker_open
    assert job.history.baseline == pytest.approx(0.9)


def test_windows_with_a_slow_worker_do_not_update_the_baseline():
    job = SimulatedJob(5, 0, mode="Observe", **QUICK).warm()
    job.close(3)
    job.iteration *= 1.4
    job.slow(3).close(5)
    assert job.history.baseline == pytest.approx(0.21)


def test_cold_first_windows_of_a_new_aggregator_do_not_open_it():
    job = SimulatedJob(**QUICK).warm()
    job.close(3)
    job.epoch, job.window = 2, 0
    job.iteration *= 3
    job.close()
    assert not job.history.breaker_open
    job.close()
    assert job.history.breaker_open  # they are warm now, and as slow
