"""The simulated cluster's slots, quota, competing pods, autoscaler and image pulls."""

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync_client.simulate.cluster.scheduler import Cluster, CompetingPod, Node, Pod, Scheduler


def scheduler_of(nodes, **cluster):
    return Scheduler(Cluster(nodes=(Node(1),) * nodes, **cluster))


def worker(rank, now=0, **constraints):
    return Pod(id=ReplicaId("worker", rank, 1), created=now, **constraints)


def create(scheduler, rank, now=0, **constraints):
    pod = worker(rank, now, **constraints)
    assert scheduler.create(pod) is None
    scheduler.advance(now)
    return pod


def state_at(scheduler, pod, now):
    scheduler.advance(now)
    replica = pod.observe()
    return replica.phase, replica.reason, replica.node


def test_pods_fill_the_slots_in_order():
    scheduler = scheduler_of(2, slots=2)
    assert [create(scheduler, rank).node for rank in range(5)] == ["node-0", "node-0", "node-1", "node-1", ""]


def test_an_avoided_node_is_the_last_choice_and_a_forbidden_one_is_none():
    scheduler = scheduler_of(3)
    constraints = {"forbidden_nodes": ("node-0",), "avoided_nodes": ("node-1",)}
    assert [create(scheduler, rank, **constraints).node for rank in range(3)] == ["node-2", "node-1", ""]


def test_pending_and_terminating_pods_use_quota():
    scheduler = scheduler_of(1, quota=2)
    terminating = create(scheduler, 0, kill_at=10)
    create(scheduler, 1)
    rejection = scheduler.create(worker(2))
    assert rejection.quota is not None
    assert not rejection.is_permanent
    del scheduler.pods[terminating.id]
    assert scheduler.create(worker(2)) is None


def test_a_competing_pod_that_waited_longer_gets_a_freed_slot_until_it_ends():
    scheduler = scheduler_of(1, competing_pods=(CompetingPod(run_seconds=100),))
    old = create(scheduler, 0)
    scheduler.training_began = 5
    scheduler.advance(5)
    del scheduler.pods[old.id]
    new = create(scheduler, 1, now=50)
    assert state_at(scheduler, new, 149) == ("Pending", "Unschedulable", "")
    assert state_at(scheduler, new, 150) == ("Running", "", "node-0")


def test_a_competing_pod_in_the_namespace_takes_freed_quota():
    scheduler = scheduler_of(2, quota=1, competing_pods=(CompetingPod(run_seconds=100, shares_quota=True),))
    old = create(scheduler, 0)
    scheduler.training_began = 0
    scheduler.advance(0)
    del scheduler.pods[old.id]
    scheduler.advance(500)
    assert scheduler.create(worker(1)) is not None
    scheduler.advance(600)
    assert scheduler.create(worker(1)) is None


def test_an_added_node_pulls_the_image_once():
    scheduler = scheduler_of(0, slots=2, add_node_seconds=100, pull_seconds=900)
    pod = create(scheduler, 0)
    assert state_at(scheduler, pod, 99) == ("Pending", "Unschedulable", "")
    assert state_at(scheduler, pod, 100) == ("Pending", "Pulling", "node-0")
    assert state_at(scheduler, pod, 999) == ("Pending", "Pulling", "node-0")
    assert state_at(scheduler, pod, 1000) == ("Running", "", "node-0")
    assert create(scheduler, 1, now=1000).observe().phase == "Running"
    assert len(scheduler.nodes) == 1


def test_an_added_node_is_removed_after_ten_empty_minutes():
    scheduler = scheduler_of(1, add_node_seconds=100)
    pod = create(scheduler, 0, forbidden_nodes=("node-0",))
    scheduler.advance(100)
    del scheduler.pods[pod.id]
    scheduler.advance(699)
    assert list(scheduler.nodes) == ["node-0", "node-1"]
    scheduler.advance(700)
    assert list(scheduler.nodes) == ["node-0"]


def test_a_node_with_a_cycle_is_slow_and_fast_in_turn():
    node = Node(1.5, cycle=(120, 60))
    assert [node.slowdown_at(seconds) for seconds in (0, 119, 120, 179, 180)] == [1.5, 1.5, 1, 1, 1.5]
