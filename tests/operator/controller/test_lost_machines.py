"""What the whole operator counts and reports when a machine or the aggregator goes without warning."""

import pytest
from message_facts import mentions
from operator_cluster import Cluster, forever, job


def said(cluster: Cluster, reason: str) -> list[str]:
    return [event["message"] for event in cluster.api.all("events") if event["reason"] == reason]


@pytest.mark.parametrize(
    ("pod", "reason"),
    [("digits-worker-2-1", "WorkerReplaced"), ("digits-aggregator-1", "AggregatorReplaced")],
)
def test_a_pod_on_a_deleted_node_is_replaced_at_once_and_without_a_crash(run, pod, reason):
    async def body(cluster):
        await cluster.api.put("nodes", {"metadata": {"name": "spot"}})
        async with cluster.operator():
            policy = {"backoffLimit": 0, "nodeLostGraceSeconds": 3600}
            await cluster.api.put("backupsyncjobs", job(**forever(durable=True), runPolicy=policy))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.api.change("pods", pod, {"spec": {"nodeName": "spot"}})
            await cluster.quiet()
            if aggregator := cluster.kubelet.aggregator(pod):
                aggregator.mute = True
            await cluster.api.gone("nodes", "spot")
            (message,) = await cluster.until("the event", lambda: said(cluster, reason))
            assert mentions(message, "node spot was removed")
            await cluster.until("its deletion", lambda: pod not in cluster.pods())
            assert cluster.state() == "Running"

    run(body)
