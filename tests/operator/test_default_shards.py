"""The whole operator on a job that leaves `shards` and `stragglers.mode` unset."""

from collections.abc import Callable
from typing import Any

import pytest
from documents import Object, job_document
from kubernetes_fakes.fake_api import Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever
from kubernetes_fakes.pod_rendering import container, environment, resource

from backupsync.planner.lifecycle.roles.sharding import default_shard_restart
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import DefaultShards, JobStatus
from backupsync.protocol.launch_config import AggregatorLaunch, WorkerLaunch
from backupsync.spec.short_forms import with_shards
from backupsync_operator.controller.job_spec import job_of
from backupsync_operator.render import Images, JobContext, pod

from .test_quota import limit_pods
from .test_stragglers_replaced import watched

SHORTEST = job_document({"namespace": "default"}, forever(durable=True))


def pods_of(cluster: Cluster, role: str) -> list[Object]:
    return [cluster.api.get("pods", name) for name in sorted(cluster.running_pods()) if f"-{role}-" in name]


def test_the_job_gets_a_shard_per_worker_and_enforces(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with watched(cluster) as (_, with_prometheus), cluster.operator(**with_prometheus):
            await cluster.api.put("backupsyncjobs", SHORTEST)
            await cluster.until("three shards", lambda: len(pods_of(cluster, "shard")) == 3)
            defaults = cluster.status()["defaults"]
            assert (defaults["aggregation.shards"], defaults["stragglers.mode"]) == ("Auto", "Enforce")

    run(body)


def refuse_shards(cluster: Cluster) -> None:
    refusal = Refusal(403, "Forbidden", 'admission webhook "policy" denied the request')
    cluster.api.refuse = lambda verb, _, name, __: refusal if verb == "POST" and "-shard-" in name else None


@pytest.mark.parametrize(
    "restrict", [lambda cluster: limit_pods(cluster, 4), refuse_shards], ids=["quota", "policy"]
)
def test_the_job_trains_without_shards_that_are_refused(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, restrict: Callable[[Cluster], None]
) -> None:
    monkeypatch.setattr(default_shard_restart, "REFUSED_SECONDS", 0.1)

    def trains_without_shards(cluster: Cluster) -> bool:
        status = cluster.status()
        has_restarted = cluster.condition("Ready").get("status") == "True" and "shards" not in status
        new_pods = {"digits-aggregator-2", *(f"digits-worker-{rank}-2" for rank in range(3))}
        return has_restarted and cluster.running_pods() == new_pods

    async def body(cluster: Cluster) -> None:
        restrict(cluster)
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", SHORTEST)
            await cluster.until("training", lambda: trains_without_shards(cluster))
            await cluster.until("the event", lambda: "ShardsGivenUp" in str(cluster.api.all("events")))
        assert "aggregation.shards" not in cluster.status()["defaults"]
        assert cluster.status()["defaults"]["stragglers.mode"] == "Observe"
        assert [event["reason"] for event in cluster.api.all("events") if event["type"] == "Warning"] == []
        for role, kind in (("aggregator", AggregatorLaunch), ("worker", WorkerLaunch)):
            for made in pods_of(cluster, role):
                aggregation = environment(made, kind).manifest["spec"]["aggregation"]
                assert not aggregation.get("shards")
                assert not aggregation.get("mirrorShards")

    run(body)


@pytest.mark.parametrize(("own", "expected"), [({}, "2400Mi"), ({"memory": "1Gi"}, "1Gi")])
def test_a_default_shard_requests_the_estimate_unless_its_template_sets_memory(
    own: Object, expected: str
) -> None:
    template = {"spec": {"containers": [{"name": "shard", "resources": {"requests": {"cpu": "1", **own}}}]}}
    job = job_of(resource({"shard": {"template": template}}), {"aggregation.shards": "Auto"})
    status = JobStatus(default_shards=DefaultShards(mebibytes=2400))
    images = Images(worker="w", aggregator="a")
    context = JobContext(job=with_shards(job, 3), namespace="lab", uid="u-1", images=images, status=status)
    requests = container(pod(context, ReplicaId("shard", 0, 1)), "shard")["resources"]["requests"]
    assert requests == {"cpu": "1", "memory": expected}
