"""A job whose pod cannot both keep a claim's permissions and write to its own is refused, unless it runs."""

import pytest
from kubernetes_fakes.fake_api import Refusal
from kubernetes_fakes.operator_cluster import forever, job
from message_facts import mentions

from backupsync import reasons
from backupsync.planner.kube.shared_claims import CHANGE, KEEP, PERMISSIONS_ANNOTATION, applies_fs_group
from backupsync_operator.controller import reconciler

KEEPS = {"annotations": {PERMISSIONS_ANNOTATION: KEEP}}
CHANGES = {"annotations": {PERMISSIONS_ANNOTATION: CHANGE}}
LOCAL = {"local": {"path": "/team"}}
NFS = {"nfs": {"server": "files", "path": "/team"}}
SHARED_CSI = {"accessModes": ["ReadWriteMany"], "csi": {"driver": "files"}}
DISK_CSI = {"accessModes": ["ReadWriteOnce"], "csi": {"driver": "disks", "fsType": "ext4"}}


@pytest.mark.parametrize(
    ("spec", "policy", "applies"),
    [
        ({}, None, True),
        (LOCAL, None, True),
        (NFS, None, False),
        (SHARED_CSI, "File", True),
        (SHARED_CSI, "ReadWriteOnceWithFSType", False),
        (DISK_CSI, None, True),
        (DISK_CSI, "None", False),
        (DISK_CSI | {"accessModes": ["ReadWriteMany"]}, None, False),
        ({"csi": DISK_CSI["csi"]}, None, True),
    ],
)
def test_which_volumes_the_kubelet_changes(spec, policy, applies):
    assert applies_fs_group(spec, policy) is applies


async def bind(cluster, volume):
    await cluster.api.put("persistentvolumes", {"metadata": {"name": "pv"}, "spec": volume}, "")
    await cluster.api.put(
        "persistentvolumeclaims", {"metadata": {"name": "team"}, "spec": {"volumeName": "pv"}}
    )


async def submit(cluster, role="aggregator"):
    pod = {
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "team"}}],
        "containers": [{"name": role, "volumeMounts": [{"name": "data", "mountPath": "/data"}]}],
    }
    await cluster.api.put(
        "backupsyncjobs", job(**{role: {"template": {"spec": pod}}}, **forever(durable=True))
    )


async def until_refused(cluster):
    await cluster.until("the refusal", lambda: cluster.condition("Accepted").get("status") == "False")


async def until_running(cluster):
    await cluster.until("training", lambda: cluster.state() == "Running")


def has_fs_group(cluster, pod="digits-aggregator-1"):
    return "fsGroup" in cluster.api.get("pods", pod)["spec"]["securityContext"]


def warnings(cluster):
    return {event["reason"] for event in cluster.api.all("events") if event["type"] == "Warning"}


def test_workers_keep_a_teams_permissions_while_the_aggregator_writes_to_its_own_claim(run):
    async def body(cluster):
        async with cluster.operator():
            await bind(cluster, LOCAL)
            await submit(cluster, "worker")
            await until_running(cluster)
            assert (has_fs_group(cluster), has_fs_group(cluster, "digits-worker-0-1")) == (True, False)
            assert warnings(cluster) == set()

    run(body)


@pytest.mark.parametrize("cause", ["disk", "driver", "unreadable"])
def test_a_pod_that_cannot_have_both_is_refused_until_its_user_chooses(run, cause):
    async def body(cluster):
        driver = {"metadata": {"name": "files"}, "spec": {"fsGroupPolicy": "File"}}
        await cluster.api.put("csidrivers", driver, "")
        await bind(cluster, {"disk": LOCAL, "driver": SHARED_CSI, "unreadable": NFS}[cause])
        if cause == "unreadable":
            forbidden = Refusal(403, "Forbidden", "forbidden").body
            cluster.api.refusals += [("GET", "/api/v1/persistentvolumes/pv", 403, forbidden)] * 100
        async with cluster.operator():
            await submit(cluster)
            await until_refused(cluster)
            choices = ("read-only", "spec.checkpoint.path", PERMISSIONS_ANNOTATION, CHANGE, KEEP)
            message = cluster.condition("Accepted")["message"]
            assert mentions(message, "spec.aggregator.template", "claim team", "digits-checkpoint", *choices)
            assert cluster.api.all("pods") == []
            await cluster.api.change("backupsyncjobs", "digits", {"metadata": CHANGES})
            await until_running(cluster)
            assert has_fs_group(cluster)

    run(body)


@pytest.mark.parametrize(
    ("volume", "settings", "keeps_fs_group", "warned"),
    [
        (NFS, {}, True, set()),
        (SHARED_CSI, {}, True, set()),
        (LOCAL, {"aggregator_pods": KEEPS}, False, {reasons.VOLUME_PERMISSIONS}),
        (LOCAL, {"openshift": True}, False, set()),
    ],
)
def test_a_job_without_that_conflict_starts(run, volume, settings, keeps_fs_group, warned):
    async def body(cluster):
        async with cluster.operator(**settings):
            await bind(cluster, volume)
            await submit(cluster)
            await cluster.until(
                "the event",
                lambda: any(one["reason"] == reasons.RUNNING for one in cluster.api.all("events")),
            )
            assert (has_fs_group(cluster), warnings(cluster)) == (keeps_fs_group, warned)

    run(body)


def test_a_refused_job_starts_once_its_claim_is_bound_to_nfs(run, monkeypatch):
    monkeypatch.setattr(reconciler, "VOLUME_RECHECK_SECONDS", 0.05)

    async def body(cluster):
        async with cluster.operator():
            await submit(cluster)
            await until_refused(cluster)
            await bind(cluster, NFS)
            await until_running(cluster)
            assert cluster.condition("Accepted")["status"] == "True"

    run(body)


def test_a_job_that_an_earlier_operator_started_keeps_its_pods_and_resumes(run):
    async def body(cluster):
        def pod_uids():
            return {pod["metadata"]["uid"] for pod in cluster.api.all("pods")}

        async def set_suspend(value):
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": value}}})

        async with cluster.operator(aggregator_pods=CHANGES):
            await bind(cluster, LOCAL)
            await submit(cluster)
            await until_running(cluster)
            await cluster.until("all pods", lambda: len(cluster.running_pods()) == 4)
        before = pod_uids()
        async with cluster.operator():
            await cluster.quiet()
            assert pod_uids() == before
            await set_suspend(True)
            await cluster.until("the suspension", lambda: cluster.state() == "Suspended")
            await set_suspend(False)
            await until_running(cluster)
            assert not has_fs_group(cluster, "digits-aggregator-2")
            assert reasons.INVALID_SPEC not in warnings(cluster)

    run(body)
