"""`adaptiveWait` works however a step is divided between loading, the forward pass and the backward pass."""

import random

import pytest

from ..round_dsl import member
from .test_adaptive_wait import announce, job_of
from .timed_workers import Step, run

USUAL = Step(0.0, 0.33, 0.67)
SHORT_BACKWARD = Step(0.0, 0.98, 0.02)
LONG_LOADING = Step(0.94, 0.02, 0.04)
OWN_LOADER = Step(None, 0.98, 0.02)

late_announcements = pytest.mark.parametrize("step", [SHORT_BACKWARD, LONG_LOADING, OWN_LOADER], ids=str)


def updates(job, step, steps_of_rank_0):
    """Return the gradients and seconds of each update. Rank 0 has its own steps in some iterations."""

    def step_of(assigned):
        return steps_of_rank_0.get(assigned.iteration, step) if assigned.member.rank == 0 else step

    return [(line.accepted, round(line.seconds, 3)) for line in run(job, step_of)]


@late_announcements
@pytest.mark.parametrize(("workers", "backups", "seconds"), [(2, 1, 0.5), (2, 1, 60), (1, 1, 1), (6, 2, 1)])
def test_equal_machines_lose_no_gradient(step, workers, backups, seconds):
    noise = random.Random(0)
    lines = run(job_of(workers, backups), lambda _: step.times(seconds * noise.uniform(0.9, 1.1)))
    assert {line.accepted for line in lines} == {workers + backups}


@late_announcements
def test_a_slightly_slower_machine_is_waited_for(step):
    slower = dict.fromkeys(range(12), step.times(1.4))
    assert set(updates(job_of(2), step, slower)) == {(3, 1.4)}


@late_announcements
@pytest.mark.parametrize("factor", [1.7, 2.36, 5])
def test_a_slow_machine_is_not_waited_for_once_its_step_has_been_timed(step, factor):
    slow = dict.fromkeys(range(20), step.times(factor))
    assert set(updates(job_of(2, iterations=20), step, slow)[1:]) == {(2, 1.0)}


@late_announcements
def test_a_machine_that_is_no_longer_too_slow_is_waited_for_again(step):
    steps = {iteration: step.times(2.9 if iteration < 3 else 1.2) for iteration in range(12)}
    assert updates(job_of(2), step, steps)[-1] == (3, 1.2)


def test_a_machine_that_becomes_slow_is_waited_for_twice():
    slow = dict.fromkeys(range(2, 20), SHORT_BACKWARD.times(1.9))
    job = job_of(7, iterations=20, droppedBatches="Discard")
    waits = [seconds for _, seconds in updates(job, SHORT_BACKWARD, slow) if seconds > 1]
    assert waits == [1.13, 1.13]


@pytest.mark.parametrize(
    ("step", "stalled", "seconds"),
    [
        (USUAL, {"forward": 1000}, 1.0),
        (SHORT_BACKWARD, {"data": 1000}, 1.0),
        (SHORT_BACKWARD, {"data": 0.6}, 1.0),
        (SHORT_BACKWARD, {"forward": 1000}, 0.98 + 0.525),
        (LONG_LOADING, {"data": 1000}, 0.94 + 0.525),
    ],
)
def test_a_stalled_worker_is_given_up_once_it_is_further_behind_than_a_gradient_is_worth(
    step, stalled, seconds
):
    first, second = updates(job_of(2, iterations=2), step, {0: step._replace(**stalled)})
    assert first == (2, pytest.approx(seconds))
    assert second == (2, 1.0)


@late_announcements
@pytest.mark.parametrize("factor", [1.4, 1.9])
def test_a_worker_that_was_late_once_does_not_keep_starting_late(step, factor):
    counts = [count for count, _ in updates(job_of(iterations=6), step, {1: step.times(factor)})]
    assert counts == [8, 7, 7, 8, 8, 8]


def second_iteration_without_rank_7():
    job = job_of()
    job.enter(*range(7))
    job.after(0.98)
    for rank in range(7):
        announce(job, rank, 0.02)
    job.after(0.02).push(*range(7))
    return job


@pytest.mark.parametrize(("ready_at", "starts"), [(0.14, True), (0.16, False)])
def test_a_worker_begins_a_long_forward_pass_only_if_it_would_be_waited_for(ready_at, starts):
    job = second_iteration_without_rank_7()
    assert bool(job.after(ready_at).enter(7).assigned) == starts


def test_an_idle_worker_starts_once_an_announcement_is_overdue():
    job = second_iteration_without_rank_7()
    job.after(0.5).enter(7)
    assert not job.tick(0.6).assigned
    assert job.tick(0.1).assigned == [member(7)]
