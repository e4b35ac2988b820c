"""The CRD on a real API server: validation matches the spec model, and `kubectl explain` works.

These jobs are managed by another controller, so the operator creates no pods. It does update their status, so
a test repeats its status writes until they are visible.
"""

import json
import uuid
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from backupsync.planner.kube import names
from backupsync.spec import parse_manifest
from backupsync.spec.ddp import FIXED_SIZE
from backupsync.spec.retired import UPGRADE_STEP
from support.api import Api, ApiError, Object, path_of
from support.cross_field_rules import CROSS_FIELD, SMALL, WITH_DDP, problems
from support.manifest import merged
from support.waiting import wait

CRD = f"{names.PLURAL}.{names.GROUP}"
FIXED: dict[str, Object] = {
    "program": {"program": {"args": {"hidden": 65}}},
    "training": {"training": {"optimizer": {"momentum": 0.8}}},
    "checkpoint": {"checkpoint": {"volumeClaimTemplate": {"spec": {"storageClassName": "fast"}}}},
    "security": {"security": {"encryption": "Curve"}},
    "aggregation.mode": {"aggregation": {"mode": "Sync", "backupWorkers": 0}},
    "aggregation.belowQuorum": {"aggregation": {"belowQuorum": {"deadlineSeconds": 7}}},
    "aggregation.choose": {"aggregation": {"choose": "Adapt"}},
    "aggregation.skipPolicy": WITH_DDP | {"aggregation": {"skipPolicy": "IterationTime"}},
    "aggregation.localSteps": {"aggregation": {"localSteps": 2}},
    "aggregation.localState": {"aggregation": {"localSteps": 2, "localState": "Reset"}},
    "aggregation.outerOptimizer": {"aggregation": {"localSteps": 2, "outerOptimizer": {"lr": 1}}},
    "aggregation.maxRequeues": {"aggregation": {"maxRequeues": 4}},
    "aggregation.abandonLate": {"aggregation": {"abandonLate": False}},
    "aggregation.nonFiniteLimit": {"aggregation": {"nonFiniteLimit": 3}},
    "aggregation.wire": {"aggregation": {"wire": {"dtype": "bfloat16"}}},
    "aggregation.maxStaleness": {"aggregation": {"mode": "Async", "backupWorkers": 0, "maxStaleness": 1}},
    "runPolicy.managedBy": {"runPolicy": {"managedBy": None}},
}
"""One change to each immutable section."""

MUTABLE = [
    {"aggregation": {"workers": 6}},
    {"aggregation": {"backupWorkers": 0}},
    {"stragglers": {"mode": "Enforce"}},
    {"runPolicy": {"suspend": True}},
    {"runPolicy": {"backoffLimit": 0, "activeDeadlineSeconds": 9, "ttlSecondsAfterFinished": 0}},
    {"runPolicy": {"cleanPodPolicy": "All", "nodeLostGraceSeconds": 5, "pendingDeadlineSeconds": 5}},
]


@pytest.fixture(scope="module")
def namespace(api: Api) -> Iterator[str]:
    """A namespace in which nothing runs."""
    name = f"e2e-crd-{uuid.uuid4().hex[:6]}"
    api.create("namespace", None, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}})
    yield name
    api.delete("namespace", None, name)


@pytest.fixture
def job(api: Api, namespace: str) -> Iterator[str]:
    """A job that exists, and its name."""
    name = f"job-{uuid.uuid4().hex[:6]}"
    api.create("job", namespace, merged(SMALL, {"metadata": {"name": name}}))
    yield name
    api.delete("job", namespace, name)


def refusal(api: Api, namespace: str, changes: Object) -> str:
    """Return the API server's error for the small job with a change applied."""
    with pytest.raises(ApiError) as caught:
        api.create("job", namespace, merged(SMALL, changes), dry_run=True)
    assert caught.value.code == 422
    return caught.value.message


def patched(api: Api, namespace: str, name: str, spec: Object) -> Object:
    """Return the job after a dry-run patch of its spec."""
    path = path_of("job", namespace, name) + "?dryRun=All"
    answer: Object = json.loads(api.raw("PATCH", path, {"spec": spec}, "application/merge-patch+json"))
    return answer


@pytest.mark.parametrize("case", CROSS_FIELD)
def test_a_cross_field_rule_has_the_same_message_as_the_model(api: Api, namespace: str, case: str) -> None:
    bad, good = ({"spec": spec} for spec in CROSS_FIELD[case])
    (output,) = problems(merged(SMALL, bad))
    assert output in refusal(api, namespace, bad)
    assert problems(merged(SMALL, good)) == []
    api.create("job", namespace, merged(SMALL, good), dry_run=True)


@pytest.mark.parametrize(
    ("name", "output"),
    [
        ("a" * 46, "metadata.name must have at most 45 characters"),
        ("a.b", "metadata.name must consist of lower-case letters, digits and dashes"),
        ("1a", "metadata.name must begin with a letter"),
    ],
)
def test_a_name_that_is_invalid_for_pods_is_rejected(
    api: Api, namespace: str, name: str, output: str
) -> None:
    assert output in refusal(api, namespace, {"metadata": {"name": name}})


def test_the_longest_name_is_accepted(api: Api, namespace: str) -> None:
    api.create("job", namespace, merged(SMALL, {"metadata": {"name": "a" * 45}}), dry_run=True)


@pytest.mark.parametrize("path", FIXED)
def test_immutable_fields_cannot_be_changed(api: Api, namespace: str, job: str, path: str) -> None:
    with pytest.raises(ApiError) as caught:
        patched(api, namespace, job, FIXED[path])
    assert caught.value.code == 422
    assert f"spec.{path}: " in caught.value.message
    assert f"{path} cannot be changed once the job exists" in caught.value.message


def test_every_immutable_field_is_covered(api: Api) -> None:
    found = yaml.safe_load(api.kubectl("get", "crd", CRD, "-o", "yaml"))
    (version,) = found["spec"]["versions"]
    rules = version["schema"]["openAPIV3Schema"]["x-kubernetes-validations"]
    paths = {rule["fieldPath"].removeprefix(".spec.") for rule in rules if "oldSelf" in rule["rule"]}
    while_suspended = {"worker", "aggregator", "shard"}
    while_suspended |= {
        f"aggregation.{name}"
        for name in ("shards", "mirrorShards", "adaptiveWait", "overlapForward", "workers")
    }
    while_suspended |= {"aggregation.droppedBatches", "aggregation.belowQuorum.policy"}
    assert paths == FIXED.keys() | while_suspended | {
        "stragglers",
        "checkpoint.storage",
        "program.chief",
        "chief",
    }


def test_the_checkpoint_intervals_can_be_set_changed_and_removed(api: Api, namespace: str, job: str) -> None:
    running = {"state": "Running", "startTime": "2026-01-01T00:00:00Z"}
    api.patch("job", namespace, job, {"status": running}, "status")
    for seconds, iterations in ((600, None), (0.5, 99), (None, 7), (None, None)):
        intervals = {"everySeconds": seconds, "everyIterations": iterations}
        api.patch("job", namespace, job, {"spec": {"checkpoint": intervals}})
        stored = api.get("job", namespace, job)["spec"]["checkpoint"]
        assert {name: stored.get(name) for name in intervals} == intervals
    with pytest.raises(ApiError, match="checkpoint cannot be changed"):
        patched(api, namespace, job, {"checkpoint": {"everySeconds": 60, "keep": 1}})


def test_no_edit_gives_a_script_a_checkpoint_interval(api: Api, namespace: str) -> None:
    name = f"script-{uuid.uuid4().hex[:6]}"
    api.create("job", namespace, merged(SMALL, {"metadata": {"name": name}, "spec": WITH_DDP}))
    try:
        for checkpoint in ({"everySeconds": 60}, {"everyIterations": 7}):
            with pytest.raises(ApiError, match="the script loads and saves its own checkpoints"):
                patched(api, namespace, name, {"checkpoint": checkpoint})
    finally:
        api.delete("job", namespace, name)


def test_the_checkpoint_volume_can_only_grow(api: Api, namespace: str) -> None:
    sized = merged(SMALL, {"metadata": {"name": "sized"}, "spec": {"checkpoint": {"storage": "1Gi"}}})
    api.create("job", namespace, sized)
    try:
        for size in ("1024Mi", "1.5Gi", "2G"):
            patched(api, namespace, "sized", {"checkpoint": {"storage": size}})
        refusals: list[tuple[Object, str]] = [
            ({"storage": "1G"}, "checkpoint.storage can only grow"),
            ({"storage": None}, "checkpoint.storage can only grow"),
            ({"storage": "2Gi", "keep": 1}, "and a larger checkpoint.storage"),
            ({"storage": "2Gi", "resumeFrom": "other"}, "and a larger checkpoint.storage"),
        ]
        for checkpoint, message in refusals:
            with pytest.raises(ApiError) as caught:
                patched(api, namespace, "sized", {"checkpoint": checkpoint})
            assert message in caught.value.message
    finally:
        api.delete("job", namespace, "sized")


@pytest.mark.parametrize("spec", MUTABLE, ids=str)
def test_mutable_fields_can_be_changed(api: Api, namespace: str, job: str, spec: Object) -> None:
    patched(api, namespace, job, spec)


def test_straggler_settings_do_not_block_scaling(api: Api, namespace: str, job: str) -> None:
    stragglers = {"mode": "Enforce", "rule": "Threshold", "minimumPeers": 5}
    api.patch("job", namespace, job, {"spec": {"stragglers": stragglers}})
    # another controller manages it by now
    api.patch("job", namespace, job, {"status": {"state": "Running"}}, "status")
    few: Object = {"aggregation": {"workers": 1}}
    for taken in ({}, {"minimumPeers": 2}, {"mode": "Observe"}, {"rule": "BreakEven", "mode": "DryRun"}):
        patched(api, namespace, job, few | {"stragglers": taken})
    for refused in ({"minimumPeers": 4}, {"mode": "DryRun"}):
        with pytest.raises(ApiError) as caught:
            patched(api, namespace, job, few | {"stragglers": refused})
        assert "can never act" in caught.value.message


@pytest.mark.full
def test_a_small_job_may_tune_its_thresholds_but_not_select_them(api: Api, namespace: str, job: str) -> None:
    api.patch("job", namespace, job, {"status": {"state": "Running"}}, "status")
    small = {"aggregation": {"workers": 1}, "stragglers": {"mode": "Enforce"}}
    api.patch("job", namespace, job, {"spec": small})
    patched(api, namespace, job, {"stragglers": {"slow": {"ratio": 2}}})
    with pytest.raises(ApiError) as caught:
        patched(api, namespace, job, {"stragglers": {"rule": "Threshold"}})
    assert "because stragglers.rule selects it" in caught.value.message


@pytest.mark.parametrize("role", ["worker", "aggregator", "shard"])
def test_templates_change_only_while_the_job_is_suspended(
    api: Api, namespace: str, job: str, role: str
) -> None:
    change: Object = {role: {"template": {"spec": {"priorityClassName": "high"}}}}
    with pytest.raises(ApiError) as caught:
        patched(api, namespace, job, change)
    assert f"{role}.template " in caught.value.message
    assert "can be changed only while the job is suspended" in caught.value.message
    patched(api, namespace, job, {**change, "runPolicy": {"suspend": True}})
    api.patch("job", namespace, job, {"spec": {"runPolicy": {"suspend": True}}})
    patched(api, namespace, job, change)
    patched(api, namespace, job, {**change, "runPolicy": {"suspend": False}})


def test_a_running_job_keeps_auto_shards_and_their_mirrors(api: Api, namespace: str) -> None:
    auto = {"metadata": {"name": "auto"}, "spec": {"aggregation": {"shards": "Auto"}}}
    api.create("job", namespace, merged(SMALL, auto))
    running = {"state": "Running", "startTime": "2026-01-01T00:00:00Z"}
    api.patch("job", namespace, "auto", {"status": running}, "status")
    patched(api, namespace, "auto", {"aggregation": {"workers": 5}})
    for field, value in (("shards", 6), ("shards", None), ("mirrorShards", False)):
        with pytest.raises(ApiError, match=f"{field} can be changed only while"):
            patched(api, namespace, "auto", {"aggregation": {field: value}})


@pytest.mark.parametrize(
    ("path", "default", "other"),
    [
        ("droppedBatches", "Requeue", "Discard"),
        ("shards", "Auto", 1),
        ("overlapForward", True, False),
        ("belowQuorum.policy", "Redistribute", "Wait"),
    ],
)
def test_a_running_job_may_write_out_its_default_but_not_change_it(
    api: Api, namespace: str, job: str, path: str, default: object, other: object
) -> None:
    def setting(value: Any) -> Object:
        for name in reversed(path.split(".")):
            value = {name: value}
        return {"aggregation": value}

    recorded = {f"aggregation.{path}": default}
    running = {"state": "Running", "startTime": "2026-01-01T00:00:00Z", "defaults": recorded}
    api.patch("job", namespace, job, {"status": running}, "status")
    patched(api, namespace, job, setting(default))
    with pytest.raises(ApiError, match=f"{path} can be changed only while"):
        patched(api, namespace, job, setting(other))
    api.patch("job", namespace, job, {"spec": {"runPolicy": {"suspend": True}}})
    api.patch("job", namespace, job, {"status": {"state": "Suspended"}}, "status")
    patched(api, namespace, job, setting(other))


def test_a_running_job_may_add_storage_only_if_it_has_a_volume(api: Api, namespace: str, job: str) -> None:
    larger = {"checkpoint": {"storage": "50Gi"}}
    running = {"state": "Running", "startTime": "2026-01-01T00:00:00Z"}
    api.patch("job", namespace, job, {"status": running}, "status")
    with pytest.raises(ApiError, match="can be added to a job without a volume only while"):
        patched(api, namespace, job, larger)
    api.patch("job", namespace, job, {"status": {"defaults": {"checkpoint.storage": "25Gi"}}}, "status")
    patched(api, namespace, job, larger)


def test_a_stored_ddp_job_may_keep_or_drop_the_values_that_the_crd_once_filled_in(
    api: Api, namespace: str
) -> None:
    def filled(policy: str | None, mode: str | None) -> Object:
        return {"aggregation": {"belowQuorum": {"policy": policy}}, "stragglers": {"mode": mode}}

    spec = merged(WITH_DDP, filled("Wait", "Observe"))
    api.create("job", namespace, merged(SMALL, {"metadata": {"name": "filled"}, "spec": spec}))
    try:
        running = {"state": "Running", "startTime": "2026-01-01T00:00:00Z"}
        api.patch("job", namespace, "filled", {"status": running}, "status")
        assert "mode" not in patched(api, namespace, "filled", filled(None, None))["spec"]["stragglers"]
    finally:
        api.delete("job", namespace, "filled")


def test_shards_change_only_once_the_job_is_suspended(api: Api, namespace: str, job: str) -> None:
    def is_refused(spec: Object) -> bool:
        try:
            return not patched(api, namespace, job, spec)
        except ApiError as error:
            return all(f"{name} can be changed only while" in error.message for name in spec["aggregation"])

    change: Object = {"aggregation": {"shards": 4, "mirrorShards": True}}
    running = {"state": "Running", "startTime": "2026-01-01T00:00:00Z"}
    api.patch("job", namespace, job, {"status": running}, "status")
    patched(api, namespace, job, {"aggregation": {"shards": 1, "mirrorShards": False}})
    assert is_refused(change)
    assert is_refused({**change, "runPolicy": {"suspend": True}})
    api.patch("job", namespace, job, {"spec": {"runPolicy": {"suspend": True}}})
    assert is_refused(change), "its last checkpoint is still being written"
    api.patch("job", namespace, job, {"status": {"state": "Suspended"}}, "status")
    patched(api, namespace, job, {**change, "runPolicy": {"suspend": False}})


def test_a_ddp_job_changes_its_size_only_once_it_is_suspended(api: Api, namespace: str) -> None:
    api.create("job", namespace, merged(SMALL, {"metadata": {"name": "ddp"}, "spec": WITH_DDP}))
    try:
        running = {"state": "Running", "startTime": "2026-01-01T00:00:00Z"}
        api.patch("job", namespace, "ddp", {"status": running}, "status")
        assert FIXED_SIZE in api.kubectl("-n", namespace, "scale", "bsj/ddp", "--replicas", "7", check=False)
        with pytest.raises(ApiError, match="process group"):
            patched(api, namespace, "ddp", {"aggregation": {"backupWorkers": 0}})
        patched(api, namespace, "ddp", {"aggregation": {"workers": 6, "backupWorkers": 0}})
        api.patch("job", namespace, "ddp", {"spec": {"runPolicy": {"suspend": True}}})
        api.patch("job", namespace, "ddp", {"status": {"state": "Suspended"}}, "status")
        patched(api, namespace, "ddp", {"aggregation": {"workers": 7}})
    finally:
        api.delete("job", namespace, "ddp")


@pytest.mark.parametrize("change", [{"program": {"chief": True}}, {"chief": {"template": {}}}], ids=str)
def test_no_edit_gives_a_job_a_chief(api: Api, namespace: str, job: str, change: Object) -> None:
    with pytest.raises(ApiError) as caught:
        patched(api, namespace, job, change)
    assert UPGRADE_STEP in caught.value.message


@pytest.mark.parametrize("path", FIXED)
def test_a_job_that_was_never_accepted_can_be_edited(api: Api, namespace: str, job: str, path: str) -> None:
    verdict = {
        "type": "Accepted",
        "status": "False",
        "reason": "BadSpec",
        "message": "pods share no file system",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }

    def accepted() -> bool:
        api.patch("job", namespace, job, {"status": {"conditions": [verdict]}}, "status")
        try:
            return bool(patched(api, namespace, job, FIXED[path]))
        except ApiError:
            return False

    wait(accepted)
    began = {"startTime": "2026-01-01T00:00:00Z"}
    api.patch("job", namespace, job, {"status": began}, "status")
    with pytest.raises(ApiError):
        patched(api, namespace, job, FIXED[path])


def test_server_defaults_match_the_models_defaults(api: Api, namespace: str) -> None:
    stored = api.create("job", namespace, SMALL, dry_run=True)
    assert parse_manifest(json.dumps(stored)).spec == parse_manifest(yaml.safe_dump(SMALL)).spec
    assert stored["spec"]["training"]["optimizer"] == {
        "lr": 0.1,
        "momentum": 0.9,
        "name": "SGD",
        "groups": [],
    }
    (container,) = stored["spec"]["worker"]["template"]["spec"]["containers"]
    assert container == {"name": "worker", "new": {"field": 1}}


def test_an_unknown_field_is_reported(api: Api, namespace: str) -> None:
    text = json.dumps(merged(SMALL, {"spec": {"aggregation": {"backupworkers": 2}}}))
    output = api.kubectl("-n", namespace, "apply", "--dry-run=server", "-f", "-", text=text, check=False)
    assert 'unknown field "spec.aggregation.backupworkers"' in output


def test_a_template_without_its_spec_is_reported(api: Api, namespace: str) -> None:
    text = json.dumps(merged(SMALL, {"spec": {"worker": {"template": {"containers": []}}}}))
    output = api.kubectl("-n", namespace, "apply", "--dry-run=server", "-f", "-", text=text, check=False)
    assert 'unknown field "spec.worker.template.containers"' in output


def test_kubectl_explain_describes_the_fields(api: Api) -> None:
    output = " ".join(api.kubectl("explain", "bsj.spec.aggregation.backupWorkers").split())
    assert "Number of extra workers (b). Gradients that arrive after the first N are dropped" in output
    assert "Number of gradients averaged in each iteration (N)." in api.kubectl(
        "explain", "bsj.spec.aggregation"
    )


def test_scale_sets_n_and_is_validated_like_any_change(api: Api, namespace: str, job: str) -> None:
    api.kubectl("-n", namespace, "scale", "bsj", job, "--replicas", "7")
    assert api.get("job", namespace, job)["spec"]["aggregation"]["workers"] == 7
    output = api.kubectl("-n", namespace, "scale", "bsj", job, "--replicas", "0", check=False)
    assert "spec.aggregation.workers" in output


def test_scale_shows_the_n_in_effect(api: Api, namespace: str, job: str) -> None:
    shown = {"replicas": 5, "selector": "backupsync.dev/job=a"}

    def scale() -> Object:
        api.patch("job", namespace, job, {"status": shown}, "status")
        answer: Object = json.loads(api.raw("GET", path_of("job", namespace, job, "scale")))
        return answer

    wait(lambda: scale()["status"] == shown, explain=lambda: str(scale()))
    assert scale()["spec"]["replicas"] == 4


def test_kubectl_get_shows_the_jobs_progress(api: Api, namespace: str, job: str) -> None:
    ready = {"type": "Ready", "status": "True", "reason": "Training", "message": "6 of 6"}
    status: dict[str, Any] = {
        "state": "Running",
        "conditions": [{**ready, "lastTransitionTime": "2026-01-01T00:00:00Z"}],
        "workers": {"ready": "6/6"},
        "progress": {"iteration": 120, "rate": "8.9/s", "remaining": "5m16s"},
        "slow": 0,
    }

    def row() -> list[str]:
        api.patch("job", namespace, job, {"status": status}, "status")
        return api.kubectl("-n", namespace, "get", "bsj", job, "--no-headers").split()

    expected = ["Running", "True", "6/6", "120", "8.9/s", "5m16s", "0"]
    wait(lambda: row()[1:8] == expected, explain=lambda: str(row()))
    assert job in api.kubectl("-n", namespace, "get", "all")


def test_the_status_preserves_the_operators_stored_state(api: Api, namespace: str, job: str) -> None:
    memory = {"members": [{"rank": 0, "attempt": 1}], "anything": {"at": ["all", 1, 2.5, None]}}
    stored = api.patch("job", namespace, job, {"status": {"memory": memory}}, "status")
    assert stored["status"]["memory"] == memory
