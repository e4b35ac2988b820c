"""The data shards of a stream belong to the job: any worker continues them, and none is left unfinished."""

import json
import random
from collections import Counter

import msgspec
import pytest
from message_facts import mentions

from backupsync.protocol.wire.messages import SKIPPED_BATCH, DataShard
from backupsync.trace import HANDOVER_EVENT, INEXACT_HANDOVER_EVENT, Membership, Noticed
from backupsync_aggregator.round import Origin, events
from backupsync_aggregator.round.features.streams.data_shard_handovers import ABSENCE_SECONDS
from backupsync_aggregator.round.features.streams.stream_states import (
    SavedStream,
)

from ...round_dsl import Job, member

REDISTRIBUTE = {"belowQuorum": {"policy": "Redistribute"}}
ONE_EPOCH = {"epochs": 1}


def sharded_job(workers=2, backups=0, mobility="movable", **how) -> Job:
    return Job(workers, backups, mobility=mobility, **how).start()


def reads(job, who) -> list[tuple[int, int]]:
    """The data shard and the number of each mini-batch in a worker's latest assignment."""
    return [
        (shard.index, number) for shard, number in job.assignments[member(who)].data_shards.batches.values()
    ]


def send_state(job, rank, first, shard=None):
    job.on(events.StreamStateTaken(member(rank), first, b"%d" % first, is_data_shard=True, data_shard=shard))


def origin_of(job) -> Origin:
    """Where a job resumes from this one's checkpoint, which is stored as JSON."""
    stored = json.loads(json.dumps(msgspec.to_builtins(job.round.saved().stream, str_keys=True)))
    given_up = [ticket for tickets in job.round.given_up for ticket in tickets]
    return Origin(
        iteration=job.round.iteration,
        examples=job.round.examples,
        next_ticket=job.round.next_ticket,
        returned=(*job.unfinished, *given_up),
        stream=msgspec.convert(stored, SavedStream, str_keys=True),
        batching=job.round.saved().batching,
    )


def handovers(job, event=HANDOVER_EVENT) -> list[int]:
    return [line.rank for line in job.emitted.lines(Membership) if line.event == event]


def warnings(job) -> dict[str, Noticed]:
    return {line.reason: line for line in job.emitted.lines(Noticed)}


def answer(job, who, lengths):
    """Let a worker answer its assignment, if the data shards have these numbers of mini-batches."""
    assigned = job.assignments[member(who)]
    if all(number < lengths[index] for index, number in reads(job, who)):
        job.push(who)
    else:
        job.on(events.DataExhausted(member(who), assigned.iteration, assigned.ticket))


def busy(job) -> list:
    return [who for who, view in job.round.members.items() if view.assignment]


def run_until_idle(job, lengths):
    while workers := busy(job):
        answer(job, workers[0], lengths)


def trained(job) -> set[tuple[int, int]]:
    return {(shard.index, number) for shard, number in job.ledger.trained_batches}


def all_batches(lengths) -> set[tuple[int, int]]:
    return {(index, number) for index, length in enumerate(lengths) for number in range(length)}


def test_each_worker_reads_its_own_data_shard_in_order_and_repeats_a_late_mini_batch():
    job = sharded_job(2, 1)
    job.push(0, 1)
    job.push(2)
    assert [reads(job, rank) for rank in range(3)] == [[(0, 1)], [(1, 1)], [(2, 0)]]
    assert job.assignments[member(0)].data_shards.following == ((DataShard(0, 3), 2),)


def test_a_lost_workers_data_shard_waits_for_the_replacement_and_then_goes_to_a_live_worker():
    job = sharded_job(2, 1)
    job.push(2, 1)
    send_state(job, 2, 1)
    job.leave(2)
    job.push(0)
    job.tick(ABSENCE_SECONDS - 1)
    job.push(0, 1)
    assert handovers(job) == []
    job.tick(1)
    job.push(0, 1)
    (taker,) = handovers(job)
    assigned = job.assignments[member(taker)]
    assert reads(job, taker) == [(2, 1)]
    assert assigned.data_shards.states == {assigned.ticket: b"1"}
    job.on(events.DataShardRestored(member(taker), DataShard(2, 3), is_exact=False))
    assert handovers(job, INEXACT_HANDOVER_EVENT) == [taker]

    job.push(0, 1)
    assert job.assignments[member(taker)].data_shards.states == {}
    job.enter(2)
    assert job.assignments[member(2)].data_shards.held == (DataShard(2, 3),)


def test_a_job_completes_only_when_the_data_shard_of_a_lost_worker_has_ended_too():
    job = sharded_job(2, 1, training=ONE_EPOCH)
    job.leave(2)
    run_until_idle(job, [3, 3, 5])
    assert job.round.reason == "Completed"
    assert trained(job) == all_batches([3, 3, 5])


@pytest.mark.parametrize(
    ("mobility", "remedy"),
    [("no-state", "state_dict()"), ("not-independent", "new object")],
)
def test_a_job_waits_for_the_worker_of_a_data_shard_that_cannot_move_and_says_what_would_help(
    mobility, remedy
):
    job = sharded_job(2, 1, mobility, training=ONE_EPOCH)
    job.leave(2)
    run_until_idle(job, [3, 3, 5])
    assert (job.round.phase, job.round.reason) == ("Training", "BelowQuorum")
    assert mentions(job.round.message, "worker 2", "data shard 2", remedy)

    replaced = job.fork()
    replaced.enter(2)
    run_until_idle(replaced, [3, 3, 5])
    assert replaced.round.reason == "Completed"
    assert trained(replaced) == all_batches([3, 3, 5])

    deadline_seconds = job.spec.aggregation.below_quorum.deadline_seconds
    job.ask(waiting=True)
    assert job.tick(2 * deadline_seconds).finish is None
    job.ask()
    assert job.tick(deadline_seconds).finish == ("Failed", "BelowQuorum")


def test_redistribute_keeps_a_mini_batch_of_each_data_shard_in_every_update():
    job = sharded_job(4, aggregation=REDISTRIBUTE)
    job.leave(2)
    job.leave(3)
    while job.round.iteration < 3:
        job.push(busy(job)[0])
    assert trained(job) == all_batches([3, 3, 3, 3])
    assert [len(reads(job, rank)) for rank in (0, 1)] == [2, 2]


def test_redistribute_reads_other_data_shards_while_a_worker_is_silent():
    job = sharded_job(2, aggregation=REDISTRIBUTE)
    job.tick(1, silent=[1])
    job.push(0)
    job.push(0)
    assert trained(job) == {(0, 0), (0, 1)}
    assert handovers(job) == []


def test_redistribute_waits_if_the_data_shards_cannot_move():
    job = sharded_job(2, mobility="no-state", aggregation=REDISTRIBUTE)
    job.leave(1)
    job.push(0)
    assert job.round.iteration == 0
    assert mentions(warnings(job)["NotRedistributed"].remedy, "state_dict()")


def test_the_number_of_data_shards_does_not_fall_with_the_workers():
    job = sharded_job(3, 1, training=ONE_EPOCH)
    job.push(0, 1, 2)
    job.scale(2)
    job.push(0, 1)
    resumed = sharded_job(1, training=ONE_EPOCH, origin=origin_of(job))
    run_until_idle(resumed, [4, 4, 4, 4])
    assert resumed.round.reason == "Completed"
    assert trained(resumed) == all_batches([4, 4, 4, 4]) - trained(job)
    assert warnings(job) == warnings(resumed) == {}


def test_more_workers_than_data_shards_divide_the_stream_again_with_a_warning():
    job = sharded_job(2)
    for _ in range(6):
        job.push(0, 1)
    job.scale(3)
    job.enter(2)
    assert job.assignments[member(2)].data_shards.held == (DataShard(2, 3),)
    assert reads(job, 2) == [(2, 4)]
    assert mentions(warnings(job)["DataChanged"].fact, "3 workers and 2 data shards", "repeats", "loses")


@pytest.mark.parametrize(
    ("workers", "how"),
    [
        (2, {"mobility": "not-independent"}),
        (4, {"mobility": "no-state"}),
        (4, {"training": ONE_EPOCH}),
        (4, {"training": {"examples": 10_000}}),
    ],
)
def test_scaling_fails_a_job_whose_data_shards_would_overlap_and_keeps_their_positions(workers, how):
    job = sharded_job(3, **how)
    job.push(0, 1, 2)
    assert job.scale(workers).finish == ("Failed", "DataChanged")
    assert mentions(
        job.round.message, f"{workers} workers and 3 data shards", "with 3 workers", "changedData"
    )
    assert [shard.position for shard in job.round.saved().stream.shards.values()] == [1, 1, 1]


@pytest.mark.parametrize("workers", [2, 4])
def test_a_stream_that_samples_can_be_scaled(workers):
    job = sharded_job(3, mobility="samples")
    job.push(0, 1, 2)
    job.scale(workers)
    assert (job.emitted.finish, warnings(job), job.round.saved().stream.total) == (None, {}, workers)


@pytest.mark.parametrize("workers", [2, 4])
def test_data_shards_that_cannot_move_resume_with_other_workers_only_from_their_start(workers):
    stopped = sharded_job(3, mobility="no-state")
    stopped.push(0, 1, 2)
    refused = sharded_job(workers, mobility="no-state", origin=origin_of(stopped))
    assert refused.emitted.finish == ("Failed", "DataChanged")
    restart = {"changedData": "Restart"}
    job = sharded_job(workers, mobility="no-state", origin=origin_of(stopped), checkpoint=restart)
    assert [reads(job, rank) for rank in range(workers)] == [[(rank, 0)] for rank in range(workers)]


@pytest.mark.parametrize("workers", [2, 4])
def test_scaling_before_the_first_iteration_fails_only_if_the_data_shards_cannot_move(workers):
    def scaled(mobility):
        job = Job(3, mobility=mobility)
        job.enter(0)
        job.scale(workers)
        return job

    assert scaled("no-state").emitted.finish == ("Failed", "DataChanged")
    assert (scaled("movable").emitted.finish, warnings(scaled("movable"))) == (None, {})


def test_a_data_shard_that_another_rank_continues_after_a_resume_counts_as_handed_over():
    job = sharded_job(3)
    job.push(0, 1, 2)
    resumed = sharded_job(2, origin=origin_of(job))
    for _ in range(3):
        resumed.push(0, 1)
    assert len(handovers(resumed)) == 1


def test_data_shards_whose_state_turns_out_unusable_are_not_divided_again():
    job = sharded_job(3)
    job.scale(2)
    job.mobility = "unusable-state"
    job.push(0, 1)
    assert job.round.saved().stream.total == 3
    assert warnings(job) == {}


def test_a_mini_batch_that_crashes_its_workers_stays_left_out_also_after_a_resume():
    job = sharded_job(1)
    job.push(0)
    while reads(job, 0) == [(0, 1)]:
        job.after(60).leave(0)
        job.enter(0)
    assert reads(job, 0) == [(0, 2)]
    job.push(0)
    assert reads(sharded_job(1, origin=origin_of(job)), 0) == [(0, 3)]


def test_a_resume_tries_a_mini_batch_again_that_was_left_out_after_the_last_update():
    job = sharded_job(1)
    job.on(events.BatchAbandoned(member(0), 0, 0, unreadable=SKIPPED_BATCH))
    assert reads(sharded_job(1, origin=origin_of(job)), 0) == [(0, 0)]


def test_a_replacement_beside_its_predecessor_repeats_and_skips_nothing():
    job = sharded_job(1, training=ONE_EPOCH)
    job.scale(1, members=[0], candidates=[(0, 2)])
    job.enter((0, 2))
    job.push(0)
    job.push(0)
    run_until_idle(job, [6])
    assert trained(job) == all_batches([6])


def test_the_count_of_a_worker_that_chooses_its_own_mini_batches_is_followed():
    job = sharded_job(2, mobility="other-dataset")
    send_state(job, 1, 10)
    send_state(job, 1, 12)
    job.on(events.DataShardBatchRead(member(1), job.assignments[member(1)].ticket, 11))
    job.push(0, 1)
    job.on(events.DataShardBatchRead(member(1), job.assignments[member(1)].ticket, 12))
    job.push(1)
    saved = job.round.saved().stream.shards
    assert (saved[1].position, saved[1].state.data, saved[0].state) == (11, b"10", None)


def test_a_checkpoint_without_data_shards_continues_at_an_estimate_with_a_warning():
    job = sharded_job(2, mobility="no-state", origin=Origin(iteration=10, next_ticket=20))
    assert [reads(job, rank) for rank in (0, 1)] == [[(0, 10)], [(1, 10)]]
    assert "ShareTakenOver" in warnings(job)


@pytest.mark.parametrize("seed", range(40))
def test_every_mini_batch_is_trained_on_once_after_kills_scaling_down_and_resumes(seed):
    rng = random.Random(seed)
    lengths = [rng.randrange(12) + 1 for _ in range(8)]
    aggregation = {**rng.choice([REDISTRIBUTE, {}]), "maxRequeues": 100, "adaptiveWait": rng.random() < 0.5}
    job = sharded_job(7, 1, aggregation=aggregation, training=ONE_EPOCH)
    times = Counter()
    for _ in range(5000):
        if job.round.reason == "Completed":
            break
        ranks = job.desired.workers + job.desired.backup_workers
        chance = rng.random()
        if chance < 0.05:
            job.leave(rng.randrange(ranks))
        elif chance < 0.06:
            job.scale(max(1, job.desired.workers - 1), rng.randrange(job.desired.backup_workers + 1))
        elif chance < 0.08:
            times.update(trained(job))
            how = {"aggregation": aggregation, "training": ONE_EPOCH, "origin": origin_of(job)}
            job = sharded_job(rng.randrange(7) + 1, rng.randrange(2), **how)
        elif chance < 0.12:
            job.tick(0.1, silent=[rng.randrange(ranks)])
        elif workers := busy(job):
            answer(job, rng.choice(workers), lengths)
        else:
            live = {who.rank for who, view in job.round.members.items() if view.state == "Live"}
            job.tick(0.1)
            job.enter(*sorted(set(range(ranks)) - live)[:1])
    times.update(trained(job))
    assert job.round.reason == "Completed"
    assert times == dict.fromkeys(all_batches(lengths), 1)
