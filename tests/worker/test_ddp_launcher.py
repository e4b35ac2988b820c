"""The worker of a DDP job, started as in a pod and without an aggregator."""

import asyncio
import os
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from documents import job_document
from waiting import until

from backupsync.protocol.launch_config import WorkerLaunch, to_environment
from backupsync.protocol.wire.ddp_messages import StartRanks
from backupsync.runtime import termination_message
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.working_directory import saved_output_paths
from backupsync.spec import BackupSyncJob
from backupsync_client.local.sockets import reserved_free_port
from backupsync_worker.ddp.launch.launcher import threads_for
from backupsync_worker.ddp.launch.supervisor import launch_of_attempt


@pytest.fixture
def port():
    with reserved_free_port() as reserved:
        yield reserved


@pytest.fixture
def start(tmp_path, port):
    """Starts worker 0 of a job whose program is in `tmp_path`."""

    def start_worker(workers, **program):
        spec = {"program": {"ddp": True, **program}, "aggregation": {"workers": workers}, "training": {}}
        (tmp_path / "key").write_text("00" * 32)
        (tmp_path / "message").touch()
        launch = WorkerLaunch(
            job="job",
            uid="uid",
            manifest=job_document({}, spec),
            key_file=str(tmp_path / "key"),
            endpoint=f"ipc://{tmp_path}/none",
            rank=0,
            attempt=1,
            rendezvous=f"localhost:{port}",
            working_directory=str(tmp_path / "work"),
        )
        variables = to_environment(launch) | {termination_message.VARIABLE: str(tmp_path / "message")}
        command = [sys.executable, "-P", "-m", "backupsync_worker"]
        worker = stack.enter_context(subprocess.Popen(command, cwd=tmp_path, env=os.environ | variables))
        stack.callback(worker.kill)
        return worker

    with ExitStack() as stack:
        yield start_worker


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.integration
def test_a_worker_that_waits_for_the_others_can_be_stopped(start, port, tmp_path):
    (tmp_path / "train.py").touch()
    worker = start(2, script="train.py")
    asyncio.run(until(lambda: listens(port), pause=0.05))
    worker.terminate()
    assert worker.wait() == Exit.RESTART


@pytest.mark.integration
def test_a_missing_module_is_not_retried(start, tmp_path):
    assert start(2, module="absent.train").wait() == Exit.BAD_INPUT
    assert "spec.program.module = 'absent.train'" in (tmp_path / "message").read_text()


@pytest.mark.integration
def test_the_end_of_the_output_is_also_kept_in_the_working_directory(start, tmp_path, capfd):
    (tmp_path / "train.py").write_text("print('x' * 30_000_000)\nraise ValueError('the end')\n")
    assert start(1, script="train.py").wait() == Exit.CRASHED
    out, err = capfd.readouterr()
    assert (len(out), "ValueError: the end" in err) == (30_000_001, True)
    saved = "".join(Path(path).read_text() for path in saved_output_paths(f"{tmp_path}/work", "uid", 0, 1))
    assert (8e6 < len(saved) < 17e6, "ValueError: the end" in saved) == (True, True)


@pytest.mark.integration
def test_a_crash_in_a_library_is_reported_with_its_stack(start, tmp_path):
    (tmp_path / "train.py").write_text("import os\nopen('result', 'w')\nos.abort()\n")
    assert start(1, script="train.py").wait() == 134
    failure = termination_message.parse_rank_failure((tmp_path / "message").read_text())
    assert "SIGABRT" in failure.cause
    assert "train.py, line 3" in failure.traceback
    assert "train.py, line 3" in failure.cause
    assert not failure.aborted_outside_python
    assert (tmp_path / "work/result").exists()


@pytest.mark.integration
def test_an_abort_in_a_native_thread_is_recognized_as_that_of_a_watchdog(start, tmp_path):
    (tmp_path / "train.py").write_text(
        "import ctypes, time\nlibc = ctypes.CDLL(None)\n"
        "libc.pthread_create(ctypes.byref(ctypes.c_ulong()), None, libc.abort, None)\ntime.sleep(60)\n"
    )
    assert start(1, script="train.py").wait() == 134
    assert termination_message.parse_rank_failure((tmp_path / "message").read_text()).aborted_outside_python


@pytest.mark.parametrize(
    ("processes", "training", "variable", "threads"),
    [(1, {}, "", "4"), (2, {}, "", "1"), (2, {}, "3", "3"), (2, {"threads": 5}, "3", "5")],
)
def test_threads_follow_torchrun_unless_the_manifest_sets_them(processes, training, variable, threads):
    spec = {"program": {"ddp": True, "script": "x"}, "training": training, "worker": {"processes": processes}}
    job = BackupSyncJob.model_validate(job_document({}, spec))
    assert threads_for(job.spec, 4, {"OMP_NUM_THREADS": variable}) == threads


@pytest.mark.parametrize(
    ("start_ranks", "rendezvous"),
    [
        (StartRanks(5, 3), "w-0-3:29502"),
        (StartRanks(6, 6), "w-0-6:29500"),
        (StartRanks(104, 3), "w-0-3:29501"),
    ],
)
def test_each_attempt_in_one_pod_of_worker_0_has_a_port_of_its_own(start_ranks, rendezvous):
    common = {"job": "j", "uid": "u", "manifest": {}, "key_file": "", "endpoint": ""}
    launch = WorkerLaunch(
        **common, rank=1, attempt=1, rendezvous="w-0-1:29500", rendezvous_host="w-0-{attempt}"
    )
    later = launch_of_attempt(launch, start_ranks)
    assert (later.attempt, later.rendezvous) == (start_ranks.attempt, rendezvous)
