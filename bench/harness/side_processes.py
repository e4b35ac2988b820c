"""Starts the processes of a side: as commands, or as forks of a server that has already imported torch."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from backupsync_client.local.child_process import die_with_parent
from backupsync_client.local.forkserver import start_forkserver, start_process

_SLOW_IMPORTS: Final = ("torch._dynamo",)
"""The first optimizer of a DDP process imports this."""


class Command(NamedTuple):
    """A process to start."""

    argv: Sequence[str]
    environment: Mapping[str, str]


class Call(NamedTuple):
    """A function to run in a fork. It returns the exit code."""

    function: Callable[..., int | None]
    arguments: tuple[Any, ...]
    variables: Mapping[str, str]
    """Added to the environment."""


class Fork:
    """A running `Call`, with the part of Popen's interface that the benchmarks use."""

    def __init__(self, call: Call, stdout: Path, stderr: Path) -> None:
        start_forkserver(also=_SLOW_IMPORTS)
        self.args = call.function.__name__, stderr.name
        self._process = start_process(_run, (call, stdout, stderr), call.function.__name__)
        assert self._process.pid is not None
        self.pid = self._process.pid
        self.kill, self.wait = self._process.kill, self._process.join

    def poll(self) -> int | None:
        """Return the exit code, or None while it runs."""
        return self._process.exitcode


Process = subprocess.Popen[bytes] | Fork


def spawn(what: Command | Call, stdout: Path, stderr: Path) -> Process:
    """Start a process in its own session, in the directory of its output files."""
    with stdout.open("wb") as out, stderr.open("wb") as errors:
        if isinstance(what, Call):
            return Fork(what, stdout, stderr)
        return subprocess.Popen(
            what.argv,
            env=what.environment,
            cwd=stdout.parent,
            stdout=out,
            stderr=errors,
            start_new_session=True,
        )


def _run(call: Call, stdout: Path, stderr: Path) -> None:
    os.setsid()
    die_with_parent()
    os.chdir(stdout.parent)
    for number, file in enumerate((stdout, stderr), 1):
        os.dup2(os.open(file, os.O_WRONLY), number)
    os.environ.update(call.variables)
    sys.exit(call.function(*call.arguments))


def kill(process: Process) -> None:
    """Kill a process, its group and its descendants, and wait for it."""
    with suppress(psutil.NoSuchProcess):
        # torchrun starts each of its processes in a session of its own.
        for descendant in psutil.Process(process.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                descendant.kill()
    with suppress(ProcessLookupError):  # it has already exited, or is a fork that has no group yet
        os.killpg(process.pid, signal.SIGKILL)
    process.kill()
    process.wait()


def cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process. /proc has it only to 10 ms, so read its clock_getcpuclockid(3)."""
    return time.clock_gettime(~pid << 3 | 2)
