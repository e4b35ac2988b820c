"""The scripts that draw the break-even rule and time its decisions."""

import pytest

from backupsync.analysis.waiting.lost_time import BLOCK
from backupsync.planner.stragglers.break_even import PRICE_MULTIPLE
from backupsync_client.simulate.job_model import JobShape


def test_the_picture_shows_a_replacement_at_twice_the_price_and_faster_iterations_after_it(bench):
    picture = bench("break_even_picture")
    recording = picture.record()
    *_, before_last, last = recording.losses
    assert before_last.seconds < PRICE_MULTIPLE * recording.price <= last.seconds
    for point in recording.iteration_times:
        assert point.seconds == pytest.approx(2.8 if point.minutes <= last.minutes else 2.0, rel=0.1)
    assert len(picture.draw(recording).axes) == 2


@pytest.mark.parametrize("restarts_all", [False, True])
def test_every_decision_is_timed_and_some_replace_workers(bench, restarts_all):
    shape = JobShape(required=10, backups=0, iterations=400)
    job = bench("decision_time").timed_job(shape, 2.36, restarts_all=restarts_all)
    assert len(job.decisions) == len(job.attributions) == shape.iterations // BLOCK
    assert job.history.steps
