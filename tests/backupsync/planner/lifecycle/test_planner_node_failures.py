"""What a job reports when a node has restarted, and when its aggregator stops responding."""

import pytest
from msgspec import structs
from simulations.simulated_backend import World

from backupsync.planner.kube.names import pod_name
from backupsync.planner.lifecycle import plan
from backupsync.planner.lifecycle.state.backoff import history_of
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync_client.cluster.pods import state_of
from backupsync_operator.k8s.pod_observer import replicas

CONTAINERD = {"exitCode": 255, "reason": "Unknown", "message": "joined the aggregator"}
DISCARDED = {"exitCode": 137, "reason": "ContainerStatusUnknown", "message": "could not be located"}


def training(kind: str, *, pods: bool = True) -> World:
    world = World(2, 1, backoffLimit=int(kind == "ddp"))
    world.pods = pods
    if kind == "ddp":
        world.sections = {"program": {"script": "train.py", "ddp": True, "resumes": True}, "training": {}}
    elif kind == "shards":
        world.aggregation["shards"] = 2
    return world.up()


def failed_pod(id_: ReplicaId, ended: dict, field: str = "containerStatuses") -> dict:
    container = {
        "name": id_.role if field == "containerStatuses" else "fetch",
        "state": {"terminated": ended},
    }
    status = {"phase": "Failed", field: [container]}
    return {"metadata": {"name": pod_name("digits", id_)}, "spec": {"nodeName": "n2"}, "status": status}


@pytest.mark.parametrize(
    "how", [(CONTAINERD,), (DISCARDED,), (CONTAINERD, "initContainerStatuses")], ids=["kept", "gone", "init"]
)
@pytest.mark.parametrize(
    ("kind", "role", "reason"),
    [
        ("plain", "worker", "WorkerReplaced"),
        ("plain", "aggregator", "AggregatorReplaced"),
        ("shards", "shard", "ShardReplaced"),
        ("ddp", "worker", "WorkersRestarted"),
    ],
)
def test_a_restarted_node_is_named_and_counts_as_a_loss(kind, role, reason, how):
    world, id_ = training(kind), ReplicaId(role, 0, 1)
    pod = failed_pod(id_, *how)
    world.exit(id_, 255)
    (world.replicas[id_],) = replicas([pod], None, None, world.now, 30.0)
    for _ in range(3):
        world.reconcile()
        world.now += 2

    (event,) = world.events(reason)
    assert "node n2 restarted" in event.message
    assert not any(text in event.message for text in ("crashed", how[0]["message"]))
    history = history_of(world.status, 0, role)
    assert (history.crashes_total, history.losses_total, history.evictions) == (0, 1, 0)
    assert state_of(id_, pod).problem == "node n2 restarted"


def test_a_programs_own_exit_code_and_a_deleted_pod_do_not_blame_the_node():
    id_ = ReplicaId("worker", 0, 1)
    own, deleted = failed_pod(id_, CONTAINERD | {"reason": "Error"}), failed_pod(id_, DISCARDED)
    deleted["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    assert not any("restarted" in one.message for one in replicas([own, deleted], None, None, 0.0, 30.0))


@pytest.mark.parametrize(
    ("kind", "pods", "status", "text"),
    [
        ("plain", True, "Unknown", "on node n2 has stopped responding"),
        ("plain", False, "False", "has stopped responding"),
        ("ddp", True, "True", "until the aggregator responds"),
    ],
)
def test_an_overdue_aggregator_is_reported_at_once_and_not_replaced(kind, pods, status, text, actions_of):
    world = training(kind, pods=pods)
    if pods:  # the pod's status stays as its kubelet last reported it
        world.replicas[world.epoch] = structs.replace(world.replicas[world.epoch], ready=True, node="n2")
    overdue = structs.replace(world.observe(), aggregator_overdue=True)

    planned = plan(world.job, overdue, world.status, world.now)

    world.status = planned.status
    assert (world.condition("Ready").status, actions_of(planned)) == (status, [])
    assert text in world.condition("Ready").message
    assert any("is not responding" in line for line in planned.explanation)
    world.reconcile()
    assert (world.condition("Ready").status, text in world.condition("Ready").message) == ("True", False)
