"""A command in a fork of the warm server behaves as one in a new interpreter, but has its imports."""

import json
import os
import signal
import subprocess
import sys

import forked_python
import pytest
from real_jobs.local_job import LocalJob

pytestmark = pytest.mark.usefixtures("fork_server")

DESCRIBES_ITSELF = """
import atexit, json, multiprocessing, os, sys

atexit.register(print, "at exit", file=sys.stderr)
print(json.dumps([
    __name__, sys.argv, sys.orig_argv, sys.path, os.getcwd(),
    os.environ["GIVEN"], "HF_HUB_DISABLE_TELEMETRY" in os.environ,
    multiprocessing.parent_process(), os.getsid(0) == os.getpid(),
]))
sys.exit("the script's message")
"""
SAYS_WHETHER_IT_IS_WARM = """
import os, pathlib, sys
pathlib.Path(f"seen-{os.getpid()}").write_text(str("sklearn.datasets" in sys.modules))
"""


@pytest.mark.parametrize(
    "command",
    [["own/show.py"], ["-m", "own.show"], ["-c", DESCRIBES_ITSELF], ["-u", "-P", "-m", "show"]],
    ids=["script", "module", "code", "safe-path"],
)
def test_a_command_sees_and_ends_the_same(tmp_path, command):
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "show.py").write_text(DESCRIBES_ITSELF)
    environment = {"GIVEN": "a b", "PYTHONPATH": "own"}
    options = {"cwd": tmp_path, "env": environment, "start_new_session": True, "capture_output": True}
    forked = forked_python.run([sys.executable, *command, "--flag"], **options)
    cold = subprocess.run([sys.executable, *command, "--flag"], **options)
    assert json.loads(forked.stdout) == json.loads(cold.stdout)
    assert (forked.returncode, forked.stderr) == (1, cold.stderr)


def test_a_command_can_be_polled_and_signalled():
    with forked_python.Popen([sys.executable, "-c", "import signal; signal.pause()"]) as process:
        assert process.poll() is None
        os.kill(process.pid, signal.SIGTERM)
        assert process.wait() == -signal.SIGTERM


@pytest.mark.parametrize("is_ddp", [False, True])
def test_the_workers_and_ranks_of_a_job_are_warm_too(tmp_path, is_ddp):
    pytest.importorskip("sklearn")
    with LocalJob(tmp_path, "warm") as job:
        program = tmp_path / "tiny.py"
        program.write_text(SAYS_WHETHER_IT_IS_WARM + program.read_text())
        job.write()
        arguments = ["--ddp", "--workers=2", "--backup-workers=0", "tiny.py"] if is_ddp else ["job.yaml"]
        command = job.command("run")
        done = forked_python.run([*command, *arguments], cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert [path.read_text() for path in tmp_path.glob("seen-*")] == ["True", "True"]
