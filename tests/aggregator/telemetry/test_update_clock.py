"""Every second of a run belongs to one iteration; an update's time belongs to the iteration it ends."""

import pytest

from backupsync.trace import Gradient, Iteration
from backupsync_aggregator.telemetry.clocks import UpdateClock, UpdateStats


def update(iteration: int, at: float, seconds: float) -> Iteration:
    """An update as the round records it: timed from the previous N-th arrival, not the previous update."""
    return Iteration(at=at, iteration=iteration, required=1, accepted=1, live=1, seconds=seconds, examples=0)


def gradient(iteration: int, arrival: float | None) -> Gradient:
    return Gradient(
        at=0.0, iteration=iteration, rank=0, attempt=0, ticket=0, outcome="accepted", arrival_seconds=arrival
    )


def test_iterations_follow_each_other_without_gap_or_overlap():
    clock, lines = UpdateClock(), []
    for iteration, (arrived, took) in enumerate([(10.0, 0.5), (12.0, 0.25), (15.0, 1.0)]):
        before = [10.0 - 4.0, 10.0, 12.0][iteration]  # training began at 6
        clock.applied(iteration, took, UpdateStats(0.1), {})
        lines.append(clock.update(update(iteration, arrived, arrived - before)))
    assert [line.at for line in lines] == [10.5, 12.25, 16.0]
    assert [line.seconds for line in lines] == [4.5, 1.75, 3.75]
    assert [line.apply_seconds for line in lines] == [0.5, 0.25, 1.0]
    assert lines[0].at - lines[0].seconds == 6.0
    assert {line.learning_rate for line in lines} == {0.1}


@pytest.mark.parametrize(
    ("iteration", "arrival", "counted"),
    [(0, 3.0, 3.0), (1, 3.0, 2.5), (2, 3.0, 3.0), (1, 0.25, 0.0), (1, None, None)],
    ids=["the-first", "after-an-update", "before-its-own", "never-negative", "unknown"],
)
def test_an_arrival_counts_from_the_update_before(iteration, arrival, counted):
    clock = UpdateClock()
    clock.applied(0, 0.5, UpdateStats(0.1), {})
    assert clock.gradient(gradient(iteration, arrival)).arrival_seconds == counted


def test_an_update_that_was_not_made_here_stays_as_it_is():
    assert UpdateClock().update(update(3, 5.0, 1.0)) == update(3, 5.0, 1.0)


def test_the_history_of_updates_is_bounded():
    clock = UpdateClock()
    for iteration in range(1000):
        clock.applied(iteration, 0.5, UpdateStats(0.1), {})
    assert len(clock._updates) <= 128
    assert clock.gradient(gradient(999, 3.0)).arrival_seconds == 2.5
    assert clock.gradient(gradient(5, 3.0)).arrival_seconds == 3.0
