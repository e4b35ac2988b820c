"""The environment and logs of processes started from the forkserver."""

import subprocess
import sys

import pytest

from backupsync_client.local.child_process import run_role
from backupsync_client.local.forkserver import PROCESS_ENVIRONMENT, start_process

pytestmark = pytest.mark.integration

_PROGRAM = f"""
import os
from {start_process.__module__} import start_process

before = dict(os.environ)
process = start_process(os.system, ("env",), "env")
process.join()
assert dict(os.environ) == before
"""


_VERBOSE = f"""
import sys
from {run_role.__module__} import _redirect_output

_redirect_output("/dev/full")
print("lost", flush=True)
print("lost, too", file=sys.stderr)
"""


def test_a_full_disk_loses_log_lines_but_does_not_affect_the_program():
    assert subprocess.run([sys.executable, "-c", _VERBOSE]).returncode == 0


def test_a_process_gets_the_default_environment_unless_the_user_has_set_it(monkeypatch):
    kept, given = sorted(PROCESS_ENVIRONMENT)
    monkeypatch.setenv(kept, "glibc.malloc.check=0")
    monkeypatch.delenv(given, raising=False)
    command = [sys.executable, "-c", _PROGRAM]
    seen = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    assert {f"{kept}=glibc.malloc.check=0", f"{given}={PROCESS_ENVIRONMENT[given]}"} <= set(seen)


_NESTED = """
import multiprocessing, os, sys, time
from backupsync_client.local.forkserver import call_in_fork
from multiprocessing.util import get_temp_dir

def use_forkserver(directories):
    assert call_in_fork("inner", abs, -1) == 1
    directories.put(get_temp_dir())

if __name__ == "__main__":
    assert call_in_fork("before", abs, -2) == 2
    context = multiprocessing.get_context(sys.argv[1])
    directories = context.SimpleQueue()
    child = context.Process(target=use_forkserver, args=(directories,))
    child.start()
    child.join()
    assert child.exitcode == 0
    directory = directories.get()
    while os.path.exists(directory):
        time.sleep(0.01)
    assert call_in_fork("after", abs, -3) == 3
"""


@pytest.mark.parametrize("method", ["spawn", "fork"])
def test_a_child_of_multiprocessing_gets_its_own_forkserver_and_leaves_the_parents_intact(tmp_path, method):
    (tmp_path / "sweep.py").write_text(_NESTED)
    subprocess.run([sys.executable, tmp_path / "sweep.py", method], check=True, timeout=120)
