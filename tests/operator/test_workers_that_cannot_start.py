"""Pods that stay pending: the operator reports why, and tells the aggregator which deadline applies."""

from collections.abc import Callable
from typing import Any

import pytest
from documents import Object, running
from kubernetes_fakes.api_errors import Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever, job


def test_the_aggregator_is_notified_that_its_workers_cannot_start(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("backupsync.planner.lifecycle.roles.aggregator_desired_state.WAITING_SECONDS", 0.1)

    async def body(cluster: Cluster) -> None:
        cluster.kubelet.runs = lambda pod: "aggregator" in pod["metadata"]["name"]
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            stub = await cluster.until(
                "the aggregator", lambda: cluster.kubelet.aggregator("digits-aggregator-1")
            )
            await cluster.until("it is reported", lambda: stub.desired.waiting)
            cluster.kubelet.runs = lambda _: True
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.until("the reason changes", lambda: not stub.desired.waiting)

    run(body)


def test_pod_events_explain_why_it_is_pending(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("backupsync_operator.k8s.pod_observer.EVENT_READ_SECONDS", 0.05)

    async def body(cluster: Cluster) -> None:
        async def report(uid: str, kind: str, reason: str, message: str) -> None:
            about = {"kind": "Pod", "name": "digits-worker-0-1", "uid": uid}
            event = {"involvedObject": about, "type": kind, "reason": reason, "message": message}
            await cluster.api.put("events", {"metadata": {"name": f"{uid}.{reason.lower()}"}, **event})

        cluster.kubelet.runs = lambda pod: "aggregator" in pod["metadata"]["name"]
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(workers=1, backups=0))
            pod = await cluster.until("the pod", lambda: cluster.api.get("pods", "digits-worker-0-1"))
            await report(pod["metadata"]["uid"], "Warning", "FailedMount", 'configmap "data" not found')
            await report("an-earlier-pod", "Warning", "FailedAttachVolume", "not this job's")
            await cluster.api.change("pods", "digits-worker-0-1", {"spec": {"nodeName": "n1"}})
            await cluster.until(
                "the reason", lambda: cluster.condition("Ready").get("reason") == "FailedMount"
            )
            assert (
                'configmap "data" not found (pod digits-worker-0-1)' in cluster.condition("Ready")["message"]
            )
            await report(pod["metadata"]["uid"], "Normal", "Pulled", "the image is there")
            await cluster.until(
                "no old reason", lambda: cluster.condition("Ready")["reason"] != "FailedMount"
            )

    run(body)


def test_sidecars_are_named_and_hide_no_aggregator(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        template = {"spec": {"containers": [{"name": "logs", "image": "absent"}]}}
        cluster.kubelet.runs = lambda pod: "aggregator" in pod["metadata"]["name"]
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(aggregator={"template": template}, **forever()))
            await cluster.until("the aggregator", lambda: cluster.kubelet.aggregator("digits-aggregator-1"))
            waiting = {"name": "logs", "state": {"waiting": {"reason": "ErrImageNeverPull"}}}
            statuses = [*running("aggregator")["containerStatuses"], waiting]
            cluster.kubelet.runs = lambda pod: "worker" in pod["metadata"]["name"]
            status = {"phase": "Pending", "containerStatuses": statuses, "conditions": []}
            await cluster.api.change("pods", "digits-aggregator-1", {"status": status})
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.until("the sidecar", lambda: "sidecar" in cluster.condition("Ready")["message"])
            assert "runs without sidecar logs: ErrImageNeverPull" in cluster.condition("Ready")["message"]
            assert cluster.status()["aggregator"]["ready"]
            assert [remark["reason"] for remark in cluster.status()["remarks"]] == ["ContainerMisnamed"]
            reasons = lambda: {event["reason"] for event in cluster.api.all("events")}  # noqa: E731
            await cluster.until("events", lambda: {"ContainerMisnamed", "SidecarNotRunning"} <= reasons())

    run(body)


def test_no_worker_is_tried_before_the_aggregator_has_its_pod(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        created = []

        def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
            if (verb, plural) != ("POST", "pods") or cluster.api.requests[-1].dry:
                return None
            created.append(name)
            return Refusal(403, "Forbidden", "exceeded quota: team") if "aggregator" in name else None

        cluster.api.refuse = refuse
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job())
            await cluster.until(
                "the refusal", lambda: cluster.condition("Ready").get("reason") == "Forbidden"
            )
            assert set(created) == {"digits-aggregator-1"}

    run(body)
