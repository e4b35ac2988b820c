"""`worker.processes`: its resolved value, its validation, and how the backends use it."""

import pytest
from documents import training
from kubernetes_fakes.pod_rendering import context_of, environment, render, resource
from pydantic import ValidationError

from backupsync.planner.kube.template_validation import gpu_warnings
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.spec.job import JobSpec
from backupsync_client.local.launch_config import Gpus


def worker(processes, gpus):
    container = {"name": "worker", "resources": {"limits": {"cpu": 8, "nvidia.com/gpu": gpus}}}
    return {"worker": {"processes": processes, "template": {"spec": {"containers": [container]}}}}


@pytest.mark.parametrize(
    ("processes", "gpus", "count"), [(None, 4, 1), (1, 4, 1), (2, 4, 2), ("Auto", "4", 4), ("Auto", 0, 1)]
)
def test_a_pod_gets_the_resolved_count(processes, gpus, count):
    spec = worker(processes, gpus)
    launch = environment(render(ReplicaId("worker", 0, 1), spec), WorkerLaunch)
    assert launch.parsed_job.spec.worker.process_count == count
    assert launch.threads == 8 // count
    assert any(gpu_warnings(context_of(spec).job)) is (processes is None)


@pytest.mark.parametrize(
    ("gpus", "device", "message"), [(2, "auto", True), (2, "cpu", False), (0, "auto", False)]
)
def test_more_processes_than_gpus_are_pointed_out(gpus, device, message):
    spec = worker(4, gpus) | {"training": training(10) | {"device": device}}
    remarks = list(gpu_warnings(context_of(spec).job))
    assert ["the template requests 2" in remark for remark in remarks] == [True] * message


@pytest.mark.parametrize(
    ("processes", "fields", "message"),
    [
        *((wrong, {}, "must be Auto, or a number") for wrong in (0, 65, True, "auto", 1.5, [])),
        ("Auto", {}, r"processes \(3\) times training.accumulate \(1\) must divide"),
        (4, {"accumulate": 4}, r"must divide training.batchSize \(8\)"),
        (2, {"device": "cuda:1"}, "set device to auto"),
    ],
)
def test_what_cannot_work_is_refused(processes, fields, message):
    spec = resource(worker(processes, 3))["spec"]
    spec["training"] |= fields
    with pytest.raises(ValidationError, match=message):
        JobSpec.model_validate(spec)


def test_local_workers_find_different_gpus_first():
    gpus = Gpus("V", tuple("0123"))
    assert [gpus.for_worker(rank, 2)["V"] for rank in range(3)] == ["0,1,2,3", "2,3,0,1", "0,1,2,3"]
