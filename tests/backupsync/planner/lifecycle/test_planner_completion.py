"""Job completion: success, failure, deadlines, stopping replicas and deletion."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.planner.lifecycle import is_idle
from backupsync.planner.lifecycle.types.actions import Stop
from backupsync.planner.lifecycle.types.observed import ReplicaId


def test_the_aggregator_decides_success_and_its_metrics_are_kept(make_world):
    world = make_world().up()
    world.train(95)
    world.finish("Succeeded", "Completed", "100 iterations")
    result = world.reconcile()
    assert result.status.phase == "Succeeded"
    assert result.status.completion_time == world.now
    assert result.status.progress.iteration == 100
    assert world.condition("Succeeded").status == "True"
    assert world.condition("Failed").status == "False"
    assert world.condition("Ready").reason == world.condition("Failed").reason == "Finished"


def test_failure_keeps_the_aggregators_reason(make_world):
    world = make_world().up()
    world.finish("Failed", "Diverged", "10 gradients in a row were not finite")
    world.reconcile()
    assert world.condition("Failed").status == "True"
    assert world.condition("Failed").reason == "Diverged"
    assert world.condition("Failed").message == "10 gradients in a row were not finite"


def test_workers_exit_on_their_own_and_then_the_aggregator_is_told_to_stop(make_world, actions_of):
    world = make_world().up()
    world.finish()
    first = world.reconcile()
    assert actions_of(first) == []
    assert mentions(first.explanation, "waiting", "3 workers", "exit")
    assert first.requeue_after == 10.0
    world.dismiss()
    assert actions_of(world.reconcile()) == ["SendDesired"]
    assert world.aggregator.desired.stop
    world.obey()
    rest = world.reconcile()
    assert rest.actions == ()
    assert rest.requeue_after is None
    assert is_idle(world.status, world.observe())


def test_workers_that_do_not_exit_are_stopped(make_world, actions_of):
    world = make_world().up()
    world.finish()
    world.reconcile()
    world.now += 10
    assert actions_of(world.reconcile()) == [
        "SendDesired",
        "Stop worker-0-1",
        "Stop worker-1-1",
        "Stop worker-2-1",
    ]
    assert actions_of(world.reconcile()) == [], "they are ending already"


def test_a_worker_that_the_aggregator_lost_is_not_waited_for(make_world, actions_of):
    world = make_world().up()
    world.freeze(world.worker(2))
    world.finish()
    assert actions_of(world.reconcile()) == ["Stop worker-2-1"]


def test_an_aggregator_that_does_not_exit_is_stopped_after_its_grace_period(make_world, actions_of):
    world = make_world(suspendGraceSeconds=20).up()
    world.finish()
    world.dismiss()
    assert actions_of(world.reconcile()) == ["SendDesired"]
    world.now += 19
    assert actions_of(world.reconcile()) == []
    world.now += 1
    assert actions_of(world.reconcile()) == ["Stop aggregator-1"]


def test_a_job_that_has_failed_waits_for_a_checkpoint_that_outlasts_the_grace_period(make_world, actions_of):
    world = make_world(backoffLimit=0, suspendGraceSeconds=20).up()
    world.exit(world.worker(0), 1)
    world.reconcile()
    world.aggregator.is_saving = True
    world.now += 600
    assert "Stop aggregator-1" not in actions_of(world.reconcile())
    world.aggregator.is_saving = False
    assert "Stop aggregator-1" in actions_of(world.reconcile())


def test_a_job_that_the_planner_fails_lets_its_aggregator_write_a_checkpoint(make_world, actions_of):
    world = make_world(backoffLimit=0).up()
    world.exit(world.worker(0), 1)
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired"]
    assert result.status.desired.stop
    world.settle()
    assert world.alive() == []


def test_without_an_aggregator_workers_are_stopped_at_once(make_world, actions_of):
    world = make_world(backoffLimit=0).up()
    world.exit(world.epoch, 1)
    assert actions_of(world.reconcile()) == ["Stop worker-0-1", "Stop worker-1-1", "Stop worker-2-1"]


@pytest.mark.parametrize("end", ["Succeeded", "Failed"])
def test_a_finished_job_is_never_restarted(make_world, actions_of, end):
    world = make_world().up()
    world.finish(end)
    world.reconcile()
    done = world.status.completion_time
    world.aggregation = {"workers": 9, "backupWorkers": 0}
    world.policy = {"suspend": True}
    world.finish("Failed" if end == "Succeeded" else "Succeeded")
    world.stop_requested = True
    world.settle()
    assert world.status.phase == end
    assert world.status.completion_time == done
    assert world.alive() == []
    assert world.reconcile().actions == ()


def test_a_replica_that_appears_after_the_end_is_stopped(make_world, actions_of):
    world = make_world().up()
    world.finish()
    world.settle()
    late = ReplicaId("worker", 7, 1)
    world.replicas[late] = structs.replace(next(iter(world.replicas.values())), id=late, phase="Running")
    world.now += 60
    assert actions_of(world.reconcile()) == ["Stop worker-7-1"]


def test_the_deadline_fails_the_job_exactly_when_it_is_due(make_world):
    world = make_world(activeDeadlineSeconds=100).up()
    assert world.reconcile().requeue_after == 100.0
    world.now += 99.5
    result = world.reconcile()
    assert result.status.phase == "Running"
    assert result.requeue_after == pytest.approx(0.5)
    world.now += 0.5
    result = world.reconcile()
    assert result.status.phase == "Failed"
    assert world.condition("Failed").reason == "DeadlineExceeded"
    assert result.status.desired.stop, "a checkpoint is written first"


def test_suspension_does_not_count_towards_the_deadline(make_world):
    world = make_world(activeDeadlineSeconds=100).up()
    world.now += 60
    world.reconcile()
    world.policy = {**world.policy, "suspend": True}
    world.settle()
    assert world.status.phase == "Suspended"
    world.now += 10_000
    world.policy = {**world.policy, "suspend": False}
    world.reconcile()
    assert world.status.phase == "Pending"
    assert 60 <= world.status.active_seconds < 70


def test_setting_the_clock_back_does_not_reduce_the_active_time(make_world):
    world = make_world(activeDeadlineSeconds=100).up()
    world.now += 50
    world.reconcile()
    world.now -= 1000
    assert world.reconcile().status.active_seconds == 50


def test_the_job_is_deleted_exactly_at_its_ttl(make_world, actions_of):
    world = make_world(ttlSecondsAfterFinished=300).up()
    world.finish()
    world.reconcile()
    world.dismiss()
    world.reconcile()
    world.obey()
    result = world.reconcile()
    assert result.actions == ()
    assert result.requeue_after == 300.0
    world.now += 299
    assert world.reconcile().requeue_after == 1.0
    world.now += 1
    assert actions_of(world.reconcile()) == ["Delete"]
    assert world.deleted


def test_the_job_is_not_deleted_while_replicas_run(make_world, actions_of):
    world = make_world(ttlSecondsAfterFinished=0).up()
    world.finish()
    assert actions_of(world.reconcile()) == []
    world.dismiss()
    world.reconcile()
    world.obey()
    assert actions_of(world.reconcile()) == ["Delete"]


def test_a_job_without_a_ttl_is_kept(make_world):
    world = make_world().up()
    world.finish()
    world.settle()
    result = world.reconcile()
    assert mentions(result.explanation, "ended", "kept")
    assert result.requeue_after is None


def test_clean_pod_policy_none_leaves_running_pods_alone_but_never_processes(make_world, actions_of):
    for pods in (True, False):
        world = make_world(cleanPodPolicy="None")
        world.pods = pods
        world.up()
        world.finish()
        world.reconcile()
        world.now += 10
        stopped = [a for a in world.reconcile().actions if isinstance(a, Stop)]
        assert bool(stopped) is not pods


def test_clean_pod_policy_all_removes_finished_pods_too(make_world):
    world = make_world(cleanPodPolicy="All")
    world.pods = True
    world.up()
    world.finish()
    world.settle()
    assert world.replicas == {}


def test_clean_pod_policy_running_keeps_finished_pods(make_world):
    world = make_world()
    world.pods = True
    world.up()
    world.finish()
    world.settle()
    assert len(world.replicas) == 4
    assert world.alive() == []


def test_a_job_managed_by_another_controller_is_left_alone(make_world):
    world = make_world(managedBy="example.com/other")
    result = world.reconcile()
    assert result.actions == ()
    assert result.requeue_after is None
    assert result.status.members == ()
    assert (world.condition("Accepted").status, world.condition("Accepted").reason) == ("False", "ManagedBy")
