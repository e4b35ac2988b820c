"""A job without a place for its results gets a volume, or says what to set."""

import pytest
from kubernetes_fakes.api_errors import Refusal
from kubernetes_fakes.operator_cluster import forever, job
from message_facts import mentions

from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import requested_size
from backupsync.planner.kube.cluster_backend import cluster_backend, storage_problems
from backupsync.runtime.exit_codes import Exit
from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import Backend, resolved_job

from .test_claims import CLAIM, left_claim, warnings

INSTALLED = {"checkpoint_storage": "30Gi"}
DDP = {"program": {"script": "train.py", "ddp": True}, "training": {}}
RESUMES = DDP | {"program": DDP["program"] | {"resumes": True}}
DATA = {"persistentVolumeClaim": {"claimName": "data"}}


def mounting(role, path, volume, **mount):
    container = {"name": role, "volumeMounts": [{"name": "mine", "mountPath": path, **mount}]}
    return {
        role: {"template": {"spec": {"containers": [container], "volumes": [{"name": "mine", **volume}]}}}
    }


def parsed(sections):
    manifest = job()
    manifest["spec"] |= {"aggregation": {"workers": 2}} | sections
    return BackupSyncJob.model_validate(manifest)


@pytest.mark.parametrize(
    ("sections", "mode"),
    [
        ({}, "ReadWriteOnce"),
        ({"checkpoint": {"path": "out"}}, "ReadWriteOnce"),
        ({"checkpoint": {"resumeFrom": "earlier"}}, "ReadWriteOnce"),
        (mounting("worker", "/data", DATA), "ReadWriteOnce"),
        (DDP, "ReadWriteOnce"),
        (DDP | mounting("worker", "/data", DATA, readOnly=True), "ReadWriteOnce"),
        (RESUMES, "ReadWriteMany"),
        (DDP | mounting("worker", "/data", DATA), None),
        (DDP | mounting("worker", names.CHECKPOINT_DIRECTORY, {"emptyDir": {}}), None),
        (mounting("aggregator", names.CHECKPOINT_DIRECTORY, {"emptyDir": {}}), None),
        (mounting("aggregator", "/data", DATA) | {"checkpoint": {"path": "/data/run"}}, None),
        ({"checkpoint": {"path": "s3://bucket/run"}}, None),
    ],
)
def test_which_jobs_get_the_default_volume(sections, mode):
    written = parsed(sections)
    resolved = resolved_job(written, cluster_backend(written))
    claim = {"spec": {"accessModes": [mode], "resources": {"requests": {"storage": "25Gi"}}}}
    assert resolved.spec.claim_template == (claim if mode else None)
    assert not storage_problems(resolved)
    assert resolved_job(written, Backend()).spec.claim_template is None, "a local run needs none"


@pytest.mark.parametrize(
    ("sections", "intervals"),
    [
        ({}, (300, None)),
        ({"checkpoint": {"everySeconds": 60}}, (60, None)),
        ({"checkpoint": {"everyIterations": 100}}, (None, 100)),
    ],
)
def test_checkpoints_are_written_every_five_minutes_unless_an_interval_is_set(sections, intervals):
    written = parsed(sections)
    for backend in (Backend(), cluster_backend(written)):
        checkpoint = resolved_job(written, backend).spec.checkpoint
        assert (checkpoint.every_seconds, checkpoint.every_iterations) == intervals


def mounted_claims(cluster):
    volumes = cluster.api.get("pods", "digits-aggregator-1")["spec"]["volumes"]
    return [
        volume["persistentVolumeClaim"]["claimName"]
        for volume in volumes
        if "persistentVolumeClaim" in volume
    ]


def test_the_shortest_manifest_keeps_its_model_on_a_claim_that_outlives_it(run):
    async def body(cluster):
        async with cluster.operator(**INSTALLED):
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            assert mounted_claims(cluster) == [CLAIM]
            await cluster.finish("digits-aggregator-1")
            await cluster.until("the end", lambda: cluster.state() == "Succeeded")
        claim = cluster.api.get("persistentvolumeclaims", CLAIM)
        assert requested_size(claim) == cluster.status()["defaults"]["checkpoint.storage"] == "30Gi"
        assert not claim["metadata"].get("ownerReferences")
        assert warnings(cluster) == set()

    run(body)


def test_it_takes_an_earlier_jobs_claim_as_it_is_until_it_asks_for_more(run):
    async def body(cluster):
        def size():
            return requested_size(cluster.api.get("persistentvolumeclaims", CLAIM))

        await cluster.api.put("persistentvolumeclaims", left_claim(accessModes=["ReadWriteMany"]))
        async with cluster.operator(**INSTALLED):
            created = await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("training", lambda: cluster.state() == "Running")
            await cluster.quiet()
            assert size() == "1Gi"
            assert created["metadata"]["uid"] in cluster.condition("Accepted")["message"], "its own directory"
            pods = cluster.running_pods()
            await cluster.api.change(
                "backupsyncjobs", "digits", {"spec": {"checkpoint": {"storage": "40Gi"}}}
            )
            await cluster.until("the expansion", lambda: size() == "40Gi")
            assert cluster.running_pods() == pods
        assert warnings(cluster) == set()

    run(body)


def test_a_job_that_was_suspended_without_a_volume_starts_over_on_the_default_one(run):
    async def body(cluster):
        async def set_suspend(value):
            await cluster.api.change("backupsyncjobs", "digits", {"spec": {"runPolicy": {"suspend": value}}})

        async with cluster.operator():
            await cluster.api.put("backupsyncjobs", job(**forever()))
            await cluster.until("an iteration", lambda: cluster.status().get("progress", {}).get("iteration"))
        # Only an eviction by Kueue suspends such a job.
        memory = {"phase": "Suspended", "halt": "Suspended", "members": []}
        await set_suspend(True)
        await cluster.api.change("backupsyncjobs", "digits", {"status": {"memory": memory}})
        async with cluster.operator(**INSTALLED):
            await cluster.until("no pods", lambda: not cluster.running_pods())
            await set_suspend(False)
            await cluster.until("a new aggregator", lambda: "digits-aggregator-2" in cluster.running_pods())
            assert cluster.api.get("persistentvolumeclaims", CLAIM)
        assert "CheckpointsDoomed" not in warnings(cluster)

    run(body)


@pytest.mark.parametrize(
    "refusal",
    [
        "exceeded quota: team, requested: requests.storage=30Gi, used: requests.storage=0, limited: "
        "requests.storage=20Gi",
        "exceeded quota: team, requested: persistentvolumeclaims=1, used: persistentvolumeclaims=3, limited: "
        "persistentvolumeclaims=3",
        'User "operator" cannot create resource "persistentvolumeclaims"',
    ],
    ids=["too large", "too many", "no permission"],
)
def test_a_default_volume_that_is_refused_says_what_to_set(run, refusal):
    async def body(cluster):
        def refuse(_verb, plural, _name, _body):
            return Refusal(403, "Forbidden", refusal) if plural == "persistentvolumeclaims" else None

        def advice():
            messages = (event["message"] for event in cluster.api.all("events") if event["type"] == "Warning")
            return next((message for message in messages if refusal in message), None)

        cluster.api.refuse = refuse
        async with cluster.operator(**INSTALLED):
            await cluster.api.put("backupsyncjobs", job(**forever()))
            message = await cluster.until("the advice", advice)
        assert mentions(message, "default volume", "30Gi", "spec.checkpoint.storage", "spec.checkpoint.path")
        assert not cluster.running_pods()

    run(body)


def test_a_ddp_job_fails_if_its_workers_files_do_not_reach_the_default_volume(run):
    async def body(cluster):
        async with cluster.operator(**INSTALLED):
            await cluster.api.put("backupsyncjobs", job(**DDP))
            await cluster.until("the job runs", lambda: cluster.state() == "Running")
            await cluster.kubelet.exit("digits-worker-0-1", Exit.NOT_COPIED, "worker 1: the volume is full")
            await cluster.until("the job fails", lambda: cluster.state() == "Failed")
        assert cluster.condition("Failed")["reason"] == "FilesNotCopied"

    run(body)
