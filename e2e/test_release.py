"""The release's files and `make dev-install` install an operator, which trains `backupsync init`'s jobs."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import yaml

import backupsync
from backupsync.planner.kube import names
from support.api import Api
from support.cli import Cli
from support.helm import helm
from support.namespace import Namespace
from support.operator import NAMESPACE, RELEASE, ROOT, Operator
from support.waiting import wait

pytestmark = pytest.mark.needs_own_cluster  # whose images have the names of a release without a registry
CRD = f"{names.PLURAL}.{names.GROUP}"
SHARED = ("Namespace", "CustomResourceDefinition")
"""The kinds that the other tests go on using."""
SMALL = ("--set", "aggregation.workers=1")


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The files of a release, without the wheel and the sdist, which `make test-wheel` tests."""
    out = tmp_path_factory.mktemp("dist")
    options = ["--registry", "localhost", "--out", str(out), "build", "--no-python"]
    subprocess.run([sys.executable, "-m", "release", *options], cwd=ROOT, check=True)
    return out


@pytest.fixture
def uninstalled(ns: Namespace, operator: Operator) -> Iterator[None]:
    """Remove the operator that the other tests use, and install it again afterwards."""
    try:
        uninstall(ns.api)
        yield
    finally:
        uninstall(ns.api)
        operator.restore()


def uninstall(api: Api) -> None:
    helm(api, "uninstall", RELEASE, "--namespace", NAMESPACE, "--ignore-not-found", "--wait")
    wait(lambda: not api.list("pod", NAMESPACE, f"app.kubernetes.io/instance={RELEASE}"))
    # The operator may have lost its permissions before it released the Lease, which would delay the next one.
    api.kubectl("--namespace", NAMESPACE, "delete", "lease", f"{RELEASE}-operator", "--ignore-not-found")


def train(ns: Namespace, folder: Path, template: str, *options: str) -> None:
    """Run `backupsync init` and `backupsync submit`, and wait until the job has succeeded."""
    init = ["init", str(folder), "--template", template, "--name", template]
    subprocess.run([sys.executable, "-m", "backupsync_client.cli", *init], check=True)
    job = ns.job(template)
    with closing(Cli(ns, folder)) as cli:
        submitted = cli("submit", "job.yaml", *SMALL, *options)
    assert submitted.code == 0, submitted.err
    job.wait_until_succeeded()
    assert job.status["progress"]["iteration"] == 20


@pytest.mark.usefixtures("uninstalled")
def test_the_packaged_chart_installs_without_values(
    ns: Namespace, operator: Operator, dist: Path, tmp_path: Path
) -> None:
    chart = dist / f"backupsync-{backupsync.__version__}.tgz"
    helm(ns.api, "install", RELEASE, str(chart), "--namespace", NAMESPACE, "--create-namespace")
    operator.wait_until_ready()

    train(ns, tmp_path, "program", "--set", "training.iterations=20")


@pytest.mark.full
@pytest.mark.usefixtures("uninstalled")
def test_install_yaml_installs_without_helm(
    ns: Namespace, operator: Operator, dist: Path, tmp_path: Path
) -> None:
    manifest = dist / "install.yaml"
    crd = ns.api.kubectl("get", "crd", CRD, "--show-managed-fields", "--output=json")
    try:
        # Unlike a new cluster, this one has the CRD already, and Helm owns its fields.
        ns.api.kubectl("apply", "--server-side", "--force-conflicts", "-f", str(manifest))
        operator.wait_until_ready()
        assert "app.kubernetes.io/managed-by" not in operator.deployment()["metadata"]["labels"]

        train(ns, tmp_path, "loop", "--set", "training.iterations=20")
    finally:
        remove(ns.api, manifest, crd)


@pytest.mark.full
@pytest.mark.usefixtures("uninstalled")
def test_dev_install_announces_the_sizes_and_installs_an_operator(
    ns: Namespace, operator: Operator, tmp_path: Path
) -> None:
    printed = subprocess.check_output(["make", "dev-install", "ARGS="], cwd=ROOT, text=True)
    print(printed)

    assert printed.index(" GB") < printed.index("[1/3]") < printed.index("STEP 1/") < printed.index("[2/3]")
    assert operator.setting("PROMETHEUS_URL")
    train(ns, tmp_path, "program", "--set", "training.iterations=20")


def remove(api: Api, manifest: Path, before: str) -> None:
    """Delete the manifest's objects except the namespace and the CRD, and give the CRD back to Helm."""
    objects = [o for o in yaml.safe_load_all(manifest.read_text()) if o["kind"] not in SHARED]
    api.kubectl("delete", "--ignore-not-found", "-f", "-", text=yaml.safe_dump_all(objects))
    patch = {"metadata": {"managedFields": json.loads(before)["metadata"]["managedFields"]}}
    api.kubectl("patch", "crd", CRD, "--type=merge", "--patch", json.dumps(patch))
