"""The quick start: helm install, `kubectl apply -f examples/digits.yaml`, and fetching the model."""

import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from safetensors.torch import load_file
from torch import nn

from support.api import name_of
from support.job import Job
from support.manifest import merged
from support.namespace import Namespace

EXAMPLE = Path(__file__).parents[1] / "examples" / "digits.yaml"


def applied(ns: Namespace, documents: list[dict[str, object]]) -> Job:
    """Apply the example as a user does."""
    text = yaml.safe_dump_all(documents)
    ns.api.kubectl("--namespace", ns.name, "apply", "-f", "-", text=text)
    return ns.job("digits")


def get_model(ns: Namespace, out: Path) -> subprocess.CompletedProcess[str]:
    """Run `backupsync get-model digits --ema`."""
    command = ["get-model", "digits", "--namespace", ns.name, "--out", str(out), "--ema"]
    return subprocess.run(
        [sys.executable, "-m", "backupsync_client.cli", *command], capture_output=True, text=True, check=False
    )


@pytest.mark.acceptance
def test_the_first_example_succeeds(ns: Namespace, tmp_path: Path) -> None:
    ns.api.kubectl("--namespace", ns.name, "apply", "-f", str(EXAMPLE))
    job = ns.job("digits")
    job.wait(lambda: job.state == "Running")
    assert {name_of(pod) for pod in job.pods()} == {
        "digits-aggregator-1",
        *(f"digits-worker-{rank}-1" for rank in range(3)),
        *(f"digits-shard-{index}-1" for index in range(3)),
    }

    job.wait_until_succeeded()

    status = job.status
    assert status["progress"]["iteration"] == 400
    assert status["progress"]["percent"] == 100
    assert status["progress"]["evaluation"]["accuracy"] > 0.9
    assert status["startTime"] <= status["completionTime"]
    assert {c["observedGeneration"] for c in status["conditions"]} == {1}
    shown = ns.api.kubectl("--namespace", ns.name, "get", "bsj", "digits")
    assert "Succeeded" in shown
    # Events are written after the status.
    job.wait(lambda: job.has_event("Running") and job.has_event("Completed"))

    job.wait(lambda: all(pod["status"]["phase"] != "Running" for pod in job.pods()))
    done = get_model(ns, tmp_path)

    assert done.returncode == 0, done.stderr
    for name in ("model.safetensors", "model-ema.safetensors"):
        model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
        model.load_state_dict(load_file(tmp_path / name))


@pytest.mark.full
def test_a_job_with_an_empty_dir_gets_no_volume_and_loses_its_model(ns: Namespace, tmp_path: Path) -> None:
    job = ns.start("digits")
    job.wait_until_succeeded()

    assert ns.api.list("claim", ns.name) == []
    job.wait(lambda: all(pod["status"]["phase"] != "Running" for pod in job.pods()))
    assert "the model is gone" in get_model(ns, tmp_path).stderr


@pytest.mark.full
@pytest.mark.allow_warnings("Unschedulable")
def test_the_example_explains_a_pvc_that_cannot_be_bound(ns: Namespace) -> None:
    program, job = yaml.safe_load_all(EXAMPLE.read_text())
    # An empty class is what a PVC gets on a cluster without a default StorageClass.
    resources = {"requests": {"storage": "1Gi"}}
    claim = {"storageClassName": "", "accessModes": ["ReadWriteOnce"], "resources": resources}
    small = {
        "checkpoint": {"volumeClaimTemplate": {"spec": claim}},
        "aggregation": {"workers": 1, "backupWorkers": 0},
    }
    waiting = applied(ns, [program, merged(job, {"spec": small})])

    waiting.wait(lambda: any("storageClassName" in event.message for event in waiting.events()))
