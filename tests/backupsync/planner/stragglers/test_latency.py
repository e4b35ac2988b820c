"""Detection latency: the formula, and a simulated job that stays within it."""

import math

import pytest

from backupsync.planner.stragglers.detection import detection_latency, window_length
from backupsync.spec import StragglerSpec

from .simulated_job import SimulatedJob

LENGTHS = {
    "slow iterations: 60 of them": (3.0, 180.0),
    "fast iterations: 120 s of them": (0.5, 120.0),
    "the iteration under way is waited for": (0.7, 172 * 0.7),
    "iterations of four minutes": (240.0, 60 * 240.0),
}


@pytest.mark.parametrize(("iteration", "seconds"), LENGTHS.values(), ids=LENGTHS)
def test_window_length(iteration, seconds):
    assert window_length(StragglerSpec(), iteration) == pytest.approx(seconds)


def test_a_straggler_is_detected_within_k_plus_one_windows():
    spec = StragglerSpec()
    assert detection_latency(spec, 0.5, slack=True) == 7 * 120
    assert detection_latency(spec, 0.5, slack=False) == 4 * 120


@pytest.mark.parametrize("iteration", [0.0, -1.0, math.nan, math.inf])
def test_an_iteration_takes_a_positive_time(iteration):
    with pytest.raises(ValueError, match=r"iteration_seconds = .*positive"):
        detection_latency(StragglerSpec(), iteration, slack=True)


@pytest.mark.parametrize(("slow", "slack"), [((0,), True), ((0, 1, 2), False)])
@pytest.mark.parametrize("iteration", [0.21, 3.7])
def test_a_job_detects_its_straggler_within_the_latency(slow, slack, iteration):
    job = SimulatedJob(4, 2, mode="Observe")
    job.iteration = iteration
    job.warm().close()
    started = job.now - 1  # just before the end of a window, which it therefore leaves healthy
    job.slow(*slow)
    while "StragglerDetected" not in job.reasons():
        job.close()
    assert job.now - started <= detection_latency(job.spec, iteration, slack)
