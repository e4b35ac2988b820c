"""Keeps a DDP worker's pod running while its ranks restart.

Each attempt runs in a forked process, which does what a whole pod does in a job that cannot resume. Its exit
code and termination message go to the planner through the aggregator. A new process also gives each attempt
a new store, and the fork spares it the import of torch.
"""

import logging
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Final, NoReturn

from msgspec import structs
from setproctitle import setproctitle

from backupsync.protocol.control_api import SUPERVISOR_WAIT_SECONDS
from backupsync.protocol.launch_config import RENDEZVOUS_PORTS, WorkerLaunch
from backupsync.protocol.silence import SilenceTimer
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.runtime import logs, termination_message
from backupsync.runtime.cgroup import oom_kills
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.process import adopt_orphans
from backupsync.runtime.working_directory import NEW_ATTEMPT
from backupsync.spec import JobSpec
from backupsync_worker.ddp.connection import Connection
from backupsync_worker.ddp.launch.agent_link import worker_credentials
from backupsync_worker.ddp.launch.leftovers import kill_processes
from backupsync_worker.ddp.launch.rank_files import RankFiles, temporary_rank_files
from backupsync_worker.ddp.launch.saved_output import SavedOutput
from backupsync_worker.runtime.signals_and_restart import kill_children

_POLL_SECONDS: Final = 0.05
_REPORT_SECONDS: Final = 1.0
_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
_FINAL_CODES: Final = (Exit.SUCCESS, Exit.NO_GPU, Exit.BAD_INPUT, Exit.CONFIGURATION)
"""After these the pod ends, because restarting the ranks in it would be of no use."""

_log = logging.getLogger(__name__)


def launch_of_attempt(launch: WorkerLaunch, start: wire.StartRanks) -> WorkerLaunch:
    """Return the pod's `launch` with the attempt of `start` and, on a cluster, a new rendezvous address."""
    launch = structs.replace(launch, attempt=start.attempt)
    if not launch.rendezvous_host:  # on one machine, no process of an earlier attempt can be left
        return launch
    host = launch.rendezvous_host.replace("{attempt}", str(start.first_pod))
    first_port = int(str(launch.rendezvous).rpartition(":")[2])
    port = first_port + (start.attempt - start.first_pod) % RENDEZVOUS_PORTS
    return structs.replace(launch, rendezvous=f"{host}:{port}")


class _Link:
    def __init__(self, launch: WorkerLaunch, spec: JobSpec) -> None:
        self.command: wire.Command | None = None
        self.silence = SilenceTimer()  # since the latest command
        self.connection = Connection()
        self.connection.on_command = self._take
        self.connection.start(worker_credentials(launch, spec, wire.SupervisorProof))
        self._interval = min(_REPORT_SECONDS, spec.aggregation.wire.heartbeat_seconds)
        self._reported: wire.SupervisorState | None = None
        self._reported_at = 0.0

    def report(self, state: wire.SupervisorState) -> None:
        now = time.monotonic()
        self.silence.advance(now, longest_gap=_REPORT_SECONDS)
        if self.connection.is_open and (state != self._reported or now >= self._reported_at + self._interval):
            self._reported = state
            self._reported_at = now
            self.connection.send(state)

    def _take(self, command: wire.Command) -> None:
        self.command = command
        self.silence.reset()


class Supervisor:
    """Starts and stops a pod's ranks as the aggregator says. Each start forks and calls `run_attempt`."""

    def __init__(
        self,
        launch: WorkerLaunch,
        spec: JobSpec,
        output: SavedOutput,
        run_attempt: Callable[[WorkerLaunch, RankFiles], int],
    ) -> None:
        self._launch = launch
        self._spec = spec
        self._output = output
        self._run_attempt = run_attempt
        self._state = wire.SupervisorState(attempt=0, phase="Waiting")
        self._agent_pid: int | None = None
        self._is_terminated = False
        self._oom_kills = oom_kills()

    def run(self) -> int:
        """Start and restart the ranks until the pod has to end; return the exit code of their last run."""
        adopt_orphans()
        for number in _STOP_SIGNALS:
            signal.signal(number, self._forward_signal)
        if self._launch.standby:
            _log.info("this worker is ready, and waits until the job starts its ranks")
            with self._connected() as link:
                launch = self._await_next_attempt(link)
        else:
            launch = self._launch
        while launch is not None:
            launch = self._supervise(launch)
        if self._state.message:
            termination_message.write_termination_message(self._state.message)
        return Exit.RESTART if self._state.exit_code is None else self._state.exit_code

    def _forward_signal(self, number: int, _frame: FrameType | None) -> None:
        self._is_terminated = True
        self._signal_agent(number)

    def _signal_agent(self, number: int) -> None:
        if self._agent_pid is not None:
            with suppress(ProcessLookupError):
                os.kill(self._agent_pid, number)
                os.kill(self._agent_pid, signal.SIGCONT)

    @contextmanager
    def _connected(self) -> Iterator[_Link]:
        """Do not fork in the block: the connection's threads may hold locks."""
        link = _Link(self._launch, self._spec)
        try:
            yield link
        finally:
            link.connection.close()

    def _supervise(self, launch: WorkerLaunch) -> WorkerLaunch | None:
        """Run the ranks once. Return the launch of their restart, or None if the pod has to end."""
        if launch is not self._launch:
            self._output.attempt = launch.attempt
            logs.configure(
                launch.log_format, "worker", job=launch.job, rank=launch.rank, attempt=launch.attempt
            )
            _log.info(NEW_ATTEMPT, launch.attempt)
        self._state = wire.SupervisorState(attempt=launch.attempt, phase="Running")
        with ExitStack() as stack:
            with temporary_rank_files() as files:
                self._start_agent(launch, files)
                link = stack.enter_context(self._connected())
                code = self._await_agent(link, files)
                message = _read_message(files)
            self._state = structs.replace(self._state, phase="Waiting", exit_code=code, message=message)
            _kill_leftover_processes()
            # After an out-of-memory kill, the container runtime reports one however the container ends.
            if code in _FINAL_CODES or self._is_terminated or oom_kills() != self._oom_kills:
                return None
            _log.info("the ranks have ended; this worker waits in case the job restarts them")
            return self._await_next_attempt(link)

    def _start_agent(self, launch: WorkerLaunch, files: RankFiles) -> None:
        files.termination_message.touch()
        sys.stdout.flush()
        sys.stderr.flush()
        signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)
        pid = os.fork()
        if not pid:
            self._run_agent(launch, files)
        self._agent_pid = pid
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
        if self._is_terminated:
            self._signal_agent(signal.SIGTERM)

    def _run_agent(self, launch: WorkerLaunch, files: RankFiles) -> NoReturn:
        code: int = Exit.CRASHED
        try:
            for number in _STOP_SIGNALS:  # until the agent handles them
                signal.signal(number, lambda *_: os._exit(Exit.RESTART))
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _STOP_SIGNALS)
            setproctitle(f"backupsync agent {launch.job} {launch.rank}")
            os.environ[termination_message.VARIABLE] = str(files.termination_message)
            code = self._run_attempt(launch, files)
            sys.stdout.flush()
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(code)

    def _await_agent(self, link: _Link, files: RankFiles) -> int:
        kill_at: float | None = None
        requested_stop: wire.StopAfterStep | None = None
        while (code := self._reap()) is None:
            command = link.command
            if isinstance(command, wire.StopRanks) and kill_at is None:
                kill_at = time.monotonic() + command.grace_seconds
                self._state = structs.replace(self._state, was_stopped=True)
                self._signal_agent(signal.SIGTERM)
            if kill_at is not None and time.monotonic() >= kill_at:
                self._signal_agent(signal.SIGKILL)
            wanted_stop = command if isinstance(command, wire.StopAfterStep) else None
            if wanted_stop != requested_stop:
                requested_stop = wanted_stop
                with suppress(OSError):  # with a full disk, the ranks train on
                    files.stop.set_optional_stop(wanted_stop)
            phase = "Running" if files.stop.requested_signal() is None else "Stopping"
            self._state = structs.replace(self._state, phase=phase, called_off=files.stop.called_off())
            link.report(self._state)
            time.sleep(_POLL_SECONDS)
        return code

    def _reap(self) -> int | None:
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return None
            if pid == self._agent_pid:
                self._agent_pid = None
                code = os.waitstatus_to_exitcode(status)
                return 128 - code if code < 0 else code

    def _await_next_attempt(self, link: _Link) -> WorkerLaunch | None:
        link.silence.reset()
        while not self._is_terminated:
            if conflict := link.connection.version_conflict:
                _log.error("%s", conflict)
                self._state = structs.replace(self._state, exit_code=Exit.CONFIGURATION, message=conflict)
                break
            link.report(self._state)
            command = link.command
            if isinstance(command, wire.StartRanks) and command.attempt > self._state.attempt:
                return launch_of_attempt(self._launch, command)
            if isinstance(command, wire.Dismiss):
                break
            if link.silence.seconds >= SUPERVISOR_WAIT_SECONDS:
                _log.warning("the aggregator has not answered for %g s", SUPERVISOR_WAIT_SECONDS)
                break
            time.sleep(_POLL_SECONDS)
        if self._is_terminated and not isinstance(link.command, wire.Dismiss):
            self._forget_failure()
        return None

    def _forget_failure(self) -> None:
        if termination_message.SAVE_FAILED not in self._state.message:
            # The operator would mistake the old failure for the result of the next attempt.
            self._state = structs.replace(self._state, exit_code=None, message="")


def _read_message(files: RankFiles) -> str:
    with suppress(OSError):  # the directory is removed if the agent is killed
        return files.termination_message.read_text(encoding="utf-8", errors="replace")
    return ""


def _kill_leftover_processes() -> None:
    """Kill and reap the processes that the DDP ranks have left behind, even those that called `setsid`."""
    kill_processes(lambda process: process.parent == os.getpid())
    kill_children()
