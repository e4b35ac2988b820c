"""Stops the worker on SIGTERM, and restarts it in place with exec."""

import contextlib
import logging
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

import psutil
from msgspec import structs

from backupsync.protocol.launch_config import START_VARIABLE, WorkerLaunch
from backupsync.runtime.atomic_files import write_atomically
from backupsync.runtime.exit_codes import Exit

_STANDARD_STREAMS: Final = 3
_COUNTER: Final = "start"

_log = logging.getLogger(__name__)


class Stopped(Exception):  # noqa: N818 -- a request, not a fault
    """The process has received SIGTERM."""


class StopRequest:
    """Records a SIGTERM so that the worker can stop cleanly. A second SIGTERM kills the process."""

    def __init__(self) -> None:
        self.requested = False
        self.kills_at_once = False  # when no training loop is left to handle a request
        self._pid = os.getpid()

    def install(self) -> None:
        """From the main thread, handle SIGTERM, and ignore SIGINT, which `backupsync run` handles."""
        self._pid = os.getpid()
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, self._on_terminate)

    def check(self) -> None:
        """Raise Stopped if this process has received SIGTERM."""
        if self.requested:
            raise Stopped("SIGTERM")

    def _on_terminate(self, _number: int, _frame: FrameType | None) -> None:
        # Restore the default action, which also kills a process that is stuck in native code.
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if os.getpid() == self._pid and not self.kills_at_once:
            self.requested = True
        else:
            # A child that the program forked inherits the handler, but should die as usual.
            os.kill(os.getpid(), signal.SIGTERM)


STOP = StopRequest()


def with_next_start(launch: WorkerLaunch) -> WorkerLaunch:
    """Return `launch` with a new `start`, counted in a scratch file that survives a container's restart."""
    if launch.scratch_directory is None:
        return launch
    file = Path(launch.scratch_directory) / _COUNTER
    earlier = -1
    with contextlib.suppress(OSError, ValueError):
        earlier = int(file.read_text(encoding="ascii"))
    launch = structs.replace(launch, start=max(launch.start, earlier + 1))
    with contextlib.suppress(OSError):
        write_atomically(file, str(launch.start).encode())
    return launch


class StartupState(NamedTuple):
    """The environment and working directory at startup, saved because a program may change them."""

    environment: dict[str, str]
    directory: str

    @classmethod
    def here(cls) -> "StartupState":
        """Capture the current environment and working directory. Call this before any user code runs."""
        return cls(dict(os.environ), str(Path.cwd()))

    def restart(self, start: int) -> Exit:
        """Restart this process with exec, unnoticed by the kubelet, as its restart number `start`.

        This returns, with an exit code, only if a stop was requested or the exec has failed. The connection
        to the aggregator must already be closed. Children, descriptors and signal handlers do not survive.
        SIGTERM stays blocked across the exec, until the new process can handle it.
        """
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
        if STOP.requested:
            return Exit.SUCCESS
        _log.info("the worker process is restarting in place (restart %d)", start)
        kill_children()
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        _close_descriptors_on_exec()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        try:
            os.chdir(self.directory)
            os.execve(  # noqa: S606 -- ourselves
                sys.executable,
                [sys.executable, *sys.orig_argv[1:]],
                {**self.environment, START_VARIABLE: str(start)},
            )
        except OSError as error:
            _log.error(
                "the worker process cannot restart in place: %s; it exits so that it is started again", error
            )
        return Exit.RESTART


def kill_children() -> None:
    """Kill and reap all children, including orphans that this process adopts as the container's pid 1."""
    while children := list(_child_pids()):
        for pid in children:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for pid in children:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)


def _child_pids() -> Iterator[int]:
    """Yield the direct children of this process, including zombies."""
    for pid in psutil.pids():  # `Process.children` would fail on a process that `hidepid` protects
        with contextlib.suppress(psutil.Error):
            if psutil.Process(pid).ppid() == os.getpid():
                yield pid


def _close_descriptors_on_exec() -> None:
    for entry in os.listdir("/proc/self/fd"):  # noqa: PTH208 -- names only
        if int(entry) >= _STANDARD_STREAMS:
            with contextlib.suppress(OSError):
                os.set_inheritable(int(entry), False)
