"""The chart, the manifests and the checksums of a release, built from a copy with another version."""

import os
import re
import shutil
import subprocess
import sys

import pytest
import yaml
from helm import LOADER, Helm, Rendered
from tools import ROOT, tool

VERSION = "7.8.9"
REGISTRY = "registry.example.com:5000/team"
IMAGES = {f"{REGISTRY}/backupsync-{role}:{VERSION}" for role in ("operator", "aggregator", "worker")}


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    """A checkout in which only pyproject.toml and the changelog know the new version."""
    root = tmp_path_factory.mktemp("checkout")
    for folder in ("release", "charts/backupsync"):
        shutil.copytree(ROOT / folder, root / folder)
    text = re.sub(r'(?m)^version = ".*"', f'version = "{VERSION}"', (ROOT / "pyproject.toml").read_text())
    (root / "pyproject.toml").write_text(text)
    (root / "CHANGELOG.md").write_text(f"# Changelog\n\n## {VERSION}0\n\nAnother version.\n")
    return root


def release(root, *arguments, **variables):
    command = [sys.executable, "-S", "-m", "release", *arguments]
    environment = os.environ | {"REGISTRY": ""} | variables
    return subprocess.run(command, cwd=root, env=environment, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def dist(checkout):
    dist = checkout / "dist"
    dist.mkdir()
    for name in ("backupsync-0.0.1.tgz", "notes.txt"):
        (dist / name).touch()
    done = release(checkout, "build", "--no-python", REGISTRY=f"{REGISTRY.title()}/", HELM=str(tool("helm")))
    assert done.returncode == 0, done.stderr
    return dist


def our_images(objects):
    return set(re.findall(r"[\w.:/]+/backupsync-\w+:[\d.]+", str(objects)))


def test_the_chart_has_the_version_and_the_registry(dist):
    helm = Helm(tool("helm"), dist / f"backupsync-{VERSION}.tgz")
    assert our_images(helm.template()) == IMAGES
    assert "# -- Registry and repository" in helm.run("show", "values", str(helm.chart))
    assert "localhost/" not in helm.run("show", "readme", str(helm.chart))


@pytest.mark.parametrize(("name", "deployments"), [("install.yaml", 1), ("install-with-prometheus.yaml", 2)])
def test_a_manifest_needs_neither_helm_nor_a_namespace_option(dist, name, deployments):
    text = (dist / name).read_text()
    objects = Rendered(yaml.load_all(text, LOADER))
    assert objects[0] == {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "backupsync-system"}}
    assert our_images(objects) == IMAGES
    assert len(objects.of("Deployment")) == deployments
    assert objects.one("CustomResourceDefinition")
    global_kinds = {o["kind"] for o in objects if o["metadata"].get("namespace") != "backupsync-system"}
    assert global_kinds == {"Namespace", "CustomResourceDefinition", "ClusterRole", "ClusterRoleBinding"}
    assert not re.search(r"helm\.sh/|managed-by: Helm", text)


def test_the_checksums_cover_this_release_only(dist):
    checked = subprocess.check_output(["sha256sum", "--check", "SHA256SUMS"], cwd=dist, text=True)
    names = [
        f"backupsync-{VERSION}.tgz",
        "install-with-prometheus.yaml",
        "install.yaml",
    ]
    assert checked.splitlines() == [f"{name}: OK" for name in names]
    assert (dist / "notes.txt").exists()


def test_the_version_is_copied_into_the_checkouts_chart(checkout, tmp_path):
    root = shutil.copytree(checkout, tmp_path / "copy")
    assert release(root, "chart-version").returncode == 0
    chart = yaml.safe_load((root / "charts/backupsync/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == VERSION


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--registry", "https://registry.example.com", "build"], "must be a host"),
        (["publish"], "REGISTRY is not set"),
        (["check-tag", "v7.8.8"], f"the tag must be v{VERSION}"),
        (["check-tag", f"v{VERSION}"], f"add the section '## {VERSION}'"),
    ],
)
def test_a_mistake_stops_the_release(checkout, arguments, message):
    done = release(checkout, *arguments)
    assert done.returncode == 1
    assert message in done.stderr


def test_this_version_can_be_tagged():
    version = yaml.safe_load((ROOT / "charts/backupsync/Chart.yaml").read_text())["version"]
    done = release(ROOT, "check-tag", f"v{version}")
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("source", ["https://git.example/team/backupsync", ""])
def test_the_packages_page_has_no_relative_link(checkout, source):
    program = "import sys, release.files; print(release.files.package_description(*sys.argv[1:]))"
    command = [sys.executable, "-c", program, (ROOT / "README.md").read_text(), source]
    links = re.findall(r"\]\((.*?)\)", subprocess.check_output(command, cwd=checkout, text=True))

    assert "https://arxiv.org/abs/1604.00981" in links
    assert all(link.startswith(("https://", "#")) for link in links)
    for path in (f"raw/v{VERSION}/docs/images/demo.png", f"blob/v{VERSION}/CONTRIBUTING.md"):
        assert (f"{source}/{path}" in links) is bool(source)


def test_the_workflows_call_only_targets_that_exist():
    targets = set(re.findall(r"(?m)^([a-z0-9-]+):.*## ", (ROOT / "Makefile").read_text()))
    called = set()
    for file in (ROOT / ".github" / "workflows").iterdir():
        for job in yaml.safe_load(file.read_text())["jobs"].values():
            lines = [step.get("run", "").partition("make ")[2] for step in job.get("steps", [])]
            lines += job.get("strategy", {}).get("matrix", {}).get("targets", [])
            called |= {word for line in lines for word in line.split() if re.fullmatch("[a-z0-9-]+", word)}
    assert {"test", "e2e", "release", "publish", "site"} <= called <= targets
