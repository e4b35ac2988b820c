"""Without backup workers, workers that are lost and return change no update's mini-batches."""

import random

import pytest

from backupsync_aggregator.round.effects import Apply

from .round_dsl import Job


@pytest.mark.parametrize("workers", [2, 3, 4])
@pytest.mark.parametrize("seed", range(40))
def test_each_update_has_the_mini_batches_of_an_undisturbed_run(workers, seed):
    choose = random.Random(seed)
    job = Job(workers, 0, training={"iterations": 12}, aggregation={"maxRequeues": 100}).start()
    absent = set()
    while job.round.phase == "Training":
        rank = choose.randrange(workers)
        is_busy = any(who.rank == rank and view.assignment for who, view in job.round.members.items())
        if rank in absent:
            absent.remove(rank)
            job.enter(rank)
        elif choose.random() < 0.2:
            absent.add(rank)
            job.leave(rank)
        elif is_busy:
            job.push(rank)
    updates = [sorted(update.tickets) for update in job.emitted.all(Apply)]
    assert updates == [list(range(first, first + workers)) for first in range(0, 12 * workers, workers)]
