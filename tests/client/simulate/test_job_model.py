"""The job model on hand-computed cases: arrivals, late workers, crashes and replacements."""

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from backupsync.inject import Profile
from backupsync_client.simulate.job_model import JobRow, JobShape, JobSimulator
from backupsync_client.simulate.step_times import BLOCK, ProcessId, StepTimes


def slow(rank, factor, **binding):
    return {"kind": "Persistent", "factor": factor, "ranks": [rank], **binding}


def play(world):
    windows = [closed for closing in filter(None, world.iterations()) for closed in closing]
    assert world.iteration == world.shape.iterations
    return windows


def test_equal_workers_take_one_step_per_iteration_and_n_are_accepted(world):
    windows = play(world := world())
    assert world.now.tolist() == [pytest.approx(200.0)]
    assert [window.number for _, window in windows] == list(range(1, 21))
    for _, window in windows:
        assert window.accepted_ratio.sum() == pytest.approx(3.0), "N, though all arrive at one instant"
        assert window.late_ratio.sum() == pytest.approx(2.0), "the N-th arrival and all later ones"
        assert (window.busy[window.samples > 0] == 1.0).all()


def test_a_backup_hides_one_slow_worker_and_not_two(world):
    hidden, costly = world([slow(0, 2.0)]), world([slow(0, 2.0), slow(1, 2.0)])
    play(hidden)
    play(costly)
    assert hidden.now[0] == pytest.approx(200.0)
    assert costly.now[0] > 300.0, (
        "one of the two is always waited for; they stay in step unless one finishes a late batch"
    )


def test_a_late_worker_abandons_all_but_one_ticket_in_four(world):
    """Three times as slow and always late: a completed ticket takes 3 iterations, an abandoned one 1."""
    windows = play(world([slow(3, 3.0)], iterations=3000))
    assert all(window.accepted_ratio[3] == 0 and window.late_ratio[3] == 1 for _, window in windows)
    assert all(window.busy[3] == 3.0 for _, window in windows if window.samples[3])
    samples = sum(int(window.samples[3]) for _, window in windows)
    # 1/4 of tickets finish in 3 iterations and 3/4 are abandoned after 1: 1.5 iterations per ticket.
    assert samples == pytest.approx(3000 / 1.5 / 4, rel=0.1)
    others = sum(int(window.samples[0]) for _, window in windows)
    assert others == pytest.approx(3000 / 4, rel=0.1)


def test_a_worker_that_finishes_a_late_batch_joins_the_current_iteration_late(world):
    """A batch takes 2.5 iterations, so the next starts mid-iteration and is late too."""
    world = world([slow(3, 2.5)], required=4, backups=0, iterations=50)
    play(world)
    assert world.now[0] == pytest.approx(125.0), (
        "without backups every worker is waited for, and no batch is late"
    )


def test_a_dead_worker_is_missed_until_it_is_back(world):
    windows = play(world([{"kind": "Kill", "ranks": [1], "firstIteration": 50}], restart_seconds=10.0))
    shares = [float(window.accepted_ratio[1]) for _, window in windows]
    assert shares[5] == 0.0, "ten seconds, ten iterations"
    assert all(share > 0 for at, share in enumerate(shares) if at not in (5, 6))
    assert [bool(window.same_process[1]) for _, window in windows].count(False) == 1


def test_a_worker_that_dies_at_every_start_is_never_in_time(world):
    doomed = {"kind": "Kill", "ranks": [1], "firstIteration": 50, "starts": None}
    windows = play(world := world([doomed], restart_seconds=10.0))
    assert all(window.accepted_ratio[1] == 0 for _, window in windows[5:])
    assert world.processes[0][1].start == pytest.approx(150 / 10, abs=1), "ten seconds a start, and no sooner"


def test_a_kill_in_one_iteration_spares_the_next_start(world):
    once = {"kind": "Kill", "ranks": [1], "firstIteration": 50, "iterations": 1, "starts": None}
    play(world := world([once], restart_seconds=10.0))
    assert world.processes[0][1].start == 1


def test_more_deaths_than_backups_stop_the_job_until_one_is_back(world):
    kills = [{"kind": "Kill", "ranks": [rank], "firstIteration": 50} for rank in (0, 1)]
    play(world := world(kills, restart_seconds=10.0))
    assert world.now[0] == pytest.approx(210.0)


def test_a_surge_replaces_a_slow_worker_without_a_pause(world):
    world = world([slow(0, 2.0, attempts=[1]), slow(1, 2.0)], surge_seconds=30.0)
    for closed in filter(None, world.iterations()):
        if closed[0][1].number == 2:
            world.surge(0, 0)
            assert world.surging(0).tolist() == [True, False, False, False]
            since, at = world.now[0], world.iteration
    assert world.processes[0][0] == ProcessId(2)
    assert world.surging(0).tolist() == [False] * 4
    assert world.now[0] == pytest.approx(since + 30 + (200 - at - 20), abs=10), "two seconds a step, then one"


def test_a_cancelled_candidate_never_comes(world):
    world = world([slow(0, 2.0, attempts=[1])])
    for closed in filter(None, world.iterations()):
        number = closed[0][1].number
        if number == 2:
            world.surge(0, 0)
        if number == 3:
            world.cancel(0, 0)
    assert world.processes[0][0] == ProcessId(1)


def test_a_restart_is_a_short_absence_of_the_same_attempt(world):
    world = world(restart_seconds=5.0)
    for closed in filter(None, world.iterations()):
        if closed[0][1].number == 2:
            world.restart(0, 2)
            assert world.ready(0).tolist() == [True, True, False, True]
    assert world.processes[0][2] == ProcessId(1, start=1)
    assert world.ready(0).all()
    assert world.now[0] == pytest.approx(200.0)


def test_a_new_process_is_slow_at_first(world):
    world = world(required=4, backups=0, cold_iterations=7, cold_factor=3.0, restart_seconds=5.0)
    for closed in filter(None, world.iterations()):
        if closed[0][1].number == 2:
            world.restart(0, 2)
    assert world.now[0] == pytest.approx(20 + 5 + 7 * 3 + (180 - 7))


def test_a_window_needs_iterations_and_seconds(world):
    few = play(world(window=(10, 25.0), iterations=100))
    assert [window.iterations for _, window in few] == [25, 25, 25, 25]
    assert [window.iterations for _, window in play(world(window=(40, 5.0), iterations=100))] == [40, 40]
    assert all(window.seconds == pytest.approx(25.0) for _, window in few)
    assert all(window.iteration_p50 == pytest.approx(1.0) for _, window in few)


def test_rows_do_not_touch_each_other(world):
    jobs = ([slow(0, 3.0), slow(1, 3.0)], [{"kind": "Normal", "deviation": 0.2}], [slow(2, 1.5)])
    together = play(world(*jobs))
    for row, rules in enumerate(jobs):
        alone = play(world(rules))
        mine = [window for at, window in together if at == row]
        assert len(alone) == len(mine)
        for (_, one), other in zip(alone, mine, strict=True):
            assert all(np.array_equal(a, b, equal_nan=True) for a, b in zip(one, other, strict=True))


NOISE = st.sampled_from(
    [
        {"kind": "Gumbel", "loc": 0.954, "scale": 0.1115},
        {"kind": "Exponential", "mean": 0.5},
        {"kind": "Pareto", "alpha": 1.5},
        {"kind": "Persistent", "factor": 1.0},
    ]
)


@given(
    st.integers(1, 5), st.integers(0, 3), NOISE, st.integers(0, 99),
    st.lists(st.tuples(st.integers(0, 40), st.integers(0, 7), st.booleans()), max_size=6),
)  # fmt: skip
@example(3, 2, {"kind": "Gumbel", "loc": 0.954, "scale": 0.1115}, 0, [(2, 3, False)])
@settings(max_examples=25, deadline=None)
def test_every_iteration_accepts_n_gradients_under_any_actions(required, backups, noise, seed, steps):
    workers = required + backups
    rules = [noise, {"kind": "Kill", "ranks": [0], "firstIteration": 90}]
    make_times = StepTimes(
        Profile.model_validate({"seed": seed, "stepSeconds": 1.0, "rules": rules}), workers, 1.0
    )
    shape = JobShape(
        required=required, backups=backups, iterations=BLOCK + 20, window_iterations=12, window_seconds=1.0
    )
    world = JobSimulator(shape, [make_times], [JobRow(0, 0)])
    before = 0.0
    for closed in filter(None, world.iterations()):
        [(_, window)] = closed
        if window.same_process.all():  # else the shares are of different numbers of iterations
            assert window.accepted_ratio.sum() == pytest.approx(required)
        assert ((window.accepted_ratio >= 0) & (window.accepted_ratio <= 1)).all()
        assert ((window.late_ratio >= 0) & (window.late_ratio <= 1)).all()
        assert world.now[0] > before, "time always advances"
        before = world.now[0]
        for _, rank, surges in (step for step in steps if step[0] == window.number and step[1] < workers):
            (world.surge if surges else world.restart)(0, rank)
    assert all(who.attempt >= 1 for who in world.processes[0])


def test_each_row_ends_its_blocks_by_its_own_clock(world):
    world = world([], [{"kind": "Persistent", "factor": 60.0}], iterations=20)
    blocks = [
        (row, world.block(row).seconds.tolist()) for _ in world.iterations() for row in world.ended_blocks
    ]
    assert sorted(blocks) == [(0, [1.0] * 20)] + [(1, [60.0] * 5)] * 4
