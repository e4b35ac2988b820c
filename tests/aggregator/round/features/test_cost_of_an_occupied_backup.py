"""The lost time of a slow worker predicts what its replacement gains, as in examples/slow_pod.py."""

import random

import pytest

from backupsync.analysis.waiting.parameter_server import GradientWaits
from backupsync.analysis.waiting.totals import WaitingTotals
from backupsync.trace import Line

from ..round_dsl import Job
from .timed_workers import Step, run


def train(slowdown, *, adaptive_wait, scale):
    """Return the gradients per second and the time breakdown of three workers that pause in turn."""
    job = Job(2, 1, aggregation={"adaptiveWait": adaptive_wait}, training={"iterations": 600})
    noise = random.Random(0)

    def step_of(assigned):
        rank = assigned.member.rank
        seconds = 0.1 * (slowdown if rank == 2 else 1) + noise.uniform(0.0, 0.03)
        seconds_into_turn = (job.now / scale + seconds - 2 * rank) % 6
        pause_seconds = max(0.0, 1.6 - seconds_into_turn)
        return Step(0.0, seconds + pause_seconds, 0.002).times(scale)

    iterations = run(job, step_of)
    totals = WaitingTotals()
    for line in filter(None, map(GradientWaits().take, job.emitted.lines(Line))):
        totals.take(line)
    return sum(line.accepted for line in iterations) / job.now, totals.breakdown()


@pytest.mark.parametrize(
    ("slowdown", "adaptive_wait", "scale"), [(10, True, 1), (10, False, 1), (10, True, 100), (4, True, 1)]
)
def test_the_lost_time_predicts_the_gain_within_a_quarter(slowdown, adaptive_wait, scale):
    rate_before, breakdown = train(slowdown, adaptive_wait=adaptive_wait, scale=scale)
    rate_after, _ = train(1, adaptive_wait=adaptive_wait, scale=scale)

    (slow,) = breakdown.slow_workers
    predicted_gain = slow.lost_seconds / (slow.seconds - slow.lost_seconds)
    assert predicted_gain == pytest.approx(rate_after / rate_before - 1, rel=0.25)
    assert breakdown.findings[0].ranks == (2,)
