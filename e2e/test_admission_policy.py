"""`kubectl apply` warns about the same jobs as `backupsync validate`: those that may change permissions."""

import json
from collections.abc import Iterator

import pytest

from backupsync import reasons
from backupsync.kube.names import CHECKPOINT_DIRECTORY
from backupsync.kube.shared_claims import KEEP, PERMISSIONS_ANNOTATION, permission_warnings
from backupsync.spec import BackupSyncJob
from support.api import Api, Object
from support.helm import helm, try_helm
from support.manifest import job_manifest, merged, pod_template
from support.namespace import Namespace
from support.operator import CHART, NAMESPACE, RELEASE
from support.waiting import wait

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("operator")]

POLICY = f"{RELEASE}.{NAMESPACE}"
VOLUMES: dict[str, Object] = {
    "kept": {"persistentVolumeClaim": {"claimName": "mine"}},
}
SCRIPT: Object = {
    "program": {"entrypoint": None, "script": "train.py"},
    "training": None,
    "aggregation": {"wire": None},
    "checkpoint": {"everyIterations": None},
}
DDP = merged(SCRIPT, {"program": {"ddp": True}})
STORAGE: Object = {"checkpoint": {"everyIterations": None, "storage": "1Gi"}}
IN_DATA: Object = {"checkpoint": {"everyIterations": None, "path": "/data/run"}}


def mounting(role: str, **paths: str) -> Object:
    """Return a role's section, which mounts each of the named VOLUMES at a path."""
    volumes = [{"name": name, **VOLUMES[name]} for name in paths]
    mounts = [{"name": name, "mountPath": path} for name, path in paths.items()]
    return {role: {"template": pod_template(role, {"volumes": volumes}, {"volumeMounts": mounts})}}


SIDECAR = {
    "name": "sidecar",
    "image": "sidecar",
    "volumeMounts": [{"name": "kept", "mountPath": CHECKPOINT_DIRECTORY}],
}
KEEPS: Object = {"annotations": {PERMISSIONS_ANNOTATION: KEEP}}
CHANGES: Object = {"annotations": {PERMISSIONS_ANNOTATION: "Change"}}
WRITES = mounting("worker", kept="/data")
READ_ONLY = {"name": "kept", "mountPath": "/data", "readOnly": True}
READS = merged(
    WRITES,
    {"worker": {"template": {"spec": {"containers": [{"name": "worker", "volumeMounts": [READ_ONLY]}]}}}},
)


def writes_with(**template: Object) -> Object:
    """Return a workers' section that mounts a claim for writing, with further parts of a template."""
    return merged(WRITES, {"worker": {"template": template}})


def writes_to(**claim: object) -> Object:
    """Return a workers' section whose writable mount has this claim."""
    return writes_with(spec={"volumes": [{"name": "kept", "persistentVolumeClaim": claim}]})


UNCHANGED: dict[str, Object] = {
    "no-templates": {"checkpoint": None, "worker": None, "aggregator": None},
    "reads": READS,
    "read-only-claim": writes_to(claimName="mine", readOnly=True),
    "own": STORAGE | writes_to(claimName="own-checkpoint"),
    "one-worker": WRITES | {"aggregation": {"workers": 1}},
    "only-the-aggregator": mounting("aggregator", kept="/data"),
    "chosen-group": writes_with(spec={"securityContext": {"fsGroup": 2000}}),
    "annotated": writes_with(metadata=KEEPS),
    "ddp-reads": DDP | READS,
    "ddp-annotated": DDP | IN_DATA | writes_with(metadata=KEEPS),
    "ddp-chosen-group": DDP | writes_with(spec={"securityContext": {"fsGroup": 2000}}),
}
CHANGED: dict[str, Object] = {
    "writes": WRITES,
    "with-a-backup": WRITES | {"aggregation": {"workers": 1, "backupWorkers": 1}},
    "with-a-store": WRITES | {"checkpoint": {"path": "s3://models/run"}},
    "other-user": writes_with(spec={"securityContext": {"runAsUser": 1000}}),
    "init-container": merged(READS, {"worker": {"template": {"spec": {"initContainers": [SIDECAR]}}}}),
    "checkpoints": READS | IN_DATA | mounting("aggregator", kept="/data"),
    "shard": READS | mounting("shard", kept="/data") | {"aggregation": {"shards": 2}},
    "ddp": DDP | IN_DATA | WRITES,
}


def suspended(name: str, sections: Object) -> Object:
    """Return the manifest of a job that starts no pods."""
    manifest = job_manifest(name, **sections)
    return merged(manifest, {"spec": {"runPolicy": {"suspend": True}}})


def warnings(
    api: Api, namespace: str, manifest: Object, policy: str = POLICY, about: str = "shared claim mine"
) -> list[str]:
    """Return a policy's warnings on one subject, from a dry run of a manifest that must succeed."""
    output = api.kubectl("-n", namespace, "apply", "--dry-run=server", "-f", "-", text=json.dumps(manifest))
    lines = [line for line in output.splitlines() if line.startswith("Warning:")]
    return [line for line in lines if f"'{policy}'" in line and about in line]


def wait_until_it_warns(ns: Namespace, policy: str = POLICY) -> None:
    """The API server loads a new policy in the background."""
    wait(lambda: warnings(ns.api, ns.name, suspended("probe", WRITES), policy))


def test_kubectl_and_validate_warn_about_the_same_claims(ns: Namespace) -> None:
    wait_until_it_warns(ns)
    manifests = {name: suspended(name, sections) for name, sections in (UNCHANGED | CHANGED).items()}
    manifests["annotated-job"] = merged(suspended("annotated-job", WRITES), {"metadata": KEEPS})

    for name, manifest in manifests.items():
        printed = warnings(ns.api, ns.name, manifest)
        validated = list(permission_warnings(BackupSyncJob.model_validate(manifest)))
        assert bool(printed) == bool(validated) == (name in CHANGED), name


@pytest.mark.allow_warnings(reasons.VOLUME_PERMISSIONS)
def test_changes_and_jobs_of_other_controllers_get_no_warning(ns: Namespace) -> None:
    wait_until_it_warns(ns)
    foreign = job_manifest("foreign", **WRITES, runPolicy={"managedBy": "example.com/other"})
    assert warnings(ns.api, ns.name, foreign) == []

    ns.start("changed", suspended("changed", WRITES))
    for change in (
        ("scale", "bsj/changed", "--replicas=3"),
        ("label", "bsj/changed", "team=a"),
        (
            "patch",
            "bsj/changed",
            "--subresource=status",
            "--type=merge",
            '--patch={"status":{"message":"a"}}',
        ),
    ):
        assert "Warning" not in ns.api.kubectl("-n", ns.name, *change, "--dry-run=server")


@pytest.fixture
def second_release(ns: Namespace) -> Iterator[tuple[str, ...]]:
    """Helm's options for a release `second` without pods. The user `second` may do all but touch policies."""
    groups = ["", "apps", "policy", "backupsync.dev"]
    groups += [f"{group}.k8s.io" for group in ("rbac.authorization", "networking", "coordination")]
    role = {
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "ClusterRole",
        "metadata": {"name": ns.name},
        "rules": [{"apiGroups": groups, "resources": ["*"], "verbs": ["*"]}],
    }
    ns.api.kubectl("apply", "-f", "-", text=json.dumps(role))
    ns.api.kubectl("create", "clusterrolebinding", ns.name, f"--clusterrole={ns.name}", "--user=second")
    try:
        wait(lambda: "yes" in ns.api.kubectl("auth", "can-i", "list", "secrets", "--as=second", check=False))
        yield (
            "--namespace",
            ns.name,
            "--set",
            f"watch.namespaces={{{ns.name}}},crds.enabled=false,replicas=0",
        )
    finally:
        helm(ns.api, "uninstall", "second", "--namespace", ns.name, "--ignore-not-found")
        ns.api.kubectl("delete", "clusterrole,clusterrolebinding", ns.name)


def has_policy(ns: Namespace) -> bool:
    """Whether the second release has a policy."""
    name = f"second-backupsync.{ns.name}"
    return bool(ns.api.kubectl("get", "validatingadmissionpolicy", name, "--ignore-not-found"))


def test_a_user_who_may_not_create_policies_can_install_and_upgrade(
    ns: Namespace, second_release: tuple[str, ...]
) -> None:
    options = (*second_release, "--kube-as-user=second")
    refused = try_helm(ns.api, "install", "second", str(CHART), *options)
    assert "validatingadmissionpolic" in refused.stderr
    helm(ns.api, "install", "second", str(CHART), *options, "--set", "admissionPolicy.enabled=false")
    notes = helm(ns.api, "upgrade", "second", str(CHART), *options)
    assert "admissionPolicy.enabled=true" in notes
    assert not has_policy(ns)


def test_a_second_release_warns_in_its_namespaces_until_that_is_turned_off(
    ns: Namespace, second_release: tuple[str, ...]
) -> None:
    policy = f"second-backupsync.{ns.name}"
    helm(ns.api, "install", "second", str(CHART), *second_release)
    wait_until_it_warns(ns, policy)
    assert warnings(ns.api, "default", suspended("elsewhere", WRITES), policy) == []

    helm(ns.api, "upgrade", "second", str(CHART), *second_release)
    assert has_policy(ns)
    helm(ns.api, "upgrade", "second", str(CHART), *second_release, "--set", "admissionPolicy.enabled=false")
    assert not has_policy(ns)
