"""What the whole operator counts and reports when a machine or the aggregator goes without warning."""

import pytest
from kubernetes_fakes.fake_cluster import StubAggregator
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from message_facts import mentions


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


def test_a_crash_after_quiet_training_reports_all_the_iterations_that_it_has_cost(run, monkeypatch):
    only_the_first_checkpoint = property(lambda _: 0, lambda *_: None)
    monkeypatch.setattr(StubAggregator, "saved", only_the_first_checkpoint, raising=False)

    async def body(cluster):
        async with cluster.operator(progress_seconds=0.1):
            await cluster.api.put("backupsyncjobs", job(**forever(durable=True)))
            await cluster.until("training", lambda: cluster.state() == "Running")
            aggregator = cluster.kubelet.aggregator("digits-aggregator-1")
            await cluster.until("nothing but progress", lambda: aggregator.iteration > 5)
            aggregator.iteration = 2000
            await cluster.until("shown", lambda: cluster.status()["progress"]["iteration"] >= 2000)
            await cluster.kubelet.exit("digits-aggregator-1", 137)
            (message,) = await cluster.until("the event", lambda: said(cluster, "TrainingResumed"))
            assert any(f"{count:,} iterations" in message for count in range(2000, aggregator.iteration + 1))

    run(body)


@pytest.mark.parametrize("answers", [True, False])
def test_a_new_operator_asks_an_aggregator_on_a_lost_node_before_it_replaces_it(run, answers):
    unreachable = {"type": "Ready", "status": "Unknown", "lastTransitionTime": "2020-01-01T00:00:00Z"}

    async def body(cluster):
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever(durable=True)))
            await cluster.until("training", lambda: cluster.state() == "Running")
        aggregator = cluster.kubelet.aggregator("digits-aggregator-1")
        aggregator.mute = not answers
        await cluster.api.put("nodes", {"metadata": {"name": "n"}, "status": {"conditions": [unreachable]}})
        await cluster.api.change("pods", "digits-aggregator-1", {"spec": {"nodeName": "n"}})
        async with cluster.operator():
            await cluster.until(
                "a decision", lambda: aggregator.desired.notice or said(cluster, "AggregatorReplaced")
            )
            assert bool(aggregator.desired.notice) is answers

    run(body)
