"""A new job gets one event about the speed settings that its manifest leaves unset."""

from pathlib import Path

import pytest
import yaml
from kubernetes_fakes.operator_cluster import forever, job
from message_facts import mentions

from backupsync import reasons

CRD = Path(__file__).parents[3] / "charts/backupsync/files/crd.yaml"


def events(cluster, reason):
    return [event for event in cluster.api.all("events") if event["reason"] == reason]


def test_the_event_is_complete_and_not_repeated_after_an_edit_or_a_restart(run):
    async def body(cluster):
        async with cluster.operator():
            manifest = job(**forever())
            del manifest["spec"]["aggregation"]["shards"]
            await cluster.api.put("backupsyncjobs", manifest)
            await cluster.until("a later event", lambda: events(cluster, reasons.RUNNING))
        (event,) = events(cluster, reasons.SPEED_SETTINGS_UNSET)
        assert event["type"] == "Normal"
        assert mentions(event["message"], "adaptiveWait: true", "N + b")
        await cluster.api.gone("events", event["metadata"]["name"])
        async with cluster.operator():
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"aggregation": {"workers": 3}}})
            await cluster.until("a later event", lambda: events(cluster, reasons.SCALED))
        assert not events(cluster, reasons.SPEED_SETTINGS_UNSET)

    run(body)


@pytest.mark.parametrize(("shards", "is_on"), [("Auto", True), (1, False)])
def test_a_job_with_explicit_values_gets_no_event(run, shards, is_on):
    async def body(cluster):
        manifest = job(**forever())
        manifest["spec"]["aggregation"] |= {"shards": shards, "adaptiveWait": is_on, "overlapForward": is_on}
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", manifest)
            await cluster.until("a later event", lambda: events(cluster, reasons.RUNNING))
        assert not events(cluster, reasons.SPEED_SETTINGS_UNSET)

    run(body)


def test_the_api_server_stores_no_default_that_would_look_like_an_explicit_value():
    (version,) = yaml.safe_load(CRD.read_text(encoding="utf-8"))["spec"]["versions"]
    aggregation = version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["aggregation"]
    assert "default" not in aggregation
    for name in ("shards", "mirrorShards", "adaptiveWait", "overlapForward", "droppedBatches"):
        assert "default" not in aggregation["properties"][name]
