"""Starts, monitors and stops the processes of a local job, and determines why they exited."""

import os
import re
import signal
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

from msgspec import structs

from backupsync.planner.lifecycle.state.descriptions import MESSAGE_LIMIT
from backupsync.planner.lifecycle.types.observed import Replica, ReplicaId
from backupsync.protocol.launch_config import Launch
from backupsync.runtime.cgroup import oom_kills
from backupsync.runtime.crash_output import FATAL_PREFIX, strip_native_details, summarize_crash
from backupsync.runtime.exit_codes import NO_DEBUGGER, ExitKind, kind_of
from backupsync.runtime.logs import as_text, printable, without_routine_lines
from backupsync.runtime.termination_message import MAX_BYTES
from backupsync_client.local.child_process import run_role
from backupsync_client.local.files import tail
from backupsync_client.local.forkserver import start_process
from backupsync_client.local.script_output import OutputCopier

LOG_TAIL_LINES = 60
_TRACEBACK = "Traceback (most recent call last):"
_CHAINED = (
    "During handling of the above exception, another exception occurred:",
    "The above exception was the direct cause of the following exception:",
)
_ERROR = re.compile(r"^[\d:.]+ (?:ERROR|CRITICAL) (?:worker|aggregator|shard|log)[^:]*: ", re.MULTILINE)
_FALLBACK_LINES = 5
FROZEN_SECONDS = 30.0
"""How long a local job's process must have been stopped, as by SIGSTOP, to be reported as frozen."""
_CHECK_SECONDS = 1.0


def error_output(text: str) -> str:
    """Return the last traceback or fatal error in a log, else the last error, else the last lines."""
    text = as_text(text, prefix="00:00:00.000 {level} log: ")
    text = strip_native_details("\n".join(map(printable, text.splitlines())).rstrip()).rstrip()
    start = max(text.rfind(_TRACEBACK), text.rfind(FATAL_PREFIX))
    errors = list(_ERROR.finditer(text))
    if start >= 0 and NO_DEBUGGER not in text[start:]:  # a breakpoint may follow a tolerated error
        return text[_first_of_chain(text, start) :]
    if errors:
        return text[errors[-1].end() :]
    return without_routine_lines("\n".join(text.splitlines()[-_FALLBACK_LINES:]))


class ErrorShortener:
    """Shortens the tracebacks that events quote. Only the Exited event shows one in full."""

    def __init__(self) -> None:
        self._outputs: list[str] = []

    def add(self, replica: Replica) -> None:
        """Remember an exited process's error output, so that `shorten` recognizes it in later messages."""
        output = replica.message.strip()
        if "\n" in output and output not in self._outputs:
            self._outputs.append(output)

    def shorten(self, message: str) -> str:
        """Return `message`, with any traceback that `add` has recorded cut to its most informative line."""
        for output in self._outputs:
            for text in (output, output[-MESSAGE_LIMIT:]):  # the planner quotes only the end
                message = message.replace(text, summarize_crash(output).splitlines()[-1])
        return message


def _first_of_chain(text: str, start: int) -> int:
    while text[:start].rstrip().endswith(_CHAINED):
        earlier = text.rfind(_TRACEBACK, 0, start)
        if earlier < 0:
            break
        start = earlier
    return start


class ProcessConfig(NamedTuple):
    """Everything needed to start a process."""

    launch: Launch
    log: Path
    environment: dict[str, str] = {}
    role: str = ""
    """The role that the process runs as, such as "ddp-worker", if it differs from its replica's."""
    shown: bool = False
    """Whether the process's output is copied to the terminal, as DDP worker 0's is."""
    termination_log: Path | None = None
    """The file in which the process explains its exit. Without one, its log is searched."""
    switches_log: bool = False
    """Whether its output can move to another log, as for a DDP worker whose ranks restart in place."""


ConfigBuilder = Callable[[ReplicaId, int], ProcessConfig]


class _Entry:
    def __init__(self, replica: ReplicaId, process: BaseProcess, config: ProcessConfig, starts: int) -> None:
        self.id = replica
        self.process: BaseProcess | None = process
        self.pid = process.pid or 0
        self.log = config.log
        self.copier: OutputCopier | None = None
        self.termination_log = config.termination_log
        self.starts = starts
        self.exit_code: int | None = None
        self.exit: ExitKind | None = None
        self.error_output = ""
        self.kill_at: float | None = None
        self.stopping = False
        self._checked_at = 0.0
        self._stopped_checks = 0

    def check_state(self) -> None:
        """Check, at most once a second, whether the process is stopped, as by SIGSTOP."""
        import psutil  # noqa: PLC0415 -- the extra `cluster` lacks it

        if time.monotonic() - self._checked_at < _CHECK_SECONDS:
            return
        self._checked_at = time.monotonic()
        with suppress(psutil.Error):
            is_stopped = psutil.Process(self.pid).status() == psutil.STATUS_STOPPED
            # Checks are counted, not seconds, so that a pause of `backupsync run` itself adds only one.
            self._stopped_checks = self._stopped_checks + 1 if is_stopped else 0

    def view(self) -> Replica:
        return Replica(
            id=self.id,
            phase="Exited" if self.process is None else "Running",
            exit=self.exit,
            exit_code=self.exit_code,
            message=self.error_output,
            starts=self.starts,
            stopping=self.stopping and self.process is not None,
            frozen=self._stopped_checks * _CHECK_SECONDS >= FROZEN_SECONDS,
        )


class ProcessTable:
    """Starts, stops and reaps the processes of a local job, and keeps the state of each."""

    def __init__(self, prepare: ConfigBuilder, *, shows_output: bool = False) -> None:
        self._shows_output = shows_output
        self._prepare = prepare
        self._entries: dict[ReplicaId, _Entry] = {}
        self._oom_kills = oom_kills()
        self.removed: list[Replica] = []
        """The final states of the replicas that have exited after `stop`. The caller empties this list."""

    def start(self, replica: ReplicaId) -> int | None:
        """Start or restart the replica and return its pid; None if it is already running."""
        entry = self._entries.get(replica)
        if entry is not None and entry.process is not None:
            return None
        starts = 0 if entry is None else entry.starts + 1
        config = self._prepare(replica, starts)
        shown = config.shown and self._shows_output
        copier = OutputCopier(config.log, shown=shown) if shown or config.switches_log else None
        with copier.streams() if copier else nullcontext(()) as streams:
            role = config.role or replica.role
            arguments = (role, config.launch, str(config.log), config.environment, streams)
            process = start_process(run_role, arguments, f"{replica.role}-{replica.rank}")
        entry = _Entry(replica, process, config, starts)
        entry.copier = copier
        self._entries[replica] = entry
        return entry.pid

    def stop(self, replica: ReplicaId, grace_seconds: float, *, interrupt: bool = False) -> None:
        """Send SIGTERM, then SIGKILL after `grace_seconds`. The replica is removed once it has exited."""
        entry = self._entries.get(replica)
        if entry is None:
            return
        if entry.process is None:
            del self._entries[replica]
            return
        if entry.stopping:
            return
        entry.stopping = True
        entry.kill_at = time.monotonic() + grace_seconds
        if not grace_seconds:
            self._kill(entry)
            return
        # SIGINT cannot replace SIGTERM, because a starting process ignores it.
        if interrupt:
            self._signal(entry, signal.SIGINT)
        self._signal(entry, signal.SIGTERM)
        # A stopped process would never handle SIGTERM.
        self._signal(entry, signal.SIGCONT)

    def switch_log(self, replica: ReplicaId, log: Path) -> None:
        """Send a replica's further output to `log`, if it is shown or was started with `switches_log`."""
        entry = self._entries.get(replica)
        if entry is not None and entry.copier is not None and entry.log != log:
            entry.log = log
            entry.copier.log = log

    def keep(self, intended: Callable[[ReplicaId], bool]) -> None:
        """Forget the exited processes for which `intended` is false, because the job no longer needs them."""
        for entry in list(self._entries.values()):
            if entry.process is None and not intended(entry.id):
                del self._entries[entry.id]

    def tick(self) -> list[Replica]:
        """Reap processes and kill the overdue ones. Return those that have just exited unasked."""
        exited = []
        for entry in list(self._entries.values()):
            if entry.process is None:
                continue
            if entry.process.exitcode is not None:
                self._reap(entry)
                if entry.stopping:
                    del self._entries[entry.id]
                    self.removed.append(structs.replace(entry.view(), stopping=True))
                else:
                    exited.append(entry.view())
            elif entry.kill_at is not None and time.monotonic() >= entry.kill_at:
                self._kill(entry)
            else:
                entry.check_state()
        return exited

    def replicas(self) -> tuple[Replica, ...]:
        """Return the state of each of the job's processes, for deciding which to start and stop."""
        return tuple(entry.view() for _, entry in sorted(self._entries.items()))

    def pid(self, replica: ReplicaId) -> int | None:
        """Return the pid of a replica's process, or None if it is not running."""
        entry = self._entries.get(replica)
        return entry.pid if entry is not None and entry.process is not None else None

    def sentinels(self) -> list[int]:
        """Return the file descriptors that become readable when a process exits."""
        return [e.process.sentinel for e in self._entries.values() if e.process is not None]

    @property
    def running(self) -> bool:
        """Whether any process is running."""
        return any(entry.process is not None for entry in self._entries.values())

    def next_deadline(self) -> float | None:
        """Return the seconds until the next stopping process is due for SIGKILL; None if none is stopping."""
        times = [e.kill_at for e in self._entries.values() if e.process is not None and e.kill_at is not None]
        return max(0.0, min(times) - time.monotonic()) if times else None

    def kill_all(self) -> None:
        """Kill all processes and wait for them."""
        alive = [entry for entry in self._entries.values() if entry.process is not None]
        for entry in alive:
            self._kill(entry)
        for entry in alive:
            assert entry.process is not None
            entry.process.join()
            self._reap(entry)

    def _reap(self, entry: _Entry) -> None:
        assert entry.process is not None
        code = entry.process.exitcode
        assert code is not None
        # Kill any subprocesses that the program left in its process group.
        self._kill(entry)
        if entry.copier is not None:
            entry.copier.finish()
        entry.process.close()
        entry.process = None
        entry.exit_code = code if code >= 0 else 128 - code  # signal N becomes 128 + N, as in a shell
        entry.exit = self._classify_exit(code)
        message = tail(entry.termination_log, MAX_BYTES) if entry.termination_log else ""
        entry.error_output = message or error_output(tail(entry.log, LOG_TAIL_LINES))

    def _classify_exit(self, code: int) -> ExitKind:
        if code != -signal.SIGKILL:
            return kind_of(code)
        before = self._oom_kills
        self._oom_kills = oom_kills()
        grown = before is not None and self._oom_kills is not None and self._oom_kills > before
        return ExitKind.OUT_OF_MEMORY if grown else ExitKind.RETRYABLE

    @staticmethod
    def _signal(entry: _Entry, number: signal.Signals) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(entry.pid, number)

    def _kill(self, entry: _Entry) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(entry.pid, signal.SIGKILL)
        if entry.process is not None and entry.process.exitcode is None:
            self._signal(entry, signal.SIGKILL)
