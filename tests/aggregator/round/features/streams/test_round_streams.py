"""The round keeps a stream's states for later workers, and does not count on a worker that catches up."""

import pytest

from backupsync.protocol.wire.messages import SKIPPED_BATCH
from backupsync.trace import Membership, Noticed
from backupsync_aggregator.round import events
from backupsync_aggregator.round.effects import AssignTicket
from backupsync_aggregator.round.features.streams.stream_states import (
    MAX_WAITING_STATES,
    SavedState,
    SavedStream,
    StateHistory,
)
from backupsync_aggregator.status import catching_up_note
from backupsync_aggregator.telemetry.stream_gaps import StreamGaps

from ...round_dsl import Job, member

REDISTRIBUTE = {"belowQuorum": {"policy": "Redistribute"}}


def stream_job(workers=2, backups=0, **how) -> Job:
    return Job(workers, backups, dataset_length=None, **how).start()


def send_state(job, rank, first):
    job.on(events.StreamStateTaken(member(rank), first, b"%d" % first))


def catch_up(job, rank, position=0):
    return job.on(events.CatchingUp(member(rank), position, 1000))


def test_a_joining_worker_gets_the_latest_state_before_every_unfinished_ticket_until_it_has_computed():
    job = stream_job()
    for _ in range(3):
        job.push(0, 1)
    assert min(job.unfinished) == 6
    for first in (2, 6, 7):
        send_state(job, 0, first)
    job.leave(1)
    job.enter(1)
    assert job.assignments[member(1)].stream_state == b"6"
    assert job.round.saved().stream == SavedStream(SavedState(6, b"6"))
    job.push(0, 1)
    assert job.assignments[member(1)].stream_state is None
    assert job.round.saved().stream == SavedStream(SavedState(7, b"7"))


def test_a_checkpoint_has_a_state_before_the_skipped_mini_batches_that_a_resume_tries_again():
    job = stream_job(1)
    job.push(0)
    job.on(events.BatchAbandoned(member(0), 1, 1, unreadable=SKIPPED_BATCH))
    for first in (1, 2):
        send_state(job, 0, first)
    assert job.round.given_up.declined == (1,)
    assert job.round.saved().stream == SavedStream(SavedState(1, b"1"))


def test_states_that_wait_for_an_unfinished_ticket_are_limited():
    states = StateHistory()
    for first in range(100):
        states.add(SavedState(first, b""), position=3)
    assert states.before(3).first == 3
    assert states.before(100).first == 3 + MAX_WAITING_STATES


def test_the_status_says_how_far_a_worker_is_until_it_answers():
    job = stream_job(2, 1)
    assert [line.event for line in catch_up(job, 2).lines(Membership)] == ["catching-up"]
    assert catch_up(job, 2, position=400).lines(Membership) == []
    assert catching_up_note(job.round.members) == (
        "worker 2 is catching up with the stream: at mini-batch 400 of 1,000"
    )
    catch_up(job, 1, position=30)
    assert "2 workers" in catching_up_note(job.round.members)
    assert "30 of 1,000" in catching_up_note(job.round.members)
    job.leave(1)
    job.push(2)
    assert catching_up_note(job.round.members) is None


@pytest.mark.parametrize(
    ("reports", "is_lasting"),
    [
        ([(48, 66), (149, 184)], True),
        ([(48, 66), (148, 166)], True),
        ([(48, 66), (149, 166)], False),
        ([(48, 66), (50, 165)], False),
        ([(48, 66), (48, 900)], False),
        ([(48, 966), (50, 1066), (900, 1166)], False),
        ([(48, 966), (900, 1066), (950, 1166)], True),
    ],
    ids=["growing", "equal", "closing", "too early to tell", "restoring", "faster later", "slower later"],
)
@pytest.mark.parametrize("is_shared", [False, True])
def test_a_gap_lasts_if_the_job_advances_as_far_as_the_worker(reports, is_lasting, is_shared):
    job = stream_job(2, 1)
    gaps = StreamGaps()
    for position, job_position in reports:
        job.on(events.CatchingUp(member(2), position, 1000 if is_shared else job_position))
        verdict = gaps.update(job.round.members, job_position if is_shared else None)
    assert verdict == is_lasting


def test_a_gap_is_not_compared_with_one_that_the_worker_has_closed():
    job = stream_job(2, 1)
    gaps = StreamGaps()
    catch_up(job, 2, position=990)
    gaps.update(job.round.members, None)
    job.push(2, 0)
    job.on(events.CatchingUp(member(2), 1500, 2000))
    assert job.round.members[member(2)].catching_up
    assert not gaps.update(job.round.members, None)


def test_a_worker_that_catches_up_is_no_spare_for_an_evaluation():
    job = stream_job(2, 1, training={"evaluation": {"everyIterations": 1}})
    with_spare = job.fork()
    assert with_spare.push(0, 1).evaluating
    catch_up(job, 2)
    assert not job.push(0, 1).evaluating


def test_the_others_compute_the_mini_batches_of_a_worker_that_catches_up():
    job = stream_job(aggregation=REDISTRIBUTE)
    catch_up(job, 1)
    while job.round.iteration < 3:
        assert {one.member for one in job.push(0).all(AssignTicket)} == {member(0)}
    assert [sorted(update.tickets) for update in job.emitted.updates] == [[0, 1], [2, 3], [4, 5]]
    job.abandon(1)
    job.ready(1)
    job.push(0)
    assert job.assignments[member(1)].iteration == job.round.iteration


def test_workers_that_all_catch_up_keep_their_mini_batches():
    job = stream_job(aggregation=REDISTRIBUTE)
    catch_up(job, 0)
    catch_up(job, 1)
    job.commit(0)
    job.commit(1)
    assert [sorted(update.tickets) for update in job.emitted.updates] == [[0, 1]]


def warnings_of(job):
    return [(line.reason, line.fact.split(", so")[0]) for line in job.emitted.lines(Noticed)]


def test_a_stream_that_ends_in_only_one_worker_is_reported_once():
    job = stream_job()
    job.push(0, 1)
    job.exhaust(0)
    assert warnings_of(job) == []
    for _ in range(3):
        job.push(1)
    fact = "the stream has ended before mini-batch 2 in worker 0, but worker 1 has read mini-batch 3"
    assert warnings_of(job) == [("DataDiffers", fact)]


def test_a_stream_that_ends_before_what_another_worker_has_read_is_reported_at_once():
    job = stream_job()
    job.push(1)
    job.exhaust(0)
    fact = "the stream has ended before mini-batch 0 in worker 0, but worker 1 has read mini-batch 1"
    assert warnings_of(job) == [("DataDiffers", fact)]


def test_a_stream_that_ends_at_the_same_mini_batch_in_all_workers_gets_no_warning():
    job = stream_job(training={"iterations": 2})
    job.push(0, 1)
    job.exhaust(1)
    job.push(0)
    assert job.round.iteration == 2
    assert warnings_of(job) == []


def test_a_new_worker_loses_its_position_in_a_stream_until_that_has_a_state():
    job = stream_job()
    job.push(0, 1)
    assert "no saved state" in job.round.position_loss
    send_state(job, 0, 1)
    assert not job.round.position_loss


@pytest.mark.parametrize(("dataset", "loses"), [({}, True), ({"dataset_length": 1000}, False)])
def test_a_new_worker_loses_its_position_in_a_scripts_own_loader(dataset, loses):
    job = Job(2, 0, program={"script": "train.py"}, **dataset).start()
    job.push(0, 1)
    assert bool(job.round.position_loss) is loses
