"""Jobs that are restored from a backup and therefore have a new UID."""

import json
import shutil
from pathlib import Path

import pytest

from backupsync.planner.kube import names
from backupsync.trace import Resumed
from backupsync_client.cluster import Client
from support.api import Object
from support.job import Job, uids
from support.manifest import endless
from support.namespace import Namespace
from support.traces import read_directory
from support.warning_events import CRASHED_WORKER, LOST_AGGREGATOR

pytestmark = [
    pytest.mark.full,
    pytest.mark.needs_own_cluster,
    pytest.mark.allow_warnings(*LOST_AGGREGATOR, "NameTaken", "StillThere"),
]


def stripped(saved: Object) -> Object:
    """Return an object as a backup tool creates it, without UID, owners and status."""
    meta = {key: value for key, value in saved["metadata"].items() if key in ("name", "labels")}
    return {key: value for key, value in saved.items() if key != "status"} | {"metadata": meta}


def put_status_back(job: Job, saved: Object) -> None:
    patch = ("--subresource=status", "--type=merge", "-p", json.dumps({"status": saved["status"]}))
    job.api.kubectl("-n", job.namespace, "patch", "bsj", job.name, *patch)
    job.wait(lambda: job.status["memory"].get("restored_as") == job.uid)


def back_up_and_delete(job: Job) -> Object:
    saved = job.get()
    job.delete()
    job.wait_until_gone()
    return saved


def resumed_at(directory: Path) -> list[int]:
    traces = read_directory(directory).values()
    return [line.iteration for trace in traces for line in trace if isinstance(line, Resumed)]


@pytest.mark.allow_warnings(*CRASHED_WORKER, "NoCheckpoint", "CheckpointsDoomed", "FailedMount")
def test_a_restored_job_resumes_from_its_checkpoint_or_reports_that_there_is_none(ns: Namespace) -> None:
    job = ns.start_durable("restored", **endless())
    reached = job.wait_for_iteration(20)
    directory = ns.volumes.directory("restored") / job.uid

    # Suspended.
    job.patch(runPolicy={"suspend": True})
    job.wait(lambda: job.holds("Suspended"))
    saved = back_up_and_delete(job)
    put_status_back(job.create(stripped(saved)), saved)
    job.patch(runPolicy={"suspend": False})
    job.wait(lambda: job.state == "Running")
    assert resumed_at(directory)[0] >= reached
    reached = job.wait_for_more(10)

    # Running, with its old pods and Service; the operator starts it before its status is back.
    left = {"pod": job.pods(), "service": ns.api.list("service", ns.name)}
    saved = back_up_and_delete(job)
    job.wait(lambda: not ns.api.list("service", ns.name))
    old = [ns.api.create(kind, ns.name, stripped(one)) for kind in left for one in left[kind]]
    job.create(stripped(saved))
    job.wait(job.iteration)
    put_status_back(job, saved)
    job.wait(lambda: job.state == "Running" and len(job.pods()) == 3 and not uids(old) & uids(job.pods()))
    assert resumed_at(directory)[-1] >= reached
    assert job.wait_for_more() > reached

    # With a PVC that has lost the checkpoints.
    saved = back_up_and_delete(job)
    shutil.rmtree(directory)
    put_status_back(job.create(stripped(saved)), saved)
    failed = job.wait_until_failed()
    assert failed["reason"] == "NoCheckpoint"
    assert "spec.checkpoint.from" in failed["message"]


def test_a_restored_job_that_had_succeeded_keeps_its_model(ns: Namespace, tmp_path: Path) -> None:
    job = ns.start_durable("done")
    job.wait_until_succeeded()
    model = (ns.volumes.directory("done") / job.uid / "model.safetensors").read_bytes()
    saved = back_up_and_delete(job)
    (claim,) = ns.api.list("claim", ns.name)
    assert names.INSTANCE_LABEL not in claim["metadata"]["labels"], "Argo CD would prune it"

    put_status_back(job.create(stripped(saved)), saved)

    job.wait(lambda: all(pod["status"]["phase"] in ("Succeeded", "Failed") for pod in job.pods()))
    assert job.state == "Succeeded"
    with Client(kubeconfig=ns.api.kubeconfig, namespace=ns.name) as client:
        assert client.get_model("done", tmp_path)[0].read_bytes() == model
