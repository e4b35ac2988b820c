"""A status that was overwritten by another client is restored, and the job continues."""

from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job


@pytest.mark.parametrize("durable", [True, False])
def test_a_wiped_status_is_restored(run: Callable[..., Any], durable: bool) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(progress_seconds=0.2):
            await cluster.api.put("backupsyncjobs", job(**forever(durable=durable)))
            await cluster.until("training", lambda: cluster.state() == "Running")
            wiped = dict.fromkeys(cluster.status())
            await cluster.api.change("backupsyncjobs", "digits", {"status": wiped})
            await cluster.until("it runs again", lambda: cluster.state() == "Running")

    run(body)


def test_a_forged_state_is_corrected(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator(progress_seconds=0.2):
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            made_up = {"state": "Succeeded", "message": "as I say"}
            await cluster.api.change("backupsyncjobs", "digits", {"status": made_up})
            await cluster.until("it runs, as it did", lambda: cluster.state() == "Running")
            assert "digits-aggregator-2" not in cluster.pods()

    run(body)
