"""Which tests start, with given times."""

import pytest

from testplan.groups import Group, Runner
from testplan.runner import Run
from testplan.schedule import BATCH_SECONDS, BUILD_SECONDS, START_SECONDS, Schedule, measure_slowdown

MINUTE = 60
LOCAL_START = START_SECONDS[Runner.LOCAL]


def group(name, seconds, runner=Runner.LOCAL, **fields):
    return Group((f"test_{name}.py::test",), runner, (seconds,), **fields)


def starts(schedule, one, now):
    return bool(schedule.next_batch([one], now))


def test_no_test_starts_after_minute_75():
    assert starts(Schedule(), group("short", 1), 75 * MINUTE - LOCAL_START)
    assert not starts(Schedule(), group("short", 1), 75 * MINUTE - LOCAL_START + 1)


@pytest.mark.parametrize("slowdown", [1, 2])
def test_no_test_starts_that_would_end_after_minute_80_on_this_machine(slowdown):
    long = group("long", 10 * MINUTE, side_by_side=3)
    last_moment = 80 * MINUTE - slowdown * (10 * MINUTE + LOCAL_START)
    assert starts(Schedule(slowdown), long, last_moment)
    assert not starts(Schedule(slowdown), long, last_moment + 1)


def test_a_group_that_has_begun_needs_time_only_for_its_remaining_tests():
    shared = Group(("test_a.py::long", "test_a.py::short"), Runner.CLUSTER, (9 * MINUTE, MINUTE))
    assert [Schedule().latest_start(shared, index) for index in (0, 1)] == [70 * MINUTE, 75 * MINUTE]


def test_a_build_counts_until_it_is_done():
    queued = group("queued", 10 * MINUTE, Runner.CLUSTER, missing_builds=("kueue",))
    without_build = 70 * MINUTE - START_SECONDS[Runner.CLUSTER]
    assert starts(Schedule(), queued, without_build - BUILD_SECONDS["kueue"])
    assert not starts(Schedule(), queued, without_build - BUILD_SECONDS["kueue"] + 1)
    assert starts(Schedule(built={"kueue"}), queued, without_build)


def test_a_test_that_does_not_fit_gives_way_to_the_next():
    short = group("short", 5)
    assert Schedule().next_batch([group("long", 20 * MINUTE), short], 70 * MINUTE) == {Runner.LOCAL: [short]}


def test_the_tests_before_it_in_the_batch_delay_a_test():
    ranked = [group(n, MINUTE) for n in range(5)]
    assert Schedule().next_batch(ranked, 72 * MINUTE) == {Runner.LOCAL: ranked[:3]}


def test_a_batch_takes_the_first_tests_and_starts_each_runner_once():
    ranked = [group(n, 30, (Runner.GPU, Runner.LOCAL)[n % 2], side_by_side=3) for n in range(100)]
    count = (BATCH_SECONDS - LOCAL_START - START_SECONDS[Runner.GPU]) // 10
    batch = Schedule().next_batch(ranked, 0)
    assert list(batch.items()) == [(Runner.GPU, ranked[0:count:2]), (Runner.LOCAL, ranked[1:count:2])]
    assert count < 60, "a batch ends within ten minutes"


def test_the_first_batch_is_shorter():
    ranked = [group(n, 10) for n in range(100)]
    first = Run(ranked, None).schedule.next_batch(ranked, None)
    assert len(first[Runner.LOCAL]) * 10 + LOCAL_START == 4 * MINUTE < BATCH_SECONDS


def test_without_a_deadline_every_test_starts():
    assert starts(Schedule(10), group("endless", 1e6), None)


def test_a_stopped_test_has_failed_after_three_times_its_estimate():
    assert Schedule(2).is_overdue(100, 600)
    assert not Schedule(2).is_overdue(100, 599)


@pytest.mark.parametrize(
    ("measured", "slowdown"), [({"a": 25, "b": 35}, 1.5), ({"a": 20}, 2), ({"a": 1, "b": 1}, 1), ({}, 1)]
)
def test_the_speed_follows_from_the_tests_that_have_passed(measured, slowdown):
    passed = {f"test_{name}.py::test": seconds for name, seconds in measured.items()}
    assert measure_slowdown([group("a", 10), group("b", 30)], passed) == slowdown
