"""Warm starts from the checkpoints of another job."""

from collections.abc import Callable
from typing import Any

from kubernetes_fakes.operator_cluster import Cluster, forever, job
from message_facts import mentions


def test_no_pod_is_created_while_the_source_claim_is_missing(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            spec = forever()
            spec["checkpoint"] = {**spec.get("checkpoint", {}), "from": {"job": "old"}}
            await cluster.api.put("backupsyncjobs", job(**spec))
            reason = "NothingToBeginWith"
            await cluster.until("it is reported", lambda: cluster.condition("Ready").get("reason") == reason)
            message = cluster.condition("Ready")["message"]
            assert mentions(message, "spec.checkpoint.from.job = old", "old-checkpoint", "does not exist")
            assert cluster.pods() == set()

            await cluster.api.put("backupsyncjobs", job(name="old", **forever()))
            await cluster.api.put("persistentvolumeclaims", {"metadata": {"name": "old-checkpoint"}})
            reason = "EarlierJobTrains"
            await cluster.until("it waits", lambda: cluster.condition("Ready").get("reason") == reason)
            assert not [name for name in cluster.pods() if name.startswith("digits")]

            await cluster.api.gone("backupsyncjobs", "old")
            await cluster.until("it trains", lambda: cluster.state() == "Running")

    run(body)
