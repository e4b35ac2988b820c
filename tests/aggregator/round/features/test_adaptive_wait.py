"""With `adaptiveWait`, an update takes the gradients after the N-th that are worth their wait."""

import heapq
from itertools import count

import pytest

from backupsync.trace import Iteration
from backupsync_aggregator.round import Origin, events
from backupsync_aggregator.round.effects import AssignTicket

from ..round_dsl import Job, member, spec_of
from ..variants.test_virtual_time import SCATTER, Bench

ADAPTIVE = {"adaptiveWait": True}


def announce(job, rank, remaining=None, size=0):
    own = job.assignments[member(rank)]
    return job.on(events.Progress(member(rank), own.iteration, own.ticket, size, remaining))


def train(job, seconds, *, loading=lambda _: 0.0, size=lambda _: 0, transfer=lambda _: 0.0):
    """Run a job to its end. Each function takes an assignment, and a late worker gives up at once."""
    due, order, seen = [], count(), 0
    job.start()
    while job.round.phase == "Training":
        for own in job.emitted.all(AssignTicket)[seen:]:
            loaded, step, seen = job.now + loading(own), seconds(own), seen + 1
            for at, kind in ((0, "loaded"), (step / 3, "forward"), (step + transfer(own), "commit")):
                heapq.heappush(due, (loaded + at, next(order), kind, own))
        if job.round.deadline is not None and job.round.deadline < due[0][0]:
            job.now = job.round.deadline
            effects = job.tick()
        else:
            at, _, kind, own = heapq.heappop(due)
            if own.iteration != job.round.iteration:
                continue
            job.now, remaining = at, 2 / 3 * seconds(own) if kind == "forward" else None
            rank = own.member.rank
            effects = job.push(rank) if kind == "commit" else announce(job, rank, remaining, size(own))
        for rank in effects.notified_late:
            job.abandon(rank)
            job.ready(rank)
    return [(line.accepted, round(line.seconds, 2)) for line in job.emitted.lines(Iteration)]


def job_of(workers=7, backups=1, iterations=12, **aggregation):
    return Job(workers, backups, aggregation=ADAPTIVE | aggregation, training={"iterations": iterations})


def applied_in(job):
    return {part.ticket: update.iteration for update in job.emitted.updates for part in update.contributions}


@pytest.mark.parametrize(
    ("slow", "update"),
    [
        ([1.0], (8, 1.0)),
        ([1.1], (8, 1.1)),
        ([1.2], (7, 1.0)),
        ([5.0], (7, 1.0)),
        ([1.3, 1.3], (8, 1.3)),  # one alone would not be worth it
        ([1.1, 2.0], (7, 1.1)),
        ([1.3, 2.0], (6, 1.0)),
    ],
)
def test_a_slow_machine_is_waited_for_only_if_that_lowers_the_time_per_example(slow, update):
    job, times = job_of(8 - len(slow), len(slow)), dict(enumerate(slow))
    assert train(job, lambda own: times.get(own.member.rank, 1.0))[3:] == [update] * 9
    assert job.emitted.updates[-1].extra == update[0] - (8 - len(slow))


def test_without_the_field_an_update_has_exactly_n_gradients():
    assert train(job_of(adaptiveWait=None), lambda _: 1.0) == [(7, 1.0)] * 12


@pytest.mark.parametrize("cost", [1.5, 3, 10])
def test_a_costly_batch_is_dropped_once_and_then_waited_for(cost):
    updates = train(job := job_of(), lambda own: cost if own.ticket == 20 else 1.0)
    assert [one for one in updates if one != (8, 1.0)] == [(7, 1.0), (8, cost)]
    assert applied_in(job)[20] == 4


@pytest.mark.parametrize(("dropped", "update"), [(None, (8, 3.0)), ("Discard", (7, 1.0))])
def test_a_batch_whose_size_shows_its_cost_is_waited_for_at_once_unless_it_may_be_discarded(dropped, update):
    def cost(own):
        return 3 if own.ticket == 20 else 1

    assert [one for one in train(job_of(droppedBatches=dropped), cost, size=cost) if one != (8, 1.0)] == [
        update
    ]


def test_a_stalled_worker_is_not_waited_for_until_the_stall_has_followed_its_batch():
    updates = train(job_of(), lambda _: 1.0, loading=lambda own: 2.0 * (own.ticket == 20))
    assert [one for one in updates if one != (8, 1.0)] == [(7, 1.0), (7, 1.0), (8, 3.0)]


def test_a_worker_that_is_ready_too_late_gets_a_ticket_only_if_another_is_overdue():
    job = job_of(2)
    job.enter(0, 1)
    for rank in (0, 1):
        announce(job, rank, 1.0)
    assert not job.after(0.8).enter(2).assigned
    assert not job.after(0.2).push(0).assigned
    assert job.tick(0.6).assigned == [member(2)]


def test_a_worker_with_a_slow_link_is_soon_waited_for_only_rarely():
    updates = train(job_of(iterations=20), lambda _: 1.0, transfer=lambda own: 5.0 * (own.member.rank == 3))
    assert [at for at, one in enumerate(updates) if one != (7, 1.0)] == [0, 1, 16]


@pytest.mark.parametrize(
    "ends",
    [
        lambda job: job.on(events.Tick(silent=frozenset({member(2)}))),
        lambda job: job.leave(2),
        lambda job: job.ask(suspend=True),
        lambda job: job.tick(3.0),
    ],
    ids=["frozen", "lost", "suspended", "hung"],
)
def test_the_wait_for_a_costly_batch_ends_with_the_gradients_that_have_arrived(ends):
    job = job_of(2).start()
    announce(job, 0, size=10)
    announce(job, 2, size=100)
    assert not job.after(1.0).push(0, 1).updates
    assert [len(update.contributions) for update in ends(job).updates] == [2]


@pytest.mark.parametrize(("adaptive", "most_left"), [(True, 0), (False, 2)])
def test_requeue_does_not_leave_the_costly_batches_to_the_end_of_the_epoch(adaptive, most_left):
    job = Job(2, 1, aggregation={"adaptiveWait": adaptive}, training={"epochs": 1})
    job.on(events.DataLength(400))
    costly = range(5, 370, 29)
    updates = train(job, lambda own: 3.0 if own.ticket in costly else 1.0)
    assert sorted(applied := applied_in(job)) == list(range(400))
    assert sum(applied[ticket] >= len(updates) - 8 for ticket in costly) <= most_left


def test_virtual_time_waits_by_the_same_rule_whatever_the_processes_do():
    spec = spec_of(workers=3, backups=1, aggregation=ADAPTIVE, training={"iterations": 20})
    for factor, update in ((1.25, (4, 1.25)), (2.5, (3, 1.0))):
        bench = Bench(spec, [{"kind": "Persistent", "factor": factor, "ranks": [2]}])
        assert {(line.accepted, line.seconds) for line in bench.of(Iteration)} == {update}
    one, other = (Bench(spec, [SCATTER], n, order_seed=n).of(Iteration) for n in (1, 3))
    assert one == other
    assert {line.accepted for line in one} == {3, 4}


@pytest.mark.parametrize(("ready_at", "starts"), [(0.45, True), (0.55, False)])
def test_a_worker_starts_only_while_the_others_need_more_than_half_a_step(ready_at, starts):
    job = job_of(2)
    job.enter(0, 1)
    for rank in (0, 1):
        announce(job, rank, 1.0)
    assert bool(job.after(ready_at).enter(2).assigned) == starts


@pytest.mark.parametrize(
    ("size", "loaded_at", "remaining", "deadline"),
    [
        pytest.param(104, 0.0, None, None, id="hardly larger"),
        pytest.param(106, 0.0, None, 4.0, id="larger"),
        pytest.param(200, 0.45, None, 4.0, id="loaded in time"),
        pytest.param(200, 0.55, None, None, id="stalled"),
        pytest.param(200, 0.0, 2.0, 3.0, id="announced"),
        pytest.param(200, 0.0, 11.5, 17.25, id="the longest announcement"),
        pytest.param(200, 0.0, 12.5, None, id="too long an announcement"),
    ],
)
def test_the_deadline_for_a_larger_batch_among_steps_of_one_second(size, loaded_at, remaining, deadline):
    job = job_of(2).after(100.0).start()
    announce(job, 0, size=100)
    announce(job.after(loaded_at), 2, size=size)
    if remaining is not None:
        announce(job, 2, remaining)
    job.after(1.0 - loaded_at).push(0, 1)
    assert job.round.deadline == (None if deadline is None else pytest.approx(100.0 + deadline))


@pytest.mark.parametrize(("cost", "waits_in_vain"), [(21, [4.0]), (27, [4.0, 8.0])])
def test_the_wait_for_a_batch_doubles_with_each_drop_until_it_is_trained(cost, waits_in_vain):
    updates = train(job_of(), lambda assigned: cost if assigned.ticket == 20 else 1.0)
    unusual = [update for update in updates if update != (8, 1.0)]
    assert unusual == [(7, 1.0), *((7, seconds) for seconds in waits_in_vain), (8, cost)]


def test_larger_batches_no_longer_excuse_a_worker_that_was_late_three_times_in_a_row():
    def cost(assigned):
        return 3 if assigned.member.rank == 0 and assigned.iteration > 0 else 1

    assert train(job_of(iterations=6), cost, size=cost) == [(8, 1.0)] + [(8, 3.0)] * 3 + [(7, 1.0)] * 2


@pytest.mark.parametrize(
    ("late_steps", "finish", "waits_in_vain", "deadline"),
    [
        pytest.param((2.08, 5.0), 2.9, 1, 3.0, id="fast enough"),
        pytest.param((2.12, 5.0), 2.9, 1, None, id="still slower"),
        pytest.param((2.0, 2.0), 3.1, 1, None, id="more than half a step late"),
        pytest.param((2.0,), 2.9, 1, None, id="timed only once"),
        pytest.param((2.0, 2.0), 2.9, 2, None, id="not trusted"),
    ],
)
def test_the_deadline_for_a_late_start_among_steps_of_two_seconds(
    late_steps, finish, waits_in_vain, deadline
):
    job = job_of().start()
    worker = job.round._state.roster.workers[member(7)]
    worker.speed.late = late_steps
    worker.waits_in_vain = waits_in_vain
    announce(job, 7, finish)
    job.after(2.0).push(*range(7))
    assert job.round.deadline == deadline


def test_the_expected_length_of_a_resumed_job_counts_the_extra_gradients_since_the_resume():
    origin = Origin(iteration=10, examples=120, next_ticket=30)
    job = Job(2, 1, origin=origin, aggregation=ADAPTIVE, training={"examples": 240}).start()
    for rank in range(3):
        announce(job, rank, 1.0)
    job.after(1.0).push(0, 1, 2)
    assert (job.round.examples, job.round.iterations_total) == (132, 20)
