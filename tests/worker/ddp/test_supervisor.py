"""The first process of a DDP worker, which waits for the next attempt after its ranks have ended."""

import os

import pytest
import zmq
from kubernetes_fakes.pod_rendering import environment, render
from message_facts import mentions
from msgspec import UNSET, structs
from waiting import eventually

from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.wire.frames import encode
from backupsync.protocol.wire.messages import RefusalCode, Refused
from backupsync.runtime.exit_codes import Exit
from backupsync_client.local.child_process import DDP_WORKER, run_role
from backupsync_client.local.forkserver import start_process
from backupsync_client.local.sockets import reserved_free_port


@pytest.fixture
def port():
    with reserved_free_port() as reserved:
        yield reserved


def start_worker(tmp_path, port, script, **changes):
    (tmp_path / "train.py").write_text(script)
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
        endpoint=f"ipc://{tmp_path}/socket",
        key_file=str(tmp_path / "key"),
        working_directory=UNSET,
        metrics_port=None,
    )
    log = tmp_path / "worker.log"
    log.touch()
    process = start_process(
        run_role, (DDP_WORKER, structs.replace(launch, **changes), str(log), dict(os.environ)), "worker"
    )
    return process, log


@pytest.mark.integration
def test_a_worker_that_is_terminated_while_it_waits_does_not_report_the_old_crash_again(
    tmp_path, port, fork_server
):
    process, log = start_worker(tmp_path, port, "raise ValueError")
    try:
        eventually(lambda: "waits in case the job restarts" in log.read_text(), lambda: process.exitcode)
        assert "ValueError" in log.read_text()
        process.terminate()
        process.join()
    finally:
        process.kill()
    assert process.exitcode == Exit.RESTART


@pytest.mark.integration
@pytest.mark.parametrize(
    "changes", [{"supervised": False}, {}, {"standby": True}], ids=["agent", "supervisor", "standby"]
)
def test_a_worker_whose_protocol_is_refused_exits_for_good(tmp_path, port, fork_server, changes):
    process, log = start_worker(tmp_path, port, "import signal; signal.pause()", **changes)
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.linger = 0
        router.bind(f"ipc://{tmp_path}/socket")

        def refuse_until_it_exits():
            while router.poll(0):
                route, *_ = router.recv_multipart()
                router.send_multipart([route, *encode(Refused(RefusalCode.PROTOCOL, "it speaks 17"))])
            return process.exitcode is not None

        try:
            eventually(refuse_until_it_exits)
        finally:
            process.kill()
    assert process.exitcode == Exit.CONFIGURATION
    assert mentions(log.read_text(), "it speaks 17", "installBackupSync")
