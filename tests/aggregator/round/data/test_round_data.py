"""At the end of the data the last updates average fewer gradients, and the job ends without hanging."""

import random

import pytest

from backupsync.protocol.wire.messages import Reason
from backupsync.trace import Iteration
from backupsync_aggregator.round import MemberId, events
from backupsync_aggregator.round.effects import SendOutcome

from ..round_dsl import Job


def epochs(workers, backups=0, tickets=5, **how):
    """A job of one epoch with the given number of mini-batches."""
    job = Job(workers, backups, training={"epochs": 1}, **how)
    job.on(events.DataLength(tickets))
    return job.start()


def notes(job):
    return [(line.accepted, line.note) for line in job.emitted.lines(Iteration)]


def finish_without_evaluation(job):
    """Finish a job whose program has nothing to evaluate."""
    for member in [m for m, view in job.round.members.items() if view.evaluating]:
        job.evaluated(member.rank)
    return job.emitted.finish


def test_an_epoch_ends_when_its_tickets_do():
    job = epochs(2, tickets=4)
    job.push(0, 1, 0, 1)
    assert finish_without_evaluation(job) == ("Succeeded", "Completed")
    assert notes(job) == [(2, None), (2, None)]
    assert job.round.examples == 16


def test_the_last_update_averages_fewer_than_n_and_records_why():
    job = epochs(2, tickets=5)
    job.push(0, 1, 0, 1)
    last = job.round.members
    job.push(*[m.rank for m, view in last.items() if view.assignment])
    assert notes(job) == [(2, None), (2, None), (1, "EndOfData")]
    assert finish_without_evaluation(job) == ("Succeeded", "Completed")


def test_every_ticket_of_the_epochs_is_assigned():
    job = Job(3, training={"epochs": 2})
    job.on(events.DataLength(5))
    job.start()
    while job.round.phase == "Training":
        busy = [m.rank for m, view in job.round.members.items() if view.assignment]
        job.push(busy[0])
    assert sorted(job.ledger.assigned) == list(range(10))
    assert job.round.examples == 40


def test_a_reserved_ticket_goes_to_a_worker_that_has_none():
    job = epochs(3, tickets=6)
    assert job.assignments[MemberId(2, 1)].next_tickets == (5,)
    job.push(0, 1, 2)
    job.push(0, 1, 2)
    assert notes(job) == [(3, None), (3, None)]


def test_the_last_round_waits_for_every_gradient_under_way():
    job = epochs(3, tickets=5)
    job.push(0, 1, 2)
    busy = [m.rank for m, view in job.round.members.items() if view.assignment]
    assert len(busy) == 2
    assert not job.push(busy[0]).updates
    assert job.push(busy[1]).updates


def test_a_late_gradient_does_not_keep_the_job_from_ending():
    job = epochs(1, 1, tickets=2, aggregation={"droppedBatches": "Discard"})
    job.push(0)
    job.abandon(1)
    assert finish_without_evaluation(job) is not None


def test_an_epoch_applies_every_example_without_the_slowest():
    job = epochs(2, 1, tickets=8)
    job.push(*[0, 1] * 4)
    assert finish_without_evaluation(job) == ("Succeeded", "Completed")
    assert job.round.examples == 32, "should include the batch that worker 2 is still computing"
    assert notes(job) == [(2, None)] * 4


@pytest.mark.parametrize("seed", range(60))
def test_an_epoch_applies_every_mini_batch_once_despite_late_or_lost_workers(seed):
    """Some workers are always late, some leave and rejoin; only the last update may average fewer."""
    draw = random.Random(seed)
    workers, backups, batches = draw.randint(1, 3), draw.randint(1, 3), draw.randint(1, 40)
    job = epochs(workers, backups, tickets=batches)
    speeds = {rank: draw.choice([1, 1, 1, 0.3, 0.02]) for rank in range(workers + backups)}
    losses = draw.randint(0, 2)
    while job.emitted.finish is None:
        busy = [m.rank for m, view in job.round.members.items() if view.assignment]
        if not busy:
            assert finish_without_evaluation(job) is not None, (
                "all workers are live, but none has an assignment"
            )
            break
        (rank,) = draw.choices(busy, [speeds[rank] for rank in busy])
        if losses and draw.random() < 0.1:
            losses -= 1
            job.leave(rank)
            job.enter(rank)
        elif job.assignments[MemberId(rank, 1)].iteration < job.round.iteration and draw.random() < 0.5:
            job.abandon(rank)
            job.ready(rank)
        else:
            job.push(rank)
    applied = [c.ticket for update in job.emitted.updates for c in update.contributions]
    assert sorted(applied) == list(range(batches))
    assert job.emitted.finish == ("Succeeded", "Completed")
    assert all(line.accepted == workers for line in job.emitted.lines(Iteration)[:-1])


def test_the_last_batches_of_the_slowest_worker_go_at_once_to_a_waiting_one():
    job = epochs(1, 1, tickets=2)
    assert job.push(0).assigned == [MemberId(0, 1)]
    assert finish_without_evaluation(job) is None
    job.push(0)
    assert finish_without_evaluation(job) == ("Succeeded", "Completed")
    assert job.round.examples == 8


def test_an_exhausted_worker_takes_over_the_batch_of_a_lost_one():
    job = Job(workers=2, training={"epochs": 1})
    job.on(events.DataLength(None))
    job.start()
    job.push(0, 1)
    lost = job.assignments[MemberId(0, 1)].ticket
    assert job.assignments[MemberId(1, 1)].ticket > lost
    last = job.assignments[MemberId(1, 1)]
    job.on(events.DataExhausted(last.member, last.iteration, last.ticket))
    job.leave(0)
    assert job.assignments[MemberId(1, 1)].ticket == lost


def test_the_last_batch_of_a_lost_worker_is_made_up_for_by_its_replacement():
    job = epochs(2, tickets=2)
    job.push(0)
    job.leave(1)
    assert job.round.reason == "BelowQuorum"
    job.enter(1)
    assert job.push(1).lines(Iteration)[0].note is None
    assert finish_without_evaluation(job) == ("Succeeded", "Completed")


def test_the_end_of_the_data_needs_no_quorum():
    job = epochs(3, tickets=4)
    job.push(0, 1, 2)
    busy = [m.rank for m, view in job.round.members.items() if view.assignment]
    job.leave(next(rank for rank in range(3) if rank not in busy))
    job.push(*busy)
    assert finish_without_evaluation(job) == ("Succeeded", "Completed")


def test_data_that_runs_out_on_one_worker_leaves_the_others_training():
    job = Job(workers=3).start()
    job.exhaust(2)
    job.push(0)
    assert job.push(1).lines(Iteration)[0].note == "EndOfData"
    assert job.ready(2).assigned == []
    job.push(0)
    assert job.push(1).updates


def test_with_enough_others_an_exhausted_worker_is_no_loss():
    job = Job(workers=2, backups=1).start()
    job.exhaust(0)
    job.push(1)
    assert job.push(2).lines(Iteration)[0].note is None


def test_data_that_runs_out_everywhere_ends_the_job():
    job = Job(workers=2, training={"epochs": 1}).start()
    job.exhaust(0)
    job.push(1)
    job.exhaust(1)
    assert finish_without_evaluation(job) == ("Succeeded", "Completed")


def test_accepted_gradients_are_applied_at_once_when_the_last_other_worker_runs_out():
    job = Job(workers=2).start()
    job.push(0)
    (line,) = job.exhaust(1).lines(Iteration)
    assert (line.accepted, line.note) == (1, "EndOfData")


def test_the_ticket_of_an_exhausted_worker_goes_to_another():
    job = Job(workers=2).start()
    ticket = job.assignments[MemberId(1, 1)].ticket
    job.exhaust(1)
    assert ticket in job.unfinished


def test_epochs_of_data_without_a_length_end_with_the_data():
    job = Job(workers=2, training={"epochs": 1})
    job.on(events.DataLength(None))
    job.start()
    job.push(0, 1)
    job.exhaust(0)
    job.exhaust(1)
    assert finish_without_evaluation(job) == ("Succeeded", "Completed")


def test_an_exhausted_worker_that_leaves_is_not_waited_for():
    job = Job(workers=2).start()
    job.exhaust(0)
    job.leave(0)
    assert job.push(1).lines(Iteration)[0].note == "EndOfData"
    job.exhaust(1)
    job.leave(1)
    assert job.emitted.finish == ("Failed", "DataEndedEarly")


def test_data_without_a_batch_fails_the_job_at_once():
    job = Job(workers=1, training={"epochs": 1})
    job.on(events.DataLength(0))
    job.start()
    assert job.emitted.finish == ("Failed", "NothingTrained")


def test_data_of_which_nothing_was_ever_applied_is_no_success():
    job = Job(workers=1, training={"epochs": 1}, aggregation={"maxRequeues": 1})
    job.on(events.DataLength(1))
    job.start()
    for start in (1, 2):
        job.leave(0)
        job.join(0, start)
        job.ready(0)
    assert job.emitted.finish == ("Failed", "NothingTrained")


def test_workers_still_computing_at_the_end_of_the_data_are_notified():
    job = epochs(1, 1, tickets=2, aggregation={"droppedBatches": "Discard"})
    job.push(0)
    job.tick()
    finish_without_evaluation(job)
    assert [t.reason for t in job.emitted.all(SendOutcome)][-1] is Reason.ENDED


def test_an_iteration_that_lost_a_worker_for_good_does_not_wait_for_one_without_data():
    """N is about to fall to the 2 live workers: one has sent its gradient, the other has no data left."""
    job = Job(workers=3).start()
    job.push(0)
    job.exhaust(1)
    job.leave(2)
    assert job.round.iteration == 0
    job.scale(2, 0, [(0, 1), (1, 1)])
    assert job.round.iteration == 1
