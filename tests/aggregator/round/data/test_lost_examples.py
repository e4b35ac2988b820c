"""An unreadable example costs only itself, and a job fails once errors have cost more than `maxLeftOut`."""

import pytest
from message_facts import mentions

from backupsync.protocol.wire.messages import SHORT_BATCH, SKIPPED_BATCH
from backupsync.trace import Gradient, LeftOut
from backupsync_aggregator.round import Origin, events
from backupsync_aggregator.round.effects import Finish

from ..round_dsl import Job, member

BATCH = 4
REDISTRIBUTE = {"belowQuorum": {"policy": "Redistribute"}}


def job_over(length, workers=1, backups=0, origin=None, aggregation=None, **training) -> Job:
    job = Job(
        workers, backups, dataset_length=length, training=training, origin=origin, aggregation=aggregation
    )
    job.on(events.DataLength(None if length is None else -(-length // BATCH)))
    return job.start()


def positions_of(assigned) -> list[int]:
    positions = []
    for ticket in assigned.batches or (assigned.ticket,):
        usual = ((ticket * BATCH, (ticket + 1) * BATCH),)
        positions += [each for span in (assigned.ranges or {}).get(ticket, usual) for each in range(*span)]
    return positions


def train(job, unreadable=(), not_finite=(), skipped=(), needs_full=False) -> list[int]:
    """Answer for all workers until training ends, and return the accepted examples."""
    accepted = []
    while job.round.phase == "Training":
        who = next(who for who, view in job.round.members.items() if view.assignment)
        assigned = job.assignments[who]
        positions = positions_of(assigned)
        bad = next((position for position in positions if position in unreadable), None)
        error = SKIPPED_BATCH if set(positions) & set(skipped) else ""
        error = SHORT_BATCH if needs_full and len(positions) % BATCH else error
        if bad is not None or error:
            why = error if bad is None else f"dataset[{bad}] raised OSError: truncated"
            job.on(
                events.BatchAbandoned(who, assigned.iteration, assigned.ticket, unreadable=why, position=bad)
            )
        else:
            is_finite = set(positions).isdisjoint(not_finite)
            outcomes = job.commit(who, finite=is_finite, examples=len(positions)).outcomes
            accepted += positions if (who.rank, "accepted") in outcomes else []
        job.ready(who)
    return sorted(accepted)


@pytest.mark.parametrize(("workers", "backups"), [(1, 0), (2, 1)])
@pytest.mark.parametrize("unreadable", [{5}, {4, 6, 7}, {0, 39}, {8, 9, 10, 11}])
def test_every_readable_example_is_trained_on_once(workers, backups, unreadable):
    job = job_over(40, workers, backups, epochs=1, maxLeftOut=0.1)
    assert train(job, unreadable) == sorted(set(range(40)) - unreadable)
    assert (job.round.reason, job.lost_examples.total) == ("Completed", len(unreadable))


def test_the_survivors_of_lost_workers_leave_out_only_the_example_too():
    job = job_over(80, 3, aggregation=REDISTRIBUTE, epochs=1, maxLeftOut=0.1)
    job.leave(1)
    job.leave(2)
    assert train(job, {5, 30}) == sorted(set(range(80)) - {5, 30})


def test_the_trace_has_the_retries_the_example_and_the_ranges_for_a_replay():
    job = job_over(40, epochs=1, maxLeftOut=0.1)
    train(job, {5})
    lines = [line for line in job.emitted.lines(Gradient) if line.ticket == 1]
    assert [line.outcome for line in lines] == [*["dropped"] * 4, "accepted"]
    assert lines[-1].ranges == ((4, 5), (6, 8))
    assert [(line.ticket, line.examples, line.position) for line in job.emitted.lines(LeftOut)] == [(1, 1, 5)]


@pytest.mark.parametrize("loader", [{"dropLast": True}, {}])
def test_a_program_that_needs_full_mini_batches_gets_another_example_twice(loader):
    job = job_over(12, epochs=1, maxLeftOut=0.1, loader=loader)
    assert train(job, {5}, needs_full=True) == [0, 1, 2, 3, 4, 4, 6, 7, 8, 9, 10, 11]


def test_a_mini_batch_whose_worker_crashes_without_an_example_is_filled():
    job = job_over(12, epochs=1, maxLeftOut=0.1)
    for _ in range(4):
        job.on(events.BatchAbandoned(member(0), 0, 0, unreadable="OSError: truncated", position=1))
        job.ready(0)
    assert positions_of(job.assignments[member(0)]) == [0, 2, 3]
    job.on(events.MemberLeft(member(0), f"{events.DISCONNECTED}ValueError: expected 4 rows"))
    job.enter(0)
    assert positions_of(job.assignments[member(0)]) == [0, 2, 3, 0]


@pytest.mark.parametrize(("count", "reason"), [(4, "Completed"), (5, "TooMuchLeftOut")])
def test_a_job_may_lose_one_percent_by_default(count, reason):
    job = job_over(400, epochs=1)
    train(job, unreadable=set(range(10, 10 + 20 * count, 20)))
    assert job.round.reason == reason


def test_a_mini_batch_that_is_not_finite_counts_with_its_good_examples_and_a_resume_tries_it_again():
    job = job_over(400, epochs=1)
    train(job, not_finite={10, 50})
    (finish,) = job.emitted.all(Finish)
    assert (finish.outcome, finish.reason, finish.trained) == ("Failed", "TooMuchLeftOut", False)
    assert mentions(finish.message, "maxLeftOut = 0.01", "8 examples", "lose 4", "NaN", "raise maxLeftOut")
    assert (job.round.iteration, job.lost_examples.final, job.round.given_up.not_finite) == (11, 4, (12,))


def test_a_loss_in_the_last_mini_batch_fails_the_job_too():
    job = job_over(40, epochs=1)
    train(job, not_finite={39})
    assert job.round.reason == "TooMuchLeftOut"


def test_a_job_that_ends_early_is_judged_by_the_examples_that_it_has_had():
    job = job_over(400, iterations=10**6)
    job.push(0, finite=False)
    job.push(0)
    assert job.finished(0).finish == ("Failed", "TooMuchLeftOut")


def test_the_losses_of_earlier_aggregators_count():
    job = job_over(400, origin=Origin(lost_examples=4), epochs=1)
    train(job, unreadable={10})
    assert job.round.reason == "TooMuchLeftOut"


def test_a_few_bad_mini_batches_early_in_a_long_job_and_skipped_ones_do_not_fail_it():
    job = job_over(4000, iterations=300)
    train(job, not_finite={0, 8, 16}, skipped=set(range(100, 400, 8)))
    assert job.round.reason == "Completed"


def test_a_stream_of_unknown_length_may_lose_a_hundred_mini_batches_before_its_end_is_known():
    job = job_over(None, epochs=1)
    train(job, not_finite=range(0, 10**6, 2 * BATCH))
    assert (job.round.reason, job.lost_examples.total) == ("TooMuchLeftOut", 101 * BATCH)
