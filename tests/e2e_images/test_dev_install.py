"""`make dev-install`: which clusters it accepts, how it builds the images, and what it installs."""

from pathlib import Path

import pytest
import yaml
from helm import LOADER, Rendered, find
from images.dev_install import InstallError, Target, build_settings, grafana_image, helm_command, target_of
from images.tool import Tool

MINIKUBE = {"extensions": [{"name": "cluster_info", "extension": {"provider": "minikube.sigs.k8s.io"}}]}


def kubeconfig(context, cluster=None):
    return {"contexts": [{"name": context}], "clusters": [{"name": context, "cluster": cluster or {}}]}


@pytest.mark.parametrize(
    ("config", "command"),
    [
        (kubeconfig("kind-kind-2"), "kind load image-archive a.tar --name kind-2"),
        (kubeconfig("dev", MINIKUBE), "minikube image load a.tar --profile dev"),
        (kubeconfig("kind-of", MINIKUBE), "minikube image load a.tar --profile kind-of"),
    ],
)
def test_images_are_loaded_into_the_cluster_of_the_context(config, command):
    assert target_of(config, "bs89").load_command(Path("a.tar")) == command.split()


def test_an_image_that_minikube_failed_to_load_is_not_mistaken_for_the_previous_one(tmp_path, monkeypatch):
    target = Target("minikube", "dev")
    previous, new = (f"localhost/backupsync-worker:{target.tag('0.1.0')}" for _ in range(2))
    (tmp_path / "minikube").write_text(f"#!/bin/sh\necho {previous}\n")
    (tmp_path / "minikube").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    target.check_loaded(previous)
    with pytest.raises(InstallError, match=f"{new}.*minikube logs"):
        target.check_loaded(new)


@pytest.mark.parametrize(("context", "running"), [("production", "bs89"), ("bs89", None)])
def test_any_other_cluster_is_refused(context, running):
    with pytest.raises(InstallError, match=rf"'{context}'.*not a kind cluster"):
        target_of(kubeconfig(context), running)


@pytest.mark.parametrize(
    ("given", "backend"),
    [
        ({}, "cpu"),
        ({"CUDA": "1"}, None),
        ({"TORCH_IMAGE": "mine"}, None),
        ({"PIP_INDEX_URL": "https://index.example"}, None),
    ],
)
def test_torch_is_for_the_cpu_unless_the_user_chooses_and_nothing_is_pushed(given, backend):
    settings, sizes = build_settings(Tool("docker"), given | {"REGISTRY": "registry.example"})
    assert settings.get("TORCH_BACKEND") == backend
    assert "REGISTRY" not in settings
    assert " GB" in sizes


def test_the_chart_accepts_the_values_and_uses_the_images():
    names = [f"localhost/backupsync-{role}:7" for role in ("operator", "aggregator", "worker")]
    command = helm_command(Target("kind", "kind-dev"), names, ["--set", "replicas=2"])
    assert command[command.index("--kube-context") + 1] == "kind-dev"

    objects = Rendered(filter(None, yaml.load_all(find().run("template", *command[3:]), LOADER)))

    operator = objects.operator()["spec"]
    (container,) = operator["template"]["spec"]["containers"]
    variables = {each["name"]: each.get("value") for each in container["env"]}
    used = [container["image"], *(variables[f"BACKUPSYNC_{role}_IMAGE"] for role in ("AGGREGATOR", "WORKER"))]
    assert used == names
    assert variables["BACKUPSYNC_PROMETHEUS_URL"]
    assert operator["replicas"] == 2
    assert objects.one("Deployment", "-grafana") and objects.one("ConfigMap", "-dashboards")


@pytest.mark.parametrize("image", ["", "mirror.example.com:5000/grafana/grafana:12.4.16"])
def test_nodes_without_a_registry_get_grafana_only_with_its_image(image):
    grafana = grafana_image({"GRAFANA_IMAGE": image})
    command = helm_command(Target("own", "e2e"), ["a:1", "b:1", "c:1"], [], grafana)
    assert ("grafana.bundled=true" in command) == ("grafana.image.tag=12.4.16" in command[-1]) == bool(image)


@pytest.mark.parametrize("image", ["grafana/grafana:12.4.16", "example.com/grafana"])
def test_an_incomplete_name_of_grafanas_image_is_refused(image):
    with pytest.raises(InstallError, match="host and a tag"):
        grafana_image({"GRAFANA_IMAGE": image})
