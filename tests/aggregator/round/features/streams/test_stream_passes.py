"""Without `epochs`, a stream begins again when it ends, and its data shards do so together."""

import random
from itertools import chain

import pytest
from message_facts import mentions

from backupsync_aggregator.round import events
from backupsync_aggregator.round.effects import Finish

from ...round_dsl import Job
from .test_data_shards import REDISTRIBUTE, origin_of, sharded_job

LENGTHS = (2, 5, 0)
"""The mini-batches in one pass over each data shard."""


def train(job, updates=None, ending="pass") -> list[int]:
    """Answer for all workers, and return the pass of each accepted mini-batch."""
    passes = []
    while job.round.phase == "Training" and job.round.iteration != updates:
        who = next(who for who, view in job.round.members.items() if view.assignment)
        assigned = job.assignments[who]
        reads = assigned.data_shards
        batches = reads.batches.values()
        own = [number // LENGTHS[shard.index] if LENGTHS[shard.index] else None for shard, number in batches]
        if None in own or max(own) >= reads.passes:
            job.on(
                events.DataExhausted(
                    who, assigned.iteration, assigned.ticket, "data" if None in own else ending
                )
            )
        elif (who.rank, "accepted") in job.commit(who).outcomes:
            passes += own
        job.ready(who)
    return passes


def assert_whole_passes(passes):
    assert len(passes) > 2 * sum(LENGTHS)
    assert passes == [number // sum(LENGTHS) for number in range(len(passes))]


@pytest.mark.parametrize("mobility", ["movable", "no-state"])
def test_no_data_shard_begins_a_pass_before_all_have_ended_theirs(mobility):
    job = sharded_job(2, 1, mobility, training={"iterations": 20})
    assert_whole_passes(train(job))
    assert job.round.reason == "Completed"


def test_a_survivor_begins_the_next_pass_too():
    job = sharded_job(3, aggregation=REDISTRIBUTE, training={"iterations": 20})
    job.leave(1)
    job.leave(2)
    assert_whole_passes(train(job))
    assert job.round.reason == "Completed"


@pytest.mark.parametrize("updates", range(1, 12))
def test_a_resumed_job_continues_its_pass(updates):
    first = sharded_job(3, training={"iterations": 20})
    passes = train(first, updates)
    assert_whole_passes(passes + train(sharded_job(3, training={"iterations": 20}, origin=origin_of(first))))


def test_a_data_shard_that_cannot_begin_again_fails_the_job_after_the_pass_and_keeps_the_model():
    job = sharded_job(3, training={"iterations": 20})
    assert train(job, ending="no-restart") == [0] * sum(LENGTHS)
    (finish,) = job.emitted.all(Finish)
    assert (finish.outcome, finish.reason, finish.trained) == ("Failed", "DataEndedEarly", True)
    assert mentions(finish.message, "training.iterations = 20", "__iter__", "training.epochs to 1")


def test_an_empty_later_epoch_of_a_shared_stream_fails_the_job():
    job = Job(1, dataset_length=None, training={"epochs": 3}).start()
    job.push(0)
    (who,) = job.assignments
    assert job.on(events.DataExhausted(who, 1, 1, "no-restart")).finish == ("Failed", "DataEndedEarly")


@pytest.mark.parametrize(("examples", "size", "tickets"), [(80, 4, 20), (75, 4, 20), (80, 3, 28)])
@pytest.mark.parametrize("seed", range(5))
def test_a_job_with_examples_trains_on_the_first_mini_batches_of_a_stream_in_full_updates(
    examples, size, tickets, seed
):
    draw = random.Random(seed)
    job = Job(2, 1, dataset_length=None, training={"examples": examples}).start()
    while job.round.phase == "Training":
        job.push(
            draw.choice([who for who, view in job.round.members.items() if view.assignment]), examples=size
        )
    assert job.round.reason == "Completed"
    applied = [[part.ticket for part in update.contributions] for update in job.emitted.updates]
    assert sorted(chain(*applied)) == list(range(tickets))
    assert {len(update) for update in applied} == {2}
