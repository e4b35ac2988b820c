"""Objects whose owner references were removed still belong to their job and are deleted with it."""

from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job

from backupsync.planner.kube import names

NO_OWNER = {"metadata": {"ownerReferences": None}}


@pytest.mark.parametrize("name", ["digits-worker-1-1", "digits-aggregator-1"])
def test_a_pod_without_an_owner_keeps_running_and_is_deleted_with_its_job(
    run: Callable[..., Any], name: str
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator() as operator:
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            before = cluster.pods()
            await cluster.api.change("pods", name, NO_OWNER)
            await cluster.quiet()
            assert cluster.pods() == before, "nothing was started in its place"
            assert cluster.state() == "Running"
            operator.request_resync()
            await cluster.quiet()
            assert cluster.pods() == before, "it is not garbage while its job exists"

            await cluster.api.gone("backupsyncjobs", "digits")
            await cluster.until("the job is forgotten", lambda: not operator.store.jobs)
            operator.request_resync()
            await cluster.until("nothing is left", lambda: not cluster.pods())

    run(body)


def test_a_copy_of_a_pod_under_another_name_is_left_alone(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator() as operator:
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            pod = cluster.api.get("pods", "digits-worker-1-1")
            assert pod is not None
            meta = {"name": "my-copy", "namespace": "default", "labels": pod["metadata"]["labels"]}
            await cluster.api.put("pods", {**pod, "metadata": meta})
            await cluster.api.gone("backupsyncjobs", "digits")
            await cluster.until("the job is forgotten", lambda: not operator.store.jobs)
            operator.request_resync()
            await cluster.until("its own are gone", lambda: cluster.pods() <= {"my-copy"})
            await cluster.quiet()
            assert cluster.pods() == {"my-copy"}

    run(body)


def test_orphaned_objects_are_adopted_by_the_next_job_of_the_same_name(
    run: Callable[..., Any],
) -> None:
    """`kubectl delete --cascade=orphan`, and the manifest applied again."""

    async def body(cluster: Cluster) -> None:
        async with cluster.operator() as operator:
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            for plural in ("pods", "secrets", "services", "poddisruptionbudgets"):
                for held in cluster.api.all(plural):
                    if held["metadata"]["namespace"] == "default":
                        await cluster.api.change(plural, held["metadata"]["name"], NO_OWNER)
            await cluster.api.gone("backupsyncjobs", "digits")
            await cluster.until("the job is forgotten", lambda: not operator.store.jobs)
            operator.request_resync()
            await cluster.until("its pods are gone", lambda: not cluster.pods())

            new = await cluster.api.put("backupsyncjobs", job(workers=3, **forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            uid = new["metadata"]["uid"]
            service = cluster.api.get("services", "digits-aggregator")
            budget = cluster.api.get("poddisruptionbudgets", "digits-worker")
            assert service is not None
            assert budget is not None
            for held, selector in (
                (service, service["spec"]["selector"]),
                (budget, budget["spec"]["selector"]["matchLabels"]),
            ):
                assert [owner["uid"] for owner in held["metadata"]["ownerReferences"]] == [uid]
                assert held["metadata"]["labels"][names.UID_LABEL] == selector[names.UID_LABEL] == uid
            assert budget["spec"]["minAvailable"] == 3

    run(body)
