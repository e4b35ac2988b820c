"""Pods that are evicted, deleted or on lost nodes: what is replaced, when, and how it is counted."""

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.planner.lifecycle.types.actions import Stop
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus

# ---- external termination


@pytest.mark.parametrize("how", ["delete", "evict"])
def test_an_externally_terminated_worker_is_replaced_immediately(world, actions_of, how):
    getattr(world, how)(world.worker(0))
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired", "Start worker-0-2"], (
        "its successor need not wait for its grace period"
    )
    world.boot()
    world.train()
    world.reconcile()
    assert world.status.phase == "Running"
    assert world.history().crashes_total == 0
    assert (world.history().losses_total, world.history().evictions) == (
        (1, 0) if how == "delete" else (0, 1)
    )


def test_an_eviction_seen_only_once_it_is_over_counts_as_one(world, actions_of):
    world.evict(world.worker(0))
    world.exit(world.worker(0), 143)
    assert actions_of(world.reconcile()) == ["SendDesired", "Start worker-0-2"]
    assert (world.history().evictions, world.history().crashes) == (1, 0)


def test_a_pod_that_disappeared_is_a_loss(world):
    world.vanish(world.worker(0))
    world.reconcile()
    assert (world.history().losses_total, world.history().evictions, world.history().crashes) == (1, 0, 0)


def test_evictions_never_fail_a_job_but_delay_restarts(world):
    for _ in range(12):
        world.evict(world.worker(0))
        world.reconcile()
        world.now += 100
        world.reconcile()
        world.boot()
        world.reap()
    assert world.status.phase == "Running"
    assert world.history().evictions == 12
    assert world.history().crashes_total == 0
    assert world.history().retry_at - world.now > -100 + 50


def test_an_externally_terminated_aggregator_may_write_its_checkpoint_first(world, actions_of):
    world.evict(world.epoch)
    assert actions_of(world.reconcile()) == []
    world.exit(world.epoch, 143)
    assert actions_of(world.reconcile()) == ["Start aggregator-2"]
    assert world.status.aggregator.history.evictions == 1
    assert world.status.aggregator.history.crashes_total == 0


def test_workers_that_an_evicted_aggregator_told_to_exit_get_no_crash(world):
    world.evict(world.epoch)
    world.reconcile()
    world.aggregator.phase = "Suspended"
    world.exit(world.epoch, 0)
    world.dismiss()
    for rank in range(3):
        world.exit(ReplicaId("worker", rank, 1), 0)
    world.settle()
    assert world.status.phase == "Running"
    assert all(h.crashes_total == 0 for h in world.status.ranks)


# ---- nodes


def test_a_worker_on_a_lost_node_is_deleted_by_force_and_replaced(world, actions_of):
    world.silence_node(world.worker(0), lost=True)
    result = world.reconcile()
    assert actions_of(result) == ["SendDesired", "Stop worker-0-1", "Start worker-0-2"]
    assert [a.force for a in result.actions if isinstance(a, Stop)] == [True]
    assert (world.history().losses_total, world.history().crashes_total) == (1, 0)


def test_a_node_that_is_unreachable_for_less_than_the_grace_period_is_waited_for(world, actions_of):
    world.silence_node(world.worker(0))
    assert actions_of(world.reconcile()) == []


def test_a_terminating_pod_on_a_lost_node_is_not_waited_for(world, actions_of):
    world.delete(world.worker(0))
    world.reconcile()
    world.silence_node(ReplicaId("worker", 0, 1), lost=True)
    assert actions_of(world.reconcile()) == ["Stop worker-0-1"]
    assert ReplicaId("worker", 0, 1) not in world.replicas


def test_an_exited_pod_that_is_being_deleted_on_a_lost_node_is_force_deleted(world, actions_of):
    """Its kubelet would have confirmed the deletion: without it the pod would stay Terminating for ever."""
    old = world.worker(0)
    world.exit(old, 1)
    world.reconcile()
    world.delete(old)
    world.silence_node(old, lost=True)
    assert "Stop worker-0-1" in actions_of(world.reconcile())
    assert old not in world.replicas


def test_a_pod_pending_on_a_lost_node_is_replaced_too(world, actions_of):
    world.exit(world.worker(0), 1)
    world.reconcile()
    world.silence_node(world.worker(0), lost=True)
    assert actions_of(world.reconcile()) == ["SendDesired", "Stop worker-0-2"]
    world.now += 1
    assert actions_of(world.reconcile()) == ["Start worker-0-3"]


def test_a_hang_is_not_a_crash_if_the_node_was_lost(world):
    """The aggregator loses a worker long before the cluster reports its node as lost."""
    world.freeze(world.worker(0))
    world.reconcile()
    world.now += 61
    world.reconcile()
    assert world.history().crashes == 1
    world.silence_node(ReplicaId("worker", 0, 1))
    world.reconcile()
    assert (world.history().crashes, world.history().crashes_total, world.history().losses_total) == (0, 0, 1)


def test_a_hang_on_a_node_that_is_already_not_ready_is_not_a_crash(world):
    world.silence_node(world.worker(0))
    world.reconcile()
    world.now += 61
    world.reconcile()
    assert (world.history().crashes_total, world.history().losses_total) == (0, 1)


def test_a_hang_on_a_healthy_node_is_a_crash(world):
    world.freeze(world.worker(0))
    world.reconcile()
    world.now += 61
    world.reconcile()
    world.now += 61
    world.reconcile()
    assert world.history().crashes_total == 1


def test_the_first_line_about_a_hung_worker_says_where_it_hung(world):
    world.exit(
        world.worker(0), 71, "thread MainThread:\n  File mine.py\nit is stuck in loss (mine.py, line 7): f()"
    )
    world.reconcile()
    (message,) = (a.message for a in world.events("WorkerReplaced"))
    first, *_, last = message.splitlines()
    assert mentions(first, "hung", "attempt 2", "0 s", "loss (mine.py, line 7): f()")
    assert last == "it is stuck in loss (mine.py, line 7): f()"


def test_a_hung_workers_log_is_reported_once_it_has_exited(world):
    old = world.worker(0)
    world.freeze(old)
    world.reconcile()
    world.now += 61
    world.reconcile()
    world.exit(old, 137, 'Timeout (0:00:10)!\nThread 0x1 (most recent call first):\n  File "mine.py", line 7')
    for _ in range(3):
        world.reconcile()
    (message,) = (a.message for a in world.events("WorkerHung"))
    assert mentions(message, "worker 0 (attempt 1)", "hung", "deleted", "Timeout")
    assert message.endswith('File "mine.py", line 7')


def test_an_aggregator_on_a_lost_node_is_followed_by_the_next_epoch(world, actions_of):
    world.silence_node(world.epoch, lost=True)
    result = world.reconcile()
    assert actions_of(result) == ["Stop aggregator-1", "Start aggregator-2"]
    assert world.status.aggregator.history.losses_total == 1
    world.silent = False
    world.settle()
    assert world.status.phase == "Running"


def test_an_aggregator_without_durable_checkpoints_is_waited_for(make_world, actions_of):
    world = make_world()
    world.pods, world.durable = True, False
    world.up()
    world.silence_node(world.epoch, lost=True)
    assert actions_of(world.reconcile()) == []
    assert world.status.phase == "Running"


def test_once_its_pod_is_being_deleted_the_job_fails_and_says_why(make_world):
    world = make_world()
    world.pods, world.durable = True, False
    world.up()
    world.delete(world.epoch)
    world.silence_node(world.epoch, lost=True)
    world.reconcile()
    assert world.condition("Failed").reason == "NoCheckpoint"


def test_the_spec_alone_does_not_say_whether_checkpoints_last(make_world, actions_of):
    world = make_world(checkpoint=True)
    world.pods, world.durable = True, False
    world.up()
    world.vanish(world.epoch)
    world.reconcile()
    assert world.condition("Failed").reason == "NoCheckpoint"


def test_a_ready_aggregator_is_not_replaced_because_the_operator_cannot_reach_it(world, actions_of):
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], ready=True)
    world.silent = True
    world.reconcile()
    world.now += 500
    result = world.reconcile()
    assert actions_of(result) == []
    assert any("the operator cannot reach it" in line for line in result.explanation)


def test_an_unresponsive_aggregator_on_a_not_ready_node_gets_the_grace_period(world, actions_of):
    world.silence_node(world.epoch)
    world.reconcile()
    world.now += 500
    assert actions_of(world.reconcile()) == []
    assert world.status.aggregator.history.crashes_total == 0


def test_a_condition_reports_that_the_operator_cannot_reach_the_aggregator(world):
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], ready=True)
    world.silent = True
    world.reconcile()
    world.now += 10
    world.reconcile()
    ready = world.condition("Ready")
    assert (ready.status, ready.reason) == ("Unknown", "AggregatorUnreachable")
    world.silent = False
    world.reconcile()
    assert world.condition("Ready").status == "True"


# ---- suspension


def test_no_pods_are_left_while_a_job_is_suspended(world):
    world.exit(world.worker(0), 1)
    world.reconcile()
    world.policy = {**world.policy, "suspend": True}
    world.settle()
    assert world.status.phase == "Suspended"
    assert world.replicas == {}
    world.policy = {**world.policy, "suspend": False}
    world.settle()
    assert world.status.phase == "Running"


def test_a_suspension_that_would_lose_the_training_is_refused_and_says_so(make_world, actions_of):
    world = make_world()
    world.pods, world.durable = True, False
    world.up()
    world.policy = {"suspend": True}
    assert actions_of(world.reconcile()) == []
    world.reconcile()
    assert world.condition("Suspended").status == "False"
    assert world.condition("Suspended").reason == "SuspendRefused"
    assert world.announced().count("SuspendRefused") == 1
    world.finish("Succeeded")
    world.reconcile()
    assert world.status.phase == "Succeeded"


def test_adding_a_volume_does_not_make_the_running_aggregator_durable(make_world, actions_of):
    world = make_world()
    world.pods, world.durable = True, False
    world.up()
    world.durable = True  # a claim was added to the template: the next aggregator would mount it
    world.policy = {"suspend": True}
    assert actions_of(world.reconcile()) == []
    assert world.condition("Suspended").reason == "SuspendRefused"


def test_withdrawing_a_refused_suspension_clears_the_condition(make_world):
    world = make_world()
    world.pods, world.durable = True, False
    world.up()
    world.policy = {"suspend": True}
    world.reconcile()
    world.policy = {"suspend": False}
    world.reconcile()
    assert world.condition("Suspended").reason == "Active"
    world.policy = {"suspend": True}
    world.reconcile()
    assert world.announced().count("SuspendRefused") == 2


def test_a_job_without_progress_may_be_suspended_whatever_its_storage(make_world):
    world = make_world()
    world.pods, world.durable = True, False
    world.reconcile()
    world.policy = {"suspend": True}
    world.settle()
    assert world.status.phase == "Suspended"
    assert world.replicas == {}


# ---- the operator


def test_a_new_lease_term_is_sent_to_the_aggregator(world, actions_of):
    before = world.status.desired
    world.term = 7
    assert actions_of(world.reconcile()) == ["SendDesired"]
    assert world.status.desired.order > before.order
    assert actions_of(world.reconcile()) == []


def test_a_job_whose_managed_by_names_the_operator_is_managed(make_world, actions_of):
    world = make_world(workers=1, backups=0, managedBy="backupsync.dev/operator")
    world.pods = True
    assert actions_of(world.reconcile()) == ["Start aggregator-1", "Start worker-0-1"]
    other = make_world(managedBy="kueue.x-k8s.io/multikueue")
    other.pods = True
    assert other.reconcile().actions == ()


def test_a_lost_status_never_causes_an_attempt_to_be_reused(world):
    world.evict(world.worker(0))
    world.reconcile()
    world.status = JobStatus()
    result = world.reconcile()
    assert result.status.aggregator.attempt == 2
    assert [m.attempt for m in result.status.members] == [3, 2, 2]
