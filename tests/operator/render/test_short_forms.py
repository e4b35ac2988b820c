"""The operator resolves the short forms, so a job gets the same objects as with their long forms."""

from collections.abc import Callable
from typing import Any

import pytest
from documents import Object
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from kubernetes_fakes.pod_rendering import context_of, environment, resource, without_launch

from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import AggregatorLaunch
from backupsync_operator.controller.job_spec import job_of, resolve_shards
from backupsync_operator.k8s.kinds import Key
from backupsync_operator.render import claim, pod
from backupsync_operator.status.writer import JobRecord

WORKER = ReplicaId("worker", 0, 1)
AGGREGATOR = ReplicaId("aggregator", 0, 1)
WITH_DDP = {"program": {"script": "train.py", "ddp": True}, "training": {}}


@pytest.mark.parametrize("kind", [{}, WITH_DDP])
def test_storage_gives_the_claim_and_the_pods_of_its_long_form(kind):
    template = {"spec": {"resources": {"requests": {"storage": "10Gi"}}}}
    short = context_of(kind | {"checkpoint": {"storage": "10Gi"}})
    long = context_of(kind | {"checkpoint": {"volumeClaimTemplate": template}})
    assert claim(short) is not None
    assert claim(short) == claim(long)
    for replica in (WORKER, AGGREGATOR):
        assert without_launch(pod(short, replica)) == without_launch(pod(long, replica))


@pytest.mark.parametrize(
    ("kind", "replica"),
    [({}, WORKER), ({}, AGGREGATOR), (WITH_DDP, WORKER)],
)
def test_a_config_map_gives_the_pods_of_its_long_form(kind, replica):
    mount = {"name": "program", "mountPath": "/program", "readOnly": True}
    pod_spec = {
        "containers": [{"name": "worker", "volumeMounts": [mount]}],
        "volumes": [{"name": "program", "configMap": {"name": "my-code"}}],
    }
    short = context_of(kind | {"program": resource(kind)["spec"]["program"] | {"configMap": "my-code"}})
    long = context_of(kind | {"worker": {"template": {"spec": pod_spec}}})
    assert without_launch(pod(short, replica)) == without_launch(pod(long, replica))


def test_auto_starts_no_shards_if_the_job_has_taken_their_port():
    aggregation = {"workers": 2, "shards": "Auto", "wire": {"port": names.SHARD_CONTROL_PORT}}
    stored = resource({"aggregation": aggregation})
    resolved = resolve_shards(job_of(stored), JobRecord(Key("lab", "digits"), stored))
    assert resolved.spec.aggregation.shards is None


def launched_aggregation(cluster: Cluster, epoch: int) -> Object:
    aggregator = cluster.api.get("pods", f"digits-aggregator-{epoch}")
    return environment(aggregator, AggregatorLaunch).manifest["spec"]["aggregation"]


def pod_count(cluster: Cluster, role: str) -> int:
    return sum(f"-{role}-" in name for name in cluster.running_pods())


@pytest.mark.parametrize(("workers", "shards"), [(2, 2), (1, None)])
def test_auto_keeps_its_shards_until_the_job_resumes(run: Callable[..., Any], workers, shards):
    async def change(cluster: Cluster, **spec: Object) -> None:
        await cluster.api.change("backupsyncjobs", "digits", {"spec": spec})

    async def body(cluster: Cluster) -> None:
        manifest = job(aggregation={"workers": workers, "shards": "Auto"}, **forever(durable=True))
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", manifest)
            await cluster.until("training", lambda: cluster.state() == "Running")
        await change(cluster, aggregation={"workers": 3})
        async with cluster.operator():
            await cluster.until("three workers", lambda: pod_count(cluster, "worker") == 3)
            await cluster.api.gone("pods", "digits-aggregator-1")
            await cluster.until("a new aggregator", lambda: "digits-aggregator-2" in cluster.pods())
            assert launched_aggregation(cluster, 2).get("shards") == shards
            assert len(cluster.status().get("shards", ())) == (shards or 0)

            await change(cluster, runPolicy={"suspend": True})
            await cluster.until("the suspension", lambda: cluster.state() == "Suspended")
            await change(cluster, runPolicy={"suspend": False})
            await cluster.until("the resume", lambda: "digits-aggregator-3" in cluster.pods())
            await cluster.until("three shards", lambda: pod_count(cluster, "shard") == 3)
            launched = launched_aggregation(cluster, 3)
            assert (launched["shards"], launched["mirrorShards"]) == (3, True)

    run(body)
