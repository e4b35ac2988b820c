"""The decisions of DDP mode, with simulated ranks in virtual time."""

import heapq
import random
from collections import defaultdict

import pytest
from hypothesis import given
from hypothesis import strategies as st

from backupsync.ddp.decisions import WARM_UP, Decider
from backupsync.wire.ddp_messages import Done, Ready


def simulate(times, *, workers=4, backups=1, processes=1, passes=1, iterations=12, skippable=True):
    """Return the updates, and the ranks that skipped each pass. `times` returns (forward, backward)."""
    decider, now = Decider(workers, backups, processes), 0.0
    permitted, skipped, updates = set(), defaultdict(set), []

    def train(rank, iteration):
        for index in range(passes):
            forward, backward = times(rank, iteration)
            yield forward
            skips = (rank, iteration, index) in permitted
            ready = Ready(iteration, index, forward, waits=rank in decider.slow and not skips)
            answer = decider.on_ready(rank, ready, now)
            if skips := skippable and (skips or (answer is not None and answer.skip)):
                skipped[iteration, index].add(rank)
                backward = 0.0
            yield backward
            outcome = {"skipped": skips, "skippable": skippable, "last": index == passes - 1}
            done = Done(iteration=iteration, forward=forward, backward=backward, **outcome)
            if update := decider.on_done(rank, done, now):
                updates.append(update)

    for iteration in range(iterations):
        events = [(now, rank, train(rank, iteration)) for rank in range(workers * processes)]
        while events:
            now, rank, steps = heapq.heappop(events)
            permitted |= {(late, one.iteration, one.index) for late, one in decider.expire(now)}
            if (seconds := next(steps, None)) is not None:
                heapq.heappush(events, (now + seconds, rank, steps))
    return updates, dict(skipped)


def slowed(is_slow, factor=2.36):
    return lambda rank, iteration: (factor, 2 * factor) if is_slow(rank, iteration) else (1.0, 2.0)


def test_ranks_that_are_nearly_on_time_compute_every_pass():
    noise = random.Random(0)
    updates, skipped = simulate(lambda *_: (noise.gauss(1, 0.03), noise.gauss(2, 0.06)), iterations=200)
    assert not skipped
    assert sum(update.saved_seconds for update in updates) == 0


@pytest.mark.parametrize("passes", [1, 4, 16])
def test_a_slow_rank_does_not_delay_the_iteration(passes):
    updates, skipped = simulate(slowed(lambda rank, _: rank == 2), passes=passes)
    assert set().union(*skipped.values()) == {2}
    assert min(skipped)[0] == WARM_UP
    assert updates[-1].seconds <= 1.1 * 3 * passes
    assert updates[-1].seconds + updates[-1].saved_seconds == pytest.approx(2.36 * 3 * passes)


def test_a_slow_rank_computes_the_micro_batches_that_it_has_time_for():
    _, skipped = simulate(slowed(lambda rank, _: rank == 2, 1.5), passes=8)
    assert sum(iteration == 11 for iteration, _ in skipped) == 4


def test_the_permission_follows_the_slow_rank_at_once():
    _, skipped = simulate(slowed(lambda rank, iteration: rank == iteration // 3))
    assert skipped == {(iteration, 0): {iteration // 3} for iteration in range(WARM_UP, 12)}


def test_a_rank_that_was_slow_only_in_backward_skips_until_it_has_recovered():
    _, skipped = simulate(lambda rank, at: (1.0, 6.0 if rank == 1 and at < 10 else 2.0), iterations=40)
    assert skipped[5, 0] == {1}
    assert max(skipped)[0] < 25


def test_nothing_is_skipped_if_the_iteration_would_wait_for_another_rank_anyway():
    assert not simulate(slowed(lambda rank, _: rank < 2))[1]


def test_only_the_slow_ranks_of_a_worker_skip():
    _, skipped = simulate(slowed(lambda rank, _: rank in (3, 5)), processes=3)
    assert skipped[5, 0] == {3, 5}


@pytest.mark.parametrize("factor", [1.05, 2.36, 5])
def test_without_backup_workers_the_estimate_is_what_one_saves(factor):
    times = slowed(lambda rank, _: rank == 0, factor)
    (*_, without), skipped = simulate(times, backups=0)
    (*_, with_one), _ = simulate(times)
    assert not skipped
    assert without.saved_seconds == pytest.approx(without.seconds - with_one.seconds)
    assert simulate(times, backups=0, skippable=False)[0][-1].saved_seconds == 0


@given(st.integers(1, 4), st.integers(0, 3), st.integers(1, 2), st.integers(1, 3), st.integers())
def test_at_most_b_workers_skip_a_pass(needed, backups, processes, passes, seed):
    noise = random.Random(seed)
    updates, skipped = simulate(
        lambda *_: (noise.lognormvariate(0, 1), noise.lognormvariate(0, 1)),
        workers=needed + backups,
        backups=backups,
        processes=processes,
        passes=passes,
    )
    assert [update.iteration for update in updates] == list(range(12))
    assert all(len({rank // processes for rank in ranks}) <= backups for ranks in skipped.values())
