"""A job with a queue's label: Kueue admits it whole, takes its room back, and lets it in again."""

from collections.abc import Callable
from typing import Any

import pytest
from fake_api import Object
from operator_cluster import Cluster, forever, job

from .fake_kueue import FakeKueue

FLAVOR = {
    "metadata": {"name": "spot"},
    "spec": {
        "nodeLabels": {"pool": "spot"},
        "tolerations": [{"key": "spot", "operator": "Exists", "effect": "NoSchedule"}],
    },
}
DURABLE = forever(durable=True)


def queued(**spec: Any) -> Object:
    made = job(**spec)
    made["metadata"]["labels"] = {"kueue.x-k8s.io/queue-name": "team-a"}
    return made


async def admitted(cluster: Cluster, **spec: Any) -> FakeKueue:
    """Have a queued job train."""
    kueue = FakeKueue(cluster.api)
    await cluster.api.put("resourceflavors", FLAVOR)
    await cluster.api.put("backupsyncjobs", queued(**spec))
    await cluster.until("a Workload", lambda: kueue.workload)
    await kueue.admit()
    await cluster.until("training", lambda: cluster.state() == "Running")
    return kueue


def test_a_queued_job_has_no_pod_and_says_in_kueues_words_why(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = FakeKueue(cluster.api)
            await cluster.api.put("backupsyncjobs", queued())
            await cluster.until("a Workload", lambda: kueue.workload)
            assert (kueue.count("aggregator"), kueue.count("worker")) == (1, 3)
            assert kueue.workload is not None
            (owner,) = kueue.workload["metadata"]["ownerReferences"]
            assert kueue.workload["metadata"]["labels"]["kueue.x-k8s.io/job-uid"] == owner["uid"]
            await kueue.wait("insufficient unused quota for cpu, 2 more needed")
            await cluster.until("the reason", lambda: "2 more needed" in cluster.status().get("message", ""))
            assert cluster.state() == "Queued"
            for kind in ("Ready", "Suspended"):
                assert cluster.condition(kind)["reason"] == "Queued"
            assert cluster.pods() == set()

    run(body)


def test_an_admitted_job_runs_where_its_flavor_is(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **forever())
            for pod in cluster.api.all("pods"):
                assert pod["spec"]["nodeSelector"] == {"pool": "spot"}
                assert pod["spec"]["tolerations"] == FLAVOR["spec"]["tolerations"]  # type: ignore[index]
            await cluster.until("Kueue is told that it trains", lambda: kueue.says("PodsReady") == "True")
            await cluster.finish("digits-aggregator-1")
            await cluster.until("its quota is given back", lambda: kueue.says("Finished") == "True")
            assert cluster.state() == "Succeeded"
            assert not cluster.running_pods()

    run(body)


@pytest.mark.parametrize("durable", [True, False])
def test_a_preempted_job_makes_room_and_comes_back(run: Callable[..., Any], durable: bool) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **forever(durable=durable))
            await kueue.preempt()
            await cluster.until("the room is given back", lambda: kueue.says("QuotaReserved") == "False")
            assert not cluster.running_pods(), "nobody else is let in before the last pod has gone"
            assert kueue.status.get("admission") is None
            assert kueue.says("Requeued") == "True"
            await cluster.until("it is queued", lambda: cluster.state() == "Queued")

            await kueue.admit()
            await cluster.until("it trains again", lambda: cluster.state() == "Running")
            assert "digits-aggregator-2" in cluster.running_pods()
            said = [e["message"] for e in cluster.api.all("events") if e["reason"] == "Resumed"]
            assert len(said) == 1
            assert ("anew" in said[0]) is not durable

    run(body)


def test_a_job_that_shrinks_gives_room_back_and_one_that_grows_is_told_how(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(kueue=True):
            kueue = await admitted(cluster, **DURABLE)
            patch = {"spec": {"aggregation": {"workers": 1}}}
            await cluster.api.change("backupsyncjobs", "digits", patch)
            given = [{"name": "worker", "count": 1}]
            await cluster.until("room is given back", lambda: kueue.status.get("reclaimablePods") == given)
            assert "digits-worker-2-1" not in cluster.running_pods()

            patch = {"spec": {"aggregation": {"workers": 4}}}
            await cluster.api.change("backupsyncjobs", "digits", patch)
            events = lambda: [e for e in cluster.api.all("events") if e["reason"] == "BeyondQuota"]  # noqa: E731
            (event,) = await cluster.until("it is told", events)
            assert "admitted 2 workers, and 5 are asked for" in event["message"]
            assert "digits-worker-2-2" not in cluster.pods()

            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            await cluster.until("its place is given up", lambda: kueue.workload is None)
            await cluster.until("it rests", lambda: cluster.state() == "Suspended")
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": False}}})
            await cluster.until("it is queued anew", lambda: kueue.workload)
            assert kueue.count("worker") == 5

    run(body)


def test_an_operator_that_starts_anew_leaves_an_admitted_job_alone(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        first = cluster.start(kueue=True)
        await admitted(cluster, **forever())
        await cluster.kill(first)
        before = cluster.pods()
        await cluster.api.gone("leases", "backupsync-operator", "operators")
        async with cluster.operator(kueue=True, identity="operator-b") as operator:
            await cluster.until("a look", lambda: operator.metrics.read("backupsync_operator_jobs", RUNNING))
            await cluster.quiet()
        assert cluster.running_pods() == before

    run(body)


RUNNING = {"state": "Running"}


def test_where_kueue_is_not_installed_a_labelled_job_waits_and_others_run(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        cluster.api.absent |= {"workloads", "resourceflavors"}
        async with cluster.operator(kueue=True):
            other = job("other", **forever())
            await cluster.api.put("backupsyncjobs", queued())
            await cluster.api.put("backupsyncjobs", other)
            await cluster.until("the other trains", lambda: cluster.state("other") == "Running")
            await cluster.until("it waits", lambda: cluster.state() == "Queued")
            assert "Kueue is not installed" in cluster.status()["message"]

    run(body)


def test_an_operator_without_queues_neither_asks_nor_waits(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", queued(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            asked = {r.target.resource.plural for r in cluster.api.requests if r.target is not None}
            assert "workloads" not in asked

    run(body)
