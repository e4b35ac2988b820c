"""The Kustomize configuration of docs/advanced/install-options.md, built by the Kustomize in kubectl."""

import subprocess
from pathlib import Path
from typing import Any

import pytest
import yaml
from gitops_page import blocks
from tools import tool

JOB = {
    "apiVersion": "backupsync.dev/v1alpha1",
    "kind": "BackupSyncJob",
    "metadata": {"name": "digits"},
}


@pytest.fixture(scope="module")
def kubectl() -> str:
    return str(tool("kubectl"))


def built(kubectl: str, folder: Path, spec: dict[str, Any], more: str = "") -> dict[str, Any]:
    """The job with that spec, as Kustomize makes it with the page's two files."""
    configuration, kustomization = blocks("Kustomize")
    (folder / "backupsync.yaml").write_text(configuration)
    (folder / "kustomization.yaml").write_text(kustomization + more)
    (folder / "digits.py").write_text("import torch\n")
    (folder / "digits.yaml").write_text(yaml.safe_dump(JOB | {"spec": spec}))
    command = [kubectl, "kustomize", str(folder)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    objects = {o["kind"]: o for o in yaml.safe_load_all(done.stdout)}
    assert objects["ConfigMap"]["metadata"]["name"].startswith("digits-program-")
    return objects


def test_a_job_finds_the_generated_config_map_wherever_it_names_one(kubectl, tmp_path):
    map_ = {"name": "digits-program"}
    template = {
        "spec": {
            "volumes": [
                {"name": "program", "configMap": map_},
                {"name": "more", "projected": {"sources": [{"configMap": map_}]}},
            ],
            "containers": [
                {
                    "name": "worker",
                    "env": [{"name": "A", "valueFrom": {"configMapKeyRef": {"key": "a"} | map_}}],
                    "envFrom": [{"configMapRef": map_}],
                }
            ],
        }
    }
    rendered = built(kubectl, tmp_path, {"worker": {"template": template}})
    text = yaml.safe_dump(rendered["BackupSyncJob"])
    assert text.count(f"name: {rendered['ConfigMap']['metadata']['name']}\n") == 4
    assert "name: digits-program\n" not in text


def test_a_program_finds_its_generated_config_map(kubectl, tmp_path):
    rendered = built(kubectl, tmp_path, {"program": {"configMap": "digits-program"}})
    assert (
        rendered["BackupSyncJob"]["spec"]["program"]["configMap"] == rendered["ConfigMap"]["metadata"]["name"]
    )


def test_images_and_names_of_jobs_are_kustomized_like_those_of_deployments(kubectl, tmp_path):
    template = {"spec": {"containers": [{"name": "worker", "image": "trainer:1"}]}}
    more = "nameSuffix: -v2\nimages: [{name: trainer, newTag: '2'}]\n"
    job = built(kubectl, tmp_path, {"worker": {"template": template}}, more)["BackupSyncJob"]
    assert job["metadata"]["name"] == "digits-v2"
    assert job["spec"]["worker"]["template"]["spec"]["containers"][0]["image"] == "trainer:2"
