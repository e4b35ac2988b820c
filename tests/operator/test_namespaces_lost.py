"""Losing one watched namespace, or its Role, does not affect the others."""

from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job

from backupsync_operator.controller import informers

BOTH = ("team-b", "default")


@pytest.fixture(autouse=True)
def short_backoffs(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the backoffs with which a forbidden watch is retried or given up."""
    monkeypatch.setattr(informers, "BACKOFFS", (0.05, 0.05))


def tenant_pods(cluster: Cluster) -> set[str]:
    return {name for kind, namespace, name in cluster.api.objects if (kind, namespace) == ("pods", "team-b")}


async def create_tenant_job(cluster: Cluster) -> None:
    body = job("theirs", **forever())
    body["metadata"]["namespace"] = "team-b"
    await cluster.api.put("backupsyncjobs", body, "team-b")


def test_a_namespace_missing_at_startup_is_watched_once_it_exists(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        cluster.api.closed.add("team-b")
        async with cluster.operator(namespaces=BOTH):
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            cluster.api.closed.clear()
            await create_tenant_job(cluster)
            await cluster.until("their pods", lambda: len(tenant_pods(cluster)) == 4)

    run(body)


def test_a_namespace_lost_during_the_watch_is_watched_again_when_it_returns(
    run: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(namespaces=BOTH) as operator:
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await create_tenant_job(cluster)
            await cluster.until("both", lambda: len(cluster.running_pods()) == 8)
            await cluster.quiet()
            cluster.api.closed.add("team-b")
            cluster.api.cut_watches()
            asked = len(cluster.api.reads)
            await cluster.until(
                "tries in vain", lambda: cluster.api.reads[asked:].count(("pods", "team-b")) > 5
            )
            await cluster.api.gone("pods", "theirs-worker-1-1", "team-b")
            operator.request_resync()
            await cluster.api.gone("pods", "digits-worker-1-1", unseen=True)
            await cluster.until("a successor", lambda: "digits-worker-1-2" in cluster.running_pods())
            assert "theirs-worker-1-2" not in tenant_pods(cluster)
            cluster.api.closed.clear()
            await cluster.until("their successor", lambda: "theirs-worker-1-2" in tenant_pods(cluster))

    run(body)
    assert "ERROR" not in {record.levelname for record in caplog.records}
