"""What a process does about a GPU that it should have, on a machine where torch finds none."""

from contextlib import nullcontext

import pytest
import torch
from kubernetes_fakes.pod_rendering import context_of, environment, render
from message_facts import mentions
from msgspec import structs
from real_jobs.device_files import restrict_to_other_group, without_capabilities

from backupsync.errors import BackupSyncError
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.exit_codes import GPU_ACCESS_DENIED, UNUSABLE_GPU, Exit
from backupsync_worker.ddp.launch import launcher
from backupsync_worker.runtime.local_rank import SINGLE_PROCESS
from backupsync_worker.tensors import gpu_check
from backupsync_worker.tensors.device_selection import GpuUnusableError, device, set_up_device
from backupsync_worker.tensors.gpu_check import has_kernels_for

CONTAINER = {"name": "worker", "resources": {"limits": {"nvidia.com/gpu": 1}}}
ONE_GPU = {"worker": {"template": {"spec": {"containers": [CONTAINER]}}}}


@pytest.fixture
def set_up(monkeypatch):
    """Set up the device of a worker whose template has a GPU, with a CPU build of torch."""
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", None)
    monkeypatch.setattr("backupsync_worker.tensors.device_selection._selected", [])
    launch, spec = (
        environment(render(ReplicaId("worker", 0, 1), ONE_GPU), WorkerLaunch),
        context_of(ONE_GPU).job.spec,
    )

    def run(name, *, in_pod):
        training = spec.training.model_copy(update={"device": name})
        given = launch if in_pod else structs.replace(launch, gpus=0)
        return set_up_device(given, spec.model_copy(update={"training": training}), SINGLE_PROCESS)

    return run


@pytest.mark.parametrize("name", ["auto", "cuda", "cuda:0"])
def test_a_pod_must_use_its_gpu(set_up, name):
    with pytest.raises(GpuUnusableError, match=r"no GPU support.*torch.*CPU"):
        set_up(name, in_pod=True)


def test_a_pod_may_train_on_the_cpu_if_the_manifest_says_so(set_up):
    assert (set_up("cpu", in_pod=True), device().type) == (None, "cpu")


def test_a_local_run_falls_back_to_the_cpu_only_with_auto(set_up):
    assert (set_up("auto", in_pod=False).reason, device().type) == ("TrainsOnCpu", "cpu")
    with pytest.raises(BackupSyncError, match=r"spec.training.device = 'cuda'.*torch.*no GPU"):
        set_up("cuda", in_pod=False)


@pytest.fixture
def amd_files(set_up, tmp_path, monkeypatch):
    """The directory with the device files of a machine with an AMD GPU, on which torch is built for ROCm."""
    monkeypatch.setattr(torch.version, "hip", "7.1")
    monkeypatch.setattr(gpu_check, "_AMD_DRIVER_FILE", tmp_path / "kfd")
    monkeypatch.setattr(gpu_check, "_AMD_GPU_DIRECTORY", tmp_path)
    (tmp_path / "kfd").touch()
    (tmp_path / "renderD128").touch()
    return tmp_path


@pytest.mark.parametrize("name", ["kfd", "renderD128"])
def test_a_pod_that_may_not_open_its_amd_gpu_names_the_group(set_up, amd_files, monkeypatch, name):
    group = restrict_to_other_group(amd_files / name, monkeypatch)
    with pytest.raises(GpuUnusableError) as raised:
        without_capabilities(set_up, "auto", in_pod=True)
    facts = (UNUSABLE_GPU, GPU_ACCESS_DENIED, name, f"[{group}]", "supplementalGroups")
    assert mentions(str(raised.value), *facts)


@pytest.mark.parametrize("has_limit", [True, False])
def test_a_ddp_worker_names_the_group_and_goes_on_only_without_a_gpu_limit(
    amd_files, monkeypatch, caplog, has_limit
):
    restrict_to_other_group(amd_files / "kfd", monkeypatch)
    spec = {"program": {"module": "timeit", "ddp": True}, "training": {}} | (ONE_GPU if has_limit else {})
    launch = environment(render(ReplicaId("worker", 0, 1), spec), WorkerLaunch)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    monkeypatch.setattr(launcher.logs, "configure", lambda *_, **__: None)
    monkeypatch.setattr(launcher, "setproctitle", lambda _: None)
    monkeypatch.setattr(launcher, "agent_connected", lambda *_: nullcontext())
    monkeypatch.setattr(launcher, "Agent", lambda *_: None)
    monkeypatch.setattr(launcher, "_run_agent", lambda *_, **__: Exit.SUCCESS)
    code = without_capabilities(launcher._run_worker, structs.replace(launch, supervised=False), None)
    assert code == (Exit.NO_GPU if has_limit else Exit.SUCCESS)
    assert caplog.text.count("supplementalGroups") == 1


def test_no_group_is_named_if_the_mode_gives_it_no_access(set_up, amd_files):
    (amd_files / "kfd").chmod(0)
    with pytest.raises(GpuUnusableError, match=r"mode 0000.*read and write access"):
        without_capabilities(set_up, "auto", in_pod=True)


def test_an_amd_gpu_that_may_be_opened_has_another_fault(set_up, amd_files):
    with pytest.raises(GpuUnusableError, match="rocm-smi"):
        without_capabilities(set_up, "auto", in_pod=True)


def test_an_amd_gpu_without_a_limit_is_noticed_unless_it_is_hidden(amd_files, monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "0")
    assert gpu_check.machine_has_gpu()
    monkeypatch.setenv("HIP_VISIBLE_DEVICES", "")
    assert not gpu_check.machine_has_gpu()


@pytest.mark.parametrize(
    ("capability", "architectures", "usable"),
    [
        ((8, 9), ["sm_75", "sm_86", "sm_90"], True),
        ((7, 0), ["sm_75", "sm_86", "compute_90"], False),
        ((12, 0), ["sm_86", "sm_90a", "sm_100"], False),
        ((12, 0), ["sm_86", "compute_90"], True),
        ((10, 3), ["sm_100f"], True),
        ((9, 4), ["gfx942"], True),
    ],
)
def test_kernels_run_on_the_gpus_that_cuda_allows(capability, architectures, usable):
    assert has_kernels_for(capability, architectures) is usable
