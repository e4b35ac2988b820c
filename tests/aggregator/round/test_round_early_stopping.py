"""Early stopping, and evaluation after each epoch."""

import math

import pytest
from message_facts import mentions

from backupsync.trace import Evaluation, Noticed
from backupsync_aggregator.round import Origin, events

from .round_dsl import Job, member

PATIENT = {"noBetterFor": 2, "direction": "Minimize"}


def early_stopping_job(rule, origin=None, **training):
    training |= {"evaluation": {"everyIterations": 1}, "stopWhen": {"metric": "m", **rule}}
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
    second = early_stopping_job(PATIENT, Origin(plateau=first.round.plateau))
    scores(second, 2)
    assert second.emitted.finish == ("Succeeded", "StoppedEarly")
    scores(
        early_stopping_job(PATIENT, Origin(plateau=second.round.plateau)), 2, 2
    )  # patience resets on resume


def test_patience_resets_even_if_a_last_evaluation_exceeded_it():
    first = early_stopping_job(PATIENT | {"noBetterFor": 3})
    scores(first, 1, 2, 2, 2)
    resumed = early_stopping_job(PATIENT, Origin(plateau=first.round.plateau))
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


def test_a_stream_has_no_epochs_to_evaluate_by():
    job = Job(2, training={"evaluation": {"everyEpochs": 1}})
    assert job.on(events.DataLength(None)).finish == ("Failed", "EpochsUnknown")


def test_a_failed_evaluation_names_the_fields_that_depended_on_it():
    job = early_stopping_job(PATIENT)
    job.push(0)
    assert (
        job.evaluated(0, error="KeyError").lines(Noticed)[0].fact.endswith("no result for training.stopWhen")
    )
