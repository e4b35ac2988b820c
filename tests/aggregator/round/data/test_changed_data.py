"""A resumed job refuses other data than its checkpoint's, or reads it from its start."""

import random

import pytest
from message_facts import mentions

from backupsync.protocol.wire.messages import DataShard, StreamStart
from backupsync.trace import Noticed
from backupsync_aggregator.round import events
from backupsync_aggregator.round.effects import AssignTicket, Finish

from ..features.streams.test_data_shards import origin_of, reads
from ..round_dsl import Job, member

RESTART = {"checkpoint": {"changedData": "Restart"}}
KINDS = {
    "dataset": {"dataset_length": 40},
    "stream": {"dataset_length": None},
    "sharded": {"mobility": "movable"},
}


def digests(numbers) -> bytes:
    return b"".join(number.to_bytes(8) for number in numbers)


def enter(job, *ranks, changed=None) -> Job:
    length = job.dataset_length
    for rank in ranks:
        job.join(rank)
        job.on(
            events.MemberReady(
                member(rank),
                -1,
                length and length // 4,
                length,
                mobility=job.mobility,
                stream_changed=changed,
            )
        )
    return job


def stopped(kind, updates=3, epochs=1) -> Job:
    job = enter(Job(2, training={"epochs": epochs}, **KINDS[kind]), 0, 1)
    for rank in (0, 1) if kind != "dataset" else ():
        shard = DataShard(rank, 2) if kind == "sharded" else None
        job.on(events.StreamStarted(member(rank), digests(range(300)), shard))
    for _ in range(updates):
        job.push(0, 1)
    return job


def resumed(before, kind, epochs=1, **how) -> Job:
    job = Job(2, origin=origin_of(before), training={"epochs": epochs}, **KINDS[kind] | how)
    job.on(events.DataLength(before.round.batches_per_epoch))
    return job


def first_reads(job) -> list:
    return [reads(job, rank) if job.mobility else job.assignments[member(rank)].ticket for rank in (0, 1)]


CHANGES = [(before, after) for before in KINDS for after in KINDS if {before, after} != {"dataset"}]


@pytest.mark.parametrize(("before", "after"), CHANGES)
def test_other_data_is_refused_before_any_ticket_and_the_progress_stays(before, after):
    first = stopped(before)
    job = enter(resumed(first, after), 0, 1, changed=before == after or None)
    assert job.emitted.finish == ("Failed", "DataChanged")
    assert mentions(job.round.message, "previous data", "checkpoint.changedData", "Restart")
    assert job.emitted.all(AssignTicket) == []
    assert origin_of(job) == origin_of(first)


@pytest.mark.parametrize(("before", "after"), CHANGES)
def test_restart_reads_other_data_from_its_start(before, after):
    job = enter(resumed(stopped(before), after, **RESTART), 0, 1, changed=before == after or None)
    assert first_reads(job) == ([[(0, 0)], [(1, 0)]] if after == "sharded" else [0, 1])
    assert (job.round.iteration, job.round.examples, job.round.saved().stream.starts) == (3, 24, {})
    assert job.round.iterations_total == (3 + 5 if after == "dataset" else None)
    assert [line.reason for line in job.emitted.lines(Noticed)] == ["DataChanged"]


@pytest.mark.parametrize("how", [{}, RESTART])
@pytest.mark.parametrize("kind", KINDS)
def test_the_same_data_continues(kind, how):
    job = enter(resumed(stopped(kind), kind, **how), 0, 1, changed=False)
    assert first_reads(job) == ([[(0, 3)], [(1, 3)]] if kind == "sharded" else [6, 7])
    assert job.emitted.lines(Noticed) == []


def test_any_data_will_do_before_the_first_update():
    job = enter(resumed(stopped("stream", updates=0), "dataset"), 0, 1)
    assert (first_reads(job), job.round.iterations_total) == ([0, 1], 5)


def test_restart_begins_the_current_epoch_of_a_grown_dataset_again():
    job = enter(
        resumed(stopped("dataset", updates=7, epochs=3), "dataset", 3, dataset_length=48, **RESTART), 0, 1
    )
    assert (first_reads(job), job.round.iterations_total) == ([12, 13], 7 + 12)


def test_a_change_of_one_data_shard_restarts_all_of_them_once():
    job = enter(resumed(stopped("sharded"), "sharded", **RESTART), 0, changed=False)
    enter(job, 1, changed=True)
    job.push(0, 1)
    job.on(events.MemberReady(member(1), 4, None, None, mobility="movable", stream_changed=True))
    job.push(0, 1)
    assert job.round.saved().stream.shards[1].position == 2


def test_each_worker_is_asked_for_its_data_shard_until_it_has_answered():
    job = resumed(stopped("sharded"), "sharded")
    assert job.round.unchecked_start(1) == StreamStart(digests(range(256)), DataShard(1, 2))
    enter(job, 1, changed=False)
    assert (job.round.unchecked_start(1), job.round.unchecked_start(0).shard) == (None, DataShard(0, 2))


@pytest.mark.parametrize("second", [b"", digests(range(1000, 1300))], ids=["fed", "random"])
def test_a_stream_that_begins_differently_in_two_workers_has_no_fingerprint(second):
    job = enter(Job(2, dataset_length=None), 0, 1)
    for rank, start in enumerate((digests(range(300)), second, digests(range(300)))):
        job.on(events.StreamStarted(member(rank % 2), start))
    job.push(0, 1)
    assert resumed(job, "stream").round.unchecked_start(0) is None


@pytest.mark.parametrize(("length", "finish"), [("epochs", ("Failed", "WrongData")), ("iterations", None)])
def test_different_orders_fail_a_job_with_epochs(length, finish):
    job = enter(Job(2, dataset_length=None, training={length: 5}), 0, 1)
    for rank in (0, 1):
        order = random.Random(rank).sample(range(500), 500)
        job.on(events.StreamStarted(member(rank), digests(order), extent="whole"))
    assert job.emitted.finish == finish


@pytest.mark.parametrize(
    ("length", "mobility", "extent", "shift", "reason", "warnings"),
    [
        ("epochs", "movable", "whole", 0, "WrongData", []),
        ("epochs", "movable", "whole", 50, "", ["DataDiffers"]),
        ("iterations", "movable", "limit", 0, "", ["DataDiffers"]),
        ("epochs", "movable", "whole", 100, "", []),
        ("epochs", "movable", "growing", 0, "", []),
        ("epochs", "samples", "whole", 0, "", []),
    ],
)
def test_data_shards_with_the_same_examples(length, mobility, extent, shift, reason, warnings):
    job = enter(Job(2, mobility=mobility, training={length: 5}), 0, 1)
    for rank in (0, 1):
        start = digests(range(rank * shift, rank * shift + 100))
        job.on(events.StreamStarted(member(rank), start, DataShard(rank, 2), extent))
    assert (job.round.reason, [line.reason for line in job.emitted.lines(Noticed)]) == (reason, warnings)


@pytest.mark.parametrize(("start", "reason"), [(range(8), "WrongData"), (range(8, 16), "")])
def test_a_stream_that_ends_in_one_worker_fails_the_job_unless_it_is_random(start, reason):
    job = enter(Job(2, dataset_length=None, training={"epochs": 1}), 0, 1)
    job.on(events.StreamStarted(member(0), digests(range(8))))
    job.on(events.StreamStarted(member(1), digests(start)))
    job.exhaust(0)
    job.commit(1)
    assert job.round.reason == reason


def test_wrong_data_during_the_final_evaluation_leaves_no_model():
    job = Job(1, training={"iterations": 1}).start()
    job.push(0)
    assert job.round.phase == "Evaluating"
    assert job.on(events.WrongData("fact", "remedy")).all(Finish) == [
        Finish("Failed", "WrongData", "fact; remedy", trained=False)
    ]


@pytest.mark.parametrize(
    ("workers", "training", "reason"),
    [(2, {"epochs": 9}, "WrongData"), (1, {"epochs": 9}, ""), (2, {"iterations": 9}, "")],
)
def test_epochs_over_a_single_mini_batch_fail_if_an_update_would_average_several(workers, training, reason):
    job = enter(Job(workers, dataset_length=4, training=training), *range(workers))
    job.on(events.DataLength(1))
    job.commit(0)
    assert job.round.reason == reason
