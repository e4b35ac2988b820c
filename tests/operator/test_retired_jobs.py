"""Jobs with a chief, as the previous operator left them in a cluster, are explained and left alone."""

import json
from collections.abc import Callable
from typing import Any

import pytest
from documents import Object, merged
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from message_facts import mentions
from monitoring.operator_metrics import metric_sum
from tools import ROOT

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.spec.retired import UPGRADE_STEP

pytestmark = pytest.mark.usefixtures("_frequent_sweeps")

STORED = ROOT / "tests/versions/data/chief/cluster"
LONG_AGO = "2026-01-01T00:00:00Z"
QUEUED = {"metadata": {"labels": {"kueue.x-k8s.io/queue-name": "team-a"}}}
TERMINATING = {"metadata": {"deletionTimestamp": LONG_AGO, "deletionGracePeriodSeconds": 30}}
DELETING = {"metadata": {"deletionTimestamp": LONG_AGO, "finalizers": ["foregroundDeletion"]}}
NO_OWNER = {"metadata": {"ownerReferences": None}}
CHIEF = "running-chief-1"


def stored(file: str) -> Object:
    return json.loads((STORED / file).read_text().replace('"namespace": "team"', '"namespace": "default"'))


async def load(cluster: Cluster, name: str, change: Object | None = None) -> Object:
    """Put a stored job, with `change` merged over it, and its children into the cluster."""
    resource = await cluster.api.put("backupsyncjobs", merged(stored(f"{name}.job.json"), change or {}))
    for child in stored(f"{name}.children.json")["items"]:
        await cluster.api.put(f"{child['kind'].lower()}s", child)
    return resource


async def put_workload(cluster: Cluster, resource: Object) -> None:
    """Give a job the Workload of one that Kueue has admitted and is now preempting."""
    name = resource["metadata"]["name"]
    uid = resource["metadata"]["uid"]
    metadata = {
        "name": f"{name}-backupsync",
        "labels": names.job_labels(name, uid),
        "ownerReferences": [{"kind": "BackupSyncJob", "name": name, "uid": uid}],
    }
    pod_sets = [{"name": role, "count": 1} for role in ("aggregator", "worker", "chief")]
    conditions = [
        {"type": kind, "status": "True", "reason": kind, "message": "", "lastTransitionTime": LONG_AGO}
        for kind in ("QuotaReserved", "Admitted", "Evicted")
    ]
    spec = {"queueName": "team-a", "podSets": pod_sets}
    await cluster.api.put(
        "workloads", {"metadata": metadata, "spec": spec, "status": {"conditions": conditions}}
    )


async def lose_node(cluster: Cluster, name: str) -> None:
    condition = {"type": "Ready", "status": "Unknown", "lastTransitionTime": LONG_AGO}
    await cluster.api.put("nodes", {"metadata": {"name": name}, "status": {"conditions": [condition]}})


async def settle(cluster: Cluster, operator: Any) -> None:
    """Wait until another job has run to its end beside the stored one, and garbage has been collected."""
    name = f"other{len(cluster.api.all('backupsyncjobs'))}"
    await cluster.api.put("backupsyncjobs", job(name))
    await cluster.until("the other job has succeeded", lambda: cluster.state(name) == "Succeeded")
    meta = {"name": "gone-worker-0-1", "labels": names.job_labels("gone", "no-such-uid")}
    await cluster.api.put("pods", {"metadata": meta, "status": {"phase": "Failed"}})
    await cluster.until("a sweep", lambda: meta["name"] not in cluster.pods())
    await cluster.quiet()
    assert (
        metric_sum(operator.metrics, "backupsync_operator_reconcile_seconds_count", {"outcome": "bug"}) == 0
    )


def writes_to(cluster: Cluster, name: str) -> list[tuple[str, str, str]]:
    return [write for write in cluster.api.writes if write[2].startswith(name)]


def without_accepted(status: Object) -> Object:
    return status | {"conditions": [c for c in status.get("conditions", ()) if c["type"] != "Accepted"]}


WAITS_FOR_QUOTA = {"refusal": "exceeded quota", "demand": "d", "since": 0.0, "trying": True}
UNFINISHED = {
    "running": ("running", {}),
    "suspended": ("suspended", {}),
    "resumed": ("suspended", {"metadata": {"generation": 3}, "spec": {"runPolicy": {"suspend": False}}}),
    "never reconciled": ("suspended", {"status": None, "spec": {"runPolicy": {"suspend": False}}}),
    "waiting for quota": (
        "running",
        {"status": {"state": "Pending", "memory": {"phase": "Pending", "quota_wait": WAITS_FOR_QUOTA}}},
    ),
    "restored": ("running", {"status": {"memory": {"progress": {"uid": "of-the-original"}}}}),
    "unreadable memory": ("running", {"status": {"memory": {"phase": 7}}}),
}


@pytest.mark.parametrize(("name", "change"), UNFINISHED.values(), ids=UNFINISHED)
def test_an_unfinished_job_gets_one_condition_and_nothing_else(
    run: Callable[..., Any], name: str, change: Object
) -> None:
    async def body(cluster: Cluster) -> None:
        before = (await load(cluster, name, change)).get("status", {})
        async with cluster.operator() as operator:  # with a new key, as if the old one were lost
            await settle(cluster, operator)
            refused = {"job_name": name, "type": "Accepted", "status": "False"}
            assert metric_sum(operator.metrics, "backupsync_job_condition", refused) == 1
        assert writes_to(cluster, name) == [("PATCH", "backupsyncjobs/status", name)]
        assert without_accepted(cluster.status(name)) == without_accepted(before)
        condition = cluster.condition("Accepted", name)
        assert (condition["status"], condition["reason"]) == ("False", reasons.UNSUPPORTED_JOB)
        assert mentions(condition["message"], "spec.program.chief", "unattended", "get-files", "delete")
        assert UPGRADE_STEP in condition["message"]

    run(body)


def test_nothing_that_happens_to_a_running_job_causes_another_write(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await put_workload(cluster, await load(cluster, "running", QUEUED))
        tracked = {"metadata": {"labels": {names.INSTANCE_LABEL: "running"}}}
        await cluster.api.change("persistentvolumeclaims", "running-checkpoint", tracked)
        async with cluster.operator(kueue=True):
            await cluster.until("the condition", lambda: writes_to(cluster, "running"))
            await cluster.quiet()
        async with cluster.operator(kueue=True) as operator:
            await cluster.kubelet.exit("running-worker-0-1", 1)
            await cluster.api.gone("pods", "running-shard-0-1")
            await cluster.api.gone("services", "running-shard")
            await cluster.api.change("pods", CHIEF, NO_OWNER)
            await lose_node(cluster, "node2")
            await cluster.api.change("backupsyncjobs", "running", {"spec": {"runPolicy": {"suspend": True}}})
            await settle(cluster, operator)
        assert writes_to(cluster, "running") == [("PATCH", "backupsyncjobs/status", "running")]

    run(body)


@pytest.mark.parametrize("state", ["Succeeded", "Failed"])
def test_a_finished_job_stays_as_it_is(run: Callable[..., Any], state: str) -> None:
    async def body(cluster: Cluster) -> None:
        await load(cluster, "finished", {"status": {"state": state}})
        async with cluster.operator() as operator:
            await settle(cluster, operator)
            assert metric_sum(operator.metrics, "backupsync_operator_jobs") == 2
        assert writes_to(cluster, "finished") == []

    run(body)


def test_a_deleted_job_leaves_only_its_checkpoint_volume(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await put_workload(cluster, await load(cluster, "running", QUEUED))
        await cluster.api.change("pods", CHIEF, NO_OWNER)
        async with cluster.operator(kueue=True) as operator:
            await cluster.until("the condition", lambda: writes_to(cluster, "running"))
            await cluster.api.gone("backupsyncjobs", "running")
            await cluster.until("its pods are gone", lambda: not cluster.pods())
            await cluster.until(
                "its metrics are gone", lambda: not metric_sum(operator.metrics, "backupsync_job_condition")
            )
        assert [name for _, _, name in cluster.api.objects if "running" in name] == ["running-checkpoint"]

    run(body)


def test_a_lost_node_does_not_block_a_foreground_deletion(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        cluster.kubelet.stopped = True
        await load(cluster, "running", DELETING)
        await lose_node(cluster, "node2")
        await cluster.api.change("pods", CHIEF, TERMINATING)
        async with cluster.operator():
            await cluster.until("the chief's pod is gone", lambda: CHIEF not in cluster.pods())
            await cluster.quiet()
        assert writes_to(cluster, "running") == [("DELETE", "pods", CHIEF)]

    run(body)


def test_a_job_that_has_only_an_unused_template_for_a_chief_runs(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        await cluster.api.put("backupsyncjobs", job(chief={"template": {"spec": {}}}, **forever()))
        async with cluster.operator():
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert "chief" not in str(cluster.api.all("pods"))

    run(body)
