"""Busy time excludes the aggregator's own work, and does not trust a worker's timing blindly.

A ticket is sent at time 10. The answer arrives between `since`, when the socket was last seen empty, and
`now`, when it is read.
"""

import math

import pytest

from backupsync.protocol.wire.messages import Timing
from backupsync.trace import Gradient
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.telemetry.clocks import BusyClock

A = MemberId(0, 0)


def line(ticket: int = 5, busy: float | None = 3.0) -> Gradient:
    return Gradient(
        at=0.0, iteration=0, rank=0, attempt=0, ticket=ticket, outcome="accepted", busy_seconds=busy
    )


@pytest.fixture
def clock() -> BusyClock:
    clock = BusyClock()
    clock.sent(A, 5, 10.0)
    return clock


@pytest.mark.parametrize(
    ("own", "since", "now", "busy"),
    [
        (1.0, 12.0, 12.0, 2.0),
        (9.0, 12.0, 12.0, 2.0),
        (1.0, 10.5, 14.0, 1.0),
        (0.1, 10.5, 14.0, 0.5),
        (9.0, 10.5, 14.0, 4.0),
        (0.0, 8.0, 14.0, 0.0),
        (math.nan, 10.5, 14.0, 0.5),
        (math.inf, 10.5, 14.0, 0.5),
        (-5.0, 10.5, 14.0, 0.5),
    ],
    ids=[
        "read-as-it-came: only our clock counts",
        "read-as-it-came: whatever the worker says",
        "we were at work: the worker says when within that span",
        "no sooner than we stopped reading",
        "no later than we read it",
        "never before it was handed out",
        "not-a-number is no account",
        "infinity is no account",
        "less than nothing is no account",
    ],
)
def test_the_arrival_time_of_an_answer(clock, own, since, now, busy):
    clock.answered(A, 5, Timing(compute=own), since, now)
    assert clock.completed(line()).busy_seconds == busy


def test_the_workers_own_timing_covers_all_its_phases(clock):
    clock.answered(A, 5, Timing(compute=1.0, data=0.5, push=0.25), 10.5, 14.0)
    assert clock.completed(line()).busy_seconds == 1.75


def test_a_line_of_another_ticket_or_without_busy_time_stays_as_it_is(clock):
    clock.answered(A, 5, Timing(), 12.0, 12.0)
    assert clock.completed(line(ticket=4)) == line(ticket=4)
    assert clock.completed(line(busy=None)) == line(busy=None)


def test_an_answer_that_was_not_asked_for_measures_nothing(clock):
    clock.answered(A, 6, Timing(), 12.0, 12.0)
    clock.answered(MemberId(1, 0), 5, Timing(), 12.0, 12.0)
    assert clock.completed(line(ticket=6)) == line(ticket=6)


def test_an_attempt_that_is_gone_is_forgotten(clock):
    clock.answered(A, 5, Timing(), 12.0, 12.0)
    clock.forget(A)
    assert clock.completed(line()) == line()
    clock.forget(A)
