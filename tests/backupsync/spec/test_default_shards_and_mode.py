"""Which jobs get shards, and have their slow workers replaced, without asking for it."""

import pytest
from documents import job_document

from backupsync.planner.kube.cluster_backend import cluster_backend
from backupsync.planner.kube.names import CHECKPOINT_DIRECTORY, SHARD_CONTROL_PORT
from backupsync.spec import BackupSyncJob
from backupsync.spec.defaults import Backend, resolve

DDP = {"script": "train.py", "ddp": True, "resumes": True}
SHARED_CLAIM = {"spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}}
MEMORY = {"resources": {"requests": {"memory": "8Gi"}}}
POOL = {"nodeSelector": {"pool": "on-demand"}}


def template(role, container=None, **pod):
    return {role: {"template": {"spec": {"containers": [{"name": role, **(container or {})}], **pod}}}}


def without_volume(role):
    mount = {"volumeMounts": [{"name": "scratch", "mountPath": CHECKPOINT_DIRECTORY}]}
    return template(role, mount, volumes=[{"name": "scratch", "emptyDir": {}}]) | {"checkpoint": {}}


def with_own_claim():
    mount = {"volumeMounts": [{"name": "results", "mountPath": "/results"}]}
    volume = {"name": "results", "persistentVolumeClaim": {"claimName": "results"}}
    return template("worker", mount, volumes=[volume]) | {"checkpoint": {}}


def job_with(spec):
    return BackupSyncJob.model_validate(
        job_document({}, {"checkpoint": {"volumeClaimTemplate": SHARED_CLAIM}} | spec)
    )


def on_cluster(spec, **facts):
    job = job_with(spec)
    return resolve(job, cluster_backend(job, **facts))


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({}, "Auto"),
        ({"checkpoint": {}}, "Auto"),
        (template("worker", MEMORY, **POOL), "Auto"),
        (template("aggregator", {"image": "mine:1"}), "Auto"),
        (template("aggregator", MEMORY), None),
        (template("aggregator", **POOL), None),
        (template("aggregator", MEMORY) | template("shard", MEMORY), "Auto"),
        (template("aggregator", MEMORY, **POOL) | template("shard", MEMORY), None),
        (without_volume("aggregator"), None),
        ({"aggregation": {"workers": 1}}, None),
        ({"aggregation": {"workers": 2, "mode": "Async"}}, None),
        ({"aggregation": {"workers": 2, "shards": 1}}, None),
        ({"aggregation": {"workers": 2, "wire": {"port": SHARD_CONTROL_PORT}}}, None),
        ({"program": DDP, "training": {}}, None),
    ],
)
def test_shards(spec, expected):
    assert on_cluster(spec).get("aggregation.shards") == expected


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({}, "Enforce"),
        ({"stragglers": {"rule": "Threshold"}}, "Observe"),
        ({"stragglers": {"slow": {"ratio": 2}}, "aggregation": {"workers": 8}}, "Observe"),
        ({"aggregation": {"workers": 8, "mode": "Async"}}, "Observe"),
        ({"program": DDP | {"savesOnSigterm": True}, "training": {}}, "Enforce"),
        ({"program": DDP | {"savesOnSigterm": True}, "training": {}} | without_volume("worker"), "Observe"),
        ({"program": DDP | {"savesOnSigterm": True}, "training": {}} | with_own_claim(), "Enforce"),
        ({"program": DDP, "training": {}, "stragglers": {"rule": "BreakEven"}}, "Observe"),
    ],
)
def test_mode(spec, expected):
    assert on_cluster(spec)["stragglers.mode"] == expected


def test_a_job_only_observes_without_prometheus():
    assert on_cluster({}, has_prometheus=False)["stragglers.mode"] == "Observe"


def test_a_queued_job_and_a_local_run_get_neither():
    for resolved in (on_cluster({}, is_queued=True), resolve(job_with({}), Backend())):
        assert "aggregation.shards" not in resolved
        assert resolved["stragglers.mode"] == "Observe"
