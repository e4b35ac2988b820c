"""Pods on unreachable nodes are force-deleted."""

from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.fake_api import Object
from kubernetes_fakes.operator_cluster import Cluster, forever, job

LOST = {"runPolicy": {"nodeLostGraceSeconds": 0.1}}


def node(name: str, ready: str) -> Object:
    condition = {"type": "Ready", "status": ready, "lastTransitionTime": "2026-01-01T00:00:00Z"}
    return {"metadata": {"name": name}, "status": {"conditions": [condition]}}


def test_a_pod_on_a_lost_node_is_force_deleted_and_replaced(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            for name in ("n1", "n2"):
                await cluster.api.put("nodes", node(name, "True"))
            await cluster.api.put("backupsyncjobs", job(**forever(), **LOST))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.api.change("pods", "digits-worker-2-1", {"spec": {"nodeName": "n2"}})
            await cluster.api.put("nodes", node("n2", "Unknown"))
            await cluster.until("its successor", lambda: "digits-worker-2-2" in cluster.running_pods())
            await cluster.until("it is gone", lambda: "digits-worker-2-1" not in cluster.pods())
            ranks = {r["rank"]: r for r in cluster.status()["ranks"]}
            assert ranks[2]["crashesTotal"] == 0

    run(body)


@pytest.mark.usefixtures("_frequent_sweeps")
def test_a_pod_of_a_deleted_job_on_a_lost_node_is_force_deleted(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("nodes", node("n2", "True"))
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            cluster.kubelet.stopped = True
            await cluster.api.change("pods", "digits-worker-2-1", {"spec": {"nodeName": "n2"}})
            await cluster.api.put("nodes", node("n2", "Unknown"))
            # The garbage collector has marked the pod; its kubelet will never confirm.
            meta = {"deletionTimestamp": "2026-01-01T00:00:00Z", "deletionGracePeriodSeconds": 30}
            await cluster.api.change(
                "pods", "digits-worker-2-1", {"metadata": {**meta, "ownerReferences": []}}
            )
            await cluster.api.gone("backupsyncjobs", "digits")
            await cluster.until("nothing is left", lambda: not cluster.pods())

    run(body)
