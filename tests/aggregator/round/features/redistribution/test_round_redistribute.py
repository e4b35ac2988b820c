"""The policy Redistribute: who computes which examples while workers are missing."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis_examples import examples
from message_facts import mentions
from msgspec import UNSET

from backupsync.analysis.metrics.window_builder import WindowBuilder
from backupsync.analysis.waiting.parameter_server import GradientWaits
from backupsync.protocol.batch_ranges import BatchRange
from backupsync.protocol.wire.messages import Timing
from backupsync.trace import Gradient, Iteration, LeftOut, Noticed
from backupsync_aggregator.round import Origin, events
from backupsync_aggregator.round.data.data_position import Batching
from backupsync_aggregator.round.effects import Apply, AssignTicket, Record
from backupsync_aggregator.round.features.redistribution.redistribution import FALSE_ALARM_SECONDS

from ...round_dsl import Effects, Job, member

BATCH = 12
LENGTH = 100_000 * BATCH


def job_of(workers, backups=0, *, length=LENGTH, quorum=(), aggregation=(), origin=None, **training):
    policy = {"belowQuorum": {"policy": "Redistribute", **dict(quorum)}, **dict(aggregation)}
    training = {"batchSize": BATCH, "iterations": None if "epochs" in training else 1000} | training
    job = Job(workers, backups, aggregation=policy, training=training, dataset_length=length, origin=origin)
    if length is not UNSET:
        job.on(events.DataLength(length and -(-length // BATCH)))
    return job


def splitting_job(*sizes, **settings):
    """Return a job whose `minBatchSize` permits batches of half the size."""
    return job_of(*sizes, minBatchSize=BATCH // 2, **settings)


def batches_of(job, assigned: AssignTicket) -> list[list[int]]:
    """Return the positions of the examples in each batch, as a worker finds them."""
    length = job.dataset_length or LENGTH
    per_epoch = -(-length // BATCH)
    batches = []
    for ticket in assigned.batches or (assigned.ticket,):
        start, size = BatchRange.of(ticket, BATCH)
        epoch, place = divmod(start, per_epoch * BATCH)
        usual = ((epoch * length + place, epoch * length + min(length, place + size)),)
        ranges = (assigned.ranges or {}).get(ticket, usual)
        batches.append([position for first, stop in ranges for position in range(first, stop)])
    return batches


def examples_of(job, assigned) -> list[int]:
    return [position for batch in batches_of(job, assigned) for position in batch]


def computing(job) -> list[int]:
    return [who.rank for who, view in job.round.members.items() if view.assignment]


def sizes(job) -> dict[int, list[int]]:
    """Return the size of each batch that each rank is computing."""
    return {rank: list(map(len, batches_of(job, job.assignments[member(rank)]))) for rank in computing(job)}


def push(job, *ranks, **fields) -> Effects:
    emitted = Effects()
    for rank in ranks:
        count = len(examples_of(job, job.assignments[member(rank)]))
        emitted.effects += job.push(rank, examples=count, **fields).effects
    return emitted


def finish_iteration(job, work=push, without=()) -> None:
    iteration = job.round.iteration
    for _ in range(100):
        if job.round.iteration > iteration or job.round.phase != "Training":
            return
        work(job, next(rank for rank in computing(job) if rank not in without))
    pytest.fail("the iteration does not complete")


def without(job, *ranks):
    """Start a job, and lose these workers before its second iteration."""
    job.start()
    for rank in ranks:
        job.leave(rank)
    finish_iteration(job)
    return job


def trained(job) -> list[list[int]]:
    """Return the examples of each update."""
    assigned = {}
    updates = []
    for effect in job.emitted.effects:
        if isinstance(effect, AssignTicket):
            assigned[effect.member, effect.ticket] = examples_of(job, effect)
        elif isinstance(effect, Apply):
            parts = (assigned[part.member, part.ticket] for part in effect.contributions)
            updates.append(sorted(position for part in parts for position in part))
    return updates


def tickets(*numbers) -> list[int]:
    return [position for number in numbers for position in range(number * BATCH, (number + 1) * BATCH)]


def warnings(job) -> dict[str, Noticed]:
    return {line.reason: line for line in job.emitted.lines(Noticed)}


def fail(job, rank, error="ValueError: bad"):
    own = job.assignments[member(rank)]
    job.on(events.BatchAbandoned(member(rank), own.iteration, own.ticket, unreadable=error))
    job.ready(rank)


def crash(job, rank, why):
    job.after(1).on(events.MemberLeft(member(rank), why))
    job.enter(rank)


# Shares


@pytest.mark.parametrize(
    ("live", "expected"),
    [
        (7, [[7, 7]] * 5 + [[6, 7]] * 2),
        (6, [[8, 8]] * 6),
        (4, [[12, 12]] * 4),
        (3, [[11, 10, 11]] * 3),
        (1, [[12] * 8]),
    ],
)
def test_the_survivors_get_even_shares_in_batches_of_at_least_half_the_size(live, expected):
    job = without(splitting_job(8), *range(live, 8))
    assert sorted(sizes(job).values(), reverse=True) == expected
    finish_iteration(job)
    assert trained(job)[1] == tickets(*range(8, 16))
    (*_, update) = job.emitted.updates
    assert (update.tickets, update.extra, len(update.contributions)) == (tuple(range(8, 16)), 0, live)


@pytest.mark.parametrize(("live", "counts"), [(7, [2] + [1] * 6), (5, [2, 2, 2, 1, 1]), (3, [3, 3, 2])])
def test_without_min_batch_size_the_survivors_take_whole_mini_batches(live, counts):
    job = without(job_of(8), *range(live, 8))
    assert sorted(sizes(job).values(), reverse=True) == [[BATCH] * count for count in counts]


@pytest.mark.parametrize(("make_job", "batches"), [(job_of, 4), (splitting_job, 6)])
def test_a_program_that_writes_to_its_model_sends_a_gradient_for_each_batch(make_job, batches):
    job = make_job(4).start()
    push(job, 0, wrote_model=True)
    job.leave(3)
    finish_iteration(job)
    finish_iteration(job)
    assert trained(job)[1] == tickets(4, 5, 6, 7)
    assert len(job.emitted.updates[1].contributions) == batches
    assert not warnings(job)


def test_a_first_write_in_an_accumulated_gradient_is_computed_again_batch_by_batch():
    job = without(job_of(4), 2, 3)
    assert push(job, 0, wrote_model=True).outcomes == [(0, "late")]
    assert push(job, 1, wrote_model=True).outcomes == [(1, "late")]
    finish_iteration(job)
    assert sorted(part.ticket for part in job.emitted.updates[1].contributions) == [4, 5, 6, 7]


def test_a_worker_with_a_gradient_for_each_batch_is_told_its_next_one():
    job = job_of(4, loader={"workers": 1}).start()
    push(job, 0, wrote_model=True)
    job.leave(2)
    job.leave(3)
    finish_iteration(job)
    hints = []
    for _ in range(2):
        hints += job.assignments[member(1)].next_tickets
        push(job, 0, 1)
        assert job.assignments[member(1)].ticket == hints[-1]
    assert hints == [7, 10]


def test_whole_mini_batches_keep_their_tickets_and_so_their_random_numbers():
    job = without(job_of(4), 2, 3)
    assert [(own.batches, own.ranges) for own in map(job.assignments.get, map(member, (0, 1)))] == [
        ((4, 5), None),
        ((6, 7), None),
    ]


def test_batches_are_multiples_of_the_micro_batches():
    job = without(splitting_job(4, accumulate=3), 3)
    assert sorted(size for own in sizes(job).values() for size in own) == [6, 6, 9, 9, 9, 9]


def test_a_stream_is_divided_into_whole_mini_batches():
    job = without(job_of(4, length=None), 3)
    assert sorted(sizes(job).values()) == [[12], [12], [12, 12]]
    assert mentions(job.round.message, "1 of 4 workers is missing", "3 workers", "2 times as long")


def test_no_batch_is_smaller_than_min_batch_size():
    job = without(job_of(4, minBatchSize=9), 3)
    assert sorted(sizes(job).values()) == [[12], [12], [12, 12]]


def test_a_backup_worker_still_hides_a_loss():
    job = without(job_of(3, 1), 3)
    assert (job.round.reason, sizes(job)) == ("", {0: [12], 1: [12], 2: [12]})


def test_the_message_counts_the_missing_backups_too():
    job = without(splitting_job(7, 1), 5, 6, 7)
    assert job.round.reason == "Redistributed"
    assert mentions(job.round.message, "3 of 8 workers are missing", "5 workers", "1.4 times as long")


def test_the_lost_mini_batch_is_halved_for_the_first_two_idle_workers():
    job = splitting_job(4).start()
    push(job, 0, 1, 2)
    job.leave(3)
    assert sizes(job) == {0: [6], 1: [6]}


def test_an_idle_worker_takes_the_share_of_one_that_is_still_computing():
    job = splitting_job(4).start()
    job.leave(3)
    push(job, 2, 2)
    assert sizes(job) == {0: [12], 1: [12], 2: [6]}


def test_a_worker_that_returns_takes_its_share_from_the_next_iteration_on():
    job = without(splitting_job(4), 2, 3)
    assert job.enter(2).assigned == []
    finish_iteration(job)
    assert sizes(job) == {0: [8, 8], 1: [8, 8], 2: [8, 8]}
    job.enter(3)
    finish_iteration(job)
    finish_iteration(job)
    assert [line.note for line in job.emitted.lines(Iteration)] == ["Redistributed"] * 3 + [None]


def test_a_worker_is_told_its_first_batch_of_the_next_iteration():
    job = without(splitting_job(4, loader={"workers": 1}), 3)
    hints = {rank: job.assignments[member(rank)] for rank in range(3)}
    finish_iteration(job)
    for rank, hint in hints.items():
        own = job.assignments[member(rank)]
        assert (hint.next_tickets, hint.ranges[own.ticket]) == ((own.ticket,), own.ranges[own.ticket])


def test_small_requeued_tickets_are_not_held_back():
    small = BatchRange(2 * BATCH, 4).ticket(BATCH)
    job = job_of(3, minBatchSize=4, origin=Origin(next_ticket=3, returned=(small,), aggregator_attempt=2))
    job.enter(0)
    job.tick(10)
    finish_iteration(job)
    assert trained(job) == [[24, 25, 26, 27, *tickets(3, 4)]]


def test_the_examples_that_a_resume_with_another_size_has_left_are_divided_too():
    saved = Batching(batch_size=5, length=100)
    job = splitting_job(
        3,
        length=100,
        origin=Origin(iteration=2, next_ticket=8, returned=(2,), batching=saved, aggregator_attempt=2),
    )
    job.enter(0, 1)
    job.tick(10)
    finish_iteration(job)
    assert trained(job) == [[*range(10, 15), *range(40, 71)]]


def test_the_last_update_of_the_data_has_what_is_left():
    job = without(job_of(4, length=6 * BATCH - 5, epochs=1), 3)
    finish_iteration(job)
    assert trained(job)[1] == tickets(4, 5)[:-5]
    assert job.emitted.lines(Iteration)[-1].note == "EndOfData"
    assert (job.round.phase, job.round.reason) == ("Evaluating", "Completed")


def test_a_checkpoint_has_the_whole_tickets_of_an_unfinished_update():
    job = without(job_of(4), 3)
    push(job, 0)
    assert [ticket for ticket in job.unfinished if ticket < 8] == [4, 5, 6, 7]
    assert job.ask(suspend=True).finish is None
    assert push(job, 1, 2).finish == ("Suspended", "Suspended")
    assert job.round.iteration == 2


# Silent workers


def test_a_silent_worker_is_replaced_at_once_and_its_late_gradient_is_dropped():
    job = splitting_job(3).start()
    push(job, 0, 1)
    assert job.tick(2, silent=[2]).assigned == [member(0), member(1)]
    push(job, 0)
    assert push(job, 2).outcomes == [(2, "late")]
    push(job, 1)
    assert trained(job) == [tickets(0, 1, 2)]


def test_the_gradient_of_a_silent_worker_counts_if_it_is_first():
    job = splitting_job(3).start()
    push(job, 0, 1)
    job.tick(2, silent=[2])
    emitted = push(job, 2)
    assert (emitted.outcomes, emitted.notified_late) == ([(2, "accepted")], [0, 1])
    assert trained(job) == [tickets(0, 1, 2)]


def test_a_gradient_that_arrives_after_its_worker_has_died_is_no_sign_of_life():
    job = splitting_job(3).start()
    push(job, 0, 1)
    job.tick(2, silent=[2])
    push(job, 2)
    for rank in (0, 1):
        job.abandon(rank)
        job.ready(rank)
    assert sizes(job) == {0: [9, 9], 1: [9, 9]}


def test_a_worker_that_stays_silent_gets_no_share_although_it_is_live():
    job = splitting_job(3).start()
    push(job, 2)
    job.tick(2, silent=[2])
    push(job, 0, 1)
    assert sizes(job) == {0: [9, 9], 1: [9, 9]}


@pytest.mark.parametrize(
    ("seconds", "duplicated"), [(FALSE_ALARM_SECONDS - 1, False), (FALSE_ALARM_SECONDS, True)]
)
def test_after_a_false_alarm_a_worker_may_be_silent_for_a_while(seconds, duplicated):
    job = job_of(2).start()
    job.tick(2, silent=[1])
    job.tick(0)
    push(job, 1, 0, 0)
    assert bool(job.tick(seconds, silent=[1]).assigned) == duplicated


# The quorum


def test_the_first_start_waits_until_the_deadline_and_then_begins_with_fewer():
    job = job_of(3, quorum={"deadlineSeconds": 60})
    job.enter(0, 1)
    job.ask(waiting=True)
    assert (job.tick(59).assigned, job.round.fewest_workers) == ([], 0)
    assert (job.tick(1).assigned, job.round.fewest_workers) == ([member(0), member(1)], 1)


def test_a_later_aggregator_waits_only_until_its_workers_would_time_out():
    job = job_of(3, origin=Origin(iteration=5, next_ticket=15, aggregator_attempt=2))
    job.enter(0)
    assert job.tick(9).assigned == []
    assert job.tick(1).assigned == [member(0)]


@pytest.mark.parametrize("origin", [Origin(), Origin(iteration=5, next_ticket=15, aggregator_attempt=2)])
def test_workers_that_join_within_seconds_after_a_long_start_begin_together(origin):
    job = job_of(3, origin=origin)
    job.ask(waiting=True)
    job.tick(900)
    job.ask(waiting=False)
    for rank in range(2):
        assert job.enter(rank).assigned == []
        assert job.tick(9).assigned == []
        assert mentions(job.round.message, f"{rank + 1} of 3")
    assert len(job.enter(2).assigned) == 3
    assert sizes(job) == {0: [12], 1: [12], 2: [12]}


def test_a_worker_that_keeps_reconnecting_does_not_delay_the_start():
    job = job_of(3, origin=Origin(aggregator_attempt=2))
    job.enter(0, 1)
    job.after(4).leave(1)
    job.after(4).enter(1)
    assert job.tick(2).assigned == [member(0), member(1)]


def test_the_deadline_applies_only_below_the_minimum():
    job = without(job_of(4, quorum={"minimum": 2, "deadlineSeconds": 60}), 2, 3)
    assert job.tick(1000).finish is None
    job.leave(1)
    assert push(job, 0).assigned == []
    assert mentions(job.round.message, "1 of 2 required workers")
    assert job.tick(59).finish is None
    assert job.tick(1).finish == ("Failed", "BelowQuorum")


def test_a_job_that_cannot_redistribute_waits_and_says_why():
    cause = "its own data"
    job = job_of(2, length=UNSET)
    job.join(0)
    job.ready(0)
    job.enter(1)
    assert not warnings(job)
    job.leave(1)
    assert job.push(0).assigned == []
    assert (job.round.reason, job.round.fewest_workers) == ("BelowQuorum", 0)
    assert job.round.cannot_redistribute
    assert cause in job.round.message
    assert cause in warnings(job)["NotRedistributed"].fact
    assert job.tick(600).finish == ("Failed", "BelowQuorum")
    assert cause in job.round.message


@pytest.mark.parametrize("is_default", [False, True])
def test_a_default_that_cannot_apply_waits_until_the_deadline_without_a_warning(is_default):
    policy = {"belowQuorum": {"policy": "Redistribute"}}
    job = Job(2, aggregation=policy, mobility="no-state", has_default_policy=is_default).start()
    job.leave(1)
    assert job.push(0).assigned == []
    assert job.tick(599).finish is None
    assert job.tick(1).finish == ("Failed", "BelowQuorum")
    assert ("NotRedistributed" in warnings(job)) is not is_default


def test_a_script_that_passes_its_dataset_in_its_first_step_can_start_with_fewer():
    job = job_of(3, length=UNSET)
    job.enter(0, 1)
    assert job.tick(600).assigned == [member(0), member(1)]
    job.commit(0)
    job.on(events.MemberReady(member(0), 0, is_implied=True))
    job.dataset_length = LENGTH
    job.ready(0)
    finish_iteration(job)
    assert (trained(job), warnings(job)) == ([tickets(0, 1, 2)], {})


def test_mini_batches_stay_whole_once_a_script_has_changed_its_dataset():
    job = without(splitting_job(4), 3)
    job.on(events.MemberReady(member(0), 1, dataset_length=LENGTH - 1))
    finish_iteration(job)
    assert sorted(sizes(job).values()) == [[12], [12], [12, 12]]


def test_a_job_without_a_spare_worker_pauses_for_its_evaluations():
    job = without(splitting_job(3, 1, evaluation={"everyIterations": 2}), 2, 3)
    finish_iteration(job)
    (evaluator,) = job.emitted.evaluating
    assert computing(job) == []
    job.evaluated(evaluator, loss=1.0)
    job.ready(evaluator)
    assert sizes(job) == {0: [9, 9], 1: [9, 9]}


def test_a_silent_worker_is_not_asked_to_evaluate():
    job = job_of(3, evaluation={"everyIterations": 1}).start()
    push(job, 0)
    job.tick(2, silent=[0])
    assert push(job, 1, 2).evaluating == [1]


# Faults of the data and of the program


def with_fault(is_faulty, how):
    """Return the work of a worker that fails in the batches for which `is_faulty`."""

    def work(job, rank):
        if is_faulty(batches_of(job, job.assignments[member(rank)])):
            how(job, rank)
        else:
            push(job, rank)

    return work


FAILURES = {
    "not finite": lambda job, rank: push(job, rank, finite=False),
    "unreadable": fail,
    "exception": lambda job, rank: crash(job, rank, "disconnected: ValueError: bad"),
    "segfault": lambda job, rank: crash(job, rank, "connection lost"),
}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_faulty_example_costs_only_its_own_mini_batch_and_no_more_crashes(failure):
    job = without(splitting_job(4, aggregation={"nonFiniteLimit": 2}), 2, 3)
    finish_iteration(
        job, with_fault(lambda batches: any(70 in batch for batch in batches), FAILURES[failure])
    )
    # A lost worker's share is divided again, so half of the faulty mini-batch may have been accepted.
    good_half = list(range(60, 66)) if failure == "segfault" else []
    assert trained(job)[1] == tickets(4) + good_half + tickets(6, 7, 8)
    assert [line.ticket for line in job.emitted.lines(LeftOut)] == ([] if failure == "not finite" else [5])
    assert sum(line.reason == "not-live" for line in job.emitted.lines(Gradient) if line.iteration) <= 4
    assert not warnings(job)
    assert sizes(job) == {0: [12, 12], 1: [12, 12]}


@pytest.mark.parametrize("failure", FAILURES)
def test_a_faulty_example_in_a_divided_mini_batch_is_not_blamed_on_the_size(failure):
    job = without(splitting_job(4), 3)
    finish_iteration(
        job, with_fault(lambda batches: any(70 in batch for batch in batches), FAILURES[failure])
    )
    assert set(tickets(4, 6, 7, 8)) <= set(trained(job)[1]) - {70}
    assert not warnings(job)
    assert sizes(job) == {0: [8, 8], 1: [8, 8], 2: [8, 8]}


@pytest.mark.parametrize(("seconds_apart", "left_out"), [(0.2, []), (1, [0])])
def test_workers_that_die_together_count_as_one_loss_of_their_mini_batch(seconds_apart, left_out):
    job = job_of(8, length=None).start()
    push(job, 1, 2, 3)
    for rank in range(4):
        job.after(seconds_apart).leave(rank)
    finish_iteration(job)
    assert [line.ticket for line in job.emitted.lines(LeftOut)] == left_out


def test_a_mini_batch_that_one_worker_cannot_read_goes_to_another():
    job = without(job_of(4), 2, 3)

    def work(job, rank):
        is_unreadable = rank == 0 and 50 in examples_of(job, job.assignments[member(rank)])
        (fail if is_unreadable else push)(job, rank)

    finish_iteration(job, work)
    assert trained(job)[1] == tickets(4, 5, 6, 7)


@pytest.mark.parametrize("failure", ["unreadable", "exception", "segfault"])
def test_a_program_that_fails_on_smaller_batches_gets_whole_ones(failure):
    job = splitting_job(4).start()
    job.leave(3)
    work = with_fault(lambda batches: any(len(batch) < BATCH for batch in batches), FAILURES[failure])
    finish_iteration(job, work)
    assert trained(job) == [tickets(0, 1, 2, 3)]
    assert mentions(warnings(job)["SmallBatchFailed"].fact, "6 instead of 12")
    assert sorted(sizes(job).values()) == [[12], [12], [12, 12]]


def test_a_program_that_cannot_accumulate_gets_one_mini_batch_at_a_time():
    job = job_of(4, origin=Origin(aggregator_attempt=2))
    job.enter(0, 1)
    job.tick(10)
    finish_iteration(job, with_fault(lambda batches: len(batches) > 1, fail))
    assert mentions(warnings(job)["NotRedistributed"].fact, "2 batches", "ValueError: bad")
    assert sizes(job) == {0: [12], 1: [12]}


def test_a_passing_error_in_a_size_that_has_worked_changes_nothing():
    job = without(splitting_job(4), 3)
    finish_iteration(job)
    fail(job, 0)
    finish_iteration(job)
    assert trained(job)[2] == tickets(8, 9, 10, 11)
    assert (warnings(job), sizes(job)) == ({}, {0: [8, 8], 1: [8, 8], 2: [8, 8]})


def test_a_worker_that_asks_to_repeat_its_share_gets_the_same_one():
    job = without(splitting_job(4), 3)
    own = job.assignments[member(0)]
    job.on(events.BatchAbandoned(member(0), own.iteration, own.ticket, repeat=True))
    (again,) = job.ready(0).all(AssignTicket)
    assert (again.batches, again.ranges) == (own.batches, own.ranges)


# Stragglers


def run_timed(job, iterations, slowdown_of_rank=()):
    """Run workers whose loading and computing take time in proportion to their examples."""
    due = {}
    while job.round.iteration < iterations:
        for rank in computing(job):
            own = job.assignments[member(rank)]
            seconds = len(examples_of(job, own)) / BATCH * dict(slowdown_of_rank).get(rank, 1)
            due.setdefault(rank, (job.now + seconds, seconds))
        rank = min(due, key=due.get)
        job.now, seconds = due.pop(rank)
        push(job, rank, timing=Timing(compute=0.7 * seconds, data=0.3 * seconds))
    return [effect.line for effect in job.emitted.all(Record)]


def test_a_survivor_with_twice_the_work_is_no_straggler():
    lines = run_timed(without(job_of(8, length=None), 7), 200)
    waiting = list(filter(None, map(GradientWaits().take, lines)))
    assert waiting
    assert [loss for line in waiting for loss in line.losses] == []
    assert [delay for line in waiting for delay in line.delays if delay.seconds > 1e-6] == []
    (*_, window) = filter(None, map(WindowBuilder(100, 0, is_async=False).on, lines))
    assert [worker.times["busy"][0] for worker in window.members.values()] == pytest.approx([1] * 7)


def test_a_slow_survivor_still_is_one():
    lines = run_timed(without(splitting_job(8), 6, 7), 200, {2: 2})
    waiting = filter(None, map(GradientWaits().take, lines))
    assert {loss.rank for line in waiting for loss in line.losses} == {2}


def test_with_min_batch_size_shares_follow_the_speeds():
    job = without(job_of(4, minBatchSize=2), 3)
    run_timed(job, 60, {0: 2})
    assert {rank: sum(own) for rank, own in sizes(job).items()} == {0: 10, 1: 19, 2: 19}
    run_timed(job, 200, {1: 2})
    assert {rank: sum(own) for rank, own in sizes(job).items()} == {0: 19, 1: 10, 2: 19}


# Any order of losses

ACTIONS = st.sampled_from(
    ["push"] * 6 + ["commit", "ready", "leave", "join", "reconnect", "silence", "speak"]
)


@settings(max_examples=examples(200), deadline=None)
@given(
    workers=st.integers(2, 6),
    length=st.sampled_from([None, LENGTH, 5 * BATCH + 1, 17 * BATCH - 3]),
    loaders=st.integers(0, 1),
    waits=st.booleans(),
    writes=st.booleans(),
    splits=st.booleans(),
    actions=st.lists(st.tuples(ACTIONS, st.integers(0, 5)), min_size=30, max_size=150),
)
def test_without_backups_no_loss_changes_the_examples_of_an_update(
    workers, length, loaders, waits, writes, splits, actions
):
    aggregation = {"adaptiveWait": waits, "maxRequeues": 100}
    make_job = splitting_job if splits and length else job_of
    job = make_job(workers, length=length, aggregation=aggregation, loader={"workers": loaders}).start()
    live = set(range(workers))
    silent = set()
    for action, number in actions:
        rank = number % workers
        if action in ("push", "commit") and rank in computing(job):
            silent.discard(rank)
            count = len(examples_of(job, job.assignments[member(rank)]))
            getattr(job, action)(rank, examples=count, wrote_model=writes)
        elif action == "ready" and rank in live:
            job.ready(rank)
        elif action == "leave":
            live.discard(rank)
            job.leave(rank)
        elif action in ("join", "reconnect") and (rank in live) == (action == "reconnect"):
            live.add(rank)
            job.join(rank)
        elif action in ("silence", "speak"):
            silent = silent | {rank} if action == "silence" else silent - {rank}
            job.tick(2, silent & live)
    job.enter(0)
    for rank in live:
        job.ready(rank)
    job.tick(1)
    finish_iteration(job)
    for number, update in enumerate(trained(job)):
        own = (
            AssignTicket(member(0), 0, ticket, (), False, False)
            for ticket in range(number * workers, (number + 1) * workers)
        )
        assert update == [position for assigned in own for position in examples_of(job, assigned)]
    batches = [batch for own in job.emitted.all(AssignTicket) for batch in batches_of(job, own)]
    assert max(map(len, batches)) <= BATCH


@given(workers=st.integers(2, 40), live=st.integers(1, 39), accumulate=st.sampled_from([1, 2, 3, 6]))
def test_each_survivor_sends_one_gradient_in_batches_of_at_least_half_the_size(workers, live, accumulate):
    live = min(live, workers - 1)
    job = splitting_job(workers, accumulate=accumulate, origin=Origin(aggregator_attempt=2))
    job.enter(*range(live))
    job.tick(10)
    shares = sizes(job).values()
    assert all(BATCH / 2 <= size <= BATCH and not size % accumulate for own in shares for size in own)
    assert max(map(sum, shares)) - min(map(sum, shares)) <= accumulate
    finish_iteration(job)
    assert Counter(part.member.rank for part in job.emitted.updates[0].contributions) == Counter(range(live))


def test_a_worker_that_still_computes_a_duplicate_keeps_its_place_in_the_next_update():
    job = job_of(4).start()
    push(job, 1, 3)
    job.tick(2, {0})  # worker 1 begins the silent worker's mini-batch too
    push(job, 0)
    job.tick(2)
    push(job, 2)
    finish_iteration(job)
    assert trained(job)[1] == list(range(4 * BATCH, 8 * BATCH))


def test_a_job_that_is_scaled_down_and_loses_a_worker_computes_the_new_global_batch():
    job = job_of(4)
    job.start()
    job.on(job.desire(range(3), 3, 0))
    job.leave(1)
    finish_iteration(job)
    finish_iteration(job)
    assert [len(set(update)) for update in trained(job)] == [3 * BATCH, 3 * BATCH]
