"""A late worker may report an unreadable example that the job has already left out."""

from backupsync_aggregator.round import events

from ..round_dsl import member
from .test_lost_examples import job_over, positions_of, train


def report_unreadable(job, rank, position):
    assigned = job.assignments[member(rank)]
    job.on(
        events.BatchAbandoned(
            member(rank), assigned.iteration, assigned.ticket, unreadable="OSError", position=position
        )
    )


def compute_until_assigned(job, rank, position) -> list[int]:
    """Let a worker compute until its mini-batch has this example, and return the accepted examples."""
    accepted = []
    while position not in (positions := positions_of(job.assignments[member(rank)])):
        accepted += positions
        job.push(rank)
    return accepted


def test_a_late_report_of_an_example_that_is_left_out_does_not_cost_its_mini_batch():
    job = job_over(40, 1, 1, aggregation={"maxRequeues": 1}, epochs=1, maxLeftOut=0.2)
    assert positions_of(job.assignments[member(0)]) == [0, 1, 2, 3]
    accepted = []
    for position in (1, 1, 2):
        job.ready(1)
        accepted += compute_until_assigned(job, 1, position)
        report_unreadable(job, 1, position)
    report_unreadable(job, 0, 1)
    job.ready(0)
    job.ready(1)
    accepted += train(job, {1, 2})
    assert sorted(accepted) == [0, *range(3, 40)]
    assert job.lost_examples.total == 2
