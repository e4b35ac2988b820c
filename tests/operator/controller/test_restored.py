"""A job that is restored from a backup has a new uid and resumes from the checkpoints of its old one."""

from collections.abc import Callable
from typing import Any

import pytest
from documents import merged
from kubernetes_fakes.fake_api import Object
from kubernetes_fakes.operator_cluster import Cluster, forever, job
from kubernetes_fakes.pod_rendering import environment

from backupsync.planner.kube.checkpoint_storage import run_uid
from backupsync.protocol.launch_config import AggregatorLaunch

ON_A_CLAIM = forever(durable=True)
IN_A_STORE = forever() | {"checkpoint": {"path": "s3://bucket/digits"}}
SHARED_CLAIM = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
KINDS = {
    "aggregator": ON_A_CLAIM,
    "ddp": {
        "program": {"script": "train.py", "ddp": True, "resumes": True},
        "training": {},
        "checkpoint": {"volumeClaimTemplate": {"spec": SHARED_CLAIM}},
    },
}


async def suspend(cluster: Cluster, value: bool) -> None:
    await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": value}}})


async def back_up(cluster: Cluster, spec: Object, state: str = "Running") -> Object:
    """Return a job that has trained, as it is in this state."""
    await cluster.api.put("backupsyncjobs", job(**spec))
    await cluster.until("training", lambda: cluster.state() == "Running")
    if state == "Suspended":
        await suspend(cluster, True)
    elif state == "Succeeded":
        await cluster.finish("digits-aggregator-1")
    await cluster.until(state, lambda: cluster.state() == state)
    return cluster.api.get("backupsyncjobs", "digits") or {}


async def restore(cluster: Cluster, saved: Object, name: str = "digits", *, late: bool = False) -> None:
    """Recreate the job. If `late`, its status arrives after the operator has started it as a new job."""
    if name == "digits":
        await cluster.api.gone("backupsyncjobs", name)
    manifest = job(name) | {"spec": saved["spec"]}
    if late:
        await cluster.api.put("backupsyncjobs", manifest)
        await cluster.until("it trains again", lambda: cluster.state(name) == "Running")
        await cluster.api.change("backupsyncjobs", name, {"status": saved["status"]})
    else:
        await cluster.api.put("backupsyncjobs", manifest | {"status": saved["status"]})
    uid = (cluster.api.get("backupsyncjobs", name) or {})["metadata"]["uid"]
    await cluster.until("it is taken over", lambda: cluster.status(name)["memory"].get("restored_as") == uid)


async def launched(cluster: Cluster, name: str = "digits") -> AggregatorLaunch:
    """Wait until the job trains again, and return its aggregator's launch configuration."""
    await cluster.until("training", lambda: cluster.state(name) == "Running")
    pod = cluster.api.get("pods", cluster.status(name)["aggregator"]["pod"])
    launch: AggregatorLaunch = environment(pod, AggregatorLaunch)
    return launch


@pytest.mark.parametrize(
    ("spec", "state", "late"),
    [(ON_A_CLAIM, "Suspended", False), (ON_A_CLAIM, "Running", True), (IN_A_STORE, "Running", False)],
    ids=["suspended", "its status comes late", "in a store"],
)
def test_a_restored_job_resumes(run: Callable[..., Any], spec: Object, state: str, late: bool) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            saved = await back_up(cluster, spec, state)
            uid = saved["metadata"]["uid"]
            await restore(cluster, saved, late=late)
            await suspend(cluster, False)
            launch = await launched(cluster)
            assert (launch.uid, launch.begun) == (uid, True)
            assert str(launch.checkpoint_directory).endswith(uid if spec is ON_A_CLAIM else "/digits")
            assert launch.epoch > 1
            await cluster.until("one set of pods", lambda: len(cluster.running_pods()) == 4)

            await restore(cluster, cluster.api.get("backupsyncjobs", "digits") or {})
            assert (await launched(cluster)).uid == uid, "also from a backup of the restored job"

    run(body)


def test_a_finished_job_stays_finished_and_keeps_its_model(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            saved = await back_up(cluster, ON_A_CLAIM, "Succeeded")
            await restore(cluster, saved, late=True)
            await cluster.until("nothing runs", lambda: not cluster.running_pods())
            assert cluster.state() == "Succeeded"
            assert run_uid(cluster.api.get("backupsyncjobs", "digits") or {}) == saved["metadata"]["uid"]

    run(body)


@pytest.mark.parametrize("state", ["Running", "Suspended"])
def test_a_job_that_is_restored_without_its_claim_fails(run: Callable[..., Any], state: str) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            saved = await back_up(cluster, ON_A_CLAIM, state)
            cluster.kubelet.runs = lambda _: False  # as no pod starts without its claim
            await cluster.api.gone("persistentvolumeclaims", "digits-checkpoint")
            await restore(cluster, saved)
            await suspend(cluster, False)
            await cluster.until("its end", lambda: cluster.state() == "Failed")
            assert cluster.condition("Failed")["reason"] == "NoCheckpoint"
            assert "spec.checkpoint.from" in cluster.condition("Failed")["message"]

    run(body)


@pytest.mark.parametrize("kind", KINDS)
def test_a_job_fails_if_its_claim_goes_while_its_new_pods_are_pending(
    run: Callable[..., Any], kind: str
) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            saved = await back_up(cluster, KINDS[kind])
            cluster.kubelet.runs = lambda _: False
            await restore(cluster, saved)
            await cluster.until("the new pods", lambda: "digits-aggregator-2" in cluster.pods())
            await cluster.quiet()
            assert cluster.state() != "Failed"
            await cluster.api.gone("persistentvolumeclaims", "digits-checkpoint")
            await cluster.until("its end", lambda: cluster.state() == "Failed")
            assert cluster.condition("Failed")["reason"] == "NoCheckpoint"
            assert "PVC digits-checkpoint was deleted" in cluster.condition("Failed")["message"]

    run(body)


def test_a_copy_does_not_take_the_store_of_a_job_that_still_exists(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            saved = await back_up(cluster, IN_A_STORE)
            await restore(cluster, saved, "copy")
            assert (await launched(cluster, "copy")).uid != saved["metadata"]["uid"]

    run(body)


def test_a_job_whose_script_had_not_ended_does_not_succeed_by_being_restored(run: Callable[..., Any]) -> None:
    async def body(cluster: Cluster) -> None:
        async with cluster.operator():
            saved = await back_up(cluster, ON_A_CLAIM | {"program": {"script": "train.py"}})
            waiting = merged(saved, {"status": {"memory": {"scripts": {"since": 1.0}}}})
            await restore(cluster, waiting)
            await cluster.until("its end", lambda: cluster.state() in ("Failed", "Succeeded"))
            assert cluster.condition("Failed")["reason"] == "ScriptInterrupted"

    run(body)
