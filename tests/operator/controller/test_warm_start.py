"""Warm starts from the checkpoints of another job."""

from collections.abc import Callable
from typing import Any

from kubernetes_fakes.operator_cluster import Cluster, forever, job
from message_facts import mentions

from backupsync.planner.kube.names import WARM_START_DIRECTORY
from backupsync.protocol.launch_config import AggregatorLaunch

from .test_resumed_jobs import launch_of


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


def test_a_running_job_is_branched_at_once_only_if_its_claim_is_shared(run: Callable[..., Any]) -> None:
    async def put_claim(cluster: Cluster, mode: str) -> None:
        claim = {"metadata": {"name": "old-checkpoint"}, "spec": {"accessModes": [mode]}}
        await cluster.api.put("persistentvolumeclaims", claim)

    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await put_claim(cluster, "ReadWriteOnce")
            await cluster.api.put("backupsyncjobs", job(name="old", **forever()))
            spec = forever()
            choice = {"iteration": 0, "continue": True}
            spec["checkpoint"] = {**spec.get("checkpoint", {}), "from": {"job": "old", **choice}}
            await cluster.api.put("backupsyncjobs", job(**spec))
            reason = "EarlierJobTrains"
            await cluster.until("it waits", lambda: cluster.condition("Ready").get("reason") == reason)
            assert mentions(cluster.condition("Ready")["message"], "ReadWriteMany", "suspend", "iteration 0")

            await put_claim(cluster, "ReadWriteMany")
            await cluster.until("it trains", lambda: cluster.state() == "Running")
            launch = launch_of(cluster, "digits-aggregator-1", AggregatorLaunch)
            assert launch.manifest["spec"]["checkpoint"]["from"] == {"path": WARM_START_DIRECTORY, **choice}
            assert launch.checkpoint_from == "{job: old, iteration: 0, continue: true}"

    run(body)
