"""What becomes of a mini-batch without an applied gradient: every cause, under every policy."""

from itertools import chain

import pytest
from message_facts import mentions

from backupsync.protocol.wire.messages import SKIPPED_BATCH
from backupsync.trace import LeftOut
from backupsync_aggregator.round import Round, events
from backupsync_aggregator.round.data.left_out import MAX_IN_A_ROW

from .round_dsl import Job, member

REQUEUED = "requeued"
DISCARDED = "discarded"
LEFT_OUT = "left out"
BELOW_QUORUM = ("Wait", "Shrink", "Redistribute")


def abandon(job, rank, **why):
    own = job.assignments[member(rank)]
    job.on(events.BatchAbandoned(member(rank), own.iteration, own.ticket, **why))


def others_complete_the_iteration(job):
    job.commit(1)
    job.commit(2)


def late(job):
    others_complete_the_iteration(job)
    job.commit(0)


def late_and_abandoned(job):
    others_complete_the_iteration(job)
    job.abandon(0)


def late_and_not_finite(job):
    others_complete_the_iteration(job)
    job.commit(0, finite=False)


def late_after_the_end(job):
    others_complete_the_iteration(job)
    job.finished(1)
    job.commit(0)


def committed_after_the_end(job):
    job.finished(1)
    job.commit(0)


def abandoned_after_the_end(job):
    job.finished(1)
    job.abandon(0)


def incomplete_after_a_failover(job):
    job.round = Round(job.spec, job.origin, job.desired, job.now, prepares=True)
    job.ledger.check = lambda *_: None  # it expects an acceptance to be final
    job.start()
    job.commit(0)
    job.commit(1)
    job.on(events.Prepared(frozenset({member(0)})))


CAUSES = {
    # What happens to worker 0: what becomes of its mini-batch under Discard, and under Requeue.
    "late": (late, DISCARDED, REQUEUED),
    "late, and abandoned": (late_and_abandoned, DISCARDED, REQUEUED),
    "late, and not finite": (late_and_not_finite, DISCARDED, REQUEUED),
    "late after the end": (late_after_the_end, DISCARDED, REQUEUED),
    "committed after the end": (committed_after_the_end, REQUEUED, REQUEUED),
    "abandoned after the end": (abandoned_after_the_end, REQUEUED, REQUEUED),
    "still computed at a stop": (lambda job: job.ask(stop=True), REQUEUED, REQUEUED),
    "abandoned in time": (lambda job: job.abandon(0), REQUEUED, REQUEUED),
    "to be repeated": (lambda job: abandon(job, 0, repeat=True), REQUEUED, REQUEUED),
    "incomplete": (lambda job: job.commit(0, whole=False), REQUEUED, REQUEUED),
    "incomplete after a failover": (incomplete_after_a_failover, REQUEUED, REQUEUED),
    "not finite": (lambda job: job.commit(0, finite=False), LEFT_OUT, LEFT_OUT),
    "malformed": (lambda job: job.commit(0, examples=0), LEFT_OUT, LEFT_OUT),
    "loss is None": (lambda job: abandon(job, 0, unreadable=SKIPPED_BATCH), LEFT_OUT, LEFT_OUT),
    "unreadable": (lambda job: abandon(job, 0, unreadable="OSError: truncated"), REQUEUED, REQUEUED),
    "worker lost": (lambda job: job.leave(0), REQUEUED, REQUEUED),
    "worker dismissed": (lambda job: job.scale(2, 0, members=[1, 2]), REQUEUED, REQUEUED),
    "no more data": (lambda job: job.exhaust(0), REQUEUED, REQUEUED),
}


def fate_of(job, ticket):
    if ticket in job.unfinished:
        return REQUEUED
    return LEFT_OUT if ticket in chain.from_iterable(job.round.given_up) else DISCARDED


@pytest.mark.parametrize("below_quorum", BELOW_QUORUM)
@pytest.mark.parametrize("dropped_batches", ["Discard", "Requeue"])
@pytest.mark.parametrize("cause", CAUSES)
def test_the_fate_of_a_mini_batch(cause, dropped_batches, below_quorum):
    happen, under_discard, under_requeue = CAUSES[cause]
    aggregation = {"droppedBatches": dropped_batches, "belowQuorum": {"policy": below_quorum}}
    job = Job(workers=2, backups=1, aggregation=aggregation, dataset_length=400).start()
    ticket = job.assignments[member(0)].ticket
    happen(job)
    assert fate_of(job, ticket) == (under_discard if dropped_batches == "Discard" else under_requeue)


def test_no_number_of_incomplete_gradients_costs_a_mini_batch():
    job = Job(workers=1, training={"epochs": 1})
    job.on(events.DataLength(1))
    job.start()
    for _ in range(20):
        job.commit(0, whole=False)
    assert [update.tickets for update in job.push(0).updates] == [(0,)]


def crash(job):
    job.leave(0)
    job.enter(0)


def unreadable(job, why="OSError: truncated"):
    abandon(job, 0, unreadable=why)
    job.ready(0)


FAILURES = {
    "not finite": lambda job: job.commit(0, finite=False),
    "malformed": lambda job: job.commit(0, examples=0),
    "loss is None": lambda job: unreadable(job, SKIPPED_BATCH),
    "unreadable": unreadable,
    "crash": crash,
}
"""The ways in which the only worker of a job can fail with a mini-batch, and then get another ticket."""


@pytest.mark.parametrize("below_quorum", BELOW_QUORUM)
@pytest.mark.parametrize(
    ("failure", "cause"),
    [("malformed", "malformed"), ("loss is None", "None"), ("unreadable", "truncated"), ("crash", "lost")],
)
def test_a_job_fails_instead_of_leaving_out_all_its_data(failure, cause, below_quorum):
    job = Job(workers=1, aggregation={"belowQuorum": {"policy": below_quorum}}, training={"epochs": 1})
    job.on(events.DataLength(3 * MAX_IN_A_ROW))
    job.start().push(0)
    while job.round.phase == "Training":
        FAILURES[failure](job)
    assert job.emitted.finish == ("Failed", "NothingTrained")
    assert mentions(job.round.message, str(MAX_IN_A_ROW), cause)
    left_out = [line.ticket for line in job.emitted.lines(LeftOut)]
    assert len(left_out) == MAX_IN_A_ROW
    assert list(chain.from_iterable(job.round.given_up)) == left_out, "a resumed job tries them again"


@pytest.mark.parametrize("length", ["iterations", "examples", "epochs"])
@pytest.mark.parametrize("failure", FAILURES)
def test_a_job_that_has_never_trained_does_not_succeed(failure, length):
    job = Job(workers=1, training={length: 1}, dataset_length=None)
    job.on(events.DataLength(None))
    job.start()
    while job.round.phase == "Training":
        if job.assignments[member(0)].ticket < 5:
            FAILURES[failure](job)
        else:
            job.exhaust(0)
    assert job.emitted.finish == ("Failed", "NothingTrained")
    named = {"not finite": "NaN", "loss is None": "None"}.get(failure, "left out")
    assert mentions(job.round.message, named)


@pytest.mark.parametrize("length", ["iterations", "examples", "epochs"])
def test_a_job_with_an_empty_stream_does_not_succeed(length):
    job = Job(workers=1, training={length: 1}, dataset_length=None).start()
    job.exhaust(0)
    assert job.emitted.finish == ("Failed", "NothingTrained")


def job_with_one_mini_batch_left(below_quorum):
    """Eight workers have applied eight of nine mini-batches, and one of them computes the last."""
    aggregation = {"belowQuorum": {"policy": below_quorum}}
    job = Job(workers=8, aggregation=aggregation, training={"epochs": 1}, dataset_length=36)
    job.on(events.DataLength(9))
    job.start().push(*range(8))
    return job


def computing(job):
    return [who for who, view in job.round.members.items() if view.assignment]


@pytest.mark.parametrize("below_quorum", BELOW_QUORUM)
def test_workers_that_die_together_cost_no_mini_batch(below_quorum):
    job = job_with_one_mini_batch_left(below_quorum)
    for _ in range(5):
        job.after(0.15).leave(computing(job)[0])
    while busy := computing(job):
        job.push(busy[0])
    assert job.round.reason == "Completed"
    assert 8 in job.emitted.updates[-1].tickets


@pytest.mark.parametrize(
    ("seconds", "detail"),
    [(1.0, "connection lost"), (0.0, events.DISCONNECTED + "ValueError: no")],
    ids=["a heartbeat apart", "with an exception"],
)
def test_a_mini_batch_that_crashes_idle_workers_in_turn_is_left_out(seconds, detail):
    job = job_with_one_mini_batch_left("Wait")
    for _ in range(job.spec.aggregation.max_requeues + 1):
        job.after(seconds).on(events.MemberLeft(computing(job)[0], detail))
    assert [line.ticket for line in job.emitted.lines(LeftOut)] == [8]


def test_a_mini_batch_that_kills_all_idle_workers_at_once_is_left_out_when_it_kills_again():
    job = job_with_one_mini_batch_left("Wait")
    for _ in range(8):
        job.after(0.1).leave(computing(job)[0])
    job.enter(0)
    assert not job.emitted.lines(LeftOut)
    job.leave(0)
    assert [line.ticket for line in job.emitted.lines(LeftOut)] == [8]


def test_a_mini_batch_that_kills_workers_within_a_heartbeat_is_left_out_if_they_were_alive_in_between():
    job = Job(workers=2, backups=6, aggregation={"droppedBatches": "Requeue"}).start()
    deadly = job.assignments[member(0)].ticket
    lost = 0
    while not job.emitted.lines(LeftOut):
        assert computing(job)
        for who in computing(job):
            if job.assignments[who].ticket == deadly:
                job.leave(who)
                lost += 1
            else:
                job.push(who)
    assert lost == job.spec.aggregation.max_requeues + 1


def test_a_share_of_the_last_mini_batch_is_late_once_that_has_been_left_out():
    aggregation = {"belowQuorum": {"policy": "Redistribute"}}
    job = Job(workers=2, aggregation=aggregation, training={"epochs": 1, "maxLeftOut": 1}, dataset_length=12)
    job.on(events.DataLength(3))
    job.start().push(0, 1)
    [silent] = computing(job)
    job.tick(silent=[silent])
    substitute = 1 - silent.rank
    while job.round.members[member(substitute)].assignment:
        job.commit(substitute, finite=False)
    assert job.commit(silent).outcomes == [(silent.rank, "late")]
    assert (job.round.reason, job.round.examples) == ("Completed", 8)


def test_a_job_waits_for_a_worker_that_is_lost_with_the_last_mini_batch_of_its_stream():
    job = Job(workers=1, training={"epochs": 1}, dataset_length=None)
    job.on(events.DataLength(None))
    job.start().push(0)
    job.commit(0, whole=False)
    job.on(events.DataExhausted(member(0), 1, 2))
    job.leave(0)
    assert job.round.phase == "Training"

    job.join(0, start=1)
    job.ready(0)
    job.on(events.DataExhausted(member(0), 1, 2))
    assert [update.tickets for update in job.push(0).updates] == [(1,)]
