"""Crash loops: brief training between crashes does not reset the crash count, but long training does."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from message_facts import mentions
from simulations.simulated_backend import World

from backupsync.planner.lifecycle.state.backoff import restart_delay
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.planner.lifecycle.types.stored_status import flatten_aggregator, upgrade_status

TRACEBACK = "Traceback ...\nRuntimeError: file /data/shard-17 is truncated"


def started_world(limit: int, *, pods: bool = False) -> World:
    world = World(workers=2, backups=1, backoffLimit=limit)
    world.pods = pods
    return world.up()


def train(world: World, iterations: int, seconds: float) -> None:
    """Run iterations of the given duration, reconciling after each."""
    for _ in range(iterations):
        world.now += seconds
        world.train(1)
        world.reconcile()


def crash(world: World, role: str = "worker") -> float:
    """Crash worker 1 or the aggregator, let it restart if allowed, and return its backoff in seconds."""
    world.exit(world.epoch if role == "aggregator" else world.worker(1), 1, TRACEBACK)
    world.reconcile()
    retry_at = world.status.aggregator.history.retry_at if role == "aggregator" else world.history(1).retry_at
    pause = max(0.0, retry_at - world.now)
    world.now += pause
    for _ in range(2):
        world.reconcile()
        world.boot()
    return pause


@pytest.mark.parametrize("pods", [True, False])
@pytest.mark.parametrize("seconds", [0.005, 1.0, 60.0, 1500.0])
@pytest.mark.parametrize("role", ["worker", "aggregator"])
def test_crashing_after_each_iteration_backs_off_and_then_fails_the_job(role, seconds, pods):
    world, pauses = started_world(4, pods=pods), []
    while world.status.phase == "Running":
        pauses.append(crash(world, role))
        if world.status.phase == "Running":
            train(world, 1, seconds)
    assert pauses == pytest.approx([0.0, 10.0, 20.0, 40.0, 80.0] if pods else [0.0, 0.5, 1.0, 2.0, 4.0])
    failed = world.condition("Failed")
    assert failed.reason == ("BackoffLimitExceeded" if role == "worker" else "AggregatorBackoffLimitExceeded")
    assert mentions(failed.message, "5 times", "backoffLimit is 4")
    assert failed.message.endswith("RuntimeError: file /data/shard-17 is truncated")


@pytest.mark.parametrize("seconds", [20.0, 60.0, 1500.0])
@pytest.mark.parametrize("role", ["worker", "aggregator"])
def test_occasional_crashes_never_fail_the_job(role, seconds):
    world = started_world(1)
    for _ in range(20):
        assert crash(world, role) == 0.0
        train(world, 1 + max(9, round(600 / seconds)), seconds)
    assert world.status.phase == "Running"
    assert (world.history(1).crashes, world.status.aggregator.history.crashes) == (0, 0)
    assert world.history(1).crashes_total + world.status.aggregator.history.crashes_total == 20


@given(
    limit=st.integers(0, 4),
    seconds=st.sampled_from([1.0, 30.0, 100.0, 700.0]),
    intervals=st.lists(st.integers(0, 12), min_size=1, max_size=12),
)
def test_only_crashes_less_than_ten_minutes_of_training_apart_fail_the_job(limit, seconds, intervals):
    world, held = started_world(limit), 0
    for iterations in intervals:
        crash(world)
        held += 1
        assert (world.status.phase == "Failed") == (held > limit)
        if held > limit:
            return
        train(world, iterations, seconds)
        if (
            iterations >= 10 and (iterations - 1) * seconds >= 600
        ):  # counted from the first gradient: the time before may be startup
            held = 0
        assert world.history(1).crashes == held


def test_disruptions_neither_count_as_crashes_nor_restart_the_reset_timer():
    world = started_world(1, pods=True)
    crash(world)
    for _ in range(4):
        train(world, 4, 50.0)
        world.evict(world.worker(1))
        world.reconcile()
        world.reap()
        world.now += 60.0
        world.reconcile()
        world.boot()
        world.reconcile()
    train(world, 1, 50.0)
    assert (world.history(1).crashes, world.history(1).evictions) == (0, 4)


def test_crashes_on_a_corrupt_example_are_cleared_once_its_mini_batch_is_skipped():
    world = started_world(4)
    for epoch in range(1, 6):
        for _ in range(3):
            crash(world)
        world.exit(world.worker(1), 1, TRACEBACK)
        world.aggregator.left_out = epoch
        world.reconcile()
        world.now = world.history(1).retry_at
        for _ in range(2):
            world.reconcile()
            world.boot()
        assert world.history(1).crashes == 4
        train(world, 1, 1.0)
        assert world.history(1).crashes == 0
    assert world.status.phase == "Running"


def test_skipped_mini_batches_do_not_excuse_a_program_that_crashes_on_all_of_them():
    world = started_world(5)
    for crashes in range(1, 7):
        assert world.status.phase == "Running"
        if crashes % 2:
            world.aggregator.left_out += 1
        crash(world)
    assert world.status.phase == "Failed"


def test_a_job_from_an_earlier_version_keeps_its_crash_count():
    world = started_world(1)
    crash(world)
    kept = flatten_aggregator(msgspec.to_builtins(world.status))
    del kept["aggregator_trained_since"]
    for rank in kept["ranks"]:
        del rank["trained_since"]
    world.status = msgspec.convert(upgrade_status(kept), JobStatus)
    train(world, 10, 300.0)
    assert world.history(1).crashes == 0
    crash(world)
    crash(world)
    assert world.status.phase == "Failed"


def test_suspension_clears_the_count():
    world = started_world(1)
    crash(world)
    train(world, 1, 1.0)
    world.policy = {**world.policy, "suspend": True}
    world.settle()
    world.policy = {**world.policy, "suspend": False}
    world.settle()
    assert (world.history(1).crashes, world.history(1).trained_since) == (0, None)


def test_a_crash_loop_that_blocks_training_sets_a_condition():
    world = World(workers=2, backups=0, backoffLimit=4)
    world.pods = True
    world.up()
    crash(world)
    assert world.condition("Ready").status == "True"
    world.exit(world.worker(1), 1, TRACEBACK)
    world.reconcile()
    ready = world.condition("Ready")
    assert (ready.status, ready.reason) == ("False", "CrashLoop")
    assert mentions(ready.message, "worker 1", "2 times", "backoffLimit", "4")
    world.now += 1.0
    world.settle()
    assert world.condition("Ready").status == "True"


def test_the_crash_loop_condition_is_stable_across_restarts():
    world, seen = started_world(9, pods=True), []
    crash(world)
    assert world.condition("CrashLooping").status == "False"
    for _ in range(4):
        crash(world)
        train(world, 1, 1.0)
        seen.append(world.condition("CrashLooping"))
    assert {(c.status, c.reason, c.last_transition_time) for c in seen} == {
        ("True", "WorkersCrash", seen[0].last_transition_time)
    }
    assert mentions(seen[-1].message, "worker 1", "5 times", "backoffLimit", "9")
    train(world, 12, 60.0)
    assert world.condition("CrashLooping").reason == "NotLooping"


def test_a_crash_looping_aggregator_is_reported():
    world = started_world(9, pods=True)
    for _ in range(2):
        crash(world, "aggregator")
        train(world, 1, 1.0)
    assert world.condition("CrashLooping").reason == "AggregatorCrashes"


def test_disruptions_back_off_equally_on_pods_and_processes():
    assert [restart_delay(0, losses, pods=True) for losses in range(4)] == [0.0, 0.0, 0.5, 1.0]
    assert restart_delay(50, 0, pods=True) == 300.0


def test_training_resets_a_workers_crash_count_while_a_lower_rank_is_missing():
    world = World(workers=2, backups=1)
    world.pods = True
    world.stuck["worker", 0] = ("Unschedulable", "no GPU")
    crash(world.up())
    assert world.history(1).crashes == 1
    train(world, 11, 60.0)
    assert world.history(1).crashes == 0
