"""Data shards advance together, and move rarely. The workers are simulated, with given times."""

import random

import pytest
from message_facts import mentions

from backupsync_aggregator.round.features.streams.data_shard_handovers import (
    DataShardHandovers,
    Policy,
    is_far_behind,
)

from ...round_dsl import Job, member
from .simulated_readers import Simulation

ENDLESS = {"iterations": 10**9, "batchSize": 32}
STEP_SECONDS = 0.5
HOUR = 3600


def simulate(workers=7, slowdown=2.36, training=ENDLESS, mobility="movable", seed=0, **stream):
    """Worker 1 is slower. All steps vary by 3 %."""
    rng = random.Random(seed)
    job = Job(workers, 1, mobility=mobility, dataset_length=10**9, training=training)
    return Simulation(
        job, lambda rank: STEP_SECONDS * rng.gauss(1, 0.03) * (slowdown if rank == 1 else 1), **stream
    )


@pytest.mark.parametrize("buffer_size", [1000, pytest.param(0, marks=pytest.mark.extra_seed)])
def test_an_hour_with_a_slow_worker_is_balanced_nearly_as_fast_as_a_dataset_and_loses_little(buffer_size):
    sharded = simulate(seek_seconds=5, buffer_size=buffer_size).run(HOUR)
    map_style = simulate(mobility=None).run(HOUR / 12)
    time_ratio = 12 * map_style.job.round.examples / sharded.job.round.examples
    assert sharded.smallest_share() >= 0.85
    assert time_ratio <= 1.05
    assert sharded.lost_or_repeated() <= (0.01 if buffer_size else 0)
    assert (
        sharded.inexact_handovers >= sharded.handovers - 1 if buffer_size else not sharded.inexact_handovers
    )
    assert sharded.warnings == []


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.extra_seed) for n in range(1, 20))])
def test_equal_workers_keep_their_data_shards(seed):
    healthy = simulate(slowdown=1, seed=seed).run(300)
    assert healthy.handovers == 0
    assert healthy.warnings == []


def test_slow_seeks_make_handovers_rarer():
    quick = simulate(2, seek_seconds=0.1).run(300)
    slow = simulate(2, seek_seconds=20).run(300)
    assert quick.handovers > 4
    assert slow.handovers == 2


def test_a_job_with_epochs_moves_exact_data_shards_for_balance():
    exact = simulate(2, training={"epochs": 1, "batchSize": 32}).run(120)
    assert exact.handovers
    assert set(exact.trained.values()) == {1}
    assert exact.lost_or_repeated() == 0


def test_an_inexact_data_shard_of_a_job_with_epochs_stays_behind_with_a_warning():
    simulation = simulate(2, training={"epochs": 1, "batchSize": 1024}, buffer_size=10).run(40)
    assert simulation.handovers == 0
    (warning,) = simulation.warnings
    assert warning.reason == "DataShardBehind"
    assert mentions(warning.fact, "data shard 1 of 3", "0.0%", "33.3%")
    assert "training.iterations" in warning.remedy


def test_a_data_shard_that_cannot_move_is_waited_for():
    simulation = simulate(2, mobility="no-state").run(900)
    assert simulation.smallest_share() >= 0.9
    assert set(simulation.trained.values()) == {1}
    assert simulation.job.round.examples == 2 * 32 * simulation.job.round.iteration
    (warning,) = simulation.warnings
    assert warning.reason == "DataShardBehind"
    assert mentions(warning.fact, "have waited", "worker 1", "no state")


@pytest.mark.parametrize("seed", range(3))
def test_equal_workers_rarely_wait_for_a_data_shard_and_get_no_warning(seed):
    unmovable = simulate(2, slowdown=1, mobility="no-state", seed=seed).run(200)
    movable = simulate(2, slowdown=1, seed=seed).run(200)
    assert unmovable.job.round.examples >= 0.99 * movable.job.round.examples
    assert unmovable.warnings == []


def test_the_slow_worker_of_a_stream_that_samples_is_not_waited_for():
    simulation = simulate(2, mobility="samples").run(40)
    assert (simulation.smallest_share(), simulation.warnings) == (0, [])


def test_a_job_fails_rather_than_leave_the_data_shard_of_a_lost_worker_behind():
    job = Job(2, 1, mobility="no-state", training=ENDLESS).start()
    job.leave(2)
    while job.round.members[member(0)].assignment and job.round.members[member(1)].assignment:
        job.push(0, 1)
    assert job.round.iteration == 7
    job.tick(1)
    assert mentions(job.round.message, "waits for worker 2", "state_dict()")
    assert job.tick(600).finish == ("Failed", "BelowQuorum")


def test_a_job_that_ends_before_a_handover_is_worth_its_buffer_warns_at_its_end():
    simulation = simulate(2, training={"iterations": 100, "batchSize": 32}, buffer_size=100).run(HOUR)
    assert simulation.job.round.reason == "Completed"
    assert simulation.handovers == 0
    assert [warning.reason for warning in simulation.warnings] == ["DataShardBehind"]


def test_a_short_evaluation_does_not_make_its_worker_look_slow():
    def slow_shard_after(seconds):
        readers = DataShardHandovers(3)
        for now in range(seconds):
            readers.note_training({0, 2}, now)
            readers.note_update({0: 1, 2: 1}, now)
        return readers.slow_data_shard({0: seconds, 1: 0, 2: seconds})

    assert slow_shard_after(59) is None
    assert slow_shard_after(150) == 1


def test_a_data_shard_that_is_catching_up_is_not_moved_again():
    readers = DataShardHandovers(3)
    for _ in range(100):
        readers.note_update({0: 1, 1: 1}, 0)
    assert readers.due_exchange({0: 100, 1: 300, 2: 300}, Policy(True, False, 32), 0) is None


def test_a_lag_is_far_only_if_it_is_both_large_and_beyond_chance():
    assert not is_far_behind({0: 0, 1: 6}, 0)
    assert is_far_behind({0: 0, 1: 10}, 0)
    assert is_far_behind({0: 7400, 1: 12600}, 0)
    assert not is_far_behind({0: 7600, 1: 12400}, 0)


@pytest.mark.parametrize(("buffer_size", "loses"), [(0, False), (100, True)])
def test_a_job_that_enforces_finds_out_whether_a_new_worker_would_lose_examples(buffer_size, loses):
    job = Job(2, 0, mobility="movable", training=ENDLESS, stragglers={"mode": "Enforce"})
    simulation = Simulation(job, lambda _: STEP_SECONDS, buffer_size=buffer_size).run(60)
    assert bool(job.round.position_loss) is loses
    assert simulation.handovers == simulation.lost_or_repeated() == 0
