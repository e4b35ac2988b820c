"""torchrun's elastic agent for one worker, with a static rendezvous and no restarts.

The agent hosts the store, sets the variables and starts the processes. This subclass also finds the process
that failed first, stops the ranks of all workers after the same step, and leaves the length of a grace period
to the backend.
"""

import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import psutil
from torch.distributed.elastic.agent.server.api import RunResult, WorkerGroup, WorkerSpec
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing.api import DefaultLogsSpecs

from backupsync.ddp.grace_period import step_wait_seconds
from backupsync.protocol.control_api import BLOCKED_GRACE_SECONDS
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.termination_message import (
    LOST_PEER,
    SAVE_FAILED,
    STOPPED_WITH_OTHERS,
    RankFailure,
    format_rank_failure,
    write_termination_message,
)
from backupsync.spec import JobSpec
from backupsync_worker.ddp.gathering.roles import role_of
from backupsync_worker.ddp.launch import leftovers
from backupsync_worker.ddp.launch.rank_files import RankFiles
from backupsync_worker.ddp.launch.rendezvous import Rendezvous
from backupsync_worker.ddp.stopping.stop_agreement import StopAgreement

POLL_SECONDS: Final = 0.1
_NO_TIMEOUT: Final = timedelta(days=20)
"""The backends have their own deadlines. This still fits into the store's 32 bits of milliseconds."""
_STORE_TIMEOUT: Final = timedelta(seconds=300)
"""How long worker 0 keeps the store open for the others after its script has ended, as under torchrun."""
_STOPPED_CODES: Final = (-signal.SIGTERM, -signal.SIGINT, 128 + signal.SIGTERM, 128 + signal.SIGINT)
"""The exit codes of a script that its stop signal has ended, or that exits as if it had."""

_log = logging.getLogger(__name__)


class Agent(LocalElasticAgent):
    """The elastic agent of one worker. Call `run` in another thread than the other methods."""

    def __init__(self, launch: WorkerLaunch, spec: JobSpec, files: RankFiles) -> None:
        _silence_torch_elastic()
        host, _, port = str(launch.rendezvous).rpartition(":")
        self.address = host, int(port)
        nodes = spec.aggregation.total
        node = WorkerSpec(
            role="default",
            local_world_size=spec.worker.process_count,
            entrypoint=sys.executable,
            args=("-u", "-P", "-m", "backupsync_worker.ddp", str(files.directory)),
            rdzv_handler=Rendezvous(
                *self.address, launch.rank, nodes, launch.uid, int(_NO_TIMEOUT.total_seconds())
            ),
            max_restarts=0,
            monitor_interval=0.001,
        )
        logs = DefaultLogsSpecs(str(files.directory))
        super().__init__(node, logs)
        self._rank = launch.rank
        self._nodes = nodes
        self._files = files
        self._has_processes = False
        self._stop_time: float | None = None
        self._stop_signal = signal.SIGTERM
        self._was_told_to_stop = False  # and does not only stop with the other workers
        self._script_saves = bool(spec.program.saves_on_sigterm)
        grace_seconds = spec.run_policy.suspend_grace_seconds
        self._step_seconds = step_wait_seconds(grace_seconds, saves_on_sigterm=self._script_saves)
        self._script_resumes = bool(spec.program.resumes)
        self._exit_code: int | None = None
        self._copy = role_of(launch)

    def request_stop(self, *, interrupt: bool = False) -> None:
        """Ask for all workers' ranks to be stopped with SIGTERM, or SIGINT if any call passes `interrupt`."""
        self._was_told_to_stop = True
        if interrupt:
            self._stop_signal = signal.SIGINT
        self._stop_time = self._stop_time or time.time()

    def has_stopped(self) -> bool:
        """Whether this worker's ranks have ended after a stop request. `run` may still wait for others."""
        return self._stop_time is not None and not self._has_processes

    def exit_code(self) -> int | None:
        """Return the exit code, or None if the ranks never started. Report a failed copy of files."""
        if self._exit_code is None and self._stop_time:
            return Exit.RESTART
        if self._exit_code == Exit.SUCCESS and self._copy is not None and self._copy.problem:
            write_termination_message(self._copy.problem)
            return Exit.NOT_COPIED
        return self._exit_code

    def _start_workers(self, worker_group: WorkerGroup) -> dict[int, Any]:
        self._has_processes = True
        if self._stop_time is not None:  # the main thread may be exiting
            raise InterruptedError
        return dict(super()._start_workers(worker_group))

    def _monitor_workers(self, worker_group: WorkerGroup) -> RunResult:
        pids = {worker.global_rank: worker.id for worker in worker_group.workers}
        if self._copy is not None:
            self._copy.begin(worker_group.store)
        with _killed_afterwards(pids.values(), self._files.directory):
            agreement = StopAgreement(worker_group.store, self._files.stop, self._rank, self._nodes, pids)
            codes = self._wait(pids, agreement)
            if self._stop_time is not None:
                self._stop(pids, agreement)
            self._exit_code = self._report(pids, codes)
            agreement.leave(failed=self._exit_code != Exit.SUCCESS)
            if self._exit_code != Exit.SUCCESS and self._script_resumes:
                _end_blocked_ranks(list(pids.values()))
            # After a failure, this stops any other processes as torchrun does.
            result: RunResult = super()._monitor_workers(worker_group)
        self._has_processes = False
        return result

    def _exit_barrier(self) -> None:
        """Only worker 0, which hosts the store, waits, so that the others free their GPUs."""
        store: Any = self.get_worker_group().store
        if self._copy is not None:
            if self._exit_code == Exit.SUCCESS:
                self._copy.finish(store)
            return
        keys = [f"backupsync/finished/{rank}" for rank in range(self._nodes)]
        with suppress(RuntimeError):  # a worker is gone, which the planner handles
            store.set(keys[self._rank], "1")
            if self._rank == 0:
                store.wait(keys, _STORE_TIMEOUT)

    def _wait(self, pids: dict[int, int], agreement: StopAgreement) -> dict[int, int | None]:
        """Wait until a rank has failed, all have exited, or a stop begins. A running rank's code is None."""
        while True:
            codes = {rank: _exit_code_of(pid) for rank, pid in pids.items()}
            if agreement.signal is not None:
                self._stop_time = self._stop_time or time.time()
            has_failed = any(codes.values())
            have_all_exited = None not in codes.values()
            if has_failed or have_all_exited or self._stop_time is not None:
                return codes
            time.sleep(POLL_SECONDS)

    def _stop(self, pids: dict[int, int], agreement: StopAgreement) -> None:
        number = agreement.signal or self._stop_signal
        agreement.signal = number
        deadline = time.monotonic() + self._step_seconds
        for pid in pids.values():
            os.killpg(pid, signal.SIGCONT)
        has_signalled = False
        while True:
            codes = [_exit_code_of(pid) for pid in pids.values()]
            if None not in codes:
                return
            # A rank may be slower than one that has already stopped after the agreed step.
            has_crashed = any(codes) and self._files.stop.decision(agreement.number) is None
            is_late = time.monotonic() > deadline
            if not has_signalled and (is_late or has_crashed or agreement.is_impossible):
                has_signalled = True
                self._signal_all(pids, number, agreement.number, is_late=is_late)
            time.sleep(POLL_SECONDS)

    def _signal_all(
        self, pids: dict[int, int], number: signal.Signals, request: int, *, is_late: bool
    ) -> None:
        were_signalled = [self._signal(rank, pid, number, request) for rank, pid in pids.items()]
        if is_late and any(were_signalled):
            _log.warning(
                "no step ended within %g s, so the script gets %s now; if its steps take longer, "
                "raise spec.runPolicy.suspendGraceSeconds",
                self._step_seconds,
                number.name,
            )

    def _signal(self, rank: int, pid: int, number: signal.Signals, request: int) -> bool:
        """Signal a rank but not its loaders, and return False if it has exited or was already signalled."""
        if _exit_code_of(pid) is not None or not self._files.stop.claim_signal(rank):
            return False
        proposal = self._files.stop.proposal(rank, request)
        if proposal is None or proposal.trains:
            os.kill(pid, number)
        else:  # the training may be in a process that it has started
            os.killpg(pid, number)
        return True

    def _report(self, pids: dict[int, int], codes: dict[int, int | None]) -> int:
        """Report the first failure and return the worker's exit code. `codes` are from before any stop."""
        if refusal := self._files.refusal():
            _log.error("%s", refusal)
            write_termination_message(refusal)
            return Exit.BAD_INPUT
        failures = self._failures(codes)
        if self._stop_time is not None:
            # An error during the stop counts only if the process had exited before the stop was noticed.
            failures = [
                failure for failure in failures if failure.time < self._stop_time or codes[failure.rank]
            ]
        if not failures:
            if self._stop_time is None:
                return Exit.SUCCESS
            self._report_stop({rank: _exit_code_of(pid) for rank, pid in pids.items()})
            return Exit.RESTART
        first = min(failures, key=RankFailure.order)
        write_termination_message(format_rank_failure(first))
        if self._files.raised_program_error(first.rank):
            return Exit.BAD_INPUT
        code = codes[first.rank]
        if code is None or code >= 0:
            return Exit.CRASHED
        _log.error("%s", first.describe())
        return 128 - code  # as a shell reports a signal

    def _failures(self, codes: Mapping[int, int | None]) -> list[RankFailure]:
        failures = [self._files.failure(rank, code) for rank, code in codes.items()]
        return [failure for failure in failures if failure]

    def _report_stop(self, codes: Mapping[int, int | None]) -> None:
        lines = [] if self._was_told_to_stop else [STOPPED_WITH_OTHERS]
        failures = [
            failure
            for failure in self._failures(codes)
            if codes[failure.rank] not in _STOPPED_CODES and "KeyboardInterrupt" not in failure.cause
        ]
        first = min(failures, key=RankFailure.order, default=None)
        # A rank without a handler ends at once, and breaks the connections of the others.
        if first is not None and (self._script_saves or not first.lost_a_peer):
            cause = LOST_PEER if first.lost_a_peer else first.cause
            lines.append(f"{SAVE_FAILED}: rank {first.rank} {cause}")
            _log.error("%s", lines[-1])
        if lines:
            write_termination_message("\n".join(lines))


def _exit_code_of(pid: int) -> int | None:
    """Return a child's exit code as `subprocess` does, but leave it to torch to reap the child."""
    status = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    if status is None:
        return None
    return status.si_status if status.si_code == os.CLD_EXITED else -status.si_status


def _end_blocked_ranks(pids: list[int]) -> None:
    """Terminate the ranks that still run after another has failed. torch would wait 30 s for them."""
    deadline = time.monotonic() + BLOCKED_GRACE_SECONDS
    for pid in pids:
        if _exit_code_of(pid) is None:
            with suppress(OSError):
                os.killpg(pid, signal.SIGTERM)
    while time.monotonic() < deadline and None in map(_exit_code_of, pids):
        time.sleep(POLL_SECONDS)
    leftovers.kill_processes(lambda process: process.group in pids)


@contextmanager
def _killed_afterwards(groups: Iterable[int], directory: Path) -> Iterator[None]:
    """Kill the ranks' process groups after the block, or as soon as this process is killed.

    In the second case, its temporary `directory` is removed too. torch gives each rank a session of its own,
    which the SIGKILL from `backupsync run` does not reach.
    """
    command = [sys.executable, "-SP", leftovers.__file__, str(directory), *map(str, groups)]
    # Without `site` and the user's PYTHONPATH, none of the script's modules is imported.
    environment = os.environ | {"PYTHONPATH": str(Path(psutil.__file__).parents[1])}
    killer = subprocess.Popen(  # noqa: S603
        command, env=environment, stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True
    )
    try:
        yield
    finally:
        killer.communicate(b"\n")


def _silence_torch_elastic() -> None:
    """Turn off torch's elastic log, which would repeat our reports and warn that it runs in a thread."""
    for name in list(logging.root.manager.loggerDict):
        if name.startswith("torch.distributed.elastic"):
            logging.getLogger(name).disabled = True
