"""Each job has its own key Secret for as long as it exists."""

from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job


def keys(cluster: Cluster) -> set[str]:
    found = {secret["metadata"]["name"] for secret in cluster.api.all("secrets")}
    return {name for name in found if name.startswith("digits-key")}


def test_a_deleted_key_is_recreated_with_the_same_value(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("backupsync_operator.controller.child_objects.STARTING_SECONDS", 0.0)

    async def body(cluster: Cluster) -> None:
        cluster.kubelet.runs = lambda _: False
        async with cluster.operator() as operator:
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("the pods", lambda: len(cluster.pods()) == 4)
            (name,) = keys(cluster)
            key = cluster.api.get("secrets", name)
            assert key is not None
            await cluster.api.gone("secrets", name)
            for job_ in operator.store.jobs:
                operator.queue.add(job_)  # a resync
            made = await cluster.until("the key", lambda: cluster.api.get("secrets", name))
            assert made["data"] == key["data"]

    run(body)


def test_the_key_of_an_earlier_job_with_the_same_name_is_not_reused(
    run: Callable[..., Any],
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            (before,) = keys(cluster)
            held = cluster.api.get("secrets", before)
            assert held is not None
            await cluster.api.gone("backupsyncjobs", "digits")
            # The garbage collector takes its time.
            left = {**held, "metadata": {**held["metadata"], "ownerReferences": []}}
            await cluster.api.put("secrets", left)
            created = await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            (own,) = keys(cluster) - {before}
            key = cluster.api.get("secrets", own)
            assert key is not None
            assert key["metadata"]["ownerReferences"][0]["uid"] == created["metadata"]["uid"]
            assert key["data"] != held["data"]

    run(body)


def mounted_keys(cluster: Cluster) -> set[str]:
    """Return the contents of the Secrets that the pods mount."""
    volumes = (volume for pod in cluster.api.all("pods") for volume in pod["spec"]["volumes"])
    mounted = {volume["secret"]["secretName"] for volume in volumes if "secret" in volume}
    return {s["data"]["key"] for s in cluster.api.all("secrets") if s["metadata"]["name"] in mounted}


async def start_job_and_lose_key(cluster: Cluster, *, durable: bool) -> None:
    async with cluster.operator(progress_seconds=0.1):
        await cluster.api.put("backupsyncjobs", job(**forever(durable=durable)))
        await cluster.until("training", lambda: cluster.state() == "Running")
    await cluster.api.gone("secrets", "backupsync-operator-key", "operators")


def test_after_a_lost_key_all_pods_of_a_durable_job_get_a_new_secret(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await start_job_and_lose_key(cluster, durable=True)
        (old,) = mounted_keys(cluster)
        async with cluster.operator():
            pods = {"digits-aggregator-2", *(f"digits-worker-{rank}-2" for rank in range(3))}
            await cluster.until("new pods", lambda: cluster.pods() == pods)
            (new,) = mounted_keys(cluster)
            assert (new != old, cluster.condition("KeyMismatch")) == (True, {})

    run(body)


def test_the_secret_of_a_lost_key_is_never_created_with_the_new_one(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await start_job_and_lose_key(cluster, durable=False)
        await cluster.api.gone("secrets", *keys(cluster))
        cluster.kubelet.stopped = True
        await cluster.api.change("pods", "digits-worker-0-1", {"status": None})
        async with cluster.operator():
            await cluster.until("the condition", lambda: cluster.condition("KeyMismatch"))
            assert cluster.condition("KeyMismatch")["reason"] == "OperatorLockedOut"
            assert keys(cluster) == set()

    run(body)
