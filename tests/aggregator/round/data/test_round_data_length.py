"""A mismatch in dataset length is warned about once, or fails a job that counts epochs."""

import pytest

from backupsync.trace import Ended, Noticed
from backupsync_aggregator.round import MemberId, Origin, events

from ..round_dsl import Job


def job_of(training, length=16, **how):
    """A job whose first worker reports a dataset with the given number of mini-batches."""
    job = Job(workers=2, training=training, **how)
    job.on(events.DataLength(length))
    return job


def report_lengths(job, *lengths):
    for rank, length in enumerate(lengths):
        job.join(rank)
        job.on(events.MemberReady(MemberId(rank, 1), -1, length))
    return job


def warnings_of(job):
    return [line.reason for line in job.emitted.lines(Noticed)]


STOPPED = Origin(iteration=4, examples=32, next_ticket=12, returned=(9, 10, 11), aggregator_attempt=2)


@pytest.mark.parametrize("length", [512, 3])
def test_epochs_do_not_continue_over_data_that_has_grown_or_shrunk(length):
    job = report_lengths(job_of({"epochs": 20}, origin=STOPPED), length)
    assert job.emitted.finish == ("Failed", "DataChanged")
    (line,) = job.emitted.lines(Ended)
    assert f"has {length} mini-batches, but had 16" in line.message
    assert "changedData" in line.message


def test_iterations_continue_over_data_that_has_grown_and_it_is_reported():
    job = report_lengths(job_of({"iterations": 50}, origin=STOPPED), 512, 512)
    assert job.round.phase == "Training"
    assert warnings_of(job) == ["DataChanged"]


@pytest.mark.parametrize("training", [{"epochs": 2}, {"iterations": 9}])
def test_workers_whose_data_differs_fail_the_job(training):
    job = report_lengths(job_of(training), 16, 15)
    assert job.emitted.finish == ("Failed", "WrongData")
    assert "worker 1 has 15 mini-batches, but other workers have 16" in job.round.message


def test_a_dataset_with_one_more_example_fails_the_job_although_it_has_as_many_mini_batches():
    job = job_of({"epochs": 2})
    for rank, examples in enumerate((62, 63)):
        job.join(rank)
        job.on(events.MemberReady(MemberId(rank, 1), -1, 16, examples))
    assert job.emitted.finish == ("Failed", "WrongData")


def test_a_script_may_switch_to_a_dataset_of_another_length():
    job = Job(2, program={"script": "train.py"})
    job.on(events.DataLength(16))
    job.start().push(0, 1)
    for _ in range(3):
        job.on(events.MemberReady(MemberId(1, 1), -1, 15))
    assert warnings_of(job) == ["DataDiffers"]
    assert job.emitted.finish is None


@pytest.mark.parametrize("origin", [Origin(), STOPPED])
def test_equal_or_unknown_dataset_lengths_cause_no_warning(origin):
    job = report_lengths(job_of({"epochs": 2}, origin=origin), 16, None)
    assert job.round.phase == "Training"
    assert (
        warnings_of(report_lengths(job_of({"iterations": 9}, length=None), 16, 12)) == warnings_of(job) == []
    )


@pytest.mark.parametrize(("length", "examples", "expected"), [(1, 3, True), (1, 4, False), (2, 3, False)])
def test_a_mini_batch_larger_than_the_data_is_reported(length, examples, expected):
    job = report_lengths(job_of({"iterations": 9}, length=length), length, length)
    for rank in (0, 1, 0, 1):
        job.push(rank, examples=examples)
    assert warnings_of(job) == ["BatchOfAllData"] * expected


@pytest.mark.parametrize(("length", "examples", "expected"), [(1, 8, True), (1, 9, False), (2, 8, False)])
def test_more_local_steps_than_the_data_has_mini_batches_are_reported(length, examples, expected):
    job = report_lengths(job_of({"iterations": 9}, length, aggregation={"localSteps": 3}), length, length)
    job.push(0, examples=examples)
    assert warnings_of(job) == ["StepsBeyondData"] * expected


def test_a_job_that_discards_late_batches_expects_n_per_update_before_its_first():
    assert job_of({"epochs": 1}, aggregation={"droppedBatches": "Discard"}).round.iterations_total == 8
