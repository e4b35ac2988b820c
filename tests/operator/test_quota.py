"""The operator lets jobs take turns under a ResourceQuota, which it knows only from its refusals."""

from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.fake_api import Object, Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from monitoring.operator_metrics import metric_sum

from backupsync.planner.lifecycle.job import quota_wait
from backupsync.planner.lifecycle.types import quota_order
from backupsync_operator.controller import executor


@pytest.fixture(autouse=True)
def _only_events_cause_tries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota_order, "RETRY_SECONDS", (3600.0,))
    monkeypatch.setattr(quota_wait, "RECHECK_SECONDS", 3600.0)
    monkeypatch.setattr(quota_wait, "QUOTA_LAG_SECONDS", 0.3)
    monkeypatch.setattr(quota_wait, "SHORTEST_TRY_SECONDS", 0.1)
    monkeypatch.setattr(executor, "TURN_BACKOFF_SECONDS", 0.02)


def limit_pods(cluster: Cluster, limit: int) -> None:
    def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
        used = len(cluster.running_pods())
        if (verb, plural) != ("POST", "pods") or used < limit:
            return None
        amounts = f"requested: pods=1, used: pods={used}, limited: pods={limit}"
        return Refusal(403, "Forbidden", f'pods "{name}" is forbidden: exceeded quota: team, {amounts}')

    cluster.api.refuse = refuse


def pods_of(cluster: Cluster, name: str) -> set[str]:
    return {pod for pod in cluster.pods() if pod.startswith(name)}


async def submit_and_see_it_wait(cluster: Cluster, name: str) -> None:
    await cluster.api.put("backupsyncjobs", job(name, workers=3, backups=0, **forever()))
    await cluster.until("it waits", lambda: "job small" in str(cluster.condition("Ready", name)))
    await cluster.until("it has no pods", lambda: not pods_of(cluster, name))


@pytest.mark.parametrize(
    "end",
    [
        "succeeds",
        "is deleted",
        "is deleted while no operator runs",
    ],
)
def test_the_oldest_waiting_job_starts_when_a_running_one_ends(run: Callable[..., Any], end: str) -> None:
    async def body(cluster: Cluster) -> None:
        limit_pods(cluster, 5)
        operator = cluster.start(progress_seconds=0.1)
        await cluster.api.put("backupsyncjobs", job("small", workers=1, backups=0, **forever()))
        await cluster.until("training", lambda: cluster.state("small") == "Running")
        await submit_and_see_it_wait(cluster, "big-1")
        await submit_and_see_it_wait(cluster, "big-2")
        waiting = {"job_name": "big-1", "waits_for": "room"}
        assert metric_sum(operator.metrics, "backupsync_job_pending_pods", waiting) == 3

        if end == "succeeds":
            await cluster.finish("small-aggregator-1")
        elif end == "is deleted":
            await cluster.api.gone("backupsyncjobs", "small")
        else:
            await cluster.stop(operator)
            await cluster.api.gone("backupsyncjobs", "small")
            operator = cluster.start()
        await cluster.until("the older job trains", lambda: cluster.state("big-1") == "Running")
        await cluster.finish(cluster.status("big-1")["aggregator"]["pod"])
        await cluster.until("the younger job trains", lambda: cluster.state("big-2") == "Running")

        for name in ("big-1", "big-2"):
            status = cluster.status(name)
            assert {rank["losses"] + rank["crashesTotal"] for rank in status["ranks"]} == {0}
            assert status["aggregator"]["losses"] == 0
        await cluster.stop(operator)

    run(body)


def test_a_waiting_job_whose_spec_becomes_invalid_blocks_no_other(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        limit_pods(cluster, 5)
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job("small", workers=1, backups=0, **forever()))
            await cluster.until("training", lambda: cluster.state("small") == "Running")
            await submit_and_see_it_wait(cluster, "big-1")
            await submit_and_see_it_wait(cluster, "big-2")
            await cluster.api.change(
                "backupsyncjobs", "big-1", {"spec": {"checkpoint": {"path": "/nowhere"}}}
            )
            await cluster.finish("small-aggregator-1")
            await cluster.until("the younger job trains", lambda: cluster.state("big-2") == "Running")

    run(body)


def test_the_stored_wait_of_an_invalid_job_blocks_no_later_job(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        wait = {"refusal": "exceeded quota: team", "demand": "any", "since": 0.0}
        invalid = job("invalid", checkpoint={"path": "/nowhere"}) | {
            "status": {"memory": {"quota_wait": wait}}
        }
        await cluster.api.put("backupsyncjobs", invalid)
        async with cluster.operator():
            await cluster.until("the refusal", lambda: cluster.condition("Accepted", "invalid"))
            await cluster.api.put("backupsyncjobs", job("later"))
            await cluster.until("the later job", lambda: cluster.state("later") == "Succeeded")

    run(body)
