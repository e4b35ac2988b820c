"""Tickets increase strictly, are reserved ahead, and are requeued when unfinished."""

import pytest

from backupsync.trace import LeftOut
from backupsync_aggregator.round import MemberId, Origin, events
from backupsync_aggregator.round.data.tickets import GivenUp, TicketAllocator, runs_to_the_end
from backupsync_aggregator.round.effects import AssignTicket

from ..round_dsl import Job


def tickets_of(job):
    return [a.ticket for a in job.emitted.all(AssignTicket)]


def test_each_worker_knows_its_next_ticket_for_prefetching():
    job = Job(workers=2).start()
    first, second = (job.assignments[MemberId(r, 1)] for r in (0, 1))
    assert (first.ticket, *first.next_tickets, second.ticket, *second.next_tickets) == (0, 2, 1, 3)
    job.push(0, 1)
    assert [job.assignments[MemberId(r, 1)].ticket for r in (0, 1)] == [2, 3], (
        "the data is applied in its order"
    )


def test_no_ticket_is_assigned_twice_while_nobody_leaves():
    job = Job(workers=2, backups=1, aggregation={"droppedBatches": "Discard"}).start()
    for _ in range(10):
        job.push(0, 1, 2)
    assert len(set(tickets_of(job))) == len(tickets_of(job))


def test_a_successor_continues_where_the_checkpoint_left_off():
    job = Job(
        workers=2, origin=Origin(iteration=7, next_ticket=40, returned=(33, 31), aggregator_attempt=2)
    ).start()
    assert job.round.iteration == 7
    assert [job.assignments[MemberId(r, 1)].ticket for r in (0, 1)] == [31, 33]


def test_a_restarted_aggregator_assigns_the_unfinished_tickets_first():
    job = Job(workers=2).start()
    job.commit(0)
    assert job.unfinished == (0, 1, 2, 3), "accepted but not applied, reserved, in flight"
    job.commit(1)
    assert job.unfinished == (2, 3), "0 and 1 were applied"
    assert job.round.next_ticket == 4


def test_the_batch_of_a_dropped_gradient_can_be_discarded():
    job = Job(workers=1, backups=1, aggregation={"droppedBatches": "Discard"}).start()
    dropped = job.assignments[MemberId(1, 1)].ticket
    for _ in range(10):
        job.push(0)
    job.push(1)
    for _ in range(10):
        job.push(0, 1)
    assert tickets_of(job).count(dropped) == 1


def test_with_requeue_no_lateness_loses_a_mini_batch():
    tickets = TicketAllocator(0, [], max_requeues=1, requeues=True)
    ticket = tickets.take(0)
    for late in range(9):
        tickets.requeue(ticket, late)
        assert tickets.take(late + 1) == ticket


@pytest.mark.parametrize(
    ("training", "length", "outcomes", "comes_back"),
    [
        ({"iterations": 9}, 50, {}, True),
        ({"examples": 900}, 50, {}, True),
        ({"epochs": 1}, 50, {}, True),
        ({"iterations": 9}, None, {}, True),
        ({"epochs": 1}, None, {}, True),
        ({"epochs": 1}, 50, {"droppedBatches": "Discard"}, False),
        ({"iterations": 9}, None, {"droppedBatches": "Discard"}, False),
        ({"iterations": 9}, 50, {"droppedBatches": "Requeue"}, True),
    ],
)
def test_dropped_batches_come_back_unless_the_manifest_says_otherwise(training, length, outcomes, comes_back):
    job = Job(workers=1, backups=1, training=training, aggregation=outcomes)
    job.on(events.DataLength(length))
    job.start()
    dropped = job.assignments[MemberId(1, 1)].ticket
    for _ in range(3):
        job.push(0)
    assert tickets_of(job).count(dropped) == 1 + comes_back


def test_a_script_whose_data_has_no_length_requeues_too():
    job = Job(workers=1, backups=1, program={"script": "own.py"})
    job.on(events.DataLength(None))
    job.start()
    dropped = job.assignments[MemberId(1, 1)].ticket
    job.push(0, 0, 0)
    assert tickets_of(job).count(dropped) == 2


def test_with_requeue_a_late_batch_goes_to_another_worker():
    job = Job(workers=1, backups=1, aggregation={"droppedBatches": "Requeue"}).start()
    late = [job.assignments[MemberId(1, 1)].ticket]
    for _ in range(12):
        job.push(0)
        job.push(1)
        late.append(job.assignments[MemberId(1, 1)].ticket)
    applied = {
        ticket for update in job.emitted.updates for ticket in [c.ticket for c in update.contributions]
    }
    assert set(late[:-4]) <= applied
    assert len(set(late)) == len(late), "no worker should be late twice with the same ticket"


def test_a_late_batch_returns_to_its_worker_when_nothing_else_is_left():
    tickets = TicketAllocator(0, [], max_requeues=3, requeues=True)
    tickets.end_at(1)
    assert tickets.take(0) == 0
    tickets.requeue(0, 0)
    assert tickets.take(0) == 0


def test_with_requeue_the_batch_of_a_late_worker_is_not_waited_for():
    job = Job(workers=1, backups=1, aggregation={"droppedBatches": "Requeue"}).start()
    ticket = job.assignments[MemberId(1, 1)].ticket
    job.push(0)
    assert job.assignments[MemberId(0, 1)].next_tickets == (ticket,)
    job.push(0, 0)
    job.abandon(1)
    job.push(0, 0)
    assert tickets_of(job).count(ticket) == 2, "the late gradient should not requeue it again"


@pytest.mark.parametrize("mode", ["BackupSync", "Async"])
def test_a_batch_skipped_in_time_is_requeued_even_if_late_ones_are_discarded(mode):
    job = Job(mode=mode, workers=2, aggregation={"droppedBatches": "Discard"}).start()
    left = job.assignments[MemberId(1, 1)].ticket
    job.abandon(1)
    job.ready(1)
    job.push(0, 1, 0, 1, 0, 1)
    applied = [c.ticket for update in job.emitted.updates for c in update.contributions]
    assert applied.count(left) == 1


def test_a_stopped_job_does_not_reassign_a_requeued_ticket_that_was_applied():
    job = Job(workers=1, backups=1, aggregation={"droppedBatches": "Requeue"}).start()
    ticket = job.assignments[MemberId(1, 1)].ticket
    job.push(0, 0, 0)
    applied = {c.ticket for update in job.emitted.updates for c in update.contributions}
    assert ticket in applied
    job.ask(stop=True)
    assert not applied & set(job.unfinished)


def test_with_requeue_an_incomplete_batch_comes_back_and_one_that_is_not_finite_does_not():
    job = Job(workers=2, aggregation={"droppedBatches": "Requeue"}).start()
    incomplete, poisoned = (job.assignments[MemberId(r, 1)].ticket for r in (0, 1))
    job.commit(0, whole=False)
    job.commit(1, finite=False)
    for _ in range(5):
        job.push(0, 1)
    assert tickets_of(job).count(incomplete) == 2
    assert tickets_of(job).count(poisoned) == 1


def test_a_batch_that_kills_its_worker_is_not_retried_forever():
    job = Job(workers=1, backups=1, aggregation={"maxRequeues": 2}).start()
    killer = job.assignments[MemberId(1, 1)].ticket
    for _ in range(10):
        if job.assignments[MemberId(1, 1)].ticket == killer:
            job.leave(1)
            job.enter(1)
    assert tickets_of(job).count(killer) == 3
    (left_out,) = job.emitted.lines(LeftOut)
    assert (left_out.ticket, left_out.error) == (killer, "connection lost")


def test_a_batch_that_kills_a_late_worker_is_not_retried_forever():
    job = Job(workers=1, backups=2, aggregation={"maxRequeues": 1, "droppedBatches": "Requeue"}).start()
    killer = job.assignments[MemberId(1, 1)].ticket
    for _ in range(20):
        job.push(0)
        for rank in (1, 2):
            if job.assignments[MemberId(rank, 1)].ticket == killer:
                job.leave(rank)
                job.enter(rank)
            else:
                job.push(rank)
        if job.assignments[MemberId(0, 1)].ticket == killer:
            job.leave(0)
            job.enter(0)
    assert tickets_of(job).count(killer) <= 3


def test_a_dismissal_does_not_count_as_a_loss_for_the_mini_batch():
    job = Job(workers=1, aggregation={"maxRequeues": 1}).start()
    (who,), ticket = job.round.members, job.assignments[MemberId(0, 1)].ticket
    for start in range(1, 5):
        job.ask(restart=(who,))
        job.ask()
        job.join(who, start)
        job.ready(who, -1)
    assert job.assignments[who].ticket == ticket


def test_one_ticket_in_four_is_drawn_beforehand_to_run_to_the_end():
    drawn = [runs_to_the_end(1, ticket) for ticket in range(4000)]
    assert 900 < sum(drawn) < 1100
    assert drawn == [runs_to_the_end(1, ticket) for ticket in range(4000)], (
        "the draw should depend only on the ticket"
    )
    assert drawn != [runs_to_the_end(2, ticket) for ticket in range(4000)]


def test_the_worker_is_notified_which_tickets_run_to_the_end():
    job = Job(workers=2, training={"seed": 5}).start()
    for _ in range(10):
        job.push(0, 1)
    assert all(a.to_the_end == runs_to_the_end(5, a.ticket) for a in job.emitted.all(AssignTicket))


def test_returned_tickets_go_out_lowest_first():
    tickets = TicketAllocator(10, [7, 3], max_requeues=3, requeues=False)
    tickets.give_back(5)
    assert [tickets.take(0) for _ in range(4)] == [3, 5, 7, 10]


def test_there_is_no_ticket_beyond_the_limit():
    tickets = TicketAllocator(1, [], max_requeues=3, requeues=False)
    tickets.end_at(2)
    assert (tickets.take(0), tickets.take(0), tickets.available) == (1, None, False)
    tickets.give_back(0)
    assert not tickets.reserve(0, [0]), "scarce tickets should not be reserved"
    assert tickets.take(0) == 0


def test_a_batch_that_cannot_be_read_is_tried_by_others_and_left_out_with_the_reason():
    job = Job(workers=2, training={"epochs": 1, "maxLeftOut": 0.03}, aggregation={"maxRequeues": 2})
    job.on(events.DataLength(40))
    job.start()
    readers, broken = [], job.assignments[MemberId(1, 1)].ticket
    while job.emitted.finish is None:
        assert job.round.iteration < 10 or len(readers) == 3, "other workers should try the batch soon"
        for member in [m for m, view in job.round.members.items() if view.assignment]:
            assign = job.assignments[member]
            if assign.ticket == broken:
                readers.append(member.rank)
                why = f"OSError: image {len(readers)}"
                job.on(events.BatchAbandoned(member, assign.iteration, assign.ticket, unreadable=why))
            else:
                job.commit(member)
            job.ready(member)
        for member in [m for m, view in job.round.members.items() if view.evaluating]:
            job.evaluated(member.rank)
    assert (len(readers), readers[:2]) == (3, [1, 0])
    assert [(line.ticket, line.error) for line in job.emitted.lines(LeftOut)] == [
        (broken, "OSError: image 3")
    ]
    assert job.round.examples == 4 * 39


def test_a_ticket_is_given_up_for_good_only_once_an_update_follows():
    job = Job(workers=2, aggregation={"maxRequeues": 1}).start()
    not_finite, killer = (job.assignments[MemberId(rank, 1)].ticket for rank in (0, 1))
    job.commit(0, finite=False)
    for _ in range(2):
        job.leave(1)
        job.enter(1)
    assert job.round.given_up == GivenUp(skipped=(killer,), not_finite=(not_finite,))
    job.push(0, 1)
    assert job.round.given_up == GivenUp()
