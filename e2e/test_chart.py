"""The chart on a real API server: valid objects, least-privilege RBAC, upgrade and uninstall."""

import os
import shutil
import subprocess
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from backupsync.planner.kube import names
from cluster import Cluster, tools
from support.api import Api, Object
from support.helm import helm
from support.manifest import job_manifest
from support.namespace import Namespace
from support.operator import CHART, NAMESPACE, RELEASE, Operator
from support.schemas import write_schemas
from support.waiting import wait

CRD = f"{names.PLURAL}.{names.GROUP}"
TESTS = Path(__file__).parents[1] / "tests" / "chart"
VALUES = {"default": (), "everything": ("--values", str(TESTS / "everything.yaml"))}
MONITORS = ("ServiceMonitor", "PodMonitor", "PrometheusRule")
"""Kinds that exist only if the Prometheus operator is installed."""


def is_allowed(api: Api, who: str, verb: str, resource: str, namespace: str, *more: str) -> bool:
    """Whether a subject may do something in a namespace."""
    words = ("auth", "can-i", verb, resource, "-n", namespace, "--as", who, *more)
    return api.kubectl(*words, check=False).split()[0] == "yes"  # warnings follow


def crd(api: Api) -> Object:
    """The CRD as it is installed."""
    found: Object = yaml.safe_load(api.kubectl("get", "crd", CRD, "-o", "yaml"))
    return found


@pytest.fixture(scope="module")
def namespaces(api: Api) -> Iterator[list[str]]:
    """The two namespaces that everything.yaml refers to. They warn about pods that are not `restricted`."""
    made = [f"e2e-{name}-{uuid.uuid4().hex[:6]}" for name in ("team-a", "team-b")]
    for name in made:
        labels = {"pod-security.kubernetes.io/warn": "restricted"}
        body = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": labels}}
        api.create("namespace", None, body)
    yield made
    for name in made:
        api.delete("namespace", None, name)


# ---- rendered objects


@pytest.mark.parametrize("which", VALUES)
@pytest.mark.acceptance
def test_the_api_server_accepts_every_object(api: Api, namespaces: list[str], which: str) -> None:
    text = helm(api, "template", RELEASE, str(CHART), "--namespace", namespaces[0], *VALUES[which])
    text = text.replace(" team-a", f" {namespaces[0]}").replace(" team-b", f" {namespaces[1]}")
    objects = [o for o in yaml.safe_load_all(text) if o and o["kind"] not in MONITORS]
    words = ("apply", "--server-side", "--force-conflicts", "--dry-run=server", "-f", "-")
    output = api.kubectl(*words, text=yaml.safe_dump_all(objects))
    assert output.count("serverside-applied (server dry run)") == len(objects) > 10
    assert "Warning" not in output


@pytest.mark.exclusive
@pytest.mark.parametrize("which", VALUES)
def test_kubeconform_accepts_every_object(api: Api, tmp_path: Path, which: str) -> None:
    if os.environ.get("E2E_CLUSTER"):
        tools.install(Cluster.running().settings, ["kubeconform"])
    elif not shutil.which("kubeconform"):
        pytest.skip("kubeconform is not on the PATH; the project's own cluster provides it")
    text = helm(api, "template", RELEASE, str(CHART), *VALUES[which])
    location = write_schemas(api, tmp_path)
    command = [
        "kubeconform",
        "-strict",
        "-summary",
        "-schema-location",
        location,
        "-skip",
        ",".join(MONITORS),
    ]
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Invalid: 0, Errors: 0" in done.stdout
    broken = text.replace("terminationGracePeriodSeconds:", "terminationGraceSeconds:")
    assert subprocess.run(command, input=broken, capture_output=True, text=True, check=False).returncode != 0


# ---- RBAC


@pytest.mark.acceptance
def test_the_operator_has_only_the_permissions_that_it_needs(api: Api, operator: Operator) -> None:
    account = operator.deployment()["spec"]["template"]["spec"]["serviceAccountName"]
    who = f"system:serviceaccount:{NAMESPACE}:{account}"
    allowed = {("create", "pods"), ("list", names.PLURAL), ("list", "nodes"), ("create", "secrets")}
    refused = {
        *(("get", "secrets"), ("list", "secrets"), ("delete", "secrets"), ("get", "configmaps")),
        *(("update", "pods"), ("patch", "nodes"), ("update", names.PLURAL)),
        *(
            ("create", "namespaces"),
            ("create", "clusterrolebindings"),
            ("patch", "customresourcedefinitions"),
        ),
    }
    found = {(verb, what): is_allowed(api, who, verb, what, "default") for verb, what in allowed | refused}
    assert {asked for asked, yes in found.items() if yes} == allowed
    assert is_allowed(api, who, "patch", names.PLURAL, "default", "--subresource=status")
    assert not is_allowed(api, who, "create", "pods", "default", "--subresource=exec")
    key = f"secret/{RELEASE}-key"
    assert is_allowed(api, who, "get", key, NAMESPACE)
    assert not is_allowed(api, who, "get", "secret/another", NAMESPACE)
    assert not is_allowed(api, who, "get", key, "default")


@pytest.mark.usefixtures("operator")
@pytest.mark.parametrize(("role", "writes"), [("view", False), ("edit", True), ("admin", True)])
def test_the_roles_of_a_namespace_cover_its_jobs(
    api: Api, namespaces: list[str], role: str, writes: bool
) -> None:
    room, who = namespaces[0], f"{role}-{uuid.uuid4().hex[:6]}"
    api.kubectl("-n", room, "create", "rolebinding", who, f"--clusterrole={role}", f"--user={who}")
    wait(lambda: is_allowed(api, who, "list", names.PLURAL, room))  # roles are aggregated by a controller
    assert is_allowed(api, who, "create", names.PLURAL, room) is writes
    assert is_allowed(api, who, "patch", names.PLURAL, room, "--subresource=scale") is writes
    assert not is_allowed(api, who, "patch", names.PLURAL, room, "--subresource=status")
    assert not is_allowed(api, who, "list", names.PLURAL, "default")


@pytest.mark.full
def test_a_namespaced_operator_needs_no_cluster_permissions(ns: Namespace, operator: Operator) -> None:
    elsewhere = f"{ns.name}-other"
    ns.api.kubectl("create", "namespace", elsewhere)
    try:
        operator.install(f"watch.namespaces={{{ns.name}}}")
        assert not ns.api.kubectl("get", "clusterrole", RELEASE, "--ignore-not-found")
        ns.api.create("job", elsewhere, job_manifest("unseen"))
        ns.start("seen").wait_until_succeeded()
        untouched = ns.api.get("job", elsewhere, "unseen")["status"]
        assert untouched["message"] == "no operator has reconciled this job yet"
    finally:
        ns.api.kubectl("-n", elsewhere, "delete", "bsj", "unseen", "--ignore-not-found")
        operator.restore()
        ns.api.delete("namespace", None, elsewhere)


# ---- uninstall


@pytest.mark.full
def test_jobs_survive_an_uninstall_and_continue_under_the_next_operator(
    ns: Namespace, operator: Operator
) -> None:
    job = ns.start("orphan", training={"iterations": 400})
    job.wait_for_iteration(3)
    try:
        helm(ns.api, "uninstall", RELEASE, "--namespace", NAMESPACE, "--wait")
        assert crd(ns.api)["metadata"]["name"] == CRD
        job.wait_for_more(3)
    finally:
        operator.restore()
    job.wait_until_succeeded()
