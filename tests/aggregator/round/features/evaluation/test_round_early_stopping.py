"""Early stopping, and evaluation after each epoch."""

import math

import pytest
from message_facts import mentions

from backupsync.trace import Evaluation, Noticed
from backupsync_aggregator.round import Origin, events
from backupsync_aggregator.round.effects import Finish

from ...round_dsl import Job, member

LIMITED = {"everyIterations": 1, "deadlineSeconds": 300}
PATIENT = {"noBetterFor": 2, "direction": "Minimize"}


def early_stopping_job(rule, origin=None, **training):
    training = {"evaluation": {"everyIterations": 1}, "stopWhen": {"metric": "m", **rule}} | training
    return Job(1, training=training, origin=origin).start()


def scores(job, *values):
    for value in values:
        assert job.round.phase == "Training"
        job.push(0)
        if math.isnan(value):
            job.on(events.EvaluationDone(member(0), job.round.iteration, {}, 0, "not finite: m", ("m",)))
        else:
            job.evaluated(0, m=value)
        job.ready(0)


@pytest.mark.parametrize(
    ("rule", "values", "expected"),
    [
        ({"below": 0.0}, [1, 0, -1], ["m", "-1", "iteration 3", "below 0"]),
        ({"above": 2.0}, [math.nan, 3], ["m", "3", "iteration 2", "above 2"]),
        (PATIENT, [3, 4, 2, 2, 5], ["2 evaluations", "no improvement", "m 2", "iteration 3"]),
        (PATIENT | {"direction": "Maximize"}, [3, 4, 2, 2], ["2 evaluations", "m 4", "iteration 2"]),
        (PATIENT | {"by": 0.5}, [3, 2.8, 2.6], ["2 evaluations", "m 3", "iteration 1"]),
        (PATIENT, [math.nan, math.nan], ["2 evaluations", "no finite m"]),
    ],
)
def test_it_ends_with_the_last_of_these_values(rule, values, expected):
    job = early_stopping_job(rule)
    scores(job, *values)
    assert job.round.reason == "StoppedEarly"
    assert mentions(job.round.message, *expected)


def test_a_restarted_aggregator_keeps_the_patience_count():
    first = early_stopping_job(PATIENT)
    scores(first, 1, 2)
    second = early_stopping_job(PATIENT, Origin(plateau=first.round.saved().plateau))
    scores(second, 2)
    assert second.emitted.finish == ("Succeeded", "StoppedEarly")
    scores(
        early_stopping_job(PATIENT, Origin(plateau=second.round.saved().plateau)), 2, 2
    )  # patience resets on resume


def test_patience_resets_even_if_a_last_evaluation_exceeded_it():
    first = early_stopping_job(PATIENT | {"noBetterFor": 3})
    scores(first, 1, 2, 2, 2)
    resumed = early_stopping_job(PATIENT, Origin(plateau=first.round.saved().plateau))
    scores(resumed, 2, 2)
    assert resumed.round.reason == "StoppedEarly"


@pytest.mark.parametrize(("metrics", "remedy"), [({"b": 1, "a": 2}, "use one of a, b"), ({}, "`evaluate`")])
def test_an_unknown_metric_fails_at_the_first_evaluation(metrics, remedy):
    job = early_stopping_job(PATIENT)
    job.push(0)
    assert job.evaluated(0, **metrics).finish == ("Failed", "UnknownMetric")
    assert "spec.training.stopWhen.metric = 'm'" in job.round.message
    assert remedy in job.round.message


def test_the_list_of_known_metrics_is_cut_short_to_fit_the_status():
    job = early_stopping_job(PATIENT)
    job.push(0)
    job.evaluated(0, **{f"accuracy_of_class_{number:04}": 1.0 for number in range(1000)})
    assert mentions(job.round.message, "spec.training.stopWhen.metric", "accuracy_of_class_0000")
    assert len(job.round.message) < 4096


def test_an_unknown_metric_costs_no_finished_model():
    job = early_stopping_job(PATIENT, iterations=1)
    job.push(0)
    emitted = job.evaluated(0, other=1)
    assert (emitted.finish, emitted.lines(Noticed)[0].reason) == (("Succeeded", "Completed"), "UnknownMetric")


def test_it_evaluates_after_the_update_that_completes_each_epoch():
    job = Job(2, training={"evaluation": {"everyEpochs": 1}})
    job.on(events.DataLength(5))
    job.start()
    for _ in range(10):
        if job.push(0, 1).evaluating:
            job.evaluated(0, m=1)
            job.ready(0)
    assert [line.iteration for line in job.emitted.lines(Evaluation)] == [3, 5, 8, 10]


def test_a_missing_backup_worker_costs_no_evaluation_that_the_job_depends_on():
    training = {"evaluation": {"everyIterations": 1}, "stopWhen": {"metric": "m", **PATIENT}}
    job = Job(2, 1, training=training)
    job.enter(0, 1)
    emitted = job.push(0, 1)
    assert (emitted.evaluating, emitted.assigned) == ([0], [])
    assert sorted(member.rank for member in job.enter(2).assigned) == [1, 2]


def test_a_stream_has_no_epochs_to_evaluate_by():
    job = Job(2, training={"evaluation": {"everyEpochs": 1}})
    assert job.on(events.DataLength(None)).finish == ("Failed", "EpochsUnknown")


def fail(job, times, error="Traceback\nNameError: name 'x' is not defined"):
    for _ in range(times):
        assert job.round.phase == "Training"
        job.push(0)
        job.evaluated(0, error=error)
        job.ready(0)


def test_the_job_fails_if_its_first_three_evaluations_raise():
    job = early_stopping_job(PATIENT)
    fail(job, 3)
    assert job.emitted.finish == ("Failed", "NoValidEvaluation")
    assert mentions(job.round.message, "stopWhen.metric = 'm'", "NameError: name 'x'", "--resume")


def test_errors_end_no_job_that_does_not_depend_on_evaluations():
    job = Job(1, training={"evaluation": {"everyIterations": 1}}).start()
    fail(job, 5)
    assert job.round.phase == "Training"


@pytest.mark.parametrize("value", [1.0, math.nan])
def test_only_three_errors_in_a_row_end_the_job(value):
    first = early_stopping_job({"below": 0.0})
    fail(first, 2)
    scores(first, value)
    resumed = early_stopping_job({"below": 0.0}, Origin(evaluations=first.round.saved().evaluations))
    fail(resumed, 3)
    assert resumed.emitted.finish == ("Failed", "NoValidEvaluation")


def test_the_first_errors_are_counted_across_a_resume():
    first = early_stopping_job(PATIENT)
    fail(first, 2)
    resumed = early_stopping_job(PATIENT, Origin(evaluations=first.round.saved().evaluations))
    fail(resumed, 1)
    assert resumed.round.reason == "NoValidEvaluation"


def test_timeouts_and_lost_workers_are_not_counted_as_errors():
    job = early_stopping_job(PATIENT, evaluation=LIMITED)
    fail(job, 2)
    for _ in range(3):
        job.push(0)
        job.evaluated(0, error="aborted")
        job.ready(0)
        job.leave(0)
        job.enter(0)
        job.tick(300)
        job.ready(0)
    assert job.round.phase == "Training"
    fail(job, 1)
    assert job.round.reason == "NoValidEvaluation"


def test_a_third_error_in_the_final_evaluation_fails_the_job_but_costs_no_model():
    job = early_stopping_job(PATIENT, iterations=3)
    fail(job, 3)
    [finish] = job.emitted.all(Finish)
    assert (finish.outcome, finish.reason, finish.trained) == ("Failed", "NoValidEvaluation", True)


def test_an_invalid_value_of_the_watched_metric_counts_as_an_error_and_the_others_are_recorded():
    job = early_stopping_job(PATIENT)
    for iteration in (1, 2, 3):
        job.push(0)
        job.on(events.EvaluationDone(member(0), iteration, {"other": 1.0}, 0, None, invalid="m is a dict"))
        job.ready(0)
    assert [line.metrics for line in job.emitted.lines(Evaluation)] == [{"other": 1.0}] * 3
    assert job.round.reason == "NoValidEvaluation"
    assert "m is a dict" in job.round.message


def test_an_evaluation_that_passes_its_deadline_is_recorded_with_the_field_and_its_value():
    job = early_stopping_job(PATIENT, evaluation=LIMITED)
    job.push(0)
    assert "training.evaluation.deadlineSeconds = 300" in job.tick(300).lines(Evaluation)[0].error
