"""The device that each process trains on, and what happens if its GPU cannot be used."""

import json
import os

import pytest
import torch
from kubernetes_fakes.pod_rendering import environment, render
from message_facts import mentions
from msgspec import UNSET, structs
from real_jobs.local_job import LocalJob
from safetensors.torch import load_file
from torch import nn

import backupsync
from backupsync.planner.lifecycle.roles.gpus import has_unusable_gpu
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.exit_codes import Exit
from backupsync_client.local.child_process import DDP_WORKER, run_role
from backupsync_client.local.forkserver import start_process
from backupsync_worker.tensors.device_selection import move_model

SCRIPT = """
import json, os, torch, backupsync

def report(when):
    state = {
        "device": str(backupsync.device()),
        "initialized": torch.cuda.is_initialized(),
        "current": torch.cuda.current_device(),
        "deterministic": torch.are_deterministic_algorithms_enabled(),
        "cublas": os.environ.get("CUBLAS_WORKSPACE_CONFIG"),
    }
    with open(f"{os.path.dirname(__file__)}/{when}.jsonl", "a") as file:
        file.write(json.dumps(state) + "\\n")

report("before")
"""
WITH_SESSION = """
with backupsync.join() as session:
    model = session.attach(torch.nn.Linear(4, 1), list(torch.randn(64, 4)))
    assert session.device == backupsync.device() == model.weight.device
    for _ in session:
        session.push(model(session.batch()).square().mean())
report("after")
"""
SPREAD = """
from tiny import Tiny
from torch import nn


class Halves(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh())
        self.second = nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 1))

    def forward(self, x):
        return self.second(self.first(x).to(self.second[1].weight.device))


class Spread(Tiny):
    def __init__(self, second):
        super().__init__()
        self.second = second

    def model(self):
        model = Halves()
        model.first.to("cuda:0")
        model.second.to(self.second)
        return model

    def loss(self, model, batch):
        output = model(batch[0])
        assert str(output.device) == self.second
        return nn.functional.mse_loss(output, batch[1].to(self.second))

    def evaluate(self, model):
        return {"mse": self.loss(model, [self.x.to("cuda:0"), self.y])}
"""


def with_gpus(count):
    container = {"name": "worker", "resources": {"limits": {"nvidia.com/gpu": count}}}
    return {"template": {"spec": {"containers": [container]}}}


def run_script(job, processes=1, **training):
    (job.directory / "train.py").write_text(SCRIPT + WITH_SESSION)
    job.write(
        program={"entrypoint": None, "script": "train.py"},
        aggregation={"workers": 1},
        worker={"processes": processes},
        training={"iterations": 3, **training},
        runPolicy={"backoffLimit": 0},
    )
    assert job.run() == 0, job.explain()
    return job


def reports(job, when):
    return [json.loads(line) for line in (job.directory / f"{when}.jsonl").read_text().splitlines()]


def devices_in_status(job):
    return [member.device for member in job.status.progress.members]


def test_outside_a_job_the_device_is_the_current_gpu(two_gpus, monkeypatch):
    monkeypatch.setattr("backupsync_worker.tensors.device_selection._selected", [])
    assert backupsync.device() == torch.device("cuda:0")
    with torch.cuda.device(1):
        assert backupsync.device() == torch.device("cuda:1")


def test_a_script_can_still_configure_cuda_and_the_status_names_its_gpu(jobs):
    job = run_script(jobs("auto"))
    (before,) = reports(job, "before")
    assert (before["device"], before["initialized"], before["deterministic"]) == ("cuda:0", False, False)
    assert devices_in_status(job) == [f"cuda:0 ({torch.cuda.get_device_name(0)})"]
    assert job.status.progress.remarks == ()


def test_the_manifests_settings_apply_before_the_script_starts(jobs, two_gpus):
    job = run_script(jobs("second"), device="cuda:1", deterministic=True)
    expected = {"device": "cuda:1", "initialized": True, "current": 1, "deterministic": True}
    assert reports(job, "before") == reports(job, "after") == [expected | {"cublas": ":4096:8"}]


def test_each_process_has_its_own_gpu(jobs, two_gpus):
    job = run_script(jobs("processes"), processes=2)
    for when in ("before", "after"):
        found = sorted((one["device"], one["current"]) for one in reports(job, when))
        assert found == [("cuda:0", 0), ("cuda:1", 1)]
    assert devices_in_status(job)[0].startswith("cuda:0-1 (")


@pytest.mark.parametrize(
    "aggregation", [{}, {"localSteps": 2, "wire": {"compression": "Int8"}}], ids=["plain", "local-steps-int8"]
)
def test_a_model_on_two_gpus_trains_as_on_one(jobs, two_gpus, aggregation):
    results = {}
    for name, second in (("one", "cuda:0"), ("two", "cuda:1")):
        job = jobs(name).write(
            program={"entrypoint": "spread:Spread", "args": {"second": second}},
            aggregation={"workers": 1} | aggregation,
            training={"iterations": 4, "clipNorm": 1.0, "evaluation": {"everyIterations": 4}},
            runPolicy={"backoffLimit": 0},
        )
        (job.directory / "spread.py").write_text(SPREAD)
        assert job.run() == 0, job.explain()
        results[name] = load_file(job.home.checkpoints / "model.safetensors"), job.status.progress.evaluation
    assert devices_in_status(job)[0].startswith("cuda:0,1 (")
    assert results["two"][1].keys() == {"mse"}
    torch.testing.assert_close(results["two"], results["one"])


@pytest.mark.parametrize(
    ("placed", "target", "processes", "expected"),
    [
        (("cuda:1", "cuda:0", "cpu"), "cuda:0", 1, ("cuda:1", "cuda:0", "cuda:0")),
        (("cpu", "cuda:1"), "cuda:0", 1, ("cuda:0", "cuda:1")),
        (("cuda:0", "cuda:0"), "cuda:1", 1, ("cuda:1", "cuda:1")),
        (("cpu", "cuda:0"), "cuda:1", 2, ("cuda:1", "cuda:1")),
        (("cuda:0", "cuda:1"), "cpu", 1, ("cpu", "cpu")),
    ],
)
def test_only_a_spread_model_stays_where_it_is(two_gpus, placed, target, processes, expected):
    model = nn.Sequential(*(nn.Linear(2, 2, device=device) for device in placed))
    assert (
        tuple(str(layer.weight.device) for layer in move_model(model, torch.device(target), processes))
        == expected
    )


def run_pod(jobs, spec, variables, role="worker", **changes):
    """Run a worker as the operator would start it, and return how it ended."""
    directory, replica = jobs("pod").directory, ReplicaId("worker", 0, 1)
    launch = structs.replace(
        environment(render(replica, spec), WorkerLaunch), scratch_directory=None, **changes
    )
    log = directory / "worker.log"
    process = start_process(run_role, (role, launch, str(log), variables), "pod")
    process.join(200)
    process.kill()
    return Replica(id=replica, phase="Exited", exit_code=process.exitcode, message=log.read_text())


@pytest.mark.parametrize(
    ("variables", "processes", "facts"),
    [
        ({"MOCK_CUDA_OLD_DRIVER": "1"}, 1, ["CUDA 12.8", "update the driver"]),
        ({"MOCK_CUDA_OLD_DRIVER": "1"}, 2, ["the NVIDIA driver is too old"]),
        ({"MOCK_CUDA_CAPABILITY": "7.0"}, 1, ["GPU 0", "capability 7.0", "kernels"]),
        ({"MOCK_CUDA_GPUS": "0"}, 1, ["torch finds no GPU"]),
        ({"MOCK_CUDA_GPUS": "1"}, 2, ["torch finds only 1 of 2 GPUs"]),
    ],
)
def test_a_pod_that_cannot_use_its_gpu_exits_and_says_why(jobs, mock_cuda, variables, processes, facts):
    pod = run_pod(jobs, {"worker": with_gpus(processes) | {"processes": processes}}, variables)
    assert has_unusable_gpu(pod), pod
    assert mentions(pod.message, *facts)
    assert f"torch {torch.__version__} is built for CUDA {torch.version.cuda}" in pod.message


@pytest.mark.parametrize("standby", [False, True])
def test_a_ddp_pod_that_cannot_use_its_gpu_does_not_wait_for_a_restart(jobs, mock_cuda, tmp_path, standby):
    spec = {
        "program": {"module": "timeit", "ddp": True},
        "training": {},
        "worker": with_gpus(1),
    }
    variables = os.environ | {"MOCK_CUDA_GPUS": "0"}
    key_file = tmp_path / "key"
    key_file.write_text("00" * 32)
    local = {"endpoint": f"ipc://{tmp_path}/none", "key_file": str(key_file), "working_directory": UNSET}
    pod = run_pod(jobs, spec, variables, DDP_WORKER, supervised=True, standby=standby, **local)
    assert has_unusable_gpu(pod), pod


def test_more_processes_than_the_pod_has_gpus_are_not_the_nodes_fault(jobs, mock_cuda):
    pod = run_pod(jobs, {"worker": with_gpus(1) | {"processes": 2}}, {"MOCK_CUDA_GPUS": "1"})
    assert pod.exit_code == Exit.CONFIGURATION
    assert "each process needs its own GPU" in pod.message


def test_a_local_run_trains_on_the_cpu_and_its_summary_says_why(tmp_path, mock_cuda):
    with LocalJob(tmp_path, "old-driver") as job:
        job.write(worker=with_gpus(1), aggregation={"workers": 1}, training={"iterations": 3})
        assert job.start_cold(MOCK_CUDA_OLD_DRIVER="1").finish() == 0, job.explain()
    summary = " ".join(job.output.partition("compute p50")[2].split())
    assert "device cpu in worker 0" in summary
    assert mentions(summary, "note", "CPU", "driver is too old")
