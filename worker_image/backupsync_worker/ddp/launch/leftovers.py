"""Kills what a worker's ranks have left behind, without leaking their shared memory.

Python's resource tracker and torch's shared memory manager remove the segments of dead processes, but only
after all of those have gone. They are therefore killed last.

The agent also runs this file as a script, which outlives it. So it imports only the standard library
and psutil.
"""

import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

import psutil

CLEAN_UP_SECONDS: Final = 5.0
"""How long Python's resource tracker and torch's shared memory manager get to remove the dead ranks' shared
memory, before they are killed too. torch's manager begins only two seconds after its last client has gone."""
_POLL_SECONDS: Final = 0.02
_CLEANERS: Final = ("resource_tracker", "torch_shm_manager")
"""Parts of the command lines of the processes that remove the ranks' shared memory."""


class Process(NamedTuple):
    """The ids of a running process on this machine, of its parent and of its process group."""

    pid: int
    parent: int
    group: int


def kill_processes(is_leftover: Callable[[Process], bool]) -> None:
    """Kill the matching processes, also those that only match once others have died."""
    deadline = time.monotonic() + CLEAN_UP_SECONDS
    while leftovers := list(filter(is_leftover, _processes())):
        is_overdue = time.monotonic() >= deadline
        for process in leftovers:
            with suppress(OSError):
                if is_overdue or not _cleans_up(process):
                    os.kill(process.pid, signal.SIGKILL)
        if is_overdue:
            return
        time.sleep(_POLL_SECONDS)


def _processes() -> Iterator[Process]:
    for pid in psutil.pids():
        with suppress(psutil.Error, OSError):
            process = psutil.Process(pid)
            # A zombie keeps its files and its children until its last thread has ended.
            if process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1:
                yield Process(pid, process.ppid(), os.getpgid(pid))


def _cleans_up(process: Process) -> bool:
    try:
        command = " ".join(psutil.Process(process.pid).cmdline())
    except psutil.Error:  # a zombie has no command line
        return False
    return any(name in command for name in _CLEANERS)


def _kill_groups_at_end_of_input(directory: str, groups: Collection[int]) -> None:
    """Kill the groups once the agent's pipe has a line, or ends because the agent was killed."""
    if not sys.stdin.readline():
        shutil.rmtree(directory, ignore_errors=True)
    kill_processes(lambda process: process.group in groups)


if __name__ == "__main__":
    _kill_groups_at_end_of_input(sys.argv[1], [int(group) for group in sys.argv[2:]])
