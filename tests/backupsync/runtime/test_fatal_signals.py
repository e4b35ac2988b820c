"""Crash output names the signal and the stack, and omits the list of loaded modules."""

import signal
import subprocess
import sys

import pytest
from message_facts import mentions

from backupsync.runtime.crash_output import list_no_modules, strip_native_details, summarize_crash
from backupsync.runtime.exit_codes import killed_by

KUBELET_KEEPS = 2048
"""Log bytes used as a termination message (kubelet, MaxContainerTerminationMessageLogLength)."""
STACK = (
    "Fatal Python error: Segmentation fault\n\nThread 0x01 (most recent call first):\n"
    '  File "/lib/threading.py", line 1 in wait\n\nCurrent thread 0x02 (most recent call first):\n'
    '  File "/program/mine.py", line 22 in loss\n  File "/lib/main.py", line 3 in train'
)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (139, "signal 11 (SIGSEGV): a library"),
        (-11, "signal 11 (SIGSEGV)"),
        (135, "/dev/shm"),
        (131, "SIGQUIT"),
    ],
)
def test_a_signal_is_described_by_name_and_usual_cause(code, message):
    assert message in killed_by(code)


@pytest.mark.parametrize("code", [None, 0, 1, 65, 128, 255])
def test_other_exit_codes_are_not_signals(code):
    assert killed_by(code) == ""


@pytest.mark.integration
def test_a_fatal_error_leaves_its_stack_at_the_end_of_the_log():
    program = (
        "import ctypes, sklearn.datasets\n"
        "from backupsync.runtime.crash_output import enable_crash_reports, list_no_modules\n"
        "enable_crash_reports(); list_no_modules()\n"
        "def loss(): ctypes.string_at(0)\n"
        "loss()"
    )
    ended = subprocess.run([sys.executable, "-c", program], stderr=subprocess.PIPE, text=True, check=False)
    kept = ended.stderr[-KUBELET_KEEPS:]
    assert ended.returncode == -11
    assert kept.startswith("Fatal Python error: Segmentation fault")
    assert "line 4 in loss" in kept
    assert "scipy" not in kept


@pytest.mark.integration
@pytest.mark.parametrize(
    ("statement", "code"),
    [
        ("os.abort()", 128 + signal.SIGABRT),
        ("ctypes.string_at(0)", 128 + signal.SIGSEGV),
        *(
            (f"os.kill(os.getpid(), {int(n)})", 128 + n)
            for n in (signal.SIGBUS, signal.SIGFPE, signal.SIGILL)
        ),
        ("os.kill(os.getpid(), 9)", 128 + signal.SIGKILL),
        ("os.system('kill -TERM 1'); signal.pause()", 0),
        ("os._exit(65)", 65),
    ],
)
def test_pid_1_exits_with_the_signal_that_it_received(statement, code):
    container = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]
    if subprocess.run([*container, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this machine allows no PID namespace")
    program = f"import ctypes, os, signal, backupsync.runtime.process as p; p.begin(); {statement}"
    ended = subprocess.run([*container, sys.executable, "-c", program], capture_output=True, check=False)
    assert ended.returncode == code


def test_a_program_sees_stdlib_module_names_unchanged(monkeypatch):
    before = sys.stdlib_module_names
    monkeypatch.setattr(sys, "stdlib_module_names", before)
    for _ in range(2):
        list_no_modules()
        names = sys.stdlib_module_names
        assert ("json" in names, "pytest" in names, len(names)) == (True, False, len(before))
        assert sorted(names) == sorted(before)


@pytest.mark.parametrize(
    "modules",
    [
        "\n\nExtension modules: numpy._core, scipy.linalg._fblas (total: 2)",
        "\n\nExtension modules: numpy._core (total: 1)\n",
        "\n.sparse._lib, scipy.linalg._fblas (total: 155)",
        "\n\nCurrent thread's C stack trace (most recent call first):\n"
        '  Binary file "python", at +0x1f114d [0x55d4fa46214d]\n  <truncated rest of calls>\n\n'
        "Extension modules: numpy._core (total: 1)\n",
    ],
)
def test_the_module_list_and_the_c_stack_are_stripped(modules):
    assert strip_native_details(STACK + modules).rstrip() == STACK


def test_the_one_line_summary_names_the_crashing_frame():
    assert mentions(summarize_crash(STACK), "Segmentation fault", "loss", "/program/mine.py", "line 22")
    assert summarize_crash("ValueError: x") == "ValueError: x"
