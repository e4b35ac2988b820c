"""A foreground deletion waits for a job's pods, and the operator does not prolong it."""

from collections.abc import Callable
from typing import Any

from kubernetes_fakes.fake_api import Object, Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever, job

DELETING = {"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z", "finalizers": ["foregroundDeletion"]}}


def blocks(held: Object) -> bool:
    return any(owner["blockOwnerDeletion"] for owner in held["metadata"].get("ownerReferences", ()))


def test_the_pods_of_a_job_that_is_being_deleted_are_not_replaced(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever(durable=True)))
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert all(map(blocks, cluster.api.all("pods")))
            await cluster.api.change("backupsyncjobs", "digits", DELETING)
            for pod in cluster.pods():
                await cluster.api.gone("pods", pod)
            await cluster.quiet()
            assert cluster.pods() == set()

    run(body)


def test_a_deletion_ends_the_creation_of_pods(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(workers=200, **forever()))
            await cluster.until("the first pod", cluster.pods)
            await cluster.api.change("backupsyncjobs", "digits", DELETING)
            await cluster.quiet()
            assert len(cluster.pods()) < 200

    run(body)


def test_a_role_that_may_not_update_finalizers_still_runs_jobs(run: Callable[..., Any]) -> None:
    def refuse(verb: str, plural: str, name: str, body: Object) -> Refusal | None:
        message = (
            f'{plural} "{name}" is forbidden: cannot set blockOwnerDeletion if an ownerReference refers to a '
            "resource you can't set finalizers on"
        )
        return Refusal(403, "Forbidden", message) if verb == "POST" and blocks(body) else None

    async def body(cluster: Cluster) -> None:
        cluster.api.refuse = refuse
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job())
            await cluster.until("the job has succeeded", lambda: cluster.state() == "Succeeded")
            assert all(pod["metadata"]["ownerReferences"] for pod in cluster.api.all("pods"))

    run(body)
