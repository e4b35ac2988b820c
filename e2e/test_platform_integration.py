"""Platform integration: Helm rollouts that wait for jobs, and the metric that silences pending-pod alerts."""

from pathlib import Path

import pytest
import yaml
from prometheus_client.parser import text_string_to_metric_families

from support.api import Object
from support.helm import helm, try_helm
from support.manifest import job_manifest, pod_template, worker_template
from support.namespace import Namespace
from support.operator import Operator
from support.waiting import wait

SAFE = "cluster-autoscaler.kubernetes.io/safe-to-evict"


def chart(folder: Path, *jobs: Object) -> str:
    """Write a user's chart of jobs and return its path."""
    (folder / "templates").mkdir(parents=True)
    (folder / "Chart.yaml").write_text("{apiVersion: v2, name: trainings, version: 0.1.0}\n")
    (folder / "templates" / "jobs.yaml").write_text(yaml.safe_dump_all(jobs))
    return str(folder)


@pytest.mark.exclusive
def test_a_roll_out_waits_for_a_job_and_finds_a_finished_one_ready(ns: Namespace, tmp_path: Path) -> None:
    job = ns.job("nightly")
    trainings = chart(tmp_path / "chart", job_manifest("nightly", aggregator={"template": None}))
    where = ("trainings", trainings, "--namespace", ns.name, "--wait")
    helm(ns.api, "install", *where, "--timeout", "180s")
    assert job.state in ("Running", "Succeeded")
    pod = job.aggregator()
    assert pod is not None
    assert pod["status"]["qosClass"] == "Burstable"
    assert pod["metadata"]["annotations"][SAFE] == "false"
    nodes = {worker["spec"]["nodeName"] for worker in job.pods("worker")}
    assert len(nodes) == min(2, len(ns.api.list("node")))
    job.wait_until_succeeded()
    helm(ns.api, "upgrade", *where, "--timeout", "45s")


@pytest.mark.full
@pytest.mark.allow_warnings("ProgramRefused")
def test_a_roll_out_does_not_wait_for_a_job_that_has_failed(ns: Namespace, tmp_path: Path) -> None:
    job = ns.job("broken")
    trainings = chart(tmp_path / "chart", job_manifest("broken", program={"entrypoint": "linear:Missing"}))
    where = ("trainings", trainings, "--namespace", ns.name, "--wait", "--timeout", "300s")
    done = try_helm(ns.api, "install", *where)
    assert done.returncode != 0
    assert "status: Failed" in done.stderr
    assert "deadline" not in done.stderr
    assert job.failed()


@pytest.mark.allow_warnings("Unschedulable")
def test_prometheus_sees_that_a_job_waits_for_capacity(ns: Namespace, operator: Operator) -> None:
    """The metric silences the alerts about missing pods, which tests/alerts covers."""
    nowhere = {"nodeSelector": {"pool": "none"}}
    templates = {"worker": worker_template(nowhere), "aggregator": pod_template("aggregator", nowhere)}
    ns.start("queued", **{role: {"template": template} for role, template in templates.items()})

    def waiting() -> dict[str, float]:
        families = text_string_to_metric_families(operator.page("metrics"))
        samples = (s for f in families if f.name == "backupsync_job_pending_pods" for s in f.samples)
        ours = [s for s in samples if s.labels["namespace"] == ns.name]
        return {s.labels["role"]: s.value for s in ours if s.labels["waits_for"] == "room"}

    wait(lambda: waiting() == {"worker": 2, "aggregator": 1}, explain=lambda: str(waiting()))
