"""An N chosen by the backup advisor overrides the desired one."""

import pytest

from backupsync_aggregator.round import Origin, events

from ..round_dsl import Job

ADAPT = {"choose": "Adapt", "belowQuorum": {"policy": "Fail"}}


def update(job, *ranks):
    """Complete an update with one gradient from each rank; return the new N and b."""
    assert [len(job.commit(rank).updates) for rank in ranks] == [0] * (len(ranks) - 1) + [1]
    for rank in ranks:
        job.ready(rank)
    return job.round.required, job.round.backups


def test_it_holds_from_the_next_iteration_until_the_job_is_scaled():
    job = Job(4, aggregation=ADAPT).start()
    job.on(events.SplitChosen(3, 4))
    assert update(job, 0, 1, 2, 3) == (3, 1)
    job.on(job.desired)
    assert update(job, 0, 1, 2) == (3, 1)
    job.on(job.desire(range(4), 2, 2))
    assert update(job, 0, 1, 2) == (2, 2)


def test_it_falls_back_on_a_loss_that_the_desired_backups_would_tolerate():
    job = Job(2, 1, aggregation=ADAPT).start()
    job.on(events.SplitChosen(3, 3))
    assert update(job, 0, 1) == (3, 0)
    assert job.leave(2).finish is None
    assert update(job, 0, 1) == (2, 1)
    job.enter(2)
    assert update(job, 0, 1) == (3, 0)


@pytest.mark.parametrize(
    ("workers", "choose", "required"), [(4, "Adapt", 3), (5, "Adapt", 5), (4, "Never", 4)]
)
def test_a_successor_takes_it_over_unless_the_manifest_has_changed(workers, choose, required):
    before = Job(4, aggregation=ADAPT).start()
    before.on(events.SplitChosen(3, 4))
    origin = Origin(aggregator_attempt=2, chosen=before.round.saved().chosen)
    assert Job(workers, origin=origin, aggregation={"choose": choose}).start().round.required == required
