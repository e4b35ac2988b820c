"""Workers that exit, disappear, hang or restart in place."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.planner.lifecycle import plan, with_restart
from backupsync.planner.lifecycle.state.backoff import restart_delay
from backupsync.planner.lifecycle.types.actions import Start, Stop
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.runtime.exit_codes import ExitKind


@pytest.mark.parametrize(
    ("failures", "seconds"), [(0, 0), (1, 0), (2, 0.5), (3, 1), (4, 2), (5, 4), (8, 32), (9, 60), (5000, 60)]
)
def test_the_first_retry_is_immediate_and_the_backoff_doubles_up_to_a_minute(failures, seconds):
    assert restart_delay(failures, 0, pods=False) == seconds


@pytest.mark.parametrize("code", [1, 134, 137, 139, 143])
def test_a_crashed_worker_is_replaced_at_once_by_its_next_attempt(make_world, actions_of, code):
    world = make_world().up()
    world.exit(world.worker(1), code, "RuntimeError: boom")
    assert actions_of(world.reconcile()) == ["SendDesired", "Start worker-1-2"]
    assert world.history(1).crashes == 1
    world.settle()
    assert world.condition("Ready").status == "True"


def test_the_same_exit_is_counted_once_however_often_it_is_seen(make_world):
    world = make_world().up()
    world.exit(world.worker(1), 1)
    for _ in range(4):
        world.reconcile()
    assert world.history(1).crashes == 1
    assert world.announced().count("WorkerReplaced") == 1


def test_further_crashes_wait_and_the_plan_knows_until_when(make_world, actions_of):
    world = make_world().up()
    for _ in range(2):
        world.exit(world.worker(1), 1)
        waiting = world.reconcile()
        world.boot()
    assert world.history(1).crashes == 2
    assert actions_of(waiting) == ["SendDesired"], (
        "the aggregator is notified, but the worker is not started yet"
    )
    assert waiting.requeue_after == pytest.approx(0.5)
    assert mentions(waiting.explanation, "worker 1 (attempt 3)", "backoff", "0.5 s")
    world.now += 0.5
    assert actions_of(world.reconcile()) == ["Start worker-1-3"]


def test_repeated_crashes_fail_the_job_with_the_termination_message(make_world):
    world = make_world(backoffLimit=2).up()
    for attempt in range(1, 4):
        world.exit(world.worker(1), 1, f"Traceback ...\nRuntimeError: boom {attempt}")
        world.reconcile()
        world.now += 60
        world.reconcile()
        world.boot()
    assert world.status.phase == "Failed"
    failed = world.condition("Failed")
    assert failed.reason == "BackoffLimitExceeded"
    assert "worker 1 failed 3 times (" in failed.message
    assert "backoffLimit is 2" in failed.message
    assert "boom 3" in failed.message
    assert world.history(1).crashes == 3


def test_a_backoff_limit_of_0_allows_no_crash(make_world):
    world = make_world(backoffLimit=0).up()
    world.exit(world.worker(0), 1)
    assert world.reconcile().status.phase == "Failed"


@pytest.mark.parametrize(
    ("code", "reason"), [(65, "ProgramRefused"), (73, "CannotWrite"), (78, "BadConfiguration")]
)
def test_a_non_retryable_exit_fails_the_job_immediately(make_world, code, reason):
    world = make_world().up()
    world.exit(world.worker(0), code, "digits.Digits has no method loss")
    world.reconcile()
    assert world.status.phase == "Failed"
    assert world.condition("Failed").reason == reason
    assert "digits.Digits has no method loss" in world.condition("Failed").message


def test_running_out_of_memory_is_reported_with_advice(make_world):
    world = make_world(backoffLimit=0).up()
    world.oom(world.worker(0))
    world.reconcile()
    message = world.condition("Failed").message
    assert "memory" in message
    assert "spec.training.batchSize" in message


def test_after_exit_code_0_the_planner_waits_for_the_end_of_the_job(make_world, actions_of):
    world = make_world().up()
    world.exit(world.worker(2), 0)
    result = world.reconcile()
    assert actions_of(result) == []
    assert result.requeue_after == 2.0
    world.now += 1
    world.finish("Succeeded")
    assert world.reconcile().status.phase == "Succeeded"


def test_a_worker_that_exits_with_0_before_the_job_ends_is_replaced_and_counted(make_world, actions_of):
    world = make_world().up()
    world.exit(world.worker(2), 0)
    world.reconcile()
    world.now += 2
    assert actions_of(world.reconcile()) == ["SendDesired", "Start worker-2-2"]
    assert world.history(2).crashes == 1
    message = next(a.message for a in world.events("WorkerReplaced"))
    assert "session.finish(" in message


def test_a_worker_that_disappeared_is_replaced_without_a_crash_count(make_world, actions_of):
    world = make_world(backoffLimit=0).up()
    world.vanish(world.worker(0))
    assert actions_of(world.reconcile()) == ["SendDesired", "Start worker-0-2"]
    assert (world.history(0).crashes, world.history(0).losses) == (0, 1)


def test_workers_that_keep_disappearing_back_off(make_world):
    world = make_world(backoffLimit=0).up()
    for _ in range(4):
        world.vanish(world.worker(0))
        result = world.reconcile()
        world.now += result.requeue_after or 0
        world.reconcile()
        world.boot()
        world.reconcile()
    assert result.requeue_after == 2.0
    assert world.status.phase == "Running"


def test_an_unreachable_aggregator_is_not_the_workers_fault(make_world):
    world = make_world(backoffLimit=0).up()
    world.exit(world.epoch, 1)
    world.exit(world.worker(0), 69)
    world.policy = {"backoffLimit": 1}
    world.reconcile()
    assert world.history(0).crashes == 0
    assert world.history(0).losses == 1


def test_a_fenced_worker_that_is_still_wanted_gets_a_new_attempt_and_is_counted(make_world, actions_of):
    world = make_world(backoffLimit=1).up()
    world.exit(world.worker(0), 76)
    assert actions_of(world.reconcile()) == ["SendDesired", "Start worker-0-2"]
    world.boot()
    world.exit(world.worker(0), 76)
    assert world.reconcile().status.phase == "Failed"


def test_a_worker_rejected_before_the_aggregator_knew_of_it_gets_no_crash(make_world):
    world = make_world(workers=2, backups=0, backoffLimit=0).up()
    world.aggregation = {"workers": 2, "backupWorkers": 1}
    world.reconcile(lose={0, 1})
    world.reconcile(lose={0})
    world.boot()
    assert world.replicas[ReplicaId("worker", 2, 1)].exit is ExitKind.ASKED
    world.reconcile()
    assert world.status.phase == "Running"
    assert world.history(2).losses == 1
    world.settle()


def test_a_requested_restart_happens_in_place_and_is_not_counted(make_world, actions_of):
    world = make_world(backoffLimit=0).up()
    world.status = with_restart(world.status, 1, start=0)
    asked = world.reconcile()
    assert actions_of(asked) == ["SendDesired"]
    assert asked.status.desired.restart == ((1, 1),)
    world.exit(world.worker(1), 75)
    assert actions_of(world.reconcile()) == ["Start worker-1-1"]
    world.boot()
    settled = world.reconcile()
    assert settled.status.desired.restart == ()
    assert world.history(1).crashes == 0
    assert world.replicas[world.worker(1)].starts == 1


def test_a_lost_start_in_place_is_planned_again(make_world, actions_of):
    world = make_world().up()
    world.status = with_restart(world.status, 1, start=0)
    world.reconcile()
    world.exit(world.worker(1), 75)
    world.reconcile(lose={0, 1})
    assert actions_of(world.reconcile()) == ["Start worker-1-1"]


def test_a_restart_in_place_by_a_kubelet_is_seen_by_its_start_counter(make_world):
    world = make_world(backoffLimit=0).up()
    world.status = with_restart(world.status, 1, start=0)
    world.reconcile()
    world.exit(world.worker(1), 75)
    world.act(start_of(world.worker(1)))
    world.reconcile()
    assert world.status.restarts == ()
    assert world.status.phase == "Running"
    assert "WorkerRestarted" in world.announced()


def test_unrequested_restarts_by_a_kubelet_are_crashes(make_world):
    world = make_world(backoffLimit=1).up()
    id_ = world.worker(1)
    for start in (1, 2):
        world.replicas[id_] = structs.replace(world.replicas[id_], starts=start, message="RuntimeError: boom")
        world.reconcile()
        world.reconcile()
        assert world.history(1).crashes == start
    assert world.status.phase == "Failed"
    assert mentions(world.condition("Failed").message, "restarted in place", "RuntimeError: boom")


def test_workers_dismissed_by_an_externally_terminated_aggregator_get_no_crash(make_world, actions_of):
    world = make_world(workers=1, backups=1, backoffLimit=0).up()
    world.exit(world.worker(0), 0)
    world.reconcile()
    world.exit(world.epoch, 0)
    world.reconcile()
    world.exit(world.worker(1), 0)
    result = world.reconcile()
    assert [(m.rank, m.attempt) for m in result.status.members] == [(0, 2), (1, 2)]
    assert (world.history(0).crashes, world.history(1).crashes) == (0, 0)
    world.settle()
    assert world.status.phase == "Running"


def test_unrequested_in_place_restarts_are_crashes(make_world):
    world = make_world(backoffLimit=2).up()
    for _ in range(3):
        world.exit(world.worker(1), 75)
        world.reconcile()
        world.now += 60
        world.reconcile()
        world.boot()
    assert world.status.phase == "Failed"
    assert world.condition("Failed").reason == "BackoffLimitExceeded"


def test_only_an_existing_rank_can_be_restarted(make_world):
    world = make_world().up()
    with pytest.raises(ValueError, match="rank 9 has no worker"):
        with_restart(world.status, 9, start=0)
    once = with_restart(world.status, 1, start=0)
    assert with_restart(once, 1, start=0) == once


def test_a_lost_worker_whose_replica_runs_may_come_back(make_world, actions_of):
    world = make_world().up()
    world.freeze(world.worker(1))
    result = world.reconcile()
    assert actions_of(result) == []
    assert result.requeue_after == 30.0, "three times wire.timeoutSeconds"
    world.now += 29
    assert actions_of(world.reconcile()) == []
    world.unfreeze(world.worker(1))
    world.boot()
    world.reconcile()
    assert world.history(1).lost_since is None


def test_a_worker_lost_for_three_timeouts_is_killed_and_replaced(make_world, actions_of):
    world = make_world().up()
    world.freeze(world.worker(1))
    world.reconcile()
    world.now += 30
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired", "Stop worker-1-1", "Start worker-1-2"]
    assert [a.grace_seconds for a in result.actions if isinstance(a, Stop)] == [0.0]
    assert world.history(1).crashes == 1


def test_exits_of_unwanted_replicas_are_ignored(make_world):
    world = make_world(workers=2, backups=1, backoffLimit=0).up()
    old = world.worker(2)
    world.aggregation = {"workers": 2, "backupWorkers": 0}
    world.reconcile()
    world.exit(old, 65, "too late to matter")
    assert world.reconcile().status.phase == "Running"


def test_a_long_termination_message_keeps_its_end(make_world):
    world = make_world(backoffLimit=0).up()
    world.exit(world.worker(0), 1, "frame\n" * 5000 + "RuntimeError: the cause")
    world.reconcile()
    assert world.condition("Failed").message.endswith("RuntimeError: the cause")
    assert len(world.condition("Failed").message) < 3000


def start_of(id_: ReplicaId) -> Start:
    return Start(id_, "the kubelet restarted it")


@pytest.mark.parametrize("comes_back", [True, False])
def test_an_in_place_restart_resets_the_unresponsive_timer(make_world, comes_back):
    world = make_world(backoffLimit=9)
    world.pods = True
    world.up()
    id_ = world.worker(1)
    world.freeze(id_)
    world.reconcile()
    world.now += 5
    world.replicas[id_] = structs.replace(world.replicas[id_], starts=1)
    if comes_back:
        world.unfreeze(id_)
        world.boot()
    result = world.reconcile()
    (since,) = (h.lost_since for h in result.status.ranks if h.rank == 1)
    assert since == (None if comes_back else world.now)
    assert plan(world.job, world.observe(), result.status, world.now).status == result.status
