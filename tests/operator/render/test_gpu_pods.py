"""Pods with GPUs: what they are told, which nodes they avoid, and their shared memory."""

import dataclasses

import pytest
from kubernetes_fakes.pod_rendering import container, context_of, environment, render
from msgspec import UNSET

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.planner.lifecycle.types.status import JobStatus
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime import clean_stop
from backupsync_operator.render import pod
from backupsync_operator.render.pod_defaults import PodDefaults

WORKER = ReplicaId("worker", 0, 1)
DDP = {"program": {"script": "train.py", "ddp": True}, "training": {}}
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"


def template(role, limits):
    return {"template": {"spec": {"containers": [{"name": role, "resources": {"limits": limits}}]}}}


@pytest.mark.parametrize(
    ("limits", "gpus"),
    [
        ({"nvidia.com/gpu": "4"}, 4),
        ({"amd.com/gpu": 1}, 1),
        ({"nvidia.com/mig-1g.5gb": 2}, 1),
        ({"nvidia.com/gpu": 0}, UNSET),
        ({"example.com/dongle": 1, "cpu": 2}, UNSET),
    ],
)
def test_a_worker_is_told_how_many_gpus_it_was_given(limits, gpus):
    assert environment(render(WORKER, {"worker": template("worker", limits)}), WorkerLaunch).gpus == gpus


def test_gpus_from_the_operators_defaults_count():
    context = context_of()
    given = PodDefaults.model_validate({"resources": {"limits": {"nvidia.com/gpu": 1}}})
    context = dataclasses.replace(context, defaults={**context.defaults, "worker": given})
    assert environment(pod(context, WORKER), WorkerLaunch).gpus == 1


def with_gpu_runtime(spec, replica):
    """Render a pod under an operator whose defaults for all roles name a RuntimeClass for GPUs."""
    given = PodDefaults.model_validate({"gpuRuntimeClassName": "nvidia"})
    defaults = dict.fromkeys(("worker", "aggregator"), given)
    return pod(dataclasses.replace(context_of(spec), defaults=defaults), replica)


def test_only_pods_with_gpus_get_the_default_runtime_class():
    spec = {"worker": template("worker", {"nvidia.com/gpu": 1})}
    assert with_gpu_runtime(spec, WORKER)["spec"]["runtimeClassName"] == "nvidia"
    assert "runtimeClassName" not in with_gpu_runtime(spec, ReplicaId("aggregator", 0, 1))["spec"]
    assert "runtimeClassName" not in with_gpu_runtime({}, WORKER)["spec"]
    assert "runtimeClassName" not in render(WORKER, spec)["spec"]


@pytest.mark.parametrize(("own", "expected"), [("kata", "kata"), ("", None)])
def test_the_runtime_class_of_a_template_takes_precedence(own, expected):
    worker = template("worker", {"nvidia.com/gpu": 1})
    worker["template"]["spec"]["runtimeClassName"] = own
    assert with_gpu_runtime({"worker": worker}, WORKER)["spec"].get("runtimeClassName") == expected


def test_the_default_runtime_class_may_be_a_sandbox_that_loses_the_termination_message():
    made = with_gpu_runtime(DDP | {"worker": template("worker", {"nvidia.com/gpu": 1})}, WORKER)
    variables = [variable["name"] for variable in container(made, "worker")["env"]]
    assert clean_stop.VARIABLE not in variables


def test_workers_prefer_nodes_that_have_not_failed_them():
    context = context_of(status=JobStatus(nodes_without_gpu=("old",)))
    elsewhere = {"matchFields": [{"key": "metadata.name", "operator": "NotIn", "values": ["old"]}]}
    expected = {"nodeAffinity": {PREFERRED: [{"weight": 100, "preference": elsewhere}]}}
    assert pod(context, WORKER)["spec"]["affinity"] == expected
    assert "affinity" not in pod(context, ReplicaId("aggregator", 0, 1))["spec"]


def shared_memory(made, role="worker"):
    """The sources of the volumes that are mounted at /dev/shm."""
    names = [
        m["name"] for m in container(made, role)["volumeMounts"] if m["mountPath"].startswith("/dev/shm")
    ]
    return [volume["emptyDir"] for volume in made["spec"]["volumes"] if volume["name"] in names]


def test_every_pod_that_runs_the_program_gets_shared_memory():
    assert shared_memory(render(WORKER)) == [{"medium": "Memory"}]
    assert shared_memory(render(ReplicaId("aggregator", 0, 1)), "aggregator") == []


def test_the_templates_own_shared_memory_is_kept():
    main = {"name": "worker", "volumeMounts": [{"name": "own", "mountPath": "/dev/shm/"}]}
    own = {"containers": [main], "volumes": [{"name": "own", "emptyDir": {"sizeLimit": "1Gi"}}]}
    for spec, expected in ((own, [{"sizeLimit": "1Gi"}]), ({"hostIPC": True}, [])):
        made = render(WORKER, {"worker": {"processes": 2, "template": {"spec": spec}}})
        assert shared_memory(made) == expected


def test_other_containers_keep_sharing_the_workers_shared_memory():
    own = {"name": "apart", "volumeMounts": [{"name": "own", "mountPath": "/dev/shm"}]}
    spec = {
        "containers": [{"name": "cache"}, {"name": "worker"}, own],
        "initContainers": [{"name": "loader", "restartPolicy": "Always"}],
    }
    made = render(WORKER, {"worker": {"template": {"spec": spec}}})
    assert shared_memory(made, "cache") == shared_memory(made) == [{"medium": "Memory"}]
    assert made["spec"]["initContainers"][0]["volumeMounts"] == container(made, "cache")["volumeMounts"]
    assert container(made, "apart") == own
