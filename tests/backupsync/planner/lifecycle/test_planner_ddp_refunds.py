"""Training gives a DDP job its restarts back, unless its script crashes at the same step each time."""

import pytest
from simulations.simulated_supervisors import SupervisedWorld

from backupsync.protocol.status_fields import Hang
from backupsync.runtime.termination_message import RankFailure, format_rank_failure

HOUR = 3600


def train(world, hours, iterations=1000):
    world.train(iterations)
    world.step(hours * HOUR)
    world.reconcile()


def crash(world, rank=0):
    world.crash(rank)
    world.run_for(400, step=40)


def crashed(times):
    world = SupervisedWorld().up()
    for count in range(times):
        world.train(10 * count)
        crash(world)
    return world


def test_a_job_in_which_another_rank_crashes_each_day_trains_for_a_month():
    world = SupervisedWorld(8, 0, nodes=12, program={"resumes": True}).up()
    for day in range(30):
        train(world, 24)
        crash(world, day % 8)
    assert (world.status.phase, world.status.group.restarts) == ("Running", 1)


@pytest.mark.parametrize(("hours", "restarts"), [(5.5, 3), (6, 2), (12, 1), (100, 0)])
def test_six_hours_of_training_give_back_one_restart(hours, restarts):
    world = crashed(3)
    train(world, hours)
    assert world.status.group.restarts == restarts


def test_the_hours_add_up_over_evictions():
    world = crashed(1)
    for _ in range(3):
        train(world, 2)
        world.evict(world.worker(0))
        world.run_for(100)
    assert world.status.group.restarts == 0


def test_the_training_before_the_first_crash_earns_nothing():
    world = SupervisedWorld().up()
    train(world, 100)
    crash(world)
    train(world, 1)
    assert world.status.group.restarts == 1


def _wait_for_a_node(world):
    world.has_rival = True
    world.vanish(world.worker(0))
    world.run_for(60)


def _hang(world):
    world.aggregator.standstill = Hang(cause="Stuck", seconds=7 * HOUR, ranks=(1,), workers=(1,), message="")


def _suspend(world):
    world.policy["suspend"] = True
    world.settle()


@pytest.mark.parametrize("stand_still", [_wait_for_a_node, _hang, _suspend])
def test_time_without_training_earns_nothing(stand_still):
    world = crashed(1)
    world.policy["pendingDeadlineSeconds"] = 24 * HOUR
    stand_still(world)
    world.now += 7 * HOUR
    world.policy["suspend"] = False
    world.reconcile()
    world.reconcile()
    assert world.status.group.restarts == 1


def test_a_crash_loop_still_fails_at_the_seventh_crash():
    world = crashed(6)
    assert world.status.phase == "Running"
    crash(world)
    assert world.condition("Failed").reason == "BackoffLimitExceeded"


def _all_raise(world, first_rank):
    for rank in range(3):
        failure = RankFailure(rank, world.now + (rank != first_rank), "raised KeyError")
        world.end_ranks(world.worker(rank), 1, format_rank_failure(failure))
    world.run_for(400, step=40)


@pytest.mark.parametrize(("spread", "fails"), [(0, True), (1, True), (2, False)])
@pytest.mark.parametrize(
    "fail", [lambda world, _: crash(world, 1), _all_raise], ids=["one rank", "all ranks"]
)
def test_a_script_that_starts_over_and_crashes_at_the_same_step_gets_nothing_back(fail, spread, fails):
    world = SupervisedWorld().up()
    for count in range(12):
        if world.status.active:
            done = world.aggregator.iteration - world.status.group.iteration
            train(world, 10, iterations=1000 + count % 2 * spread - done)
            fail(world, count % 3)
    assert (world.status.phase == "Failed") == fails


def test_restarts_come_back_once_the_job_gets_past_the_step_at_which_it_kept_crashing():
    world = SupervisedWorld().up()
    world.evaluating = True
    for _ in range(4):
        crash(world)
    world.evaluating = False
    world.run_for(60)
    for _ in range(5):
        train(world, 5)
        world.evict(world.worker(0))
        world.run_for(100)
    assert world.status.group.restarts == 0
