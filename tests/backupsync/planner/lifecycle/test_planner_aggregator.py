"""Aggregator failures: new epochs, backoff, and no silent restart from iteration 0."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.planner.lifecycle import plan
from backupsync.planner.lifecycle.types.actions import Stop
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import AggregatorIntent, JobStatus


@pytest.mark.parametrize("reason", ["CheckpointFailed", ""])
def test_a_replacement_says_how_far_the_job_goes_back_if_checkpoints_are_missing(make_world, reason):
    world = make_world().up()
    world.aggregator.saved = 4
    world.aggregator.reason = reason
    world.train(10)
    world.reconcile()
    world.exit(world.epoch, 137)
    world.reconcile()
    (event,) = world.events("AggregatorReplaced")
    assert mentions(event.message, "iteration 4", "loses") == bool(reason)


def test_a_crashed_aggregator_restarts_with_the_next_epoch_and_no_worker_is_restarted(make_world, actions_of):
    world = make_world().up()
    world.exit(world.epoch, 137)
    result = world.reconcile()
    assert actions_of(result) == ["Start aggregator-2"]
    assert result.status.aggregator.history.crashes == 1
    assert result.status.phase == "Running"
    assert world.condition("Ready").status == "False"
    world.boot()
    world.train()
    world.reconcile()
    assert world.condition("Ready").status == "True"


def test_only_iterations_beyond_the_last_crash_reset_the_crash_count(make_world):
    world = make_world().up()
    world.exit(world.epoch, 1)
    world.saved = 2
    world.reconcile()
    world.boot()
    assert world.aggregator.iteration == 2, "it went back to a checkpoint"
    world.train(3)
    world.reconcile()
    world.now += 600
    world.reconcile()
    assert world.status.aggregator.history.crashes == 1, "5 was reached before"
    world.train(1)
    world.reconcile()
    world.now += 600
    world.train(9)
    world.reconcile()
    assert world.status.aggregator.history.crashes == 0


def test_an_aggregator_that_keeps_crashing_waits_longer_and_then_fails_the_job(make_world):
    world = make_world(backoffLimit=2).up()
    pauses = []
    for _ in range(3):
        world.exit(world.epoch, 1, "no room left")
        result = world.reconcile()
        pauses.append(result.requeue_after)
        world.now += result.requeue_after or 0
        world.reconcile()
        world.boot()
    assert pauses[:2] == [None, 0.5]
    assert world.status.phase == "Failed"
    assert world.condition("Failed").reason == "AggregatorBackoffLimitExceeded"
    assert "no room left" in world.condition("Failed").message


def test_a_non_retryable_aggregator_error_fails_the_job_immediately(make_world):
    world = make_world().up()
    world.exit(world.epoch, 73, "checkpoint directory out/digits: Permission denied")
    world.reconcile()
    assert world.status.phase == "Failed"
    assert world.condition("Failed").reason == "CannotWrite"
    assert "Permission denied" in world.condition("Failed").message


def test_without_a_checkpoint_training_does_not_silently_restart(make_world):
    world = make_world(checkpoint=False).up()
    world.exit(world.epoch, 1, "evicted: its disk is full")
    result = world.reconcile()
    assert result.status.phase == "Failed"
    assert world.condition("Failed").reason == "NoCheckpoint"
    assert "set spec.checkpoint.path" in world.condition("Failed").message
    assert mentions(world.condition("Failed").message, "aggregator crashed", "evicted: its disk is full")


def test_without_a_checkpoint_an_aggregator_without_progress_is_restarted(make_world, actions_of):
    world = make_world(checkpoint=False)
    world.reconcile()
    world.boot()
    world.reconcile()
    world.exit(world.epoch, 1)
    assert actions_of(world.reconcile()) == ["Start aggregator-2"]
    assert world.announced()[-1] == "AggregatorReplaced"


def test_a_volume_keeps_checkpoints_as_a_path_does(make_world, actions_of):
    world = make_world(checkpoint=False)
    world.checkpoint = {"volumeClaimTemplate": {"spec": {}}}
    world.up()
    world.exit(world.epoch, 1)
    assert actions_of(world.reconcile()) == ["Start aggregator-2"]


def test_an_aggregator_that_found_a_newer_epoch_takes_a_later_one_and_is_counted(make_world, actions_of):
    world = make_world().up()
    world.exit(world.epoch, 76)
    assert actions_of(world.reconcile()) == ["Start aggregator-2"]
    assert world.status.aggregator.history.crashes == 1


@pytest.mark.parametrize("how", ["vanished", 0, 75])
def test_an_externally_terminated_aggregator_is_restarted_without_counting_a_crash(
    make_world, actions_of, how
):
    world = make_world(backoffLimit=0).up()
    old = world.epoch
    if how == "vanished":
        world.vanish(old)
    else:
        world.exit(old, how)
    assert actions_of(world.reconcile()) == ["Start aggregator-2"]
    assert (world.status.aggregator.history.crashes, world.status.aggregator.history.losses) == (0, 1)


def test_a_backend_that_died_with_all_its_processes_resumes_with_a_new_epoch(make_world, actions_of):
    world = make_world(workers=1, backups=1, backoffLimit=0).up()
    for id_ in world.alive():
        world.vanish(id_)
    world.now += 86400
    result = world.reconcile()
    assert actions_of(result) == ["Start aggregator-2", "Start worker-0-2", "Start worker-1-2"]
    assert result.status.active_seconds == 0.0, "nothing ran meanwhile"


def test_an_unresponsive_aggregator_has_time_to_recover(make_world, actions_of):
    world = make_world().up()
    world.silent = True
    result = world.reconcile()
    assert (actions_of(result), result.requeue_after) == ([], 10.0)  # a shorter silence is not reported
    world.now += 10
    result = world.reconcile()
    assert (actions_of(result), result.requeue_after) == ([], 20.0)
    world.silent = False
    world.reconcile()
    assert world.status.aggregator.history.lost_since is None


def test_a_hung_aggregator_is_stopped_and_its_replacement_waits_for_its_address(make_world, actions_of):
    world = make_world().up()
    world.silent = True
    world.reconcile()
    world.now += 30
    result = world.reconcile()
    assert actions_of(result) == ["Stop aggregator-1"]
    assert [a.grace_seconds for a in result.actions if isinstance(a, Stop)] == [0.0]
    assert mentions(result.explanation, "aggregator attempt 2", "waiting", "address")
    world.reap()
    assert actions_of(world.reconcile()) == ["Start aggregator-2"]


def test_a_pod_has_its_own_address_so_the_next_epoch_starts_beside_a_lost_one(make_world, actions_of):
    world = make_world()
    world.pods = True
    world.up()
    world.silent = True
    world.reconcile()
    world.now += 30
    assert actions_of(world.reconcile()) == ["Stop aggregator-1", "Start aggregator-2"]


def test_a_hung_aggregator_without_a_checkpoint_is_not_stopped(make_world, actions_of):
    world = make_world(checkpoint=False).up()
    world.silent = True
    world.reconcile()
    world.now += 300
    result = world.reconcile()
    assert actions_of(result) == []
    assert any("there is no durable checkpoint" in line for line in result.explanation)


def test_a_starting_aggregator_is_not_considered_hung(make_world, actions_of):
    world = make_world()
    world.reconcile()
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], phase="Running")
    world.now += 3600
    assert actions_of(world.reconcile()) == []


def test_an_aggregator_of_an_earlier_epoch_is_stopped(make_world, actions_of):
    world = make_world().up()
    world.pods = True
    world.status = structs.replace(world.status, aggregator=AggregatorIntent(attempt=2))
    assert actions_of(world.reconcile()) == ["Stop aggregator-1", "Start aggregator-2"]
    assert world.replicas[ReplicaId("aggregator", 0, 1)].stopping


def test_an_epoch_that_was_claimed_unobserved_is_not_a_crash(make_world, actions_of):
    """Its pod ran and was deleted while no operator was up. Reusing the epoch would fence the new one."""
    world = make_world(backoffLimit=0)
    world.pods = True
    before = world.reconcile().status
    world.boot()  # claims its epoch, unseen
    world.vanish(world.epoch)
    world.status = before
    assert "Start aggregator-1" in actions_of(world.reconcile())
    world.boot()
    world.aggregator = None
    world.exit(world.epoch, 76)
    result = world.reconcile()
    assert "Start aggregator-2" in actions_of(result)
    assert (
        result.status.aggregator.history.crashes_total,
        result.status.aggregator.history.losses_total,
    ) == (0, 1)
    world.boot()
    world.settle()
    assert world.status.phase == "Running"


def test_an_outdated_status_catches_up_with_the_epochs_in_the_directory(make_world):
    world = make_world(backoffLimit=0).up()
    world.pods = True
    for _ in range(9):
        world.silent, world.status = True, structs.replace(world.status, progress=None)
        world.exit(world.epoch, 76)
        result = world.reconcile()
        world.now += result.requeue_after or 0
        world.reconcile()
    assert (world.status.phase, world.status.aggregator.attempt) == ("Running", 10)


LOST_CLAIM = "the PVC job-checkpoints was deleted"


def plan_with_lost_checkpoints(world) -> JobStatus:
    observed = structs.replace(world.observe(), checkpoint_loss_cause=LOST_CLAIM)
    return plan(world.job, observed, world.status, world.now).status


@pytest.mark.parametrize("has_pod", [False, True])
def test_a_job_fails_if_its_checkpoints_are_lost_before_the_next_aggregator_starts(world, has_pod):
    world.vanish(world.epoch)
    world.reconcile(lose=() if has_pod else range(9))
    assert (world.epoch in world.replicas) == has_pod
    (failed,) = (c for c in plan_with_lost_checkpoints(world).conditions if c.type == "Failed")
    assert failed.reason == "NoCheckpoint"
    assert mentions(failed.message, "iteration 5", LOST_CLAIM)


def test_lost_checkpoints_do_not_fail_a_job_whose_aggregator_runs(world):
    assert plan_with_lost_checkpoints(world).phase == "Running"


def test_lost_checkpoints_do_not_fail_a_job_that_has_not_trained(make_world):
    world = make_world()
    world.reconcile()
    assert plan_with_lost_checkpoints(world).phase == "Pending"
