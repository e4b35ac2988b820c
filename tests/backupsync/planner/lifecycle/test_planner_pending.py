"""Pods that cannot start: reporting the reason once, the pending deadline, and what is not blocked."""

from typing import Any

import pytest
from message_facts import mentions
from msgspec import structs

from backupsync.planner.lifecycle import plan
from backupsync.planner.lifecycle.roles.pending_pods import (
    OVER_QUOTA_SECONDS,
    SETTLING_SECONDS,
    PendingPod,
    describe_pending,
)
from backupsync.planner.lifecycle.types.actions import Stop
from backupsync.planner.lifecycle.types.observed import Rejection, ReplicaId
from backupsync.runtime.formatting import format_ranks

FULL = ("Unschedulable", "0/2 nodes are available: 2 Insufficient cpu.")
NO_IMAGE = ("ImagePullBackOff", 'Back-off pulling image "worker:9"')


def pods(make_world: Any, stuck: dict[tuple[str, int], tuple[str, str]], **more: Any) -> Any:
    world = make_world(workers=2, backups=1, pendingDeadlineSeconds=100, **more)
    world.pods = True
    world.stuck = stuck
    for _ in range(2):
        world.reconcile()
        world.boot()
        world.train()
    world.reconcile()
    return world


def test_a_pending_worker_does_not_stop_a_job_that_has_n_others(make_world, actions_of):
    world = pods(make_world, {("worker", 2): FULL})
    assert world.status.phase == "Running"
    ready = world.condition("Ready")
    assert ready.status == "True"
    assert mentions(ready.message, "worker 2 (attempt 1)", "Unschedulable: 0/2 nodes")
    world.now += 100_000
    assert world.reconcile().status.phase == "Running"
    assert world.reconcile().requeue_after is None


def test_while_training_waits_the_condition_gives_the_reason(make_world):
    world = pods(make_world, {("worker", 1): FULL, ("worker", 2): FULL})
    ready = world.condition("Ready")
    assert (ready.status, ready.reason) == ("False", "Unschedulable")
    assert mentions(ready.message, "2 replicas", "Unschedulable: 0/2 nodes")


UNBOUND = ("Unschedulable", "0/2 nodes are available: pod has unbound immediate PersistentVolumeClaims.")


def test_transient_reasons_are_reported_only_if_they_last(make_world):
    world = pods(make_world, {("aggregator", 0): UNBOUND})
    assert world.condition("Ready").reason == "AggregatorNotReady"
    assert world.status.pending_told == ()
    world.now += SETTLING_SECONDS
    world.reconcile()
    assert world.condition("Ready").reason == "Unschedulable"
    assert world.status.pending_told == ("Unschedulable",)
    for claim, hinted in (({}, True), ({"storageClassName": "fast"}, False)):
        world.checkpoint = {"volumeClaimTemplate": {"spec": claim}}
        world.reconcile()
        assert ("kubectl get storageclass" in world.condition("Ready").message) == hinted


def test_a_pending_aggregator_is_reported_too(make_world):
    world = pods(make_world, {("aggregator", 0): NO_IMAGE})
    ready = world.condition("Ready")
    assert (ready.status, ready.reason) == ("False", "ImagePullBackOff")
    assert "worker:9" in ready.message


@pytest.mark.parametrize("stuck", [{("aggregator", 0): FULL}, {("worker", 0): FULL, ("worker", 1): NO_IMAGE}])
def test_a_job_that_waits_too_long_fails_with_the_reason(make_world, stuck):
    world = pods(make_world, stuck)
    assert world.reconcile().requeue_after in (60.0, 100.0)  # to tell the aggregator; to fail
    world.now += 100
    world.reconcile()
    failed = world.condition("Failed")
    assert failed.reason == "PendingDeadlineExceeded"
    assert all(": ".join(why) in failed.message for why in stuck.values())
    assert "pendingDeadlineSeconds is 100" in failed.message


def test_the_deadline_does_not_run_while_enough_workers_are_live(make_world):
    world = pods(make_world, {("worker", 2): FULL})
    world.now += 99
    world.exit(world.worker(0), 1)
    world.reconcile()
    world.now += 99
    world.boot()
    world.train()
    world.reconcile()
    world.now += 99
    assert world.reconcile().status.phase == "Running"


def test_the_deadline_does_not_run_while_the_aggregator_is_only_unreachable(make_world):
    world = pods(make_world, {("worker", 2): FULL})
    world.silent = True
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], ready=True)
    for _ in range(5):
        world.now += 60
        assert world.reconcile().status.phase == "Running"


def test_a_slow_start_has_no_reason_but_still_has_a_deadline(make_world):
    world = pods(make_world, {("worker", 0): ("", ""), ("worker", 1): ("", "")})
    assert world.condition("Ready").reason == "Joining"
    assert "2 pods are starting" in world.condition("Ready").message
    world.now += 100
    world.reconcile()
    assert world.condition("Failed").reason == "PendingDeadlineExceeded"


def test_pods_that_run_but_have_not_joined_are_not_pending(make_world):
    world = make_world(workers=2, backups=0, pendingDeadlineSeconds=100)
    world.pods = True
    world.reconcile()
    world.boot()
    for id_ in [ReplicaId("worker", 0, 1), ReplicaId("worker", 1, 1)]:
        world.aggregator.members.pop((id_.rank, id_.attempt))
    world.reconcile()
    world.now += 100_000
    assert world.reconcile().status.phase == "Pending"


def test_processes_are_never_pending(make_world):
    world = make_world(workers=1, backups=0, pendingDeadlineSeconds=1)
    world.reconcile()
    world.now += 100
    assert world.reconcile().status.phase == "Pending"


def test_a_reason_is_reported_once_while_anything_is_pending(make_world):
    world = pods(make_world, {("worker", 1): FULL, ("worker", 2): NO_IMAGE})
    for _ in range(3):
        world.now += 10
        world.reconcile()
    assert world.announced().count("Unschedulable") == 1
    assert world.announced().count("ImagePullBackOff") == 1
    world.stuck = {}
    world.boot()
    world.train()
    world.reconcile()
    world.stuck = {("worker", 0): FULL}
    world.exit(world.worker(0), 1)
    world.reconcile()
    world.reconcile()
    assert world.announced().count("Unschedulable") == 2


def test_a_rejected_object_is_pending_with_the_api_servers_message(make_world):
    world = make_world(workers=1, backups=0, pendingDeadlineSeconds=100)
    world.pods = True
    quota = 'pods "digits-aggregator-1" is forbidden: exceeded quota'
    world.reconcile((0, 1, 2, 3))
    world.rejections = (Rejection(replica=world.epoch, reason="Forbidden", message=quota),)
    result = world.reconcile((0, 1, 2, 3))
    assert any(getattr(a, "replica", None) == world.epoch for a in result.actions), "it is tried again"
    assert world.condition("Ready").reason == "Forbidden"
    assert "exceeded quota" in world.condition("Ready").message
    assert world.condition("Accepted").status == "True"
    world.now += 101
    world.reconcile((0, 1, 2, 3))
    assert world.condition("Failed").reason == "PendingDeadlineExceeded"


def test_a_broken_template_shows_the_apis_own_error(make_world):
    world = make_world(workers=1, backups=0)
    world.pods = True
    message = 'Pod "digits-worker-0-1" is invalid: spec.containers[0].image: Required value'
    world.rejections = (Rejection(replica=ReplicaId("worker", 0, 1), reason="Invalid", message=message),)
    world.reconcile((0, 1, 2))
    world.reconcile((0, 1, 2))
    accepted = world.condition("Accepted")
    assert (accepted.status, accepted.reason) == ("False", "TemplateRefused")
    assert message in accepted.message
    world.rejections = ()
    world.reconcile()
    assert world.condition("Accepted").status == "True"


def test_a_new_backend_does_not_mistake_a_rejected_job_for_accepted(make_world):
    world = make_world(workers=1, backups=0, pendingDeadlineSeconds=100)
    world.pods = True
    message = 'Pod "digits-worker-0-1" is invalid: spec.containers[0].image: Required value'
    refusal = (Rejection(replica=ReplicaId("worker", 0, 1), reason="Invalid", message=message),)
    world.rejections = refusal
    world.reconcile((0, 1, 2))
    since = world.status.pending_since
    assert since is not None
    world.rejections, world.awaits_first_try = (), True
    world.now += 50
    world.reconcile((0, 1, 2))
    assert world.condition("Accepted").reason == "TemplateRefused"
    assert message in world.condition("Accepted").message
    assert world.status.pending_since == since, "the deadline does not restart either"
    world.reconcile()
    world.reconcile()
    assert world.condition("Accepted").status == "True", "everything was created"


def waiting(world: Any) -> bool:
    return bool(world.aggregator.desired.waiting)


def test_while_pods_cannot_start_the_aggregator_is_told_to_skip_its_deadline(make_world):
    world = pods(make_world, {("worker", 1): FULL, ("worker", 2): FULL})
    assert not waiting(world), "every pod is pending for a moment"
    assert world.reconcile().requeue_after == 60.0
    world.now += 60
    world.reconcile()
    assert waiting(world)
    world.silent = True
    world.reconcile()
    assert waiting(world), "a missing response changes nothing"
    world.silent, world.stuck = False, {}
    world.boot()
    world.train()
    world.reconcile()
    world.reconcile()
    assert not waiting(world)


def test_pods_that_run_and_have_not_joined_are_left_to_the_aggregators_deadline(make_world):
    world = make_world(workers=2, backups=0)
    world.pods = True
    world.reconcile()
    world.boot()
    world.freeze(ReplicaId("worker", 1, 1))
    for _ in range(3):
        world.now += 61
        world.reconcile()
    assert not waiting(world)


def test_a_new_epoch_is_not_told_to_wait_until_it_has_answered(make_world):
    world = pods(make_world, {("worker", 1): FULL, ("worker", 2): FULL})
    world.now += 60
    world.reconcile()
    assert waiting(world)
    world.exit(world.epoch, 1)
    result = world.reconcile()
    assert result.status.desired is not None
    assert not result.status.desired.waiting
    world.boot()
    world.reconcile()
    world.reconcile()
    assert waiting(world)


def test_a_rejection_of_another_object_is_shown_as_well(make_world):
    world = make_world(workers=1, backups=0)
    world.pods = True
    world.rejections = (Rejection(reason="Forbidden", message="exceeded quota: claims"),)
    world.reconcile()
    assert "exceeded quota: claims" in world.condition("Ready").message


def test_a_job_that_failed_below_quorum_lists_the_missing_pods(make_world):
    world = pods(make_world, {("worker", 1): FULL, ("worker", 2): FULL})
    world.finish("Failed", "BelowQuorum", "1 of 2 workers live for 600 s")
    world.reconcile()
    failed = world.condition("Failed")
    assert failed.reason == "BelowQuorum"
    assert "Insufficient cpu" in failed.message


MULTI_ATTACH = ("FailedAttachVolume", "Multi-Attach error: Volume is already exclusively attached")


def with_pending_aggregator(make_world, stuck, *, node_is_lost):
    world = pods(make_world, {})
    world.checkpoint = {"volumeClaimTemplate": {"spec": {}}}
    world.policy["pendingDeadlineSeconds"] = 3600
    world.stuck = {("aggregator", 0): stuck}
    if node_is_lost:
        world.silence_node(world.epoch, lost=True)
    else:
        world.vanish(world.epoch)
    world.reconcile()
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], node="n2")
    world.reconcile()
    return world


def test_a_job_that_waits_for_its_disk_names_the_node_the_time_and_the_command(make_world):
    world = with_pending_aggregator(make_world, MULTI_ATTACH, node_is_lost=True)
    ready = world.condition("Ready")
    assert ready.reason == "CheckpointVolumeStuck"
    until = "00:22 UTC"  # the clock began at 1,000 s
    assert mentions(ready.message, until, "kubectl taint nodes n1 node.kubernetes.io/out-of-service")
    world.now += 360
    world.reconcile()
    assert until not in world.condition("Ready").message
    assert len(world.events("CheckpointVolumeStuck")) == 1
    world.stuck = {}
    world.settle()
    assert world.status.volume_holder is None


@pytest.mark.parametrize(
    ("stuck", "node_is_lost"), [(("", ""), True), (("", ""), False), (MULTI_ATTACH, False)]
)
def test_no_lost_node_is_blamed_for_a_volume_otherwise(make_world, stuck, node_is_lost):
    world = with_pending_aggregator(make_world, stuck, node_is_lost=node_is_lost)
    world.now += 300
    world.reconcile()
    assert world.condition("Ready").reason == (stuck[0] or "AggregatorNotReady")


def test_many_reasons_stay_readable():
    stuck = [PendingPod(f"worker {n}", f"Reason{n}", "x") for n in range(9)]
    message = describe_pending(stuck)
    assert message.endswith("and 6 more reasons")
    assert len(message) < 200
    assert describe_pending([]) == ""


def test_ranks_with_the_same_action_share_a_line(make_world):
    world = make_world(workers=50, backups=3)
    lines = [line for line in world.reconcile().explanation if line.startswith("start worker")]
    (line,) = lines
    assert "start workers 0-52 (attempt 1)" in line
    assert format_ranks([3, 1, 2, 7, 9, 8, 20]) == "1-3, 7-9, 20"


# ---- quotas, init containers, and crashes that are not hangs


def test_no_worker_starts_while_the_aggregator_is_between_two_pods(world, actions_of):
    world.delete(world.epoch)
    world.vanish(world.worker(0))
    assert "Start worker-0-2" not in actions_of(world.reconcile())
    world.vanish(world.epoch)
    assert [a for a in actions_of(world.reconcile()) if "Start" in a] == [
        "Start aggregator-2",
        "Start worker-0-2",
    ]


def test_backup_workers_are_stopped_to_free_quota_for_the_aggregator(make_world):
    world = make_world(workers=1, backups=2)
    world.pods = True
    world.up()
    world.vanish(world.epoch)
    refusal = Rejection(replica=ReplicaId("aggregator", 0, 2), reason="Forbidden", message="exceeded quota")
    stopped = []
    for _ in range(8):
        observed = structs.replace(world.observe(), rejections=(refusal,))
        result = plan(world.job, observed, world.status, world.now)
        world.status, world.now = result.status, world.now + OVER_QUOTA_SECONDS / 2
        stopped.append([action.replica.rank for action in result.actions if isinstance(action, Stop)])
        for rank in stopped[-1]:
            world.vanish(ReplicaId("worker", rank, 1))
    assert stopped == [[], [], [2], [], [1], [], [], []]
    assert {history.crashes_total for history in world.status.ranks} == {0}


def test_a_slow_init_container_is_reported_with_its_log(make_world):
    world = pods(make_world, {("aggregator", 0): ("Initializing", "it is still running")})
    named = {"pod": "digits-aggregator-1", "init_container": "init container fetch"}
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], **named)
    assert world.condition("Ready").reason == "AggregatorNotReady"
    world.now += SETTLING_SECONDS
    world.reconcile()
    assert world.condition("Ready").reason == "Initializing"
    world.now += 100
    world.reconcile()
    assert "fetch: it is still running (pod digits-aggregator-1)" in world.condition("Failed").message
    ended = {"phase": "Exited", "stopping": True, "message": "init container fetch: waiting for the bucket"}
    world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], **ended)
    world.reconcile()
    world.reconcile()
    assert world.announced().count("InitContainerStopped") == 1


@pytest.mark.parametrize("code", [1, 134, 137])
def test_workers_that_crash_before_they_are_seen_to_join_did_not_hang(make_world, code):
    world = make_world(workers=2, backups=0, backoffLimit=0)
    world.pods = True
    world.reconcile()
    first, second = world.worker(0), world.worker(1)
    for id_ in (first, second):
        world.replicas[id_] = structs.replace(world.replicas[id_], phase="Running")
    world.reconcile()
    world.exit(first, code, "the end of its log")
    world.reconcile()
    world.exit(second, 1, "ValueError: bad batch")
    world.reconcile()
    assert world.status.phase == "Failed"
    assert "WorkerHung" not in world.announced()


@pytest.mark.parametrize("host_network", [False, True])
def test_a_lack_of_ports_is_explained_only_if_the_pod_uses_its_nodes_network(make_world, host_network):
    no_ports = ("Unschedulable", "2 node(s) didn't have free ports for the requested pod ports.")
    world = pods(make_world, {("worker", 2): no_ports})
    world.sections = {"worker": {"template": {"spec": {"hostNetwork": host_network}}}}
    world.reconcile()
    assert ("hostNetwork" in world.condition("Ready").message) == host_network
