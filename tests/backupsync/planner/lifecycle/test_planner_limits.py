"""The planner's margins and limits, each at the values on both sides of it."""

import pytest
from msgspec import structs
from simulations.simulated_backend import World

from backupsync.planner.lifecycle.kinds.job_kinds import job_kind
from backupsync.planner.lifecycle.moves.straggler_rule import time_pod_start
from backupsync.planner.lifecycle.roles.aggregator import overdue_seconds
from backupsync.planner.lifecycle.roles.ddp.hangs import check_duration
from backupsync.planner.lifecycle.roles.recovery.worker_failures import join_timeout, response_timeout
from backupsync.planner.lifecycle.state.backoff import restart_delay, with_history
from backupsync.planner.lifecycle.state.plan_builder import PlanBuilder
from backupsync.planner.lifecycle.types.actions import Stop
from backupsync.planner.lifecycle.types.status import StartTimer
from backupsync.spec import WireSpec


def draft_of(world: World) -> PlanBuilder:
    return PlanBuilder(world.job, world.observe(), world.status, world.now, job_kind(world.job.spec))


@pytest.mark.parametrize(("timeout", "overdue"), [(10, 8), (4, 2), (2, 1)])
def test_polls_may_go_unanswered_for_at_least_half_of_the_timeout(timeout, overdue):
    wire = WireSpec.model_validate({"timeoutSeconds": timeout, "heartbeatSeconds": 0.5})
    assert overdue_seconds(wire) == overdue


def test_the_backoff_after_very_many_failures_does_not_overflow():
    assert restart_delay(5000, 0, pods=False) == 60


def test_the_join_timeout_after_very_many_losses_does_not_overflow(world):
    world.status = with_history(world.status, 0, losses=5000)
    assert join_timeout(draft_of(world), world.status.members[0]) == 300 * 2**16


@pytest.mark.parametrize(("deadline", "timeout"), [(400, 200), (4000, 600)])
def test_a_worker_must_join_a_new_aggregator_within_half_of_the_quorum_deadline(world, deadline, timeout):
    world.aggregation["belowQuorum"] = {"deadlineSeconds": deadline}
    assert response_timeout(draft_of(world), world.status.members[0]) == timeout


def test_the_aggregator_learns_of_pending_pods_after_a_quarter_of_a_short_deadline():
    world = World(workers=1, backups=0)
    world.pods = True
    world.aggregation["belowQuorum"] = {"deadlineSeconds": 40}
    world.stuck = {("worker", 0): ("Unschedulable", "0/2 nodes")}
    world.up()
    world.now += 9
    assert not world.reconcile().status.desired.waiting
    world.now += 1
    assert world.reconcile().status.desired.waiting


def test_a_worker_that_is_scaled_away_has_ten_seconds_to_exit(world):
    world.aggregation["backupWorkers"] = 0
    world.settle()
    assert {action.grace_seconds for action in world.log if isinstance(action, Stop)} == {10}


@pytest.mark.parametrize(("crashes", "status"), [(1, "False"), (2, "True")])
@pytest.mark.parametrize("role", ["worker", "aggregator"])
def test_the_second_crash_is_a_crash_loop(role, crashes, status):
    world = World(backoffLimit=5).up()
    world.status = with_history(world.status, 0, role, crashes=crashes)
    world.reconcile()
    assert world.condition("CrashLooping").status == status


@pytest.mark.parametrize(("seconds", "requeue_after"), [(20, 10), (29.9, 1)])
def test_a_hang_is_checked_again_at_its_limit_but_not_within_a_second(world, seconds, requeue_after):
    draft = draft_of(world)
    assert not check_duration(draft, seconds, limit=30)
    assert draft.plan().requeue_after == requeue_after


@pytest.mark.parametrize(("start_seconds", "requeue_after"), [(5, 2), (100, 10)])
def test_the_first_iteration_is_looked_for_less_often_in_a_long_start(world, start_seconds, requeue_after):
    timer = StartTimer(since=world.now - start_seconds)
    world.status = structs.replace(world.status, start_timer=timer)
    draft = draft_of(world)
    time_pod_start(draft)
    assert draft.plan().requeue_after == requeue_after


@pytest.mark.parametrize(("pods", "seconds", "attempt"), [(False, 45, 2), (True, 45, 1), (True, 90, 2)])
def test_a_lost_pod_has_longer_to_reconnect_than_a_local_process(world, pods, seconds, attempt):
    world.pods = pods
    world.freeze(world.worker(0))
    world.reconcile()
    world.now += seconds
    world.reconcile()
    assert world.worker(0).attempt == attempt
