"""The order in which the features learn of an update."""

from .round_dsl import Job


def test_adaptive_wait_learns_no_step_times_from_a_redistributed_iteration():
    aggregation = {"adaptiveWait": True, "belowQuorum": {"policy": "Redistribute"}}
    job = Job(workers=2, backups=1, aggregation=aggregation, dataset_length=400).start()
    waiting = job.round._state.adaptive_wait
    job.push(0, 1, 2)
    assert waiting.previous_arrival is not None

    job.leave(1)
    job.leave(2)
    while job.round.iteration < 2:
        job.push(0)
    assert waiting.previous_arrival is None
