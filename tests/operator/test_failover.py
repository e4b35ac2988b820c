"""Failover from the leader to a standby operator."""

from collections.abc import Callable
from typing import Any

import pytest
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from monitoring.operator_metrics import metric_sum

from backupsync.errors import BackupSyncError
from backupsync_operator.controller.informers import Informers
from backupsync_operator.k8s.leader_election import LeaseLost


def test_a_standby_is_ready_and_idle_and_continues_where_the_leader_stopped(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        first = cluster.start(identity="a")
        await cluster.api.put("backupsyncjobs", job(**forever()))
        await cluster.until("training", lambda: cluster.state() == "Running")
        standby = cluster.start(identity="b", lease_seconds=2.0)

        def ready() -> bool:
            checks = standby.http.ready
            return bool(checks) and not any(check() for check in checks.values())

        await cluster.until("the standby is ready", ready)
        assert not standby.store.jobs
        term = metric_sum(first.metrics, "backupsync_operator_term")
        await cluster.stop(first)
        await cluster.until(
            "the standby is active", lambda: metric_sum(standby.metrics, "backupsync_operator_active")
        )
        assert metric_sum(standby.metrics, "backupsync_operator_term") == term + 1
        aggregator = cluster.kubelet.aggregator("digits-aggregator-1")
        assert aggregator is not None
        await cluster.until("the new term is told", lambda: aggregator.desired.term == term + 1)
        await cluster.finish("digits-aggregator-1")
        await cluster.until("the job has succeeded", lambda: cluster.state() == "Succeeded")
        assert cluster.pods() == {f"digits-worker-{r}-1" for r in range(3)} | {"digits-aggregator-1"}
        await cluster.stop(standby)

    run(body)


def test_the_lease_is_released_before_the_watches_are_stopped(
    run: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    holders: list[str] = []

    async def body(cluster: Cluster) -> None:
        end = Informers.stop

        def stop(self: Informers) -> None:
            lease = cluster.api.get("leases", "backupsync-operator", "operators")
            holders.append(lease["spec"]["holderIdentity"] if lease else "nobody")
            end(self)

        monkeypatch.setattr(Informers, "stop", stop)
        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")

    run(body)
    assert set(holders) == {""}


def test_an_operator_that_fails_to_start_releases_the_lease(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        broken = {"kind": "Secret", "metadata": {"name": "backupsync-operator-key"}, "data": {"key": "eA=="}}
        await cluster.api.put("secrets", broken, "operators")
        operator = cluster.start()
        with pytest.raises(BackupSyncError, match="delete the Secret"):
            await cluster.until("its end", lambda: False)
        with pytest.raises(BackupSyncError):
            await cluster.stop(operator)
        lease = cluster.api.get("leases", "backupsync-operator", "operators")
        assert lease is not None
        assert lease["spec"]["holderIdentity"] == ""

    run(body)


def test_an_operator_that_lost_its_lease_ends_and_writes_nothing_more(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        operator = cluster.start(lease_seconds=2.0)
        await cluster.api.put("backupsyncjobs", job(**forever()))
        await cluster.until("training", lambda: cluster.state() == "Running")
        taken = {
            "holderIdentity": "another",
            "leaseTransitions": int(metric_sum(operator.metrics, "backupsync_operator_term")) + 1,
        }
        await cluster.api.change("leases", "backupsync-operator", {"spec": taken}, "operators")
        with pytest.raises(LeaseLost):
            await cluster.until("its end", lambda: False)
        written = len(cluster.api.writes)
        await cluster.kubelet.exit("digits-worker-0-1", 1, "a crash")
        with pytest.raises(LeaseLost):
            await cluster.stop(operator)
        assert [w for w in cluster.api.writes[written:] if w[1] != "leases"] == []
        assert (
            cluster.api.get("leases", "backupsync-operator", "operators")["spec"]["holderIdentity"]
            == "another"
        )

    run(body)
