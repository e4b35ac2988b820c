"""Local workers are spread over the GPUs, which are fake here; tests/gpu uses CUDA's."""

from types import SimpleNamespace

import pytest
import torch
from real_jobs.threaded_job import ThreadedJob

from backupsync_client.local import launch_config
from backupsync_client.local.launch_config import Gpus

PRINTS_GPUS = """
import os

from tiny import Tiny


class Says(Tiny):
    def model(self):
        print("GPU:", os.environ.get("CUDA_VISIBLE_DEVICES"), flush=True)
        return super().model()
"""


@pytest.fixture
def machine(monkeypatch):
    """Pretend that torch finds these GPUs, by their GB of memory."""

    def pretend(*memory: int, **environment: str) -> Gpus:
        for name in ("CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"):
            monkeypatch.delenv(name, raising=False)
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        made = [SimpleNamespace(total_memory=size, multi_processor_count=100) for size in memory]
        monkeypatch.setattr(torch.cuda, "device_count", lambda: len(made))
        monkeypatch.setattr(torch.cuda, "get_device_properties", made.__getitem__)
        return launch_config.detect_gpus()

    return pretend


def firsts(found: Gpus) -> list[str]:
    """Return the first GPU of each of four ranks."""
    return [found.for_worker(rank)["CUDA_VISIBLE_DEVICES"].partition(",")[0] for rank in range(4)]


def test_ranks_get_gpus_round_robin_and_each_still_sees_all(machine):
    found = machine(80, 80, 80)
    assert firsts(found) == ["0", "1", "2", "0"]
    assert found.for_worker(1) == {"CUDA_VISIBLE_DEVICES": "1,0,2"}


@pytest.mark.parametrize("count", [0, 1])
def test_no_variable_is_set_without_a_choice_of_gpus(machine, count):
    assert machine(*[80] * count).for_worker(1) == {}


def test_a_much_smaller_gpu_has_no_worker_of_its_own(machine):
    found = machine(80, 2, 80)
    assert firsts(found) == ["0", "2", "0", "2"]
    assert found.for_worker(1) == {"CUDA_VISIBLE_DEVICES": "2,0,1"}


@pytest.mark.parametrize("chosen", ["3,1", "GPU-5d, GPU-70", "MIG-a,MIG-b"])
def test_only_the_visible_devices_are_shared_by_name(machine, chosen):
    visible = 1 if chosen.startswith("MIG") else 2
    names = [name.strip() for name in chosen.split(",")]
    assert firsts(machine(*[80] * visible, CUDA_VISIBLE_DEVICES=chosen)) == names * 2


def test_an_explicitly_listed_smaller_gpu_is_used(machine):
    assert firsts(machine(80, 2, CUDA_VISIBLE_DEVICES="0,1")) == ["0", "1", "0", "1"]


def test_amd_gpus_use_their_own_variable(machine, monkeypatch):
    monkeypatch.setattr(torch.version, "hip", "6.4")
    assert machine(80, 80, HIP_VISIBLE_DEVICES="1,0").for_worker(1) == {"HIP_VISIBLE_DEVICES": "0,1"}


@pytest.mark.parametrize("device", ["cpu", "cuda:1"])
def test_a_device_that_the_manifest_names_is_left_alone(device, monkeypatch):
    monkeypatch.setattr(launch_config, "_DRIVERS", ("/",))
    assert launch_config.gpus_for(device) == Gpus()


@pytest.fixture
def job(tmp_path, fork_server):
    (tmp_path / "says.py").write_text(PRINTS_GPUS)
    with ThreadedJob(tmp_path, "spread") as made:
        yield made.write(program={"entrypoint": "says:Says"}, training={"iterations": 2})


def logged_gpus(job) -> list[str]:
    """Return the GPUs that each rank's process saw."""
    logs = [job.home.worker_log(rank, 1, 0).read_text() for rank in range(2)]
    return [next(line for line in log.splitlines() if line.startswith("GPU: ")) for log in logs]


@pytest.mark.integration
def test_each_worker_process_starts_with_its_own_gpu(job, monkeypatch):
    pretended = Gpus("CUDA_VISIBLE_DEVICES", ("7", "9"))
    monkeypatch.setattr("backupsync_client.local.launch_config.gpus_for", lambda device: pretended)
    assert job.run() == 0, job.explain()
    assert [line.split()[1] for line in logged_gpus(job)] == ["7,9", "9,7"]
