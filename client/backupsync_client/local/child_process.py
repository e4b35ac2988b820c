"""Entry point of the processes of a local job. The forkserver imports it, so keep it light."""

import ctypes
import multiprocessing
import os
import platform
import signal
import struct
import sys
import threading
import traceback
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from multiprocessing.connection import Connection, wait
from typing import Any, Final

from backupsync.protocol.launch_config import Launch, to_environment
from backupsync.runtime.crash_output import enable_crash_reports, list_no_modules
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.inherited_attributes import ASSIGNMENTS
from backupsync.runtime.process import fast_exit
from backupsync.runtime.stdio import lossy_stream

TIME_SLICE_SECONDS: Final = 0.05
"""The default of 1-2 ms is shorter than a step, so workers on one CPU would evict each other's cache."""
_SCHED_SETATTR: Final = {"x86_64": 314, "aarch64": 274}
"""The number of Linux's sched_setattr system call, by CPU architecture. glibc has no wrapper before 2.41."""
_ATTRIBUTES: Final = struct.Struct("=IIQiIQQQII")
"""`struct sched_attr`: size, policy, flags, nice, priority, runtime, deadline, period, two utilizations."""
_KEEP_POLICY: Final = 0x08
ROLE_MODULES = {
    "worker": "backupsync_worker.main",
    "aggregator": "backupsync_aggregator.main",
    "shard": "backupsync_aggregator.shard.main",
}
DDP_WORKER: Final = "ddp-worker"
"""The role of a DDP job's worker, which gets no tuning such as longer time slices."""
_MODULES: Final = ROLE_MODULES | {DDP_WORKER: "backupsync_worker.ddp.launch.launcher"}
_PR_SET_PDEATHSIG = 1


def request_long_time_slices() -> None:
    """Ask Linux for long time slices for this thread and its future threads.

    Older kernels ignore that. Processes with shorter slices, such as the aggregator, still get the CPU at
    once.
    """
    number = _SCHED_SETATTR.get(platform.machine())
    if sys.platform != "linux" or number is None:
        return
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    wanted = _ATTRIBUTES.pack(
        _ATTRIBUTES.size, 0, _KEEP_POLICY, nice, 0, int(TIME_SLICE_SECONDS * 1e9), 0, 0, 0, 0
    )
    ctypes.CDLL(None).syscall(number, 0, wanted, 0)


def die_with_parent() -> None:
    """Ask Linux to kill this process when its parent dies. On other systems, this does nothing."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def run_role(
    role: str,
    launch: Launch,
    log: str,
    environment: Mapping[str, str] | None = None,
    streams: Sequence[Connection] = (),
) -> None:
    """Run a newly forked process as `role`, and exit. Its output goes to `streams`, or else to `log`."""
    # With a new session, Ctrl-C reaches only the engine, and the program's subprocesses (DataLoader workers)
    # can be killed with it as one process group.
    os.setsid()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    for number in (signal.SIGHUP, signal.SIGQUIT):  # ignored by the forkserver
        signal.signal(number, signal.SIG_DFL)
    die_with_parent()
    _redirect_output(log, streams)
    if role == "worker":
        request_long_time_slices()  # before any thread starts, so that all inherit it
    threading.Thread(target=_exit_with_parent, args=(multiprocessing.parent_process(),), daemon=True).start()
    _reset_multiprocessing()
    if role == DDP_WORKER:
        os.environ.clear()  # `environment` is complete, and lacks what was added for the forkserver
    os.environ.update({**(environment or {}), **to_environment(launch)})
    fast_exit(_run(role, launch))


def _run(role: str, launch: Launch) -> int:
    try:
        main: Callable[[Any], int] = import_module(_MODULES[role]).main
        list_no_modules()
        if role == "worker":
            ASSIGNMENTS.install()
        return int(main(launch))
    except SystemExit as error:
        if isinstance(error.code, str):
            print(error.code, file=sys.stderr)  # noqa: T201 -- what the interpreter does with it
            return Exit.CRASHED
        return int(error.code or 0)
    except BaseException:
        traceback.print_exc()
        return Exit.CRASHED


def _redirect_output(log: str, streams: Sequence[Connection] = ()) -> None:
    handle = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    targets = [end.fileno() for end in streams] or [handle, handle]
    for name, target in zip(("stdout", "stderr"), targets, strict=True):
        stream = getattr(sys, name)
        stream.flush()
        os.dup2(target, stream.fileno())
        setattr(sys, name, lossy_stream(stream.fileno()))
    os.close(handle)
    for end in streams:
        end.close()
    enable_crash_reports(sys.stderr.fileno())


def _reset_multiprocessing() -> None:
    # With the forkserver's method, a DataLoader would import torch again and reject lambdas.
    multiprocessing.set_start_method(None, force=True)
    # Otherwise libraries would mistake this process for a helper.
    multiprocessing.current_process().name = "MainProcess"
    multiprocessing.process._parent_process = None  # type: ignore[attr-defined]
    del sys.argv[1:]  # the command line of `backupsync run`


def _exit_with_parent(parent: Any) -> None:
    if parent is None:
        return
    wait([parent.sentinel])
    os.killpg(0, signal.SIGKILL)
