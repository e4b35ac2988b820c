"""Node termination notices: which taints count, and how the operator reacts."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from kubernetes_fakes.fake_api import Object
from kubernetes_fakes.operator_cluster import Cluster, forever, job, settings

from backupsync_operator.k8s.nodes import CORDON, TERMINATION_TAINTS, notice_of, tolerated_nodes

from ..fake_kueue import FakeKueue

AKS_DRAIN = "remediator.kubernetes.azure.com/unschedulable"
SPOT = "aws-node-termination-handler/spot-itn"


def node(*keys: str) -> Object:
    return {
        "metadata": {"name": "n2"},
        "spec": {"taints": [{"key": k, "effect": "NoSchedule"} for k in keys]},
    }


@pytest.mark.parametrize(
    ("keys", "given", "notice"),
    [
        ((CORDON, SPOT), {}, SPOT),
        ((CORDON,), {}, CORDON),
        ((CORDON,), {"notice_cordon": False}, ""),
        ((CORDON, AKS_DRAIN), {"notice_cordon": False}, AKS_DRAIN),
        ((CORDON, SPOT), {"notices": False}, ""),
        (("DeletionCandidateOfClusterAutoscaler", "nvidia.com/gpu"), {}, ""),
        (("example.com/b",), {"notice_taints": "a, example.com/b"}, "example.com/b"),
    ],
)
def test_which_taints_are_termination_notices(keys: tuple[str, ...], given: Object, notice: str) -> None:
    assert notice_of(node(*keys), settings(**given).notice_keys) == notice


def test_the_manual_names_every_taint() -> None:
    page = (Path(__file__).parents[3] / "docs" / "advanced" / "node-maintenance.md").read_text()
    assert [key for key in (*TERMINATION_TAINTS, CORDON) if f"`{key}`" not in page] == []


@pytest.mark.parametrize(
    ("tolerations", "effect", "lands"),
    [
        (None, "NoSchedule", False),
        (["misshapen"], "NoSchedule", False),
        (None, "PreferNoSchedule", True),
        ([{"operator": "Exists"}], "NoExecute", True),
        ([{"operator": "Exists", "effect": "NoSchedule"}], "NoExecute", False),
        ([{"key": "gpu", "operator": "Exists"}], "NoSchedule", False),
        ([{"key": SPOT, "value": "a"}], "NoSchedule", True),
        ([{"key": SPOT, "value": "b"}], "NoSchedule", False),
    ],
)
def test_which_tainted_nodes_a_pod_tolerates(tolerations: Any, effect: str, lands: bool) -> None:
    assert (
        bool(tolerated_nodes(tolerations, {"n2": [{"key": SPOT, "value": "a", "effect": effect}]})) == lands
    )


async def give_notice(cluster: Cluster, *ranks: int) -> None:
    """Taint the node of some workers of a job that trains; their successors stay pending."""
    await cluster.until("training", lambda: cluster.state() == "Running" and len(cluster.pods()) == 4)
    await cluster.api.put("nodes", node())
    for rank in ranks:
        await cluster.api.change("pods", f"digits-worker-{rank}-1", {"spec": {"nodeName": "n2"}})
    cluster.kubelet.runs = lambda pod: pod["metadata"]["name"].endswith("-1")
    await cluster.api.put("nodes", node(SPOT))
    await cluster.until("a successor", lambda: len(cluster.pods()) > 4)


@pytest.mark.parametrize("tolerant", [False, True])
def test_a_worker_leaves_once_its_successor_works(run: Callable[..., Any], tolerant: bool) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(worker_pods={"tolerations": [{"operator": "Exists"}] * tolerant}):
            await cluster.api.put("backupsyncjobs", job(**forever(), runPolicy={"backoffLimit": 0}))
            await give_notice(cluster, 2)
            assert "digits-worker-2-1" in cluster.running_pods()
            off = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["n2"]}]}
            preference = {
                "preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": off}]
            }
            affinity = cluster.api.get("pods", "digits-worker-2-2")["spec"].get("affinity")
            assert affinity == ({"nodeAffinity": preference} if tolerant else None)
            cluster.kubelet.runs = lambda _: True
            await cluster.until("it is gone", lambda: "digits-worker-2-1" not in cluster.pods())
            await cluster.until("told", lambda: any(SPOT in e["message"] for e in cluster.api.all("events")))
            assert cluster.state() == "Running"

    run(body)


def test_the_next_operator_withdraws_the_successor_with_the_notice(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await give_notice(cluster, 2)
        await cluster.api.put("nodes", node())
        async with cluster.operator():
            await cluster.until("it is gone", lambda: "digits-worker-2-2" not in cluster.pods())
            assert "digits-worker-2-1" in cluster.running_pods()

    run(body)


def test_workers_of_a_queued_job_move_one_by_one(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue, queued = FakeKueue(cluster.api), job(**forever())
            queued["metadata"]["labels"] = {"kueue.x-k8s.io/queue-name": "team-a"}
            await cluster.api.put("resourceflavors", {"metadata": {"name": "spot"}})
            await cluster.api.put("backupsyncjobs", queued)
            await cluster.until("a Workload", lambda: kueue.workload)
            await kueue.admit()
            await give_notice(cluster, 1, 2)
            await cluster.quiet()
            assert len(cluster.pods()) == 5
            cluster.kubelet.runs = lambda _: True
            old = {"digits-worker-1-1", "digits-worker-2-1"}
            await cluster.until("both have moved", lambda: not old & cluster.pods())
            assert kueue.count("worker") == 3

    run(body)
