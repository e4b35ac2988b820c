"""A pod whose labels were edited keeps its identity and is not replaced."""

from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from monitoring.operator_metrics import metric_sum

from backupsync.planner.kube import names


@pytest.mark.parametrize(
    "labels",
    [
        {names.RANK_LABEL: "0"},
        {names.ATTEMPT_LABEL: "7"},
        {names.RANK_LABEL: "1", names.ATTEMPT_LABEL: "0", names.UID_LABEL: "x"},
    ],
)
def test_a_worker_whose_labels_were_edited_is_the_same_worker(
    run: Callable[..., Any], labels: dict[str, str | None]
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator() as operator:
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            before = cluster.pods()
            cluster.kubelet.stopped = True  # the fake kubelet relies on the labels
            await cluster.api.change("pods", "digits-worker-1-1", {"metadata": {"labels": labels}})
            reconciles = metric_sum(
                operator.metrics, "backupsync_operator_reconcile_seconds_count", {"outcome": "ok"}
            )

            def reconciled() -> bool:
                name = "backupsync_operator_reconcile_seconds_count"
                return metric_sum(operator.metrics, name, {"outcome": "ok"}) > reconciles

            await cluster.until("a reconcile", reconciled)
            assert cluster.pods() == before
            ranks = {r["rank"]: r["pod"] for r in cluster.status()["ranks"]}
            assert ranks[1] == "digits-worker-1-1"

    run(body)
