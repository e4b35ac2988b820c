"""The operator warns about a shared claim by its access modes, and restarts no pod for the annotation."""

import pytest
from kubernetes_fakes.operator_cluster import forever, job

from backupsync import reasons
from backupsync.kube.shared_claims import KEEP, PERMISSIONS_ANNOTATION

KEEPS = {"annotations": {PERMISSIONS_ANNOTATION: KEEP}}
POD = {
    "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "team"}}],
    "containers": [{"name": "worker", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
}


async def start_job(cluster, mode):
    claim = {"metadata": {"name": "team", "namespace": "default"}, "spec": {"accessModes": [mode]}}
    await cluster.api.put("persistentvolumeclaims", claim)
    await cluster.api.put("backupsyncjobs", job(worker={"template": {"spec": POD}}, **forever()))
    await cluster.until("training", lambda: cluster.state() == "Running")


@pytest.mark.parametrize(
    ("mode", "settings", "warns"),
    [
        ("ReadWriteMany", {}, True),
        ("ReadWriteOnce", {}, False),
        ("ReadWriteMany", {"worker_pods": KEEPS}, False),
        ("ReadWriteMany", {"openshift": True}, False),
    ],
)
def test_the_event_depends_on_the_access_mode_and_the_installation(run, mode, settings, warns):
    async def body(cluster):
        def reported():
            return {event["reason"] for event in cluster.api.all("events")}

        async with cluster.operator(**settings):
            await start_job(cluster, mode)
            await cluster.until("a later event", lambda: reasons.RUNNING in reported())
            assert (reasons.VOLUME_PERMISSIONS in reported()) is warns

    run(body)


def test_an_operator_that_renders_other_pods_keeps_those_that_run(run):
    async def body(cluster):
        def pod_uids():
            return {pod["metadata"]["uid"] for pod in cluster.api.all("pods")}

        async with cluster.operator():
            await start_job(cluster, "ReadWriteMany")
            await cluster.until("all pods", lambda: len(cluster.running_pods()) == 4)
        before = pod_uids()
        async with cluster.operator(worker_pods=KEEPS):
            await cluster.quiet()
            assert pod_uids() == before

    run(body)
