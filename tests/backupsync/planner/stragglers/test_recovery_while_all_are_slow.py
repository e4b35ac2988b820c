"""A straggler has not recovered if its peers merely slowed down to its speed."""

from collections.abc import Callable
from typing import NamedTuple

import pytest
from message_facts import mentions

from .simulated_job import SimulatedJob


class AllSlow(NamedTuple):
    """Worker 3 is a straggler at twice the usual time, and then all workers slow down."""

    disturb: Callable[[SimulatedJob], object]
    factors: tuple[float, float]
    """Of worker 3, and of its peers, from then on."""
    recovers: bool


def oversubscribe(job: SimulatedJob) -> None:
    job.scene["oversubscribed"] = True


def slow_down(job: SimulatedJob) -> None:
    job.iteration *= 2


def nothing(job: SimulatedJob) -> None:
    pass


CASES = {
    "the machine starves, and its peers have come to it": AllSlow(oversubscribe, (2.0, 2.0), False),
    "the machine starves, and it has become slower with them": AllSlow(oversubscribe, (4.0, 4.0), False),
    "the machine starves, and it is as fast as they were": AllSlow(oversubscribe, (1.0, 1.0), True),
    "the breaker opens, and its peers have come to it": AllSlow(slow_down, (2.0, 2.0), False),
    "the breaker opens, and it is as fast as they were": AllSlow(slow_down, (1.1, 1.0), True),
    "all become slower with neither: that is a slower job": AllSlow(nothing, (2.0, 2.0), True),
}


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_straggler_recovers_only_if_it_is_as_fast_as_its_peers_were(case):
    job = SimulatedJob(mode="Observe").warm()
    job.close(4)  # the usual time is learned
    job.slow(3).close(6)
    case.disturb(job)
    own, others = case.factors
    job.factor = lambda member: own if member.rank == 3 else others
    result = job.close(5)
    assert ("StragglerRecovered" in job.reasons()) is case.recovers
    verdict = job.verdict(3, result)
    assert (verdict.state == "Straggler") is not case.recovers
    assert mentions(verdict.reason, "all workers are slow", "0.2 s") is not case.recovers


def caught_up(disturb: Callable[[SimulatedJob], object], windows: int) -> SimulatedJob:
    """A job in which all workers have been as slow as the straggler for this many windows."""
    job = SimulatedJob(mode="Observe").warm()
    job.close(4)
    job.slow(3).close(6)
    disturb(job)
    job.slow(*range(6)).close(windows)
    return job


@pytest.mark.parametrize("disturb", [oversubscribe, slow_down])
def test_it_recovers_once_the_slowdown_ends_and_it_is_healthy(disturb):
    job = caught_up(disturb, windows=4)
    assert "StragglerRecovered" not in job.reasons()
    job.scene["oversubscribed"], job.iteration = False, 0.21
    job.slow().close(4)
    assert job.reasons().count("StragglerRecovered") == 1


@pytest.mark.parametrize("disturb", [oversubscribe, slow_down])
def test_it_is_detected_again_only_after_the_full_patience(disturb):
    job = caught_up(disturb, windows=8)
    job.scene["oversubscribed"], job.iteration = False, 0.21
    job.slow(3)
    assert not job.verdict(3, job.close()).guard  # still a straggler, but its count is reset
    assert job.verdict(3, job.close(5)).guard == "Observe"
