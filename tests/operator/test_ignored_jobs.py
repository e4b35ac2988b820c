"""Jobs and namespaces that the operator does not touch."""

from collections.abc import Callable
from typing import Any

from kubernetes_fakes.operator_cluster import Cluster, job


def test_a_job_of_another_controller_is_not_touched(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            other = job("other", runPolicy={"managedBy": "kueue.x-k8s.io/multikueue"})
            await cluster.api.put("backupsyncjobs", other)
            ours = job(runPolicy={"managedBy": "backupsync.dev/operator"})
            await cluster.api.put("backupsyncjobs", ours)
            await cluster.until("the second has succeeded", lambda: cluster.state() == "Succeeded")
            assert cluster.status("other") == {}
            assert not any("other" in name for _, _, name in cluster.api.writes)

    run(body)


def test_a_malformed_memory_stops_only_its_own_job(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        broken = job("broken") | {"status": {"memory": {"phase": 7}}}
        await cluster.api.put("backupsyncjobs", broken)
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job())
            await cluster.until("the other has succeeded", lambda: cluster.state() == "Succeeded")
            assert not any("broken" in name for name in cluster.pods())
            await cluster.until(
                "it is reported", lambda: "MemoryUnreadable" in str(cluster.api.all("events"))
            )

    run(body)


def test_a_namespaced_operator_makes_no_request_outside_its_namespace(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await cluster.api.put("backupsyncjobs", job("elsewhere"), "other")
        async with cluster.operator(namespaces=("default",)):
            await cluster.api.put("backupsyncjobs", job())
            await cluster.until("the job has succeeded", lambda: cluster.state() == "Succeeded")
        assert {namespace for _, namespace in cluster.api.reads} == {"default", "operators"}
        assert "nodes" not in {plural for plural, _ in cluster.api.reads}
        assert not any("elsewhere" in name for _, _, name in cluster.api.writes)

    run(body)
