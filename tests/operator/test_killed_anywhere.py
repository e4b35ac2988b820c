"""An operator that is killed before or after any write and restarted converges to the same objects."""

import asyncio
import itertools
from collections.abc import Callable
from functools import partialmethod
from typing import Any

import pytest
from kubernetes_fakes.api_errors import Refusal
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from monitoring.operator_metrics import metric_sum

from backupsync_operator.controller.workqueue import WorkQueue


async def full_lifecycle(cluster: Cluster) -> None:
    """Create, train, scale up, suspend, resume and finish a job. The outcome must be deterministic."""
    api = cluster.api
    await api.put("backupsyncjobs", job(**forever(durable=True)))
    await cluster.until("training", lambda: cluster.state() == "Running")
    await api.change("backupsyncjobs", "digits", {"spec": {"aggregation": {"backupWorkers": 2}}})
    await cluster.until("one more", lambda: "digits-worker-3-1" in cluster.running_pods())
    await api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": True}}})
    await cluster.until("suspension", lambda: cluster.state() == "Suspended" and not cluster.pods())
    await api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": False}}})
    await cluster.until("training again", lambda: cluster.state() == "Running")
    # N workers are enough to train, and a job that finishes now would never get its backups' pods.
    workers = {f"digits-worker-{rank}-2" for rank in range(4)}
    await cluster.until("the backups", lambda: workers <= set(cluster.running_pods()))
    await cluster.finish("digits-aggregator-2")
    await cluster.until("the end", lambda: cluster.state() == "Succeeded" and not cluster.running_pods())
    await cluster.until("no budget", lambda: not api.all("poddisruptionbudgets"))


def outcome(cluster: Cluster) -> dict[str, Any]:
    """Everything that must not depend on when the operator was killed."""
    status = cluster.status()
    job = cluster.api.get("backupsyncjobs", "digits")
    assert job is not None
    uid = job["metadata"]["uid"][:8]
    return {
        "objects": sorted(
            (plural, held["metadata"]["name"].replace(uid, "UID"), held.get("status", {}).get("phase"))
            for plural in ("pods", "services", "persistentvolumeclaims", "secrets")
            for held in cluster.api.all(plural)
        ),
        "selector": [s["spec"]["selector"]["backupsync.dev/attempt"] for s in cluster.api.all("services")],
        "members": [(r["rank"], r["attempt"]) for r in status["ranks"]],
        "budgets": [(r["crashesTotal"], r["losses"], r["evictions"]) for r in status["ranks"]],
        "conditions": {c["type"]: (c["status"], c["reason"]) for c in status["conditions"]},
        "epoch": status["aggregator"]["epoch"],
    }


@pytest.fixture(scope="module")
def wanted(run: Callable[..., Any]) -> dict[str, Any]:
    """The outcome of a run in which the operator is never killed."""

    async def undisturbed(cluster: Cluster) -> dict[str, Any]:
        async with cluster.operator():
            await full_lifecycle(cluster)
        return outcome(cluster)

    return run(undisturbed)


class OperatorKiller:
    """Kills and restarts the operator at every `patience`-th write."""

    def __init__(self, cluster: Cluster, patience: int, moment: str) -> None:
        self.cluster, self.patience = cluster, patience
        self.operator = cluster.start()
        self.kills, self._writes, self._dying = 0, 0, asyncio.Event()
        self._over = False
        setattr(cluster.api, moment, self._count)

    def _count(self, verb: str, plural: str, name: str) -> None:
        if plural in ("leases", "events") or self._dying.is_set() or self._over:
            return
        self._writes += 1
        if self._writes == self.patience:
            self.cluster.sever(self.operator)
            self._dying.set()

    async def disable(self) -> None:
        """Stop killing the operator."""
        self._over = True
        await self.cluster.until("the last kill", lambda: not self._dying.is_set())

    async def reap(self) -> None:
        while True:
            await self._dying.wait()
            await self.cluster.kill(self.operator)
            self.operator = self.cluster.start()
            self.kills, self._writes = self.kills + 1, 0
            self._dying.clear()


async def disturbed(cluster: Cluster, patience: int, moment: str) -> tuple[dict[str, Any], int]:
    killer = OperatorKiller(cluster, patience, moment)
    async with cluster.beside(killer.reap()):
        await full_lifecycle(cluster)
        await killer.disable()
    assert metric_sum(killer.operator.metrics, "backupsync_operator_overlapping_reconciles_total") == 0
    await cluster.stop(killer.operator)
    return outcome(cluster), killer.kills


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    # Two writes precede any progress: the operator's term in the status, and the Secret it cannot read.
    ("patience", "moment"),
    [(3, "after"), (4, "before"), (4, "after"), (6, "before")],
)
def test_killed_at_any_write_it_creates_the_same_objects(
    run: Callable[..., Any], wanted: dict[str, Any], patience: int, moment: str
) -> None:
    found, kills = run(lambda cluster: disturbed(cluster, patience, moment))
    print(f"killed {kills} times, {moment} every write number {patience}")
    assert found == wanted
    assert kills >= 4


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("code", "reason"), [(429, "TooManyRequests"), (500, "InternalError"), (409, "Conflict")]
)
@pytest.mark.usefixtures("_short_rejection_backoff")
def test_with_every_third_write_rejected_it_creates_the_same_objects(
    run: Callable[..., Any], wanted: dict[str, Any], monkeypatch: pytest.MonkeyPatch, code: int, reason: str
) -> None:
    monkeypatch.setattr(WorkQueue, "__init__", partialmethod(WorkQueue.__init__, first_pause=0.05))
    asked = itertools.count(1)

    def refuse(verb: str, plural: str, name: str, body: dict[str, Any]) -> Refusal | None:
        if plural in ("leases", "events") or next(asked) % 3:
            return None
        return Refusal(code, reason, f"{verb} {plural} {name}: not this time")

    async def disturbed(cluster: Cluster) -> dict[str, Any]:
        async with cluster.operator() as operator:
            cluster.api.refuse = refuse
            await full_lifecycle(cluster)
            cluster.api.refuse = lambda *_: None
            bugs = metric_sum(
                operator.metrics, "backupsync_operator_reconcile_seconds_count", {"outcome": "bug"}
            )
        assert bugs == 0
        return outcome(cluster)

    assert run(disturbed) == wanted
