"""Stacks are dumped when the GIL is held, and never because the process was paused."""

import subprocess
import sys
import time

import psutil
import pytest
from message_facts import mentions

from backupsync_worker.runtime import gil_watchdog

pytestmark = pytest.mark.integration

WORKER = """
import ctypes, runpy, sys, threading, time
dog = runpy.run_path(sys.argv[1])["WATCHDOG"]
dog.begin.__globals__["_HELD_SECONDS"] = 2.0
def beat():
    while not time.sleep(0.05):
        dog.reset()
def hold():
    print("holding", file=sys.stderr, flush=True)
    ctypes.PyDLL(None).pause()
thread = threading.Thread(target=beat)
thread.start()
dog.install()
dog.begin(thread.native_id, 0.05)
print("watched", file=sys.stderr, flush=True)
input()
hold()
"""


@pytest.mark.parametrize("machine", [False, True], ids=["the worker", "its machine"])
def test_a_pause_is_not_mistaken_for_a_held_gil(machine):
    words = [sys.executable, "-c", WORKER, gil_watchdog.__file__]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stderr.readline() == "watched\n"
            process = psutil.Process(worker.pid)
            paused = [process, *process.children()] if machine else [process]
            for act, after in ((psutil.Process.suspend, 0.5), (psutil.Process.resume, 3)):
                time.sleep(after)
                for each in paused:
                    act(each)
            time.sleep(0.5)
            print(file=worker.stdin, flush=True)
            assert worker.stderr.readline() == "holding\n"
            assert mentions(worker.stderr.readline(), "GIL", "2 s")
            assert any(line.endswith(" in hold\n") for line in worker.stderr)
        finally:
            worker.kill()
        assert "Traceback" not in worker.stderr.read(), "the watchdog should exit silently with its worker"
