"""Forks a worker's processes before any user code runs, supervises them and stops them together.

If a follower fails, the leader exits with that follower's termination message. If the leader exits for any
reason, the kernel kills the followers.
"""

import ctypes
import faulthandler
import logging
import os
import signal
import sys
import threading
import time
from contextlib import suppress
from multiprocessing import Pipe
from typing import Final

from backupsync.runtime import termination_message
from backupsync.runtime.crash_output import enable_crash_reports, strip_native_details
from backupsync.runtime.exit_codes import Exit, killed_by
from backupsync.runtime.process import fast_exit
from backupsync_worker.multiprocess.coordination import Follower, GroupMemory, Leader, MemoryFile, WorkerGroup
from backupsync_worker.runtime import hang_detector
from backupsync_worker.runtime.local_rank import LocalRank

_PR_SET_PDEATHSIG: Final = 1
_DUMP_STACK: Final = signal.SIGRTMAX - 1
"""Makes a follower dump its stack, even while a library holds its GIL."""
_ANSWER_SECONDS: Final = 0.2  # how long the leader waits for that

_log = logging.getLogger(__name__)


class ProcessSupervisor:
    """Forks and supervises the followers. In a follower or a single process, it does nothing."""

    def __init__(self) -> None:
        self.group: WorkerGroup | None = None
        self._running: dict[int, int] = {}  # each follower's pid, by its number
        self._message_files: dict[int, MemoryFile] = {}
        self._watchers: list[threading.Thread] = []
        self._ending = threading.Lock()
        """Held to handle a follower's exit, or to stop all. A thread that exits the worker keeps it."""
        self._stopping = False
        self._exit_timeout_seconds = 0.0
        self._failure: tuple[int, str] | None = None
        """The exit code and message of the first follower that failed after training had succeeded."""

    def start(self, count: int, timeout: float) -> LocalRank:
        """Fork into `count` processes and return in each. At the end, killed ones get `timeout` to exit."""
        memory = GroupMemory()
        parent = os.getpid()
        pipes = {}
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        for number in range(1, count):
            pipes[number], follower_end = Pipe()
            self._message_files[number] = MemoryFile()
            pid = os.fork()
            if pid == 0:
                self._running.clear()
                _set_up_follower(parent, self._message_files[number])
                self.group = Follower(LocalRank(number, count), memory, follower_end)
                return self.group.local_rank
            self._running[number] = pid
            follower_end.close()
        self.group = Leader(LocalRank(0, count), memory, pipes)
        self._exit_timeout_seconds = timeout
        hang_detector.OTHER_STACKS.append(self._awaited_stack)
        for number in pipes:
            watcher = threading.Thread(target=self._watch, args=(number,), name="processes", daemon=True)
            self._watchers.append(watcher)
            watcher.start()
        return self.group.local_rank

    def end(self, code: int) -> int:
        """Stop the followers and return the exit code. After success, wait for them, as one may fail."""
        if not isinstance(self.group, Leader):
            return code
        if self.group.ended == Exit.SUCCESS:  # scripts continue after the loop while the job waits
            for watcher in self._watchers:
                watcher.join()
            if code == Exit.SUCCESS and self._failure is not None:
                code, message = self._failure
                _report_failure(message)
        with self._ending:
            self._stopping = True
            self._kill()
        self._join()
        return code

    def _join(self) -> None:
        deadline = time.monotonic() + self._exit_timeout_seconds
        for watcher in self._watchers:
            watcher.join(max(0.0, deadline - time.monotonic()))

    def _watch(self, number: int) -> None:
        assert isinstance(self.group, Leader)
        code: int = Exit.CRASHED
        with suppress(ChildProcessError):  # the program has already reaped this child
            code = os.waitstatus_to_exitcode(os.waitpid(self._running[number], 0)[1])
        with self._ending:
            del self._running[number]
            if self._stopping or code == self.group.ended:
                return
            cause = killed_by(code) if code < 0 else f"exited with code {code}"
            output = strip_native_details(self._message_files[number].text())
            message = f"process {number} of this worker: {cause}\n{output}"
            if code < 0:
                code = 128 - code  # as a shell reports a signal
            elif code == 0:
                code = Exit.CRASHED
            if self.group.ended == Exit.SUCCESS:  # another process may be saving the result
                self._failure = self._failure or (code, message)
                return
            self._kill()
            _report_failure(message)
            fast_exit(code)

    def _kill(self) -> None:
        for pid in self._running.values():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)

    def _awaited_stack(self) -> str:
        assert isinstance(self.group, Leader)
        number = self.group.awaited
        return "" if number is None else self._stack_of(number)

    def _stack_of(self, number: int) -> str:
        before = len(self._message_files[number].text())
        with suppress(KeyError, ProcessLookupError):
            os.kill(self._running[number], _DUMP_STACK)
        time.sleep(_ANSWER_SECONDS)
        return hang_detector.format_dump(
            f"process {number} of this worker", self._message_files[number].text()[before:]
        )


def _set_up_follower(parent: int, message: MemoryFile) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(Exit.CRASHED)
    os.environ[termination_message.VARIABLE] = message.path
    enable_crash_reports(message.descriptor)
    faulthandler.register(_DUMP_STACK, message.descriptor, all_threads=False)


def _report_failure(message: str) -> None:
    termination_message.write_termination_message(message)
    _log.error("%s", message.strip())


SUPERVISOR: Final = ProcessSupervisor()
