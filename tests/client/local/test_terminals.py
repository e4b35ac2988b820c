"""Runs with a closed terminal or pipe, or an unusual temporary directory."""

import os
import signal
import sys

import pytest

from backupsync_client.local.state_directory import has_checkpoint

pytestmark = pytest.mark.integration

LONG = {"iterations": 100_000}
WINDOW = """
import os, pty, signal, sys

pid, terminal = pty.fork()
if pid == 0:
    os.execv(sys.argv[1], sys.argv[1:])
signal.signal(signal.SIGTERM, lambda *_: os.close(terminal))
try:
    while os.read(terminal, 4096):
        pass
except OSError:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def test_closed_streams_and_a_long_name_for_temporary_files_change_nothing(job, tmp_path):
    long = tmp_path / ("t" * 100)
    long.mkdir()
    job.write(training={"iterations": 4}).start_cold(shell="exec RUN <&- >&- 2>&-", TMPDIR=str(long))
    assert job.finish() == 0, job.explain()
    assert job.output == ""
    assert job.status.phase == "Succeeded"
    assert "joined" in job.home.worker_log(0, 1, 0).read_text()


def test_training_survives_a_closed_pipe_and_under_nohup_a_closed_terminal(job):
    job.write(program={"args": {"step_seconds": 0.02}}, training={"iterations": 100})
    job.start_cold(shell="trap '' HUP; (RUN; echo ended with $? >ended) 2>&1 | head -n 1")
    job.wait_for_iteration(1)
    os.killpg(job.engine.pid, signal.SIGHUP)
    assert job.finish() == 0
    assert len(job.output.splitlines()) == 1
    assert (job.directory / "ended").read_text() == "ended with 0\n", job.explain()
    assert job.traced_iterations() == 100


def test_closing_the_terminal_writes_a_checkpoint(job):
    (job.directory / "window.py").write_text(WINDOW)
    job.write(training=LONG).start_cold(shell=f"exec {sys.executable} window.py RUN")
    job.wait_for_iteration(3)
    job.engine.terminate()
    assert job.finish() == 130, job.explain()
    assert job.status.phase == "Suspended"
    assert has_checkpoint(job.home.read_settings().checkpoint_directory)
    job.wait_until_nothing_is_left()
