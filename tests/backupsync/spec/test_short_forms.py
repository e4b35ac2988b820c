"""The short forms in a manifest: which values they take, and what they exclude."""

from typing import Any

import pytest
from feature_jobs import document_with
from message_facts import mentions

from backupsync.planner.kube.checkpoint_storage import checkpoint_location, sharing_problem
from backupsync.spec import BackupSyncJob
from backupsync.spec.manifest import ManifestError, check_manifest
from backupsync.spec.short_forms import auto_shard_count, with_shards


def job_with(settings: dict[str, Any]) -> BackupSyncJob:
    return check_manifest(document_with(settings))


def only_problem(settings: dict[str, Any]) -> str:
    with pytest.raises(ManifestError) as refusal:
        job_with(settings)
    (problem,) = refusal.value.problems
    return str(problem)


@pytest.mark.parametrize("size", ["10Gi", "500M", "1.5Ti", "0.5Gi"])
def test_storage_keeps_the_checkpoints_on_a_claim(size):
    place = checkpoint_location(job_with({"checkpoint.storage": size, "checkpoint.path": "out"}), "uid")
    assert (place.kind, place.durable) == ("Claim", True)
    assert place.directory.endswith("/out/uid")


@pytest.mark.parametrize("size", ["10GB", "10gi", "10 Gi", "10", 10, 0, "0Gi", "0.0Gi", "-1Gi", "10m", ""])
def test_storage_must_be_a_positive_size_with_a_unit(size):
    problem = only_problem({"checkpoint.storage": size})
    assert mentions(problem, f"spec.checkpoint.storage = {size!r}", "10Gi")


def test_storage_excludes_its_long_form():
    problem = only_problem({"checkpoint.storage": "1Gi", "checkpoint.volumeClaimTemplate": {}})
    assert mentions(problem, "checkpoint.storage", "checkpoint.volumeClaimTemplate", "1Gi")


def test_storage_is_shared_by_the_workers_of_a_script_that_resumes():
    job = job_with({"program.ddp": True, "program.resumes": True, "checkpoint.storage": "1Gi"})
    assert sharing_problem(job) is None


def mounting(path: str, volume: str = "code") -> dict[str, Any]:
    container = {"name": "worker", "volumeMounts": [{"name": volume, "mountPath": path}]}
    return {"worker.template": {"spec": {"containers": [container], "volumes": [{"name": volume}]}}}


@pytest.mark.parametrize(
    ("long_form", "name"),
    [
        (mounting("/program"), "worker.template"),
        (mounting("/program/train.py"), "/program/train.py"),
        (mounting("/data", volume="program"), "volume named program"),
        ({"program.archive": {"sha256": "0" * 64}}, "archive"),
    ],
)
def test_a_config_map_excludes_its_long_forms(long_form, name):
    assert mentions(only_problem({"program.configMap": "my-code"} | long_form), "configMap", name)


def test_a_config_map_allows_other_mounts():
    job = job_with({"program.configMap": "my-code"} | mounting("/programs"))
    assert job.spec.program.config_map == "my-code"


def test_a_config_map_must_have_a_valid_name():
    assert mentions(only_problem({"program.configMap": "My_Code"}), "spec.program.configMap", "lower-case")


AUTO = {"aggregation.shards": "Auto"}


@pytest.mark.parametrize(
    ("settings", "shards", "mirrors"),
    [
        ({}, 4, True),
        ({"aggregation.backupWorkers": 2}, 6, True),
        ({"aggregation.workers": 500}, 128, True),
        ({"aggregation.localSteps": 8}, 4, True),
        ({"aggregation.mirrorShards": False}, 4, False),
        ({"aggregation.workers": 1}, 0, False),
        ({"aggregation.mode": "Async"}, 0, False),
        ({"program.ddp": True}, 0, False),
    ],
)
def test_auto_is_a_mirrored_shard_per_worker_where_the_job_allows_that(settings, shards, mirrors):
    job = job_with(AUTO | settings)
    resolved = with_shards(job, auto_shard_count(job.spec))
    spec = check_manifest(resolved.model_dump(mode="json", by_alias=True)).spec
    assert (spec.aggregation.shard_replicas, spec.has_mirrors) == (shards, mirrors)


def test_a_local_run_has_no_shards_with_auto():
    spec = job_with(AUTO).spec
    assert (spec.aggregation.shard_replicas, spec.has_mirrors, spec.may_share_memory) == (0, False, True)


def test_auto_excludes_its_long_form():
    assert mentions(only_problem(AUTO | {"aggregation.mirrorShards": True}), "shards: Auto", "mirrorShards")


@pytest.mark.parametrize("shards", [0, 129, "auto", "4", 1.5, True])
def test_shards_are_auto_or_a_number(shards):
    problem = only_problem({"aggregation.shards": shards})
    assert mentions(problem, f"spec.aggregation.shards = {shards!r}", "Auto", "128")


def test_a_whole_number_of_shards_may_be_written_as_a_float():
    assert job_with({"aggregation.shards": 4.0}).spec.aggregation.shard_replicas == 4
