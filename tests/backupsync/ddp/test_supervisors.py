"""The aggregator's commands to the supervisors follow from their states and the desired one."""

import pytest
from msgspec import structs

from backupsync.ddp.supervisors import Supervisors
from backupsync.protocol.control_api import DesiredGroup, SupervisorStatus
from backupsync.protocol.wire import ddp_messages as wire

DESIRED = DesiredGroup(pods=(2, 1), may_start=True, grace_seconds=7)


def table(*states, desired=DESIRED):
    """Workers 0 and 1 of attempt 3, with these attempts and phases. Their routes are b"0" and b"1"."""
    supervisors = Supervisors(timeout_seconds=10)
    supervisors.attempt = 3
    supervisors.desired = desired
    for rank, (attempt, phase) in enumerate(states):
        supervisors.admit(b"%d" % rank, rank, DESIRED.pods[rank], now=0)
        supervisors.take(b"%d" % rank, wire.SupervisorState(attempt=attempt, phase=phase), now=0)
    return supervisors


def commands(supervisors, iteration_seconds=1.0):
    return [supervisors.command(route, iteration_seconds) for route in supervisors.routes]


def test_no_rank_starts_while_a_member_has_ranks_of_an_earlier_attempt():
    assert commands(table((2, "Waiting"), (2, "Running"))) == [wire.Continue(), wire.StopRanks(7)]
    assert commands(table((2, "Waiting"), (3, "Running"))) == [wire.StartRanks(3, 2), wire.Continue()]


def test_an_attempt_that_has_ended_is_not_started_again():
    assert commands(table((3, "Waiting"), (3, "Waiting"))) == [wire.Continue()] * 2


def test_a_pod_that_is_not_a_member_is_never_started():
    supervisors = table((2, "Waiting"))
    supervisors.admit(b"withdrawn", 1, 3, now=0)
    supervisors.take(b"withdrawn", wire.SupervisorState(attempt=0, phase="Waiting"), now=0)
    assert commands(supervisors) == [wire.StartRanks(3, 2), wire.Continue()]


def test_without_a_desired_state_there_is_no_answer_until_the_job_has_ended():
    supervisors = table((3, "Waiting"), desired=None)
    assert commands(supervisors) == [None]
    supervisors.job_has_ended = True
    assert commands(supervisors) == [wire.Dismiss()]


@pytest.mark.parametrize(
    ("iteration_seconds", "command"),
    [(45, wire.StopAfterStep(4, 450)), (0.01, wire.StopAfterStep(4, 5)), (0, wire.Continue())],
)
def test_worker_0_waits_ten_usual_iterations_for_the_step(iteration_seconds, command):
    supervisors = table((3, "Running"), (3, "Running"), desired=structs.replace(DESIRED, stop_request=4))
    assert commands(supervisors, iteration_seconds) == [command, wire.Continue()]


def test_a_supervisor_is_listed_once_and_only_while_it_is_heard():
    supervisors = table((3, "Running"), (3, "Running"))
    supervisors.admit(b"again", 1, 1, now=5)
    supervisors.drop_silent(now=10)
    assert supervisors.statuses() == (SupervisorStatus(rank=1, pod_attempt=1, attempt=3, phase="Running"),)
