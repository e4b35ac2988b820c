"""An evaluation that was due or running at a checkpoint runs after the resume, and counts once."""

import pytest

from backupsync.trace import Evaluation
from backupsync_aggregator.round import Origin, events
from backupsync_aggregator.round.effects import Evaluate, Finish

from ...round_dsl import Job

BEST = {"best": {"metric": "m", "direction": "Minimize"}}
PATIENT = {"metric": "m", "direction": "Minimize", "noBetterFor": 2}


def job_of(backups=0, origin=None, **training):
    training = {"evaluation": {"everyIterations": 2}} | training
    job = Job(1, backups, training=training, checkpoint=BEST, origin=origin)
    job.on(events.DataLength(3))
    return job


def resume(job, **training):
    """Return the job that continues from a checkpoint written now. No worker has joined it."""
    saved = job.round.saved()
    origin = Origin(
        saved.iteration,
        saved.examples,
        saved.next_ticket,
        saved.returned,
        plateau=saved.plateau,
        evaluations=saved.evaluations,
        early_end=saved.early_end,
    )
    before = job.spec.training.model_dump(by_alias=True, exclude_unset=True)
    return job_of(job.spec.aggregation.backup_workers, origin, **before | training)


def train_to(job, iteration):
    while job.round.iteration < iteration:
        job.push(next(member.rank for member, view in job.round.members.items() if view.assignment))
    return job


def answer(job, value):
    rank = job.emitted.all(Evaluate)[-1].member.rank
    job.evaluated(rank, m=value)
    job.ready(rank)


def requested(job):
    return [(request.iteration, request.is_earlier) for request in job.emitted.all(Evaluate)]


@pytest.mark.parametrize("ending", [{"stop": True}, {"suspend": True}, {}], ids=["stop", "suspend", "crash"])
@pytest.mark.parametrize("backups", [0, 1])
@pytest.mark.parametrize(("schedule", "iteration"), [({"everyIterations": 2}, 2), ({"everyEpochs": 1}, 3)])
def test_an_unfinished_evaluation_runs_after_the_resume(ending, backups, schedule, iteration):
    job = train_to(job_of(backups, evaluation=schedule).start(), iteration)
    job.ask(**ending)
    assert requested(resume(job).start()) == [(iteration, False)]


def test_a_finished_evaluation_is_not_repeated():
    job = train_to(job_of().start(), 2)
    answer(job, 1)
    job.ask(stop=True)
    assert requested(resume(job).start()) == []


def test_an_evaluation_that_falls_due_in_the_last_iteration_before_a_suspension_runs_after_it():
    job = train_to(job_of().start(), 1)
    job.ask(suspend=True)
    assert job.push(0).finish == ("Suspended", "Suspended")
    assert requested(resume(job).start()) == [(2, False)]


def test_a_suspension_that_is_called_off_costs_no_evaluation():
    job = train_to(job_of(1).start(), 3)
    assert job.ask(suspend=True).finish is None
    job.ask(suspend=False)
    answer(job, 1)
    assert [(line.iteration, line.metrics) for line in job.emitted.lines(Evaluation)] == [(2, {"m": 1})]


def test_a_second_stop_before_any_worker_has_joined_keeps_the_evaluation():
    resumed = resume(train_to(job_of(1).start(), 3))
    resumed.ask(stop=True)
    assert requested(resume(resumed).start()) == [(2, True)]


def test_the_deadline_does_not_count_the_wait_for_workers():
    resumed = resume(train_to(job_of(evaluation={"everyIterations": 2, "deadlineSeconds": 5}).start(), 2))
    resumed.tick(10)
    assert requested(resumed.start()) == [(2, False)]


def test_training_waits_for_the_repeated_evaluation_only_until_a_backup_has_joined():
    resumed = resume(train_to(job_of(1).start(), 2))
    emitted = resumed.enter(0)
    assert (emitted.evaluating, emitted.assigned) == ([0], [])
    assert [member.rank for member in resumed.enter(1).assigned] == [1]


def test_an_epoch_that_ended_during_an_earlier_evaluation_is_evaluated_after_that_one():
    job = train_to(job_of(1, evaluation={"everyEpochs": 1}).start(), 7)
    [(earlier, _)] = requested(job)
    resumed = resume(job).start()
    answer(resumed, 1)
    resumed.push(1, 0)
    assert requested(resumed) == [(earlier, True), (8, False)]


def test_an_evaluation_whose_worker_gives_up_goes_to_another_worker():
    job = Job(2, training={"evaluation": {"everyIterations": 1}}).start()
    job.push(0, 1)
    assert job.evaluated(0, error="aborted").evaluating == [1]


def test_a_repeated_evaluation_counts_once_towards_early_stopping():
    job = train_to(job_of(stopWhen=PATIENT).start(), 2)
    answer(job, 1)
    train_to(job, 4).ask(stop=True)
    resumed = resume(job).start()
    answer(resumed, 2)
    answer(train_to(resumed, 6), 2)
    assert (resumed.round.reason, resumed.round.iteration) == ("StoppedEarly", 6)


def test_a_stop_during_the_final_evaluation_leaves_it_to_the_resumed_job():
    job = train_to(job_of(iterations=1).start(), 1)
    [finish] = job.ask(stop=True).all(Finish)
    assert (finish.outcome, finish.trained) == ("Suspended", True)
    resumed = resume(job).start()
    answer(resumed, 1)
    assert (requested(resumed), resumed.emitted.finish) == ([(1, False)], ("Succeeded", "Completed"))


def test_an_earlier_evaluation_and_the_final_one_both_run_after_the_resume():
    job = train_to(job_of(1, iterations=3).start(), 3)
    job.ask(stop=True)
    resumed = resume(job).start()
    answer(resumed, 1)
    answer(resumed, 1)
    assert requested(resumed) == [(2, True), (3, False)]
    assert resumed.emitted.finish == ("Succeeded", "Completed")


def test_a_job_that_had_stopped_early_only_finishes_its_final_evaluation():
    job = train_to(job_of(1, stopWhen={"metric": "m", "below": 0.0}).start(), 3)
    answer(job, -1)
    job.ask(stop=True)
    resumed = resume(job).start()
    answer(resumed, 1)
    assert (resumed.emitted.assigned, resumed.emitted.finish) == ([], ("Succeeded", "StoppedEarly"))
    assert resume(resumed).start().emitted.assigned, "resuming a job that has succeeded trains it further"


def test_a_job_that_failed_for_its_metric_begins_with_an_evaluation():
    job = train_to(job_of().start(), 2)
    assert job.evaluated(0, other=1).finish == ("Failed", "UnknownMetric")
    assert requested(resume(job).start()) == [(2, False)]
