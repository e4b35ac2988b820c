"""The whole operator keeps the pods of later jobs off a suspected node, until the node is cleared."""

import time
from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.fake_api import Object
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from monitoring.fake_prometheus import FakePrometheus, scraped_for_any_target

from backupsync.planner.kube.suspicions import (
    CLEARED_ANNOTATION,
    SUSPICIONS_ANNOTATION,
    StoredSuspicion,
    encode,
    read_suspicions,
    with_cleared,
)

from ..kueue.test_kueue import admitted
from .test_node_annotations import Windows, slow_on

LEASE = ("leases", "backupsync-operator")


def stored(cluster: Cluster) -> tuple[StoredSuspicion, ...]:
    lease = cluster.api.get(*LEASE, "operators") or {"metadata": {}}
    return read_suspicions(lease["metadata"].get("annotations") or {})


def avoided(pod: Object) -> list[str]:
    """Return the nodes that a pod or a pod template prefers to avoid, and check that it requires nothing."""
    affinity = dict(pod["spec"].get("affinity", {}).get("nodeAffinity", {}))
    terms = affinity.pop("preferredDuringSchedulingIgnoredDuringExecution", ())
    assert not affinity
    return [field["values"][0] for term in terms for field in term["preference"]["matchFields"]]


async def avoided_by(cluster: Cluster, pod: str) -> list[str]:
    return avoided(await cluster.until(pod, lambda: cluster.api.get("pods", pod)))


@pytest.mark.parametrize("namespaces", [(), ("default",)], ids=["cluster-wide", "namespaced"])
def test_a_suspicion_outlives_its_job_and_the_operator(run: Callable[..., Any], namespaces) -> None:
    async def body(cluster: Cluster) -> None:
        async with FakePrometheus(scraped_for_any_target(Windows())) as prometheus:
            found_by = {"prometheus_url": prometheus.url, "prometheus_interval_seconds": 1.0}
            first = cluster.start(namespaces=namespaces, **found_by)
            await slow_on(cluster, "n1", "n2")
            (suspicion,) = await cluster.until("it is stored", lambda: stored(cluster))
            assert (suspicion.node, suspicion.job) == ("n1", "default/digits")
            await cluster.api.gone("backupsyncjobs", "digits")
            await cluster.kill(first)
        async with cluster.operator(namespaces=namespaces):
            await cluster.api.put("backupsyncjobs", job("later", **forever()))
            for pod in ("later-aggregator-1", "later-worker-0-1", "later-worker-2-1"):
                assert await avoided_by(cluster, pod) == ["n1"]

    run(body)


def test_a_running_job_neither_restores_nor_avoids_a_cleared_node(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with FakePrometheus(scraped_for_any_target(Windows())) as prometheus:
            found_by = {"prometheus_url": prometheus.url, "prometheus_interval_seconds": 1.0}
            async with cluster.operator(**found_by):
                await slow_on(cluster, "n1", "n2")
                suspicions = await cluster.until("it is stored", lambda: stored(cluster))
                await cluster.api.gone("pods", "digits-worker-0-1")
                assert await avoided_by(cluster, "digits-worker-0-2") == ["n1"]
            assert cluster.status()["memory"]["stragglers"]["nodes"]
            cleared = {CLEARED_ANNOTATION: encode(with_cleared({}, suspicions))}
            await cluster.api.change(*LEASE, {"metadata": {"annotations": cleared}}, "operators")
            async with cluster.operator(**found_by):
                await cluster.api.gone("pods", "digits-worker-1-1")
                assert await avoided_by(cluster, "digits-worker-1-2") == []
            assert stored(cluster) == ()

    run(body)


def test_under_kueue_the_pods_avoid_the_node_and_the_workload_does_not(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        now = time.time()
        earlier = StoredSuspicion(node="n1", job="other/gone", uid="u", found_at=now, expires_at=now + 3600)
        metadata = {"name": LEASE[1], "annotations": {SUSPICIONS_ANNOTATION: encode((earlier,))}}
        await cluster.api.put("leases", {"metadata": metadata}, "operators")
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **forever())
            for pod in cluster.api.all("pods"):
                assert (avoided(pod), pod["spec"]["nodeSelector"]) == (["n1"], {"pool": "spot"})
            assert [avoided(pods["template"]) for pods in kueue.workload["spec"]["podSets"]] == [[], []]
            assert "other/gone" not in str([cluster.api.all(kind) for kind in ("pods", "backupsyncjobs")])

    run(body)
