"""Suspected nodes are annotated for jobs that opt in, until the suspicion expires."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

import pytest
from kubernetes.aio.client import Configuration
from kubernetes_fakes.fake_api import FakeApi, Object, Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from monitoring.fake_prometheus import FakePrometheus, scraped_for_any_target
from monitoring.metrics_page import page

from backupsync.planner.kube.suspicions import CLEARED_ANNOTATION, StoredSuspicion, encode
from backupsync_operator.controller import suspected_nodes
from backupsync_operator.controller.suspected_nodes import ANNOTATION, NodeAnnotator, desired_annotations
from backupsync_operator.k8s.api import Api
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import NODES

HOUR = 3600.0
RULE = {
    "minimumPeers": 2,
    "warmUpWindows": 1,
    "patience": {"withSlack": 1, "withoutSlack": 1},
    "late": {"maximum": 0.8},
}


def suspicion(name: str, node: str, until: float = HOUR, *, asks: bool = True) -> StoredSuspicion:
    return StoredSuspicion(
        node=node, job=f"default/{name}", uid=name, found_at=0.0, expires_at=until, annotates_node=asks
    )


def test_the_annotation_names_the_expiry_and_the_jobs() -> None:
    found = [suspicion("b", "n1", 3 * HOUR), suspicion("a", "n1"), suspicion("a", "n2", 2 * HOUR)]
    assert desired_annotations(found) == {
        "n1": "1970-01-01T03:00:00Z; slow in default/a, default/b",
        "n2": "1970-01-01T02:00:00Z; slow in default/a",
    }


def test_the_annotation_lists_a_limited_number_of_jobs() -> None:
    note = desired_annotations([suspicion(f"j{i}", "n1") for i in range(9)])["n1"]
    assert note.endswith("slow in default/j0, default/j1, default/j2 and 6 more")


def test_a_job_that_has_not_opted_in_marks_no_node() -> None:
    assert desired_annotations([suspicion("a", "n1", asks=False)]) == {}


@pytest.fixture(autouse=True)
def _frequent_annotation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(suspected_nodes, "ANNOTATE_SECONDS", 0.05)


def annotations(cluster: Cluster, name: str) -> Object:
    node = next(n for n in cluster.api.all("nodes") if n["metadata"]["name"] == name)
    return node["metadata"].get("annotations") or {}


def annotation_of(cluster: Cluster, name: str) -> str | None:
    note: str | None = annotations(cluster, name).get(ANNOTATION)
    return note


async def slow_on(cluster: Cluster, *nodes: str) -> None:
    """Start a job with one slow worker, which runs on the first of the nodes."""
    ready = {
        "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}]
    }
    for name in nodes:
        meta = {"name": name, "annotations": {"example.com/kept": "yes"}}
        await cluster.api.put("nodes", {"metadata": meta, "status": ready})
    spec = {**forever(), "stragglers": {**RULE, "annotateNodes": True}}
    await cluster.api.put("backupsyncjobs", job(**spec))
    await cluster.until("training", lambda: cluster.state() == "Running")
    await cluster.api.change("pods", "digits-worker-2-1", {"spec": {"nodeName": nodes[0]}})


class Windows:
    """A fake Prometheus that completes a window on each query. Worker 2 is slow."""

    def __init__(self) -> None:
        self.number = 0

    def __call__(self) -> str:
        self.number += 1
        return page(self.number)


def test_a_node_is_annotated_for_as_long_as_it_is_suspected(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with FakePrometheus(scraped_for_any_target(Windows())) as prometheus:
            found_by = {"prometheus_url": prometheus.url, "prometheus_interval_seconds": 1.0}
            first = cluster.start(annotate_nodes=True, **found_by)
            await slow_on(cluster, "n1", "n2")
            await cluster.until("it is reported", lambda: annotation_of(cluster, "n1"))
            assert str(annotation_of(cluster, "n1")).endswith("Z; slow in default/digits")
            assert annotation_of(cluster, "n2") is None
            assert annotations(cluster, "n1")["example.com/kept"] == "yes"
            await cluster.stop(first)
            await cluster.api.gone("backupsyncjobs", "digits")
            writes = len(cluster.api.writes)
            async with cluster.operator(annotate_nodes=True, **found_by):
                await cluster.quiet()
                assert not [w for w in cluster.api.writes[writes:] if w[1] == "nodes"], (
                    "the annotation is unchanged"
                )
            cleared = {"metadata": {"annotations": {CLEARED_ANNOTATION: encode({"n1": time.time()})}}}
            await cluster.api.change("leases", "backupsync-operator", cleared, "operators")
            async with cluster.operator(annotate_nodes=True, **found_by):
                await cluster.until("it is taken away", lambda: annotation_of(cluster, "n1") is None)

    run(body)


def test_an_operator_without_permission_warns_and_continues(run: Callable[..., Any]) -> None:
    def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
        return Refusal(403, "Forbidden", "may not patch nodes") if plural == "nodes" else None

    async def body(cluster: Cluster) -> None:
        async with FakePrometheus(scraped_for_any_target(Windows())) as prometheus:
            found_by = {"prometheus_url": prometheus.url, "prometheus_interval_seconds": 1.0}
            first = cluster.start(**found_by)
            await slow_on(cluster, "n1")
            await cluster.until("told", lambda: "NodesNotAnnotated" in str(cluster.api.all("events")))
            await cluster.until("named", lambda: cluster.status().get("slow") == 1)
            await cluster.quiet()
            assert not [w for w in cluster.api.writes if w[:2] == ("PATCH", "nodes")]
            await cluster.stop(first)
            cluster.api.refuse = refuse  # its role is out of date
            async with cluster.operator(annotate_nodes=True, **found_by):
                await cluster.until("tried", lambda: ("PATCH", "nodes", "n1") in cluster.api.writes)
                tried = len(cluster.api.writes)
                await cluster.until("again", lambda: ("PATCH", "nodes", "n1") in cluster.api.writes[tried:])
                await cluster.quiet()  # the queue stays empty between the refused attempts
                cluster.api.refuse = lambda *_: None
                await cluster.until("annotated", lambda: annotation_of(cluster, "n1"))

    run(body)


def test_a_rejected_annotation_does_not_block_other_nodes() -> None:
    async def body() -> None:
        async with FakeApi() as server:
            server.refuse = lambda _, __, name, ___: Refusal(403, "Forbidden", "no") if name == "n1" else None
            api, store = Api(Configuration(host=server.url)), InformerCache()
            for name in ("n1", "n2"):
                store.put(NODES, await server.put("nodes", {"metadata": {"name": name}}, ""))
            found = [suspicion("digits", "n1"), suspicion("digits", "n2")]
            await NodeAnnotator(api, store, lambda: found, lambda: True).sync()
            await api.close()
            assert ANNOTATION in server.objects["nodes", "", "n2"]["metadata"]["annotations"]

    asyncio.run(body())
