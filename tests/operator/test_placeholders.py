"""The operator moves an aggregator off a cordoned node by way of a placeholder pod."""

from collections.abc import Callable
from typing import Any

import pytest
from documents import running
from kubernetes_fakes.api_errors import Refusal
from kubernetes_fakes.fake_api import Object
from kubernetes_fakes.operator_cluster import Cluster, forever, job

from backupsync import reasons
from backupsync.reasons import Remark
from backupsync_operator.k8s.nodes import CORDON

SIZE = {"resources": {"requests": {"storage": "1Gi"}}}
SHARED = {"checkpoint": {"volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteMany"], **SIZE}}}}
SAVES = {"script": "train.py", "ddp": True, "resumes": True, "savesOnSigterm": True}
PLACEHOLDER = "digits-placeholder-1"


async def cordon(cluster: Cluster, node: str) -> None:
    taints = [{"key": CORDON, "effect": "NoSchedule"}]
    await cluster.api.put("nodes", {"metadata": {"name": node}, "spec": {"taints": taints}})


async def train(cluster: Cluster, manifest: Object, *on_cordoned_node: str) -> None:
    name = manifest["metadata"]["name"]
    await cluster.api.put("backupsyncjobs", manifest)
    await cluster.until("training", lambda: cluster.state(name) == "Running")
    for pod in on_cordoned_node:
        await cluster.api.change("pods", pod, {"spec": {"nodeName": "n2"}})
    await cordon(cluster, "n2")


async def run_placeholder(cluster: Cluster, node: str = "n3") -> None:
    await cluster.until("a placeholder", lambda: PLACEHOLDER in cluster.pods())
    await cluster.api.change(
        "pods", PLACEHOLDER, {"spec": {"nodeName": node}, "status": running("placeholder")}
    )


async def event(cluster: Cluster, reason: str) -> str:
    def messages() -> list[str]:
        return [event["message"] for event in cluster.api.all("events") if event["reason"] == reason]

    return (await cluster.until(reason, messages))[0]


def ddp_job() -> Object:
    manifest = job(**SHARED)
    manifest["spec"] |= {"program": SAVES, "training": {}}
    return manifest


def test_the_next_operator_completes_the_aggregators_move(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await train(cluster, job(**forever(), **SHARED), "digits-aggregator-1")
            await run_placeholder(cluster, node="")
        await run_placeholder(cluster)
        async with cluster.operator():
            assert "n2" in await event(cluster, "AggregatorMoved")
            await cluster.until("the successor", lambda: "digits-aggregator-2" in cluster.pods())
        pods = [(verb, name) for verb, plural, name in cluster.api.writes if plural == "pods"]
        assert [name for _, name in pods[4:]] == [PLACEHOLDER, PLACEHOLDER, "digits-aggregator-2"]
        assert PLACEHOLDER not in cluster.pods()

    run(body)


@pytest.mark.parametrize(("mode", "says"), [("ReadWriteMany", "moves once"), ("ReadWriteOnce", "not known")])
def test_the_access_mode_of_the_users_own_claim_decides(
    run: Callable[..., Any], mode: str, says: str
) -> None:
    async def body(cluster: Cluster) -> None:
        claim = {"metadata": {"name": "runs"}, "spec": {"accessModes": [mode], **SIZE}}
        await cluster.api.put("persistentvolumeclaims", claim)
        container = {"name": "aggregator", "volumeMounts": [{"name": "runs", "mountPath": "/runs"}]}
        volume = {"name": "runs", "persistentVolumeClaim": {"claimName": "runs"}}
        template = {"spec": {"containers": [container], "volumes": [volume]}}
        manifest = job(**forever(), checkpoint={"path": "/runs/a"}, aggregator={"template": template})
        async with cluster.operator():
            await train(cluster, manifest, "digits-aggregator-1")
            assert says in await event(cluster, "NodeLeaving")

    run(body)


@pytest.mark.parametrize("fault", ["quota", "cordon"])
def test_a_useless_placeholder_leaves_the_aggregator_alone(run: Callable[..., Any], fault: str) -> None:
    async def body(cluster: Cluster) -> None:
        if fault == "quota":
            refusal = Refusal(403, "Forbidden", "exceeded quota: team")
            cluster.api.refuse = lambda _verb, _plural, name, _body: refusal if name == PLACEHOLDER else None
        async with cluster.operator():
            await train(cluster, job(**forever(), **SHARED), "digits-aggregator-1")
            if fault == "cordon":
                await cordon(cluster, "n3")
                await run_placeholder(cluster)
            assert {"quota": "exceeded quota", "cordon": "n3"}[fault] in await event(cluster, "MoveCancelled")
            await cluster.quiet()
            assert (len(cluster.pods()), len(cluster.running_pods())) == (4, 4)
            assert cluster.condition("Accepted")["status"] == cluster.condition("Ready")["status"] == "True"

    run(body)


def test_a_suspended_job_has_no_placeholder(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await train(cluster, job(**forever(), **SHARED), "digits-aggregator-1")
            await cluster.until("a placeholder", lambda: PLACEHOLDER in cluster.pods())
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
            await cluster.until("no pods", lambda: not cluster.pods())

    run(body)


def test_another_jobs_placeholder_cannot_take_the_room_of_a_job_that_has_stopped(
    run: Callable[..., Any],
) -> None:
    async def body(cluster: Cluster) -> None:
        waiting = "other-placeholder-1"
        async with cluster.operator():
            await train(cluster, job("other", **forever(), **SHARED), "other-aggregator-1")
            await cluster.until("its placeholder", lambda: waiting in cluster.pods())
            unschedulable = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}
            await cluster.api.change("pods", waiting, {"status": {"conditions": [unschedulable]}})
            await train(cluster, job(**forever(), **SHARED), "digits-aggregator-1")
            cluster.kubelet.runs = lambda _: False
            await run_placeholder(cluster)
            await cluster.until("the successor", lambda: "digits-aggregator-2" in cluster.pods())
            await cluster.quiet()
            assert not {waiting, PLACEHOLDER} & cluster.pods()
            cluster.kubelet.runs = lambda _: True
            await cluster.until("it is back", lambda: waiting in cluster.pods())

    run(body)


def test_running_workers_are_protected_once_a_rank_lacks_a_handler(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        def protected() -> list[str]:
            pods = (pod["metadata"] for pod in cluster.api.all("pods"))
            return [
                meta["name"] for meta in pods if "karpenter.sh/do-not-disrupt" in meta.get("annotations", {})
            ]

        async with cluster.operator():
            await train(cluster, ddp_job())
            assert protected() == []
            warning = Remark(reasons.NO_SIGTERM_HANDLER, "rank 0 has no handler", "install one")
            cluster.kubelet.aggregator("digits-aggregator-1").remarks = (warning,)
            await cluster.until("the annotations", lambda: len(protected()) == 3)
            assert "digits-aggregator-1" not in protected()

    run(body)
