"""Templates with which a job would not use its GPUs or RDMA devices are accepted with a warning."""

import pytest
from documents import training
from kubernetes_fakes.pod_rendering import container, context_of, environment, render
from message_facts import mentions

from backupsync.planner.kube.template_validation import template_warnings
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import WorkerLaunch

WORKER = ReplicaId("worker", 0, 1)
IPC_LOCK = {"capabilities": {"add": ["IPC_LOCK"]}}
ROOT = {"runAsUser": 0}


def section(role, main, **pod):
    return {"template": {"spec": {"containers": [{"name": role, **main}], **pod}}}


def warnings(spec):
    return list(template_warnings(context_of(spec).job))


def with_claim(processes, **limits):
    claims = [{"name": "gpus", "resourceClaimTemplateName": "eight-gpus"}]
    resources = {"claims": [{"name": "gpus"}], "limits": limits}
    return {"worker": section("worker", {"resources": resources}, resourceClaims=claims) | processes}


@pytest.mark.parametrize("processes", [{}, {"processes": "Auto"}])
def test_gpus_from_a_claim_need_a_number_of_processes(processes):
    (warning,) = warnings(with_claim(processes))
    assert warning.reason == "GpusIdle"
    assert mentions(warning.message, "spec.worker.processes", "one process", "`gpus`", "number of GPUs")


@pytest.mark.parametrize("processes", [1, 8])
def test_a_number_starts_that_many_processes_without_a_warning(processes):
    spec = with_claim({"processes": processes})
    launch = environment(render(WORKER, spec), WorkerLaunch)
    assert (launch.parsed_job.spec.worker.process_count, warnings(spec)) == (processes, [])


@pytest.mark.parametrize("resource", ["nvidia.com/gpu", "amd.com/gpu", "nvidia.com/mig-1g.5gb"])
def test_a_claim_beside_a_gpu_limit_is_for_another_device(resource):
    assert warnings(with_claim({"processes": "Auto"}, **{resource: 1})) == []


def test_a_job_on_cpus_may_have_a_claim():
    assert warnings(with_claim({}) | {"training": training(1) | {"device": "cpu"}}) == []


@pytest.mark.parametrize("asked", [IPC_LOCK, {"capabilities": {"add": ["ALL"]}}, {"privileged": True}])
@pytest.mark.parametrize(
    ("pod", "own"), [({}, {}), (ROOT, {}), ({}, ROOT), (ROOT, {"runAsUser": 7}), ({"runAsUser": 7}, ROOT)]
)
def test_a_capability_is_warned_of_unless_the_rendered_container_runs_as_root(asked, pod, own):
    spec = {"worker": section("worker", {"securityContext": asked | own}, securityContext=pod)}
    made = render(WORKER, spec)
    user = (made["spec"]["securityContext"] | container(made, "worker")["securityContext"])["runAsUser"]
    found = warnings(spec)
    assert [warning.reason for warning in found] == ([] if user == 0 else ["CapabilityIneffective"])
    assert all(mentions(w.message, "spec.worker.template", "locked memory", "runAsUser: 0") for w in found)


@pytest.mark.parametrize("security", [{"privileged": False}, {"capabilities": {"add": ["SYS_PTRACE"]}}])
def test_other_settings_are_not_warned_of(security):
    assert warnings({"worker": section("worker", {"securityContext": security})}) == []
