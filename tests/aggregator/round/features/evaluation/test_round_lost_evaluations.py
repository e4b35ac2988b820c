"""A lost evaluation that `stopWhen` or `checkpoint.best` needs is repeated, or the job fails."""

import pytest
from message_facts import mentions

from backupsync.analysis.run_warnings import RunCounters
from backupsync.trace import Evaluation, Noticed
from backupsync_aggregator.round import events
from backupsync_aggregator.round.effects import Evaluate, Finish

from ...round_dsl import Job, member

BEST = {"best": {"metric": "m", "direction": "Minimize"}}
STOP = {"metric": "m", "below": 0.0}
each_need = pytest.mark.parametrize("need", ["best", "stopWhen"])


def job_of(need, workers=1, backups=0, **training):
    training |= {"evaluation": {"everyIterations": 1}, "stopWhen": STOP if need == "stopWhen" else None}
    return Job(workers, backups, training=training, checkpoint=BEST if need == "best" else {}).start()


def requested(job):
    return [(request.iteration, request.is_earlier) for request in job.emitted.all(Evaluate)]


def evaluating_1_at_iteration_3(need):
    job = job_of(need, backups=1)
    assert job.push(0).evaluating == [0]
    while job.round.iteration < 3:
        job.push(1)
    return job


@each_need
@pytest.mark.parametrize("has_notice", [False, True], ids=["killed", "evicted"])
def test_it_is_repeated_on_its_own_parameters_although_no_worker_is_spare(need, has_notice):
    job = evaluating_1_at_iteration_3(need)
    if has_notice:
        job.evaluated(0, error="aborted")
    job.leave(0)
    emitted = job.push(1)
    assert (emitted.evaluating, emitted.assigned) == ([1], [])
    assert requested(job) == [(1, False), (1, True)]
    job.evaluated(1, m=1.0)
    assert job.ready(1).assigned
    counters = RunCounters()
    for line in job.emitted.lines(Evaluation):
        counters.take(line)
    assert (counters.evaluated, counters.unevaluated, job.emitted.lines(Noticed)) == (1, 0, [])


def test_one_that_the_job_does_not_need_is_of_the_current_parameters():
    job = evaluating_1_at_iteration_3(None)
    job.leave(0)
    job.enter(0)
    assert requested(job) == [(1, False), (3, False)]


@each_need
def test_a_checkpoint_records_it_until_it_is_repeated(need):
    job = evaluating_1_at_iteration_3(need)
    job.leave(0)
    assert job.round.saved().evaluations.earlier == 1


@each_need
@pytest.mark.parametrize("backups", [0, 1])
def test_an_evaluate_that_kills_every_worker_fails_the_job(need, backups):
    job = job_of(need, backups=backups)
    job.push(0)
    for _ in range(30):
        if job.emitted.finish:
            break
        members = job.round.members
        if evaluators := [one.rank for one, view in members.items() if view.evaluating]:
            job.leave(*evaluators)
            job.enter(*evaluators)
        else:
            job.push(next(one.rank for one, view in members.items() if view.assignment))
    assert job.emitted.finish == ("Failed", "EvaluationLost")
    assert 3 <= len(requested(job)) <= 3 + 2 * backups
    assert mentions(job.round.message, f"{need}.metric = 'm'", "iteration 1", "stallSeconds", "--resume")
    assert job.round.saved().evaluations.earlier == 1 or (
        job.round.iteration,
        job.round.saved().evaluations.due,
    ) == (1, True)


def test_the_loss_of_all_workers_at_once_does_not_use_up_its_tries():
    job = job_of("best", workers=5)
    job.push(*range(5))
    for rank in range(5):
        job.leave(rank)
    assert job.enter(0).evaluating == [0]
    assert job.round.phase == "Training"


def test_the_final_one_waits_for_a_new_worker_if_it_may_give_the_best_model():
    job = job_of("best", iterations=1)
    job.push(0)
    job.leave(0)
    assert job.tick(599).finish is None
    assert job.enter(0).evaluating == [0]
    assert job.evaluated(0, m=1.0).finish == ("Succeeded", "Completed")


def test_if_no_worker_comes_for_the_final_one_the_job_fails_and_keeps_its_model():
    job = job_of("best", iterations=1)
    job.push(0)
    job.leave(0)
    [finish] = job.tick(600).all(Finish)
    assert (finish.outcome, finish.reason, finish.trained) == ("Failed", "EvaluationLost", True)


def test_no_worker_is_awaited_for_a_script_that_has_left_its_loop():
    job = job_of("best")
    job.push(0)
    job.on(events.ProgramFinished(member(0), "done"))
    assert job.leave(0).finish == ("Failed", "EvaluationLost")


def test_early_stopping_does_not_need_the_final_one():
    job = job_of("stopWhen", iterations=1)
    job.push(0)
    assert job.leave(0).finish == ("Succeeded", "Completed")
