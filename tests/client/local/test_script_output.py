"""How the output of a DDP job's worker 0 is copied, and how the progress lines make room for it."""

import io
import os
import termios
import time

import pytest
from documents import job_document
from message_facts import mentions

from backupsync.planner.lifecycle.types.status import JobStatus, MemberIntent
from backupsync.protocol.control_api import AggregatorStatus
from backupsync.spec import BackupSyncJob
from backupsync_client.local.events import Snapshot
from backupsync_client.local.progress.reporters import DdpProgress
from backupsync_client.local.script_output import OutputCopier
from backupsync_client.local.state_directory import JobDirectory


@pytest.mark.parametrize(("shown", "printed"), [(True, ("loss\n", "error\n")), (False, ("", ""))])
def test_the_output_goes_to_the_log_and_to_its_own_stream(tmp_path, capfd, shown, printed):
    copier = OutputCopier(tmp_path / "log", shown=shown)
    with copier.streams() as (stdout, stderr):
        os.write(stdout.fileno(), b"loss\n")
        os.write(stderr.fileno(), b"error\n")
    copier.finish()
    assert (tuple(capfd.readouterr()), (tmp_path / "log").read_text()) == (printed, "loss\nerror\n")


def test_progress_is_printed_only_while_the_script_is_silent_and_on_its_own_line(tmp_path, monkeypatch):
    spec = {"program": {"script": "train.py", "ddp": True}, "training": {}}
    aggregator = AggregatorStatus(job="digits", uid="u", epoch=1, phase="Training", iteration=212)
    snapshot = Snapshot(
        job=BackupSyncJob.model_validate(job_document({}, spec)),
        status=JobStatus(phase="Running", progress=aggregator, members=(MemberIntent(rank=0, attempt=1),)),
        aggregator=aggregator,
    )
    directory = JobDirectory(tmp_path, "digits")
    directory.create()
    stream = io.StringIO()
    progress = DdpProgress(directory, stream)
    monkeypatch.setattr(progress, "_began", time.monotonic() - 3600)
    log = directory.worker_log(0, 1, 0)
    log.write_bytes(b"\r 40%|####      |")
    os.utime(log, (time.time() + 3600,) * 2)
    progress.show(snapshot)
    assert stream.getvalue() == ""
    os.utime(log, (0, 0))
    progress.show(snapshot)
    progress.close()
    empty, line = stream.getvalue().splitlines()
    assert empty == "" and mentions(line, "iteration 212")


def test_on_a_terminal_the_script_has_a_terminal_of_the_same_size(tmp_path):
    screen, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (30, 123))
    saved = os.dup(2)
    os.dup2(terminal, 2)
    try:
        copier = OutputCopier(tmp_path / "log", shown=True)
        with copier.streams() as (_, stderr):
            size = os.get_terminal_size(stderr.fileno())
            os.write(stderr.fileno(), b"\r50%\n")
        copier.finish()
        assert (size, os.read(screen, 100)) == ((123, 30), b"\r50%\r\n")
    finally:
        os.dup2(saved, 2)
        for descriptor in (saved, screen, terminal):
            os.close(descriptor)
