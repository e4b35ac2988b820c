"""The dry run rejects unknown template fields before any pod is created."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.fake_api import Object, Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from message_facts import mentions

from backupsync_operator.controller.dry_run import template_path, unknown_fields

LIMIT = {"name": "worker", "resources": {"limit": {"memory": "1Gi"}}}


def claim(**spec: Any) -> Object:
    return {"volumeClaimTemplate": {"spec": {"resources": {"requests": {"storage": "1Gi"}}, **spec}}}


@pytest.mark.parametrize(
    ("parts", "path", "meant"),
    [
        (
            {"worker": {"template": {"spec": {"nodeSelecter": {"disktype": "ssd"}}}}},
            "spec.worker.template.spec.nodeSelecter",
            "nodeSelector",
        ),
        (
            {"worker": {"template": {"spec": {"containers": [{"name": "side", "image": "x"}, LIMIT]}}}},
            "spec.worker.template.spec.containers[1].resources.limit",
            "limits",
        ),
        (
            {"aggregator": {"template": {"metadata": {"anotations": {"a": "b"}}}}},
            "spec.aggregator.template.metadata.anotations",
            "annotations",
        ),
        (
            {"checkpoint": claim(storageClass="fast")},
            "spec.checkpoint.volumeClaimTemplate.spec.storageClass",
            "storageClassName",
        ),
    ],
)
def test_a_misspelt_field_is_reported_before_any_creation_and_can_be_corrected(
    run: Callable[..., Any], parts: Object, path: str, meant: str
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever() | parts))
            await cluster.until("the refusal", lambda: cluster.condition("Accepted").get("status") == "False")
            refused = cluster.condition("Accepted")
            assert refused["reason"] == "TemplateRefused"
            assert mentions(refused["message"], f"{path}:", "does not know")
            assert f"`{meant}`" in refused["message"]
            await cluster.quiet()
            assert cluster.pods() == set()
            assert cluster.api.all("persistentvolumeclaims") == []
            assert "startTime" not in cluster.status(), "the CRD's rules let all of it be edited"
            [part] = parts
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {part: None}})
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert cluster.condition("Accepted")["status"] == "True"
            assert "startTime" in cluster.status()

    run(body)


def test_operator_fields_unknown_to_an_older_api_server_are_tolerated(
    run: Callable[..., Any],
) -> None:
    async def body(cluster: Cluster) -> None:
        cluster.api.unknown = {"seccompProfile", "enableServiceLinks", "unhealthyPodEvictionPolicy"}
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever(durable=True)))
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert cluster.condition("Accepted")["status"] == "True"

    run(body)


def test_a_field_newer_than_this_package_is_left_to_the_api_server(run: Callable[..., Any]) -> None:
    """The fake knows the same fields as this package, so an existing field stands in for a newer one."""

    async def body(cluster: Cluster) -> None:
        cluster.api.unknown = {"priorityClassName"}
        template = {"spec": {"priorityClassName": "high"}}
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever(), worker={"template": template}))
            await cluster.until("the refusal", lambda: cluster.condition("Accepted").get("status") == "False")
            assert "spec.worker.template.spec.priorityClassName" in cluster.condition("Accepted")["message"]
            cluster.api.unknown = set()
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)


def test_a_webhook_without_dry_run_support_is_not_a_rejection(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
            if (verb, plural) == ("POST", "pods") and "dryRun" in cluster.api.requests[-1].query:
                message = 'admission webhook "inject.example.com" does not support dry run'
                return Refusal(400, "BadRequest", message)
            return None

        cluster.api.refuse = refuse
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)


def test_a_running_job_is_not_validated_again(run: Callable[..., Any]) -> None:
    """The previous operator version accepted such fields, so its jobs must not lose workers over them."""

    async def body(cluster: Cluster) -> None:
        first = cluster.start()
        await cluster.api.put("backupsyncjobs", job(**forever(durable=True)))
        await cluster.until("training", lambda: cluster.state() == "Running")
        await cluster.stop(first)
        misspelt = {"worker": {"template": {"spec": {"nodeSelecter": {"a": "b"}}}}}
        await cluster.api.change("backupsyncjobs", "digits", {"spec": misspelt})
        async with cluster.operator():
            await cluster.api.gone("pods", "digits-worker-0-1")
            await cluster.until("its successor", lambda: "digits-worker-0-2" in cluster.running_pods())
            await asyncio.sleep(0)
            assert cluster.condition("Accepted")["status"] == "True"

    run(body)


def test_unknown_fields_in_an_api_error_are_located_in_the_template() -> None:
    message = (
        'Pod in version "v1" cannot be handled as a Pod: strict decoding error: unknown field '
        '"spec.containers[1].resources.limit", unknown field "spec.nodeSelecter"'
    )
    limit, selecter = unknown_fields(message)
    assert unknown_fields('admission webhook "a" denied: unknown field "x"') == []
    template = {"spec": {"containers": [LIMIT], "nodeSelecter": {}}}
    body = {"spec": {"containers": [{"name": "ours"}, {**LIMIT, "image": "x"}], "nodeSelecter": {}, "os": {}}}
    assert template_path(limit, body, template) == ["spec", "containers", 0, "resources", "limit"]
    assert template_path(selecter, body, template) == ["spec", "nodeSelecter"]
    assert template_path("spec.os", body, template) is None
