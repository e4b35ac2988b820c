"""The first process of a DDP worker, which waits for the next attempt after its ranks have ended."""

import os

import pytest
from kubernetes_fakes.pod_rendering import environment, render
from msgspec import UNSET, structs
from waiting import eventually

from backupsync.launch_config import WorkerLaunch
from backupsync.lifecycle.types import ReplicaId
from backupsync.runtime.exit_codes import Exit
from backupsync_client.local.child_process import DDP_WORKER, run_role
from backupsync_client.local.forkserver import start_process
from backupsync_client.local.sockets import reserved_free_port


@pytest.fixture
def port():
    with reserved_free_port() as reserved:
        yield reserved


@pytest.mark.integration
def test_a_worker_that_is_terminated_while_it_waits_does_not_report_the_old_crash_again(
    tmp_path, port, fork_server
):
    (tmp_path / "train.py").write_text("raise ValueError")
    (tmp_path / "key").write_text("00" * 32)
    spec = {
        "program": {"script": "train.py", "ddp": True},
        "training": {},
        "aggregation": {"workers": 1, "backupWorkers": 0},
    }
    launch = structs.replace(
        environment(render(ReplicaId("worker", 0, 1), spec), WorkerLaunch),
        supervised=True,
        scratch_directory=None,
        program_directory=str(tmp_path),
        rendezvous=f"127.0.0.1:{port}",
        rendezvous_host=UNSET,
        endpoint=f"ipc://{tmp_path}/none",
        key_file=str(tmp_path / "key"),
        working_directory=UNSET,
        metrics_port=None,
    )
    log = tmp_path / "worker.log"
    log.touch()
    process = start_process(run_role, (DDP_WORKER, launch, str(log), dict(os.environ)), "worker")
    try:
        eventually(lambda: "waits in case the job restarts" in log.read_text(), lambda: process.exitcode)
        assert "ValueError" in log.read_text()
        process.terminate()
        process.join()
    finally:
        process.kill()
    assert process.exitcode == Exit.RESTART
