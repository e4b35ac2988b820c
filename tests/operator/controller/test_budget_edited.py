"""A PodDisruptionBudget that was edited is repaired and blocks no pod."""

from collections.abc import Callable
from typing import Any

from kubernetes_fakes.operator_cluster import Cluster, forever, job


def test_a_budget_with_max_unavailable_is_repaired_and_pods_are_replaced(
    run: Callable[..., Any],
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.api.change(
                "poddisruptionbudgets", "digits-worker", {"spec": {"minAvailable": None, "maxUnavailable": 1}}
            )
            await cluster.api.gone("pods", "digits-worker-1-1")
            await cluster.until("its successor", lambda: "digits-worker-1-2" in cluster.pods())
            budget = cluster.api.get("poddisruptionbudgets", "digits-worker")
            assert budget is not None
            assert (budget["spec"]["minAvailable"], "maxUnavailable" in budget["spec"]) == (2, False)
            assert cluster.condition("Accepted")["status"] == "True"

    run(body)
