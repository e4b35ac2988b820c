"""Which pods would change the permissions of a user's claim, and which cannot do without `fsGroup`."""

import copy
from dataclasses import replace

import pytest
from kubernetes_fakes.pod_rendering import context_of, render
from message_facts import mentions

from backupsync.planner.kube.security_context import USER
from backupsync.planner.kube.shared_claims import (
    CHANGE,
    KEEP,
    PERMISSIONS_ANNOTATION,
    conflicts,
    permission_warnings,
)
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import Relocation
from backupsync_client.cli.validation import check_job
from backupsync_operator.controller.job_spec import InvalidSpec
from backupsync_operator.render import pod, project
from backupsync_operator.render.placeholders import placeholder_pod
from backupsync_operator.render.pod_defaults import PodDefaults

WORKER = ReplicaId("worker", 0, 1)
AGGREGATOR = ReplicaId("aggregator", 0, 1)
KEEPS = {"annotations": {PERMISSIONS_ANNOTATION: KEEP}}
CHANGES = {"annotations": {PERMISSIONS_ANNOTATION: CHANGE}}
DDP = {"program": {"script": "train.py", "ddp": True}, "training": {}}
SHARDED = {"aggregation": {"workers": 2, "shards": 2}}
ON_THE_CLAIM = {"checkpoint": {"path": "/data/run"}}
STORAGE = {"checkpoint": {"storage": "1Gi"}}
ROLES = [
    pytest.param("worker", "worker", {}, id="worker"),
    pytest.param("worker", "worker", DDP, id="DDP worker"),
    pytest.param("aggregator", "aggregator", {}, id="aggregator"),
    pytest.param("shard", "shard", SHARDED, id="shard"),
]


def mounting(role, *, read_only=False, claim="team", **pod_fields):
    mount = {"name": "data", "mountPath": "/data", "readOnly": read_only}
    pod_spec = {
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        "containers": [{"name": role, "volumeMounts": [mount]}],
    }
    return {role: {"template": {"spec": pod_spec | pod_fields}}}


def changed_claims(rendered):
    """Return the claims to which the kubelet applies the pod's fsGroup."""
    spec = rendered["spec"]
    mounted = {mount["name"] for container in spec["containers"] for mount in container["volumeMounts"]}
    sources = [volume.get("persistentVolumeClaim") for volume in spec["volumes"] if volume["name"] in mounted]
    writable = {source["claimName"] for source in sources if source and not source.get("readOnly")}
    return writable if "fsGroup" in spec["securityContext"] else set()


def key_mode(rendered):
    return next(volume for volume in rendered["spec"]["volumes"] if "secret" in volume)["secret"][
        "defaultMode"
    ]


def warnings(spec, metadata=None):
    return [warning.message for warning in permission_warnings(context_of(spec, metadata).job)]


@pytest.mark.parametrize(("role", "section", "kind"), ROLES)
def test_a_claim_with_only_read_only_mounts_is_attached_read_only(role, section, kind):
    spec = kind | mounting(section, read_only=True)
    assert changed_claims(render(ReplicaId(role, 0, 1), spec)) == set()
    assert warnings(spec) == []


@pytest.mark.parametrize(("role", "section", "kind"), ROLES)
def test_a_writable_claim_is_changed_if_the_job_asks_for_that(role, section, kind):
    rendered = render(ReplicaId(role, 0, 1), kind | mounting(section), CHANGES)
    assert (changed_claims(rendered), key_mode(rendered)) == ({"team"}, 0o440)


@pytest.mark.parametrize(("role", "section", "kind"), ROLES)
@pytest.mark.parametrize("metadata", [None, KEEPS, {"annotations": {PERMISSIONS_ANNOTATION: "keep"}}])
def test_a_writable_claim_removes_the_fs_group_and_leaves_the_key_readable(role, section, kind, metadata):
    spec = kind | mounting(section, securityContext={"runAsUser": 1000, "supplementalGroups": [2000]})
    rendered = render(ReplicaId(role, 0, 1), spec, metadata)
    assert (changed_claims(rendered), key_mode(rendered)) == (set(), 0o444)
    assert rendered["spec"]["securityContext"]["supplementalGroups"] == [2000, USER]
    assert warnings(spec, metadata) == []


@pytest.mark.parametrize(
    ("source", "read_only", "has_fs_group"),
    [("csi", False, False), ("iscsi", False, False), ("csi", True, True), ("nfs", False, True)],
)
def test_an_inline_volume_is_protected_like_a_claim(source, read_only, has_fs_group):
    spec = mounting("worker", read_only=read_only, volumes=[{"name": "data", source: {}}])
    rendered = render(WORKER, spec)["spec"]
    assert ("fsGroup" in rendered["securityContext"]) is has_fs_group
    assert rendered["volumes"][0][source].get("readOnly", False) is read_only


@pytest.mark.parametrize("field", ["containers", "initContainers"])
def test_one_writable_mount_in_any_container_keeps_the_claim_writable(field):
    spec = mounting("worker", read_only=True)
    other = {"name": "fetch", "volumeMounts": [{"name": "data", "mountPath": "/out"}]}
    spec["worker"]["template"]["spec"].setdefault(field, []).append(other)
    assert changed_claims(render(WORKER, spec, CHANGES)) == {"team"}


def test_the_jobs_own_claim_stays_writable_if_the_template_also_mounts_it_read_only():
    spec = STORAGE | mounting("aggregator", read_only=True, claim="digits-checkpoint")
    assert "readOnly" not in str(render(AGGREGATOR, spec)["spec"]["volumes"])


def test_the_source_of_a_warm_start_is_attached_read_only():
    assert changed_claims(render(AGGREGATOR, {"checkpoint": {"from": {"claim": "team"}}})) == set()


def test_rendering_leaves_the_job_unchanged():
    context = context_of(mounting("worker", read_only=True))
    before = copy.deepcopy(context.job.spec.worker.template)
    pod(context, WORKER)
    assert context.job.spec.worker.template == before


def test_pods_that_write_only_to_the_jobs_claim_keep_the_fs_group():
    spec = STORAGE | mounting("worker") | mounting("aggregator", read_only=True)
    assert changed_claims(render(AGGREGATOR, spec)) == {"digits-checkpoint"}


def test_the_installation_sets_the_annotation_unless_the_job_or_its_template_overrides_it():
    in_template = mounting("worker")
    in_template["worker"]["template"]["metadata"] = CHANGES
    cases = [
        (mounting("worker"), None, False),
        (mounting("worker"), CHANGES, True),
        (in_template, KEEPS, True),
    ]
    for spec, metadata, is_changed in cases:
        context = replace(context_of(spec, metadata), defaults={"worker": PodDefaults(**KEEPS)})
        assert bool(changed_claims(pod(context, WORKER))) is is_changed


@pytest.mark.parametrize(
    ("role", "writer", "kind"), [("aggregator", "worker", DDP), ("shard", "aggregator", SHARDED)]
)
def test_an_fs_group_that_the_user_chose_stays_and_is_not_warned_of(role, writer, kind):
    security = {"fsGroup": 2000, "supplementalGroups": [3000]}
    spec = kind | ON_THE_CLAIM | mounting(writer, securityContext=security) | mounting(role)
    assert warnings(spec) == []
    for replica in (ReplicaId(writer, 0, 1), ReplicaId(role, 0, 1)):
        assert security.items() <= render(replica, spec, KEEPS)["spec"]["securityContext"].items()


def test_a_warm_start_from_a_mounted_claim_lists_it_once():
    checkpoint = {"path": "/data/new", "from": {"claim": "team", "path": "old"}}
    spec = render(AGGREGATOR, mounting("aggregator") | {"checkpoint": checkpoint})["spec"]
    (volume,) = (volume for volume in spec["volumes"] if "persistentVolumeClaim" in volume)
    mounts = [mount for mount in spec["containers"][0]["volumeMounts"] if mount["name"] == volume["name"]]
    assert [mount["readOnly"] for mount in mounts] == [False, True]
    assert not volume["persistentVolumeClaim"].get("readOnly")


def test_an_inherited_fs_group_does_not_change_another_claim():
    on_own_claim = mounting("worker", claim="runs", securityContext={"fsGroup": 3000})
    spec = DDP | ON_THE_CLAIM | on_own_claim | mounting("aggregator")
    rendered = render(AGGREGATOR, spec)
    assert changed_claims(rendered) == set()
    assert rendered["spec"]["securityContext"]["supplementalGroups"] == [3000]


@pytest.mark.parametrize(("role", "kind"), [("aggregator", {}), ("worker", DDP)])
def test_checkpoints_on_a_read_only_mount_are_refused(role, kind):
    with pytest.raises(InvalidSpec) as refusal:
        context_of(kind | ON_THE_CLAIM | mounting(role, read_only=True))
    assert mentions(str(refusal.value), "spec.checkpoint.path", "/data/run", "read-only", f"{role}.template")


def test_the_advice_for_a_new_claim_names_the_template_that_lacks_the_mount():
    shared = {"volumeClaimTemplate": {"spec": {"accessModes": ["ReadWriteMany"]}}}
    spec = DDP | {"checkpoint": shared} | mounting("aggregator")
    assert mentions(warnings(spec, KEEPS), "spec.checkpoint.path", "mount it in spec.worker.template")


def test_on_openshift_the_annotation_adds_no_group():
    rendered = pod(replace(context_of(mounting("worker"), KEEPS), openshift=True), WORKER)
    assert "supplementalGroups" not in rendered["spec"]["securityContext"]
    assert key_mode(rendered) == 0o440


@pytest.mark.parametrize(("read_only", "metadata"), [(True, None), (False, KEEPS)])
def test_a_placeholder_changes_no_more_than_its_replica(read_only, metadata):
    context = context_of(DDP | mounting("aggregator", read_only=read_only), metadata)
    relocation = Relocation(attempt=2, stage="Starting", since=0.0, nodes=("n2",), placeholder=1)
    assert changed_claims(placeholder_pod(context, relocation)) == set()


def test_the_upload_pod_can_write_to_its_claim_and_changes_no_other():
    program = {"entrypoint": "digits:Digits", "archive": {"sha256": "a" * 64}}
    context = context_of({"program": program} | ON_THE_CLAIM | mounting("aggregator"), KEEPS)
    assert changed_claims(project.upload_pod(context, pod(context, AGGREGATOR))) == {"digits-upload"}


SCRATCH = {
    "initContainers": [{"name": "fill", "volumeMounts": [{"name": "scratch", "mountPath": "/scratch"}]}],
    "volumes": [
        {"name": "data", "persistentVolumeClaim": {"claimName": "team"}},
        {"name": "scratch", "ephemeral": {"volumeClaimTemplate": {}}},
    ],
}


@pytest.mark.parametrize(
    ("spec", "roles"),
    [
        (STORAGE | mounting("worker"), []),
        (STORAGE | mounting("aggregator"), ["aggregator"]),
        (STORAGE | mounting("aggregator", read_only=True), []),
        (STORAGE | mounting("aggregator", claim="digits-checkpoint"), []),
        (STORAGE | mounting("aggregator", securityContext={"runAsUser": 0}), []),
        (STORAGE | mounting("aggregator", securityContext={"fsGroup": 2000}), []),
        (ON_THE_CLAIM | mounting("aggregator"), []),
        (DDP | STORAGE | mounting("worker"), ["worker"]),
        (DDP | STORAGE | mounting("aggregator"), []),
        (mounting("worker", **SCRATCH), ["worker"]),
    ],
)
def test_only_a_pod_that_needs_the_fs_group_for_a_new_volume_is_in_conflict(spec, roles):
    assert [conflict.role for conflict in conflicts(context_of(spec).job)] == roles


@pytest.mark.parametrize("metadata", [None, KEEPS])
def test_a_pod_that_also_needs_the_jobs_claim_is_told_to_move_its_checkpoints(metadata):
    (warning,) = warnings(DDP | STORAGE | mounting("worker"), metadata)
    assert mentions(warning, "spec.checkpoint.path")
    assert "spec.checkpoint.path" not in str(warnings(STORAGE | mounting("worker"), metadata))


def test_validate_warns(tmp_path):
    spec = STORAGE | mounting("aggregator")
    (warning,) = warnings(spec)
    assert warning in check_job(tmp_path / "job.yaml", context_of(spec).job)[1]
