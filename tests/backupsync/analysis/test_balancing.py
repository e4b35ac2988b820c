"""Batch sizes follow the speeds of simulated workers, with a constant sum and with a free one."""

import math
import random
from collections.abc import Callable
from itertools import pairwise

import pytest

from backupsync.analysis.balancing import (
    Limits,
    Measurement,
    Worker,
    expected_gain,
    expected_sizes,
    rebalance,
)

DDP, SERVER = Limits(32, 1, 48), Limits(32, 4, 32)
EQUAL = [32] * 8
Seconds = Callable[[int, int, float], float | None]
"""From the iteration, the rank and its share of a whole batch."""
both_modes = pytest.mark.parametrize("limits", [DDP, SERVER], ids=["ddp", "server"])


def simulate(
    seconds: Seconds, limits: Limits, iterations: int = 60, noise: float = 0.02, seed: int = 0, ranks: int = 8
) -> list[list[int]]:
    """Return the sizes of each iteration. They take effect four iterations late."""
    draw, sizes = random.Random(seed).lognormvariate, [[limits.batch_size] * ranks] * 4
    workers: dict[int, Worker] = {}
    for iteration in range(iterations):
        measured = {}
        for rank, size in enumerate(sizes[iteration]):
            time = seconds(iteration, rank, size / limits.batch_size)
            measured[rank] = None if time is None else Measurement(size, time * draw(0, noise))
        workers = rebalance(workers, measured, limits)
        sizes.append([one.batch_size for one in workers.values()])
    return sizes


def changes(sizes: list[list[int]]) -> int:
    return sum(a != b for a, b in pairwise(sizes))


@pytest.mark.parametrize(("size", "maximum", "multiple"), [(16, 24, 2), (48, 72, 2), (24, 35, 8), (6, 9, 3)])
def test_sizes_stay_multiples_of_a_given_number(size: int, maximum: int, multiple: int) -> None:
    limits = Limits(size, multiple, maximum, multiple_of=multiple)
    sizes = simulate(lambda _, rank, share: share * (1, 1, 1.5, 9)[rank], limits, ranks=4)
    assert sizes[-1][3] < size
    assert {own for row in sizes for own in row} <= set(range(multiple, maximum + 1, multiple))
    assert {sum(row) for row in sizes} == {4 * size}


@both_modes
@pytest.mark.parametrize(("slow", "factor", "goal"), [(4, 2, 0.72), (1, 1.4, 0.79), (1, 2, 0.58)])
def test_a_lasting_change_is_followed_within_20_iterations(
    limits: Limits, slow: int, factor: float, goal: float
) -> None:
    factors = [factor] * slow + [1] * (8 - slow)
    sizes = simulate(lambda at, rank, share: share * (factors[rank] if 50 <= at < 100 else 1), limits, 130)
    for row in sizes[70:100]:
        assert max(size * one for size, one in zip(row, factors, strict=True)) * 8 / sum(row) <= goal * factor
    assert sizes[50] == sizes[120] == EQUAL
    assert changes(sizes) <= 3


@both_modes
@pytest.mark.parametrize("noise", [0.02, 0.25, 0.6])
def test_equal_machines_keep_equal_batches_of_uneven_cost(limits: Limits, noise: float) -> None:
    assert changes(simulate(lambda _, rank, share: share * (1 + rank / 200), limits, 150, noise)) == 0


def test_sizes_settle_if_two_choices_are_about_equally_good() -> None:
    factors, limits = [2, 1.4, 1.4, 1.2], SERVER._replace(backups=1)
    sizes = simulate(lambda _, rank, share: factors[rank] * (0.7 + 0.3 * share), limits, 200, 0.005, ranks=4)
    assert changes(sizes[60:]) == 0


@both_modes
@pytest.mark.parametrize("stalls", [[0], [20, 21, 22], range(0, 60, 4)])
def test_stalls_change_nothing(limits: Limits, stalls: list[int]) -> None:
    assert changes(simulate(lambda at, rank, share: share + 9 * (rank == 0 and at in stalls), limits)) == 0


@both_modes
def test_a_slow_machine_is_found_among_uneven_batches(limits: Limits) -> None:
    sizes = simulate(lambda _, rank, share: share * (1 if rank else 2), limits, 150, noise=0.25)
    assert all(row[0] <= 22 and min(row[1:]) >= 32 for row in sizes[40:])
    assert changes(sizes) <= 3


@both_modes
def test_examples_come_back_until_a_smaller_batch_helps(limits: Limits) -> None:
    sizes = simulate(lambda at, rank, share: share if rank else 2 if at < 80 else 3 * share, limits, 100)
    assert sizes[12][0] < 32
    assert sizes[25:80] == [EQUAL] * 55
    assert sizes[100][0] <= 12


@both_modes
def test_a_fixed_part_of_the_step_is_allowed_for(limits: Limits) -> None:
    sizes = simulate(lambda at, rank, share: (1 + share) * (1.5 if rank == 0 and at < 40 else 1), limits)
    assert 8 <= sizes[20][0] <= 14
    assert sizes[60] == EQUAL


@both_modes
def test_sizes_are_few_and_within_the_limits(limits: Limits) -> None:
    limits, draw = Limits(*(8 * one for one in limits)), random.Random(1)
    factors = [[draw.choice([1, 1, 1.3, 2, 50]) for _ in range(8)] for _ in range(10)]
    sizes = simulate(lambda at, rank, share: share * factors[at // 25][rank], limits, 250)
    used = {size for row in sizes for size in row}
    assert 3 < len(used) <= 24
    assert limits.minimum <= min(used) <= max(used) <= limits.maximum
    assert limits.maximum == 256 or {sum(row) for row in sizes} == {8 * 256}


def test_three_measurements_suffice_for_a_worker_that_is_mostly_dropped() -> None:
    sizes = simulate(lambda at, rank, share: share if rank else None if at % 6 else 1.9 * share, SERVER)
    assert sizes[20] == sizes[-1] == [16, *EQUAL[1:]]


def test_workers_join_and_leave() -> None:
    workers = rebalance({0: Worker(32), 1: Worker(16, 2.0)}, dict.fromkeys([0, 1, 2]), SERVER)
    assert [one.batch_size for one in workers.values()] == [32, 16, 32]
    assert rebalance(workers, {1: None}, SERVER)[1].batch_size == 32
    assert rebalance(workers, {}, SERVER) == {}


@both_modes
def test_the_expected_gain(limits: Limits) -> None:
    assert expected_gain([0.3, 0.3, 0.6, 0.6], limits) == pytest.approx(1 / 3, abs=0.03)
    assert expected_gain([0.3] * 4, limits) == 0


@pytest.mark.parametrize("limits", [DDP, SERVER, Limits(8, 1, 12), Limits(8, 1, 8)])
@pytest.mark.parametrize("change", [10, 30])
@pytest.mark.parametrize("factors", [(1.15, 1.4), (1.4, 2), (2, 1.4), (2, 5)])
def test_sizes_settle_after_a_second_change(limits: Limits, change: int, factors: tuple[float, ...]) -> None:
    sizes = simulate(lambda at, rank, share: share * (1 if rank else factors[at >= change]), limits, 70)
    assert changes(sizes[40 if change == 10 else 50 :]) == 0
    assert 0.6 < sizes[-1][0] * factors[1] / limits.batch_size < 1.3


def test_a_recovery_just_as_the_batch_shrinks_is_noticed_in_the_end() -> None:
    sizes = simulate(lambda at, rank, _: 2 if rank and at < 9 else 1, SERVER, 540, ranks=2)
    assert (sizes[400], sizes[-1]) == ([32, 16], [32, 32])


def test_a_steady_difference_is_seldom_measured_again() -> None:
    assert changes(simulate(lambda _, rank, share: share * (1 + rank), DDP, 1200, ranks=2)) == 3


# The following tests give times on both sides of each correction.


def timed(seconds, batch_size=32, **fields):
    return Worker(batch_size, log_seconds=tuple(map(math.log, seconds)), **fields)


def alternating(log_seconds, count, noise):
    """Return times whose logarithm is `noise` below and above the given one, in turns."""
    return [math.exp(log_seconds + noise * (-1) ** (index + 1)) for index in range(count)]


def decide(*workers, limits=SERVER):
    """Return the last worker after an iteration without new measurements."""
    previous = dict(enumerate(workers))
    return rebalance(previous, dict.fromkeys(previous), limits)[len(workers) - 1]


FAST = timed([1] * 8)


@pytest.mark.parametrize(
    ("fast_count", "slow_count", "batch_size"), [(5, 5, 32), (6, 6, 16), (6, 2, 32), (6, 3, 16)]
)
def test_one_worker_needs_six_times_and_the_slow_one_three(fast_count, slow_count, batch_size):
    assert decide(timed([1] * fast_count), timed([2] * slow_count)).batch_size == batch_size


@pytest.mark.parametrize("measurement", [Measurement(16, 2), Measurement(32, 0), Measurement(32, math.inf)])
def test_an_invalid_time_or_that_of_another_size_is_ignored(measurement):
    assert rebalance({}, {0: measurement}, SERVER) == {0: Worker(32)}


@pytest.mark.parametrize(("seconds", "slowdown"), [(1.07, 1), (1.09, 1.09)])
def test_workers_within_8_percent_are_equal(seconds, slowdown):
    assert decide(FAST, timed([seconds] * 8)).slowdown == pytest.approx(slowdown)


@pytest.mark.parametrize(("slow_steps", "batch_size"), [(6, 32), (7, 16)])
def test_a_change_is_followed_once_all_but_one_of_the_last_eight_steps_show_it(slow_steps, batch_size):
    assert decide(timed([1] * 48), timed([1] * (48 - slow_steps) + [2] * slow_steps)).batch_size == batch_size


@pytest.mark.parametrize(("fast_steps", "batch_size"), [(6, 16), (7, 32)])
def test_a_recovery_needs_as_many_steps(fast_steps, batch_size):
    worker = timed([1] * (8 - fast_steps) + [0.5] * fast_steps, 16, slowdown=2)
    assert decide(FAST, worker).batch_size == batch_size


@pytest.mark.parametrize(
    ("peers", "count", "noise", "gap", "is_slow"),
    [
        pytest.param(1, 8, 0.1, 0.4, False, id="the short window is too noisy"),
        pytest.param(1, 48, 0.1, 0.4, True, id="the long window is not"),
        pytest.param(1, 6, 0.05, 0.48, False, id="few changes may understate the noise"),
        pytest.param(1, 6, 0.05, 0.55, True, id="a gap beyond that margin"),
        pytest.param(1, 48, 0.1, 0.33, True, id="one of two"),
        pytest.param(31, 48, 0.1, 0.33, False, id="one of many may be unlucky"),
    ],
)
def test_a_gap_must_exceed_the_margin_of_error(peers, count, noise, gap, is_slow):
    peer = timed(alternating(0, count, noise))
    assert (decide(*[peer] * peers, timed(alternating(gap, count, noise))).slowdown > 1) == is_slow


def test_only_the_long_window_is_kept():
    assert len(rebalance({0: timed([1] * 48)}, {0: Measurement(32, 1)}, SERVER)[0].log_seconds) == 48


def test_workers_that_cannot_be_told_apart_get_one_slowdown():
    previous = dict(enumerate(timed([seconds] * 8) for seconds in (1, 2.06, 1.05, 2)))
    workers = rebalance(previous, dict.fromkeys(previous), SERVER)
    assert [worker.slowdown for worker in workers.values()] == pytest.approx([1, 2, 1, 2])


def resized(before, batch_size, seconds):
    """Return a worker whose slowdown fits its new time, so that only its fixed share can be wrong."""
    return timed([seconds] * 8, batch_size, slowdown=seconds * 32 / batch_size, before=Measurement(*before))


@pytest.mark.parametrize(
    ("before", "batch_size", "seconds", "fixed"),
    [
        pytest.param((32, 2), 28, 1.9, 0, id="sizes too close for the noise"),
        pytest.param((32, 2), 26, 1.85, 0.6, id="sizes far enough apart"),
        pytest.param((32, 2), 16, 1.75, 0.75, id="a large fixed share"),
        pytest.param((32, 4), 16, 1.5, 0, id="it has also become faster"),
        pytest.param((16, 4), 24, 1.5, 0.8, id="it is faster with more examples"),
        pytest.param((16, 1.9), 32, 2, 0.8, id="a larger batch proves nothing about a smaller one"),
    ],
)
def test_the_fixed_share_follows_from_two_sizes(before, batch_size, seconds, fixed):
    assert decide(FAST, resized(before, batch_size, seconds)).fixed == pytest.approx(fixed)


@pytest.mark.parametrize("seconds", [1.85, 2.5])
def test_a_worker_whose_step_is_mostly_fixed_gets_its_whole_batch_back(seconds):
    worker = decide(FAST, resized((32, 2), 16, seconds))
    assert (worker.batch_size, worker.adjustable) == (32, False)


@pytest.mark.parametrize(("seconds", "is_retried"), [(1.6, True), (1.8, False), (2.2, False), (2.4, True)])
def test_a_smaller_batch_is_tried_again_after_a_change_of_speed(seconds, is_retried):
    worker = decide(FAST, timed([seconds] * 8, slowdown=2, fixed=1, before=Measurement(32, 2)))
    assert (worker.batch_size < 32) == is_retried


@pytest.mark.parametrize(("seconds", "before"), [(1.98, (32, 2)), (1.5, (30, 1.5))])
def test_the_earlier_time_is_kept_until_a_new_size_has_an_effect(seconds, before):
    worker = decide(FAST, timed([seconds] * 8, 30, slowdown=1.1, before=Measurement(32, 2)))
    assert worker.before == pytest.approx(before)


@pytest.mark.parametrize(("count", "fixed"), [(8, 0), (9, 0.5)])
def test_a_fixed_share_is_forgotten_if_the_first_window_contradicts_it(count, fixed):
    worker = timed([3] * count, 30, slowdown=2, fixed=0.5, before=Measurement(32, 2))
    assert decide(FAST, worker).fixed == fixed


def test_a_worker_that_is_fast_again_forgets_its_fixed_share():
    worker = decide(FAST, timed([0.75] * 8, 16, slowdown=2, fixed=0.5))
    assert worker == Worker(32, unequal_for=1)


@pytest.mark.parametrize(("unequal_for", "batch_size"), [(498, 16), (499, 32), (4_999, 32), (49_999, 32)])
def test_unequal_workers_are_measured_again_with_equal_batches(unequal_for, batch_size):
    assert decide(Worker(32), Worker(16, 2, unequal_for=unequal_for)).batch_size == batch_size


@pytest.mark.parametrize(("before", "after"), [(100, 0), (500, 501), (594, 595), (595, 0)])
def test_equal_workers_end_the_count_unless_they_are_being_rechecked(before, after):
    assert decide(Worker(32), Worker(32, unequal_for=before)).unequal_for == after


@pytest.mark.parametrize(
    ("limits", "slowdowns", "sizes"),
    [
        pytest.param(DDP, [1, 1.08], [32, 32], id="moving examples would gain under 3 percent"),
        pytest.param(DDP, [1, 1.12], [34, 30], id="it gains more"),
        pytest.param(Limits(256, 1, 384), [1, 1.5], [304, 208], id="examples move in sixteenths"),
        pytest.param(Limits(256, 1, 260), [1, 1, 1, 2], [260, 260, 260, 244], id="or in what fits"),
        pytest.param(Limits(256, 1, 256), [1, 1.5], [256, 160], id="examples are removed in sixteenths"),
        pytest.param(Limits(8, 1, 8), [1, 1.6], [8, 5], id="or singly from a small batch"),
        pytest.param(SERVER, [1, 2.04], [32, 16], id="a worker may be 3 percent late"),
        pytest.param(SERVER, [1, 2.08], [32, 14], id="but no later"),
        pytest.param(SERVER, [1, 1.1], [32, 32], id="removing examples would gain under 3 percent"),
        pytest.param(SERVER, [1, 1.2], [32, 26], id="that gains more"),
        pytest.param(SERVER, [1, *[2] * 3], [32, *[16] * 3], id="one fast worker in four"),
        pytest.param(SERVER, [1, *[2] * 7], [32] * 8, id="communication outweighs one in eight"),
        pytest.param(SERVER, [1, 1, 2, 50], [32, 32, 32, 4], id="the slowest is awaited anyway"),
        pytest.param(SERVER._replace(backups=1), [1, 1, 2, 50], [32, 32, 16, 4], id="a backup hides it"),
    ],
)
def test_the_sizes_for_given_slowdowns(limits, slowdowns, sizes):
    assert expected_sizes(slowdowns, limits) == sizes


@pytest.mark.parametrize(("slowdown", "sizes"), [(1.19, [36, 28]), (1.12, [34, 30])])
def test_the_current_sizes_stay_if_they_are_nearly_the_best(slowdown, sizes):
    previous = {0: Worker(36), 1: Worker(28, slowdown), 2: Worker(32)}
    assert expected_sizes([1, slowdown], DDP) == [34, 30]
    assert [worker.batch_size for worker in rebalance(previous, {0: None, 1: None}, DDP).values()] == sizes
