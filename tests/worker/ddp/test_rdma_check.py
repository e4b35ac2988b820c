"""A rank that has RDMA devices says why NCCL cannot use them. The limits and file modes are the kernel's."""

import os
import resource
import socket
import subprocess
import sys
from pathlib import Path

import forked_python
import msgspec
import pytest
from kubernetes_fakes.pod_rendering import environment, render
from message_facts import mentions
from msgspec import structs
from real_jobs.device_files import restrict_to_other_group, without_capabilities

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import NODE_VARIABLE, WorkerLaunch
from backupsync_worker.ddp.launch import rdma_check
from backupsync_worker.ddp.launch.rank_files import RankFiles

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")]

CAP_IPC_LOCK = 1 << 14
LIBRARY = """
#include <stdlib.h>
void *ibv_get_device_list(int *count) { *count = atoi(getenv("ADAPTERS")); return 0; }
"""
WITH_DEVICES = """
import pathlib
from backupsync_worker.ddp.launch import rdma_check
rdma_check._DEVICE_DIRECTORY = pathlib.Path.cwd()
"""
RANK_OF_JOB = """
import runpy, sys
sys.argv[1:] = ["."]
runpy.run_module("backupsync_worker.ddp", run_name="__main__")
"""
OWN_SCRIPT = """
import backupsync.ddp, torch, torch.distributed as dist
backupsync.ddp.enable(backup_workers=0)
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
for _ in range(3):
    model(torch.ones(1, 1)).sum().backward()
dist.barrier()
dist.destroy_process_group()
"""


@pytest.fixture(scope="module")
def library_directory(tmp_path_factory):
    directory = tmp_path_factory.mktemp("verbs")
    command = ["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", directory / "libibverbs.so.1"]
    subprocess.run(command, input=LIBRARY, text=True, check=True)
    return directory


@pytest.fixture
def device(tmp_path, monkeypatch, library_directory):
    """A device that NCCL could use, if the limit on locked memory allows it."""
    monkeypatch.setattr(rdma_check, "_DEVICE_DIRECTORY", tmp_path)
    monkeypatch.setenv("LD_LIBRARY_PATH", str(library_directory))
    monkeypatch.setenv("ADAPTERS", "1")
    (tmp_path / "uverbs0").touch()
    return tmp_path / "uverbs0"


@pytest.fixture
def no_library(device, tmp_path, monkeypatch):
    (tmp_path / "libibverbs.so.1").touch()  # it hides a library that this machine may have
    monkeypatch.setenv("LD_LIBRARY_PATH", str(tmp_path))


@pytest.fixture
def low_limit():
    """Limit locked memory to the highest of the usual defaults, or less, and return the limit in KiB."""
    soft, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    limit = 64 * 2**20 if hard == resource.RLIM_INFINITY else min(hard, 64 * 2**20)
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (limit, hard))
    yield limit // 1024
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (soft, hard))


def warning():
    return without_capabilities(rdma_check.rdma_warning, "worker 0")


def test_usable_devices_cause_no_warning(device, monkeypatch):
    monkeypatch.setattr(rdma_check, "_NEEDED_LOCKED_BYTES", 4096)
    assert warning() is None


def test_a_low_limit_on_locked_memory(device, low_limit):
    assert mentions(warning().message, "worker 0", f"{low_limit:,} KiB", "runAsUser: 0", "IPC_LOCK")


@pytest.mark.parametrize(
    ("limit_mib", "choice", "expected"), [(8, None, "1"), (8, "0", "0"), (32, None, None)]
)
def test_a_pod_uses_tcp_if_rdma_must_fail(device, low_limit, monkeypatch, limit_mib, choice, expected):
    if limit_mib * 1024 > low_limit:
        pytest.skip("needs a higher limit on locked memory")
    _, hard = resource.getrlimit(resource.RLIMIT_MEMLOCK)
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (limit_mib * 2**20, hard))
    variables = {} if choice is None else {"NCCL_IB_DISABLE": choice}
    monkeypatch.setattr(os, "environ", variables)
    without_capabilities(rdma_check.use_tcp_if_rdma_must_fail)
    assert variables.get("NCCL_IB_DISABLE") == expected


def test_ipc_lock_lifts_the_limit(device, low_limit):
    effective = Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0]
    if not int(effective, 16) & CAP_IPC_LOCK or Path("/proc/sys").stat().st_uid != 0:
        pytest.skip("needs IPC_LOCK, outside a user namespace")
    assert rdma_check.rdma_warning("worker 0") is None


def test_a_library_without_a_provider_for_the_adapter(device, monkeypatch):
    monkeypatch.setenv("ADAPTERS", "0")
    assert mentions(warning().message, "finds no device", "ibverbs-providers")


def test_a_device_of_another_group_is_not_blamed_on_the_library(device, monkeypatch):
    monkeypatch.setenv("ADAPTERS", "0")
    group = restrict_to_other_group(device, monkeypatch)
    message = warning().message
    assert mentions(message, str(device), f"[{group}]", "supplementalGroups")
    assert "libibverbs" not in message


def test_all_problems_are_in_one_warning(device, no_library, low_limit, monkeypatch):
    restrict_to_other_group(device, monkeypatch)
    assert mentions(warning().remedy, "supplementalGroups", "libibverbs1", "IPC_LOCK", "NCCL_IB_DISABLE=1")


def test_a_machine_without_devices_needs_nothing(device, no_library, low_limit):
    device.unlink()
    assert warning() is None


@pytest.mark.parametrize(("name", "value"), [("NCCL_IB_DISABLE", "1"), ("NCCL_NET", "Socket")])
def test_a_job_may_choose_tcp(no_library, monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    assert warning() is None


@pytest.mark.parametrize(("workers", "node", "warnings"), [(2, "gpu-7", 1), (1, "gpu-7", 0), (2, "", 0)])
def test_a_pod_among_several_warns_even_if_its_script_fails(no_library, tmp_path, workers, node, warnings):
    wire = {"timeoutSeconds": 0.2, "heartbeatSeconds": 0.1}  # there is no aggregator, so the rank prints
    spec = {
        "program": {"script": "train.py", "ddp": True},
        "aggregation": {"workers": workers, "backupWorkers": 0, "wire": wire},
        "training": {},
    }
    launch = structs.replace(
        environment(render(ReplicaId("worker", 0, 1), spec), WorkerLaunch),
        endpoint=f"ipc://{tmp_path}/none",
        key_file="key",
        program_directory=".",
        metrics_port=None,
    )
    RankFiles(tmp_path).launch.write_bytes(msgspec.json.encode(launch))
    (tmp_path / "key").write_text("00" * 32)
    (tmp_path / "train.py").write_text("raise RuntimeError('ibv_reg_mr failed')")
    (tmp_path / "rank.py").write_text(WITH_DEVICES + RANK_OF_JOB)
    variables = os.environ | rank_variables(0, workers) | {NODE_VARIABLE: node}
    result = subprocess.run(
        [sys.executable, "rank.py"], cwd=tmp_path, env=variables, capture_output=True, text=True
    )
    assert "RuntimeError: ibv_reg_mr failed" in result.stderr
    assert result.stderr.count("has RDMA devices") == warnings, result.stderr
    assert mentions(result.stderr, "worker 0 on node gpu-7", "cannot be loaded") == bool(warnings)


def rank_variables(rank, nodes):
    variables = {"RANK": rank, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}
    variables |= {"WORLD_SIZE": nodes, "GROUP_WORLD_SIZE": nodes}
    return {name: str(value) for name, value in variables.items()}


def test_two_nodes_of_the_users_own_launcher_warn_once(no_library, tmp_path, fork_server):
    (tmp_path / "train.py").write_text(WITH_DEVICES + OWN_SCRIPT)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    shared = os.environ | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(port), "GLOO_SOCKET_IFNAME": "lo"}
    command = [sys.executable, "train.py"]
    ranks = [
        forked_python.Popen(
            command, cwd=tmp_path, env=shared | rank_variables(rank, 2), stderr=subprocess.PIPE, text=True
        )
        for rank in range(2)
    ]
    output = "".join(rank.communicate()[1] for rank in ranks)
    assert [rank.returncode for rank in ranks] == [0, 0], output
    assert output.count("has RDMA devices") == 1, output
