"""The worker of a DDP job: one torchrun node, whose exit code and termination message the planner reads."""

import logging
import multiprocessing
import os
import signal
import socket
import threading
import time
from collections.abc import Mapping
from concurrent.futures import Future, ProcessPoolExecutor, wait
from functools import partial
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import msgspec
from setproctitle import setproctitle

from backupsync.protocol.launch_config import OBSERVE_VARIABLE, WORKER_VARIABLE, WorkerLaunch
from backupsync.runtime import logs
from backupsync.runtime.exit_codes import UNUSABLE_GPU, Exit
from backupsync.runtime.file_status import is_file
from backupsync.runtime.termination_message import write_termination_message
from backupsync.runtime.working_directory import has_own_version
from backupsync.spec import JobSpec, ProgramSpec
from backupsync_worker.ddp.connection import Connection
from backupsync_worker.ddp.launch.agent import POLL_SECONDS, Agent
from backupsync_worker.ddp.launch.agent_link import agent_connected
from backupsync_worker.ddp.launch.rank_files import RankFiles, temporary_rank_files
from backupsync_worker.ddp.launch.saved_output import SavedOutput, saved_output
from backupsync_worker.ddp.launch.supervisor import Supervisor
from backupsync_worker.tensors.gpu_check import find_amd_access_problem, find_gpu_problem

_RETRY_SECONDS: Final = 0.2
_CONNECT_SECONDS: Final = 5.0
_LOG_SECONDS: Final = 30.0

_log = logging.getLogger(__name__)


def main(launch: WorkerLaunch) -> int:
    """Run a DDP worker. Its exit code is BackupSync's own or 128 plus a signal, never the script's."""
    with saved_output(launch) as output:
        code = _run_worker(launch, output)
    if code == 128 + signal.SIGKILL:  # as an exit code it would mean out of memory, which the backend decides
        signal.raise_signal(signal.SIGKILL)
    return code


def _run_worker(launch: WorkerLaunch, output: SavedOutput) -> int:
    logs.configure(launch.log_format, "worker", job=launch.job, rank=launch.rank, attempt=launch.attempt)
    setproctitle(f"backupsync worker {launch.job} {launch.rank}")
    spec = launch.parsed_job.spec
    missing = _missing_program(spec.program, Path(launch.program_directory).absolute())
    if missing and not has_own_version(launch):
        return _fail(Exit.BAD_INPUT, missing)
    if launch.standby and (problem := _gpu_problem_in_child(spec, launch)):
        return _fail(Exit.NO_GPU, problem)
    if not launch.gpus and (denied := find_amd_access_problem()):  # as with GPUs from a ResourceClaim
        _log.warning("%s; %s", denied.cause, denied.remedy)
    os.environ["OMP_NUM_THREADS"] = threads_for(spec, launch.threads, os.environ, bool(launch.standalone))
    for name in [name for name in os.environ if name.startswith(WORKER_VARIABLE)]:
        del os.environ[name]  # the rest of our API then behaves as it does under torchrun
    os.environ.pop(OBSERVE_VARIABLE, None)  # the ranks have the job's own DDP mode
    if launch.supervised:
        return Supervisor(launch, spec, output, partial(_run_attempt, spec)).run()
    with temporary_rank_files() as files:
        return _run_attempt(spec, launch, files)


def _run_attempt(spec: JobSpec, launch: WorkerLaunch, files: RankFiles) -> int:
    if problem := _gpu_problem(spec, launch):
        return _fail(Exit.NO_GPU, problem)
    files.launch.write_bytes(msgspec.json.encode(launch))
    with agent_connected(launch, spec, files.directory) as connection:
        interrupts = bool(launch.standalone) and not spec.program.saves_on_sigterm
        return _run_agent(Agent(launch, spec, files), launch, connection, interrupts=interrupts)


def _gpu_problem(spec: JobSpec, launch: WorkerLaunch) -> str:
    problem = find_gpu_problem(range(spec.worker.process_count), launch.gpus) if launch.gpus else None
    return f"{UNUSABLE_GPU}: {problem.cause}; {problem.remedy}" if problem else ""


def _gpu_problem_in_child(spec: JobSpec, launch: WorkerLaunch) -> str:
    if not launch.gpus:
        return ""
    # If this process initialized CUDA, its later forks could not use it.
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("fork")) as pool:
        return pool.submit(_gpu_problem, spec, launch).result()


def _missing_program(program: ProgramSpec, directory: Path) -> str:
    if program.script is not None:
        path = directory / program.script
        return "" if is_file(path) else f"spec.program.script = {program.script!r}: there is no file {path}"
    name = str(program.module).partition(".")[0]
    if PathFinder.find_spec(name, [str(Path.cwd()), str(directory)]) or find_spec(name):
        return ""
    return (
        f"spec.program.module = {program.module!r}: there is no module {name} in {directory}; correct the "
        "name, or install its package"
    )


def threads_for(spec: JobSpec, cpus: int, environment: Mapping[str, str], standalone: bool = False) -> str:
    """Return OMP_NUM_THREADS for the worker's ranks, with the same default as under torchrun."""
    on_node = spec.worker.process_count * (spec.aggregation.total if standalone else 1)
    default = cpus if on_node == 1 else 1
    return str(spec.training.threads or environment.get("OMP_NUM_THREADS") or default)


def _run_agent(agent: Agent, launch: WorkerLaunch, connection: Connection, *, interrupts: bool) -> int:
    """Run torchrun's elastic agent until the ranks have ended, and return the worker's exit code.

    The agent runs in a thread so that it installs no signal handlers, which would give a script only 30 s to
    save. With `interrupts`, Ctrl-C reaches the script as SIGINT.
    """
    done: Future[object] = Future()

    def run() -> None:
        try:
            _wait_for_worker_zero(launch.rank, *agent.address)
            done.set_result(agent.run())
        except Exception as error:
            done.set_exception(error)

    signal.signal(signal.SIGINT, lambda *_: agent.request_stop(interrupt=interrupts))
    signal.signal(signal.SIGTERM, lambda *_: agent.request_stop())
    threading.Thread(target=run, name="elastic-agent", daemon=True).start()
    while not (done.done() or agent.has_stopped()):
        if connection.version_conflict:
            agent.request_stop()  # it starts no more ranks, and this exit kills those that run
            return _fail(Exit.CONFIGURATION, connection.version_conflict)
        wait([done], POLL_SECONDS)
    if (code := agent.exit_code()) is not None:
        return code
    cause = str(done.exception()).partition("\n")[0]
    return _fail(Exit.UNAVAILABLE, f"cannot start the script with worker 0 at {launch.rendezvous}: {cause}")


def _wait_for_worker_zero(rank: int, host: str, port: int) -> None:
    """Wait until worker 0 resolves and listens. torch would retry ever more slowly, and log each try."""
    logged_at = time.monotonic()
    while True:
        try:
            if rank:
                socket.create_connection((host, port), _CONNECT_SECONDS).close()
            else:
                socket.getaddrinfo(host, port)
        except OSError as error:
            if time.monotonic() - logged_at > _LOG_SECONDS:
                logged_at = time.monotonic()
                _log.info("waiting for worker 0 at %s:%d: %s", host, port, error)
            time.sleep(_RETRY_SECONDS)
        else:
            return


def _fail(code: int, message: str) -> int:
    _log.error("%s", message)
    write_termination_message(message)
    return code
