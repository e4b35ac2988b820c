"""A DDP job's NetworkPolicy admits only its own pods to its workers, or the job says why it has none."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from kubernetes_fakes.fake_api import Refusal
from kubernetes_fakes.operator_cluster import forever, job
from kubernetes_fakes.pod_rendering import context_of

from backupsync import reasons
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync_operator.controller import network_policies
from backupsync_operator.render import network_policy, pod

DDP = {"program": {"script": "train.py", "ddp": True}, "training": {}}
METRICS = {"ports": [{"port": 8081, "protocol": "TCP"}]}
OLD = Path(__file__).parents[2] / "versions" / "data" / "f588b6e8" / "cluster"


def selects(selector, resource):
    return selector["matchLabels"].items() <= resource["metadata"]["labels"].items()


def test_only_the_jobs_pods_reach_more_than_the_workers_metrics():
    context = context_of(DDP)
    policy = network_policy(context)
    own, metrics = policy["spec"]["ingress"]
    ((peer,),) = own.values()
    worker = pod(context, ReplicaId("worker", 1, 1))
    aggregator = pod(context, ReplicaId("aggregator", 0, 1))
    stranger = pod(replace(context, uid="u-2"), ReplicaId("worker", 1, 1))
    pods = (worker, aggregator, stranger)
    assert [selects(policy["spec"]["podSelector"], one) for one in pods] == [True, False, False]
    assert [selects(peer["podSelector"], one) for one in pods] == [True, True, False]
    assert (peer.keys(), metrics, policy["spec"]["policyTypes"]) == ({"podSelector"}, METRICS, ["Ingress"])
    assert policy["metadata"]["ownerReferences"] == [context.owner()]


def test_declared_ports_are_open_but_not_the_rendezvous():
    ports = [{"containerPort": number} for number in (6006, 8081, 29500, 29599)]
    sidecar = {"name": "stats", "image": "stats", "ports": [{"containerPort": 8125, "protocol": "UDP"}]}
    template = {"spec": {"containers": [{"name": "worker", "ports": ports}], "initContainers": [sidecar]}}
    peer = {"podSelector": {"matchLabels": {"app": "prometheus"}}}
    context = replace(context_of(DDP | {"worker": {"template": template}}), scrapers=(peer,))
    assert network_policy(context)["spec"]["ingress"][1:] == [
        METRICS | {"from": [peer]},
        {"ports": [{"port": 6006, "protocol": "TCP"}, {"port": 8125, "protocol": "UDP"}]},
    ]


def test_a_job_of_f588b6e8_keeps_its_peers_and_its_metrics():
    metadata = json.loads((OLD / "ddp.job.json").read_text())["metadata"]
    children = json.loads((OLD / "ddp.children.json").read_text())["items"]
    context = replace(context_of(DDP, {"name": metadata["name"]}), uid=metadata["uid"])
    spec = network_policy(context)["spec"]
    own, metrics = spec["ingress"]
    pods = [child for child in children if child["kind"] == "Pod"]
    assert all(selects(own["from"][0]["podSelector"], one) for one in pods)
    workers = [one["spec"]["containers"][0] for one in pods if selects(spec["podSelector"], one)]
    scraped = {port["containerPort"] for one in workers for port in one["ports"] if port["name"] == "metrics"}
    assert scraped == {port["port"] for port in metrics["ports"]}


async def start(cluster, **pod_spec):
    document = job(backups=0, worker={"template": {"spec": pod_spec}})
    document["spec"] |= DDP | {"aggregation": {"workers": 2}}
    await cluster.api.put("backupsyncjobs", document)
    await cluster.until("all pods", lambda: len(cluster.running_pods()) == 3)


def policies(cluster):
    return cluster.api.all("networkpolicies")


def notices(cluster):
    return [one["message"] for one in cluster.api.all("events") if one["reason"] == reasons.NO_NETWORK_POLICY]


def test_the_policy_precedes_the_pods_and_goes_when_it_is_turned_off(run):
    async def body(cluster):
        async with cluster.operator():
            await start(cluster)
            await cluster.api.put("backupsyncjobs", job("with-a-server", **forever()))
            await cluster.until("the other job", lambda: cluster.state("with-a-server") == "Running")
        created = [plural for verb, plural, _ in cluster.api.writes if verb == "POST"]
        assert created.count("networkpolicies") == 1
        assert created.index("networkpolicies") < created.index("pods")
        async with cluster.operator(network_policies=False):
            await cluster.until("no policy", lambda: not policies(cluster))
            await cluster.quiet()
        assert notices(cluster) == []

    run(body)


def test_a_changed_policy_is_restored(run, monkeypatch):
    monkeypatch.setattr(network_policies, "RECHECK_SECONDS", 0.0)

    async def body(cluster):
        async with cluster.operator():
            await start(cluster)
            (policy,) = policies(cluster)
            wanted = policy["spec"]
            await cluster.api.change(
                "networkpolicies", policy["metadata"]["name"], {"spec": {"ingress": [{}]}}
            )
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"backoffLimit": 9}}})
            await cluster.until("the policy", lambda: policies(cluster)[0]["spec"] == wanted)

    run(body)


@pytest.mark.parametrize("cause", ["hostNetwork", "Istio", "forbidden"])
def test_a_job_that_cannot_have_a_policy_runs_and_says_so(run, cause):
    def forbid(verb, plural, *_):
        return Refusal(403, "Forbidden", "forbidden") if plural == "networkpolicies" else None

    async def body(cluster):
        if cause == "forbidden":
            cluster.api.refuse = forbid
        async with cluster.operator():
            await start(cluster, hostNetwork=cause == "hostNetwork")
            if cause == "Istio":
                await cluster.quiet()
                sidecar = {"name": "istio-proxy", "ready": True, "state": {"running": {}}}
                status = {"status": {"initContainerStatuses": [sidecar]}}
                await cluster.api.change("pods", "digits-worker-0-1", status)
            await cluster.until("the event", lambda: notices(cluster))
            await cluster.quiet()
            (notice,) = notices(cluster)
            assert cause in notice
            assert (policies(cluster), len(cluster.running_pods())) == ([], 3)

    run(body)
