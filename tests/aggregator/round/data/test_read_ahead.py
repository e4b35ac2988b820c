"""A worker with loader processes is told two mini-batches for each, and every one is still trained once."""

import random
from collections import Counter
from itertools import pairwise

import pytest

from backupsync.protocol.batch_ranges import BatchRange
from backupsync.protocol.wire.messages import SKIPPED_BATCH, DataShard
from backupsync_aggregator.round import Origin, events
from backupsync_aggregator.round.effects import AssignTicket
from backupsync_aggregator.round.features.balancing.sized_tickets import SizedTickets

from ..round_dsl import Job, member, spec_of

BATCH_SIZE = 4


def job_with_loaders(workers, backups=0, *, loaders=2, batches=1000, training=None, **options):
    training = {"epochs": 1, "loader": {"workers": loaders}, **(training or {})}
    length = batches and batches * BATCH_SIZE
    job = Job(workers, backups, training=training, dataset_length=length, **options)
    job.on(events.DataLength(batches))
    return job.start()


def updates_of(job):
    return [sorted(part.ticket for part in update.contributions) for update in job.emitted.updates]


def computing(job):
    return [who for who, view in job.round.members.items() if view.assignment]


def push_any(job, rng):
    """Let a random worker deliver its gradient, in time or late."""
    assert job.round.iteration < 200, "the job should have ended"
    job.push(rng.choice(computing(job)))


def count_unannounced(job, who, notice):
    """Count the worker's tickets that it was not told `notice` assignments earlier."""
    own = [assigned for assigned in job.emitted.all(AssignTicket) if assigned.member == member(who)]
    return sum(now.ticket not in then.next_tickets for then, now in zip(own, own[notice:], strict=False))


@pytest.mark.parametrize(
    ("loaders", "batches", "expected"), [(0, 99, 1), (1, 99, 2), (4, 99, 8), (4, None, 2)]
)
def test_a_worker_is_told_two_mini_batches_for_each_loader_process(loaders, batches, expected):
    job = job_with_loaders(3, loaders=loaders, batches=batches)
    for _ in range(3):
        assert [len(assigned.next_tickets) for assigned in job.assignments.values()] == [expected] * 3
        job.push(0, 1, 2)


def test_a_worker_is_told_the_next_two_mini_batches_of_its_data_shard():
    job = job_with_loaders(2, mobility="movable")
    job.push(0, 1)
    assert job.assignments[member(1)].data_shards.following == ((DataShard(1, 2), 2), (DataShard(1, 2), 3))


@pytest.mark.parametrize("backups", [0, 1])
def test_every_mini_batch_is_announced_in_time_even_if_it_was_late_before(backups):
    job = job_with_loaders(3, backups)
    rng = random.Random(0)
    for _ in range(300):
        push_any(job, rng)
    assert [count_unannounced(job, rank, notice=4) for rank in range(3 + backups)] == [0] * (3 + backups)


@pytest.mark.parametrize("policy", ["Wait", "Redistribute"])
@pytest.mark.parametrize("seed", range(5))
def test_lost_workers_do_not_change_the_updates_of_a_job_without_backups(policy, seed):
    aggregation = {"belowQuorum": {"policy": policy}, "maxRequeues": 9}
    job = job_with_loaders(3, batches=120, aggregation=aggregation)
    rng = random.Random(seed)
    starts = Counter()
    while computing(job):
        if rng.random() < 0.05:
            rank = rng.randrange(3)
            starts[rank] += 1
            job.leave(rank)
            if computing(job):
                push_any(job, rng)
            job.join(rank, starts[rank])
            job.ready(rank, -1)
        else:
            push_any(job, rng)
        applied = set(range(job.round.next_ticket)) - set(job.unfinished) | job.ledger.spent
        assert applied == set(range(3 * job.round.iteration))
    assert job.round.iteration == 40


@pytest.mark.parametrize("loss", ["None", "NaN"])
@pytest.mark.parametrize("loaders", [0, 2])
@pytest.mark.parametrize("seed", range(3))
def test_the_next_mini_batch_replaces_a_left_out_one_in_any_order_of_arrival(loss, loaders, seed):
    job = job_with_loaders(3, loaders=loaders)
    rng = random.Random(seed)
    while job.round.iteration < 5:
        who = rng.choice(computing(job))
        assigned = job.assignments[who]
        if assigned.ticket not in (4, 9, 11):
            job.push(who)
        elif loss == "NaN":
            job.commit(who, finite=False)
        else:
            job.on(events.BatchAbandoned(who, assigned.iteration, assigned.ticket, unreadable=SKIPPED_BATCH))
            job.ready(who)
    assert updates_of(job) == [[0, 1, 2], [3, 5, 6], [7, 8, 10], [12, 13, 14], [15, 16, 17]]


@pytest.mark.parametrize("workers", [2, 3, 5])
@pytest.mark.parametrize("seed", range(4))
def test_the_mini_batches_stay_in_order_and_are_announced_again_after_a_rescale(workers, seed):
    job = job_with_loaders(4)
    rng = random.Random(seed)
    job.push(0, 1, 2, 3)
    job.scale(workers)
    job.enter(*range(4, workers))
    while job.round.iteration < 4:
        push_any(job, rng)
    missed = [count_unannounced(job, rank, notice=1) for rank in range(workers)]
    while job.round.iteration < 15:
        push_any(job, rng)
    assert all(max(earlier) < min(later) for earlier, later in pairwise(updates_of(job)[2:]))
    assert [count_unannounced(job, rank, notice=1) for rank in range(workers)] == missed


def test_the_others_take_over_the_reservations_of_a_stalled_worker_at_the_end():
    job = job_with_loaders(2, 1, batches=20)
    for _ in range(10):
        job.push(0, 1)
    assert sorted(ticket for update in updates_of(job) for ticket in update) == list(range(20))


@pytest.mark.parametrize("seed", range(5))
def test_a_resumed_job_trains_on_exactly_what_was_reserved_or_not_handed_out(seed):
    rng = random.Random(seed)
    first = job_with_loaders(3, 1, batches=60)
    for _ in range(10 * seed + 5):
        push_any(first, rng)
    stopped = first.round.saved()
    origin = Origin(
        stopped.iteration, stopped.examples, stopped.next_ticket, stopped.returned, aggregator_attempt=2
    )
    second = job_with_loaders(2, 1, loaders=seed, batches=60, origin=origin)
    while computing(second):
        push_any(second, rng)
    updates = updates_of(first) + updates_of(second)
    assert sorted(ticket for update in updates for ticket in update) == list(range(60))


def test_reading_ahead_does_not_count_as_the_waiting_of_a_requeued_mini_batch():
    spec = spec_of(training={"batchSize": 16, "minBatchSize": 4, "loader": {"workers": 4}})
    tickets = SizedTickets(spec, 0, 0, (), requeues=True)
    tickets.per_epoch = 1000
    tickets.sizes = {0: 16, 1: 8}
    full = tickets.take(0)
    for rank in (0, 1):
        tickets.reserve(rank, [0] * 12)
    tickets.give_back(full)
    assert BatchRange.of(tickets.take(1), 16).size == 8, "the slow worker would be late with the full size"
