"""Start-up and exit of a process: signal handling as PID 1, its limits, and a fast exit."""

import atexit
import ctypes
import gc
import io
import os
import signal
import sys
import threading
from contextlib import suppress
from typing import Final, NoReturn

from backupsync.errors import BackupSyncError
from backupsync.runtime.clean_stop import container_exit_code
from backupsync.runtime.crash_output import enable_crash_reports
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.malloc_tuning import prepare_for_torch
from backupsync.runtime.termination_message import write_termination_message

with suppress(ImportError):  # the command line also imports this module on Windows
    import resource

BASE_FILES: Final = 64
"""The descriptors that a backend or an aggregator needs for logs, the trace, checkpoints and HTTP."""
EXIT_TIMEOUT_SECONDS: Final = 10.0
"""How long `fast_exit` lets `atexit` functions and the flushing of files take, as they may block forever."""
_BUFFERED: Final = (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom)
_PR_SET_CHILD_SUBREAPER: Final = 36


class TooFewFiles(BackupSyncError):  # noqa: N818 -- what is the case
    """The hard limit on open files is too low for the number of workers."""


def allowed_files() -> int:
    """Return the current limit on open files."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return sys.maxsize if soft == resource.RLIM_INFINITY else soft


def raise_open_file_limit() -> None:
    """Raise the soft limit to the hard one. The usual 1024 only protects `select`, which is not used."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def require_open_files(workers: int, *, per_worker: int, others: int = 0) -> None:
    """Raise the soft limit on open files as far as needed. Raises TooFewFiles if the hard one is too low."""
    base = BASE_FILES + others
    needed = base + per_worker * workers
    if needed > allowed_files():
        raise_open_file_limit()
    allowed = allowed_files()
    if needed > allowed:
        raise TooFewFiles(
            f"spec.aggregation: {workers} workers need {needed} open files, but the limit is {allowed} "
            f"(ulimit -Hn). Run at most {max(0, allowed - base) // per_worker} workers, or raise the limit "
            "(nofile in /etc/security/limits.conf, or LimitNOFILE of the service or container runtime)"
        )


def fast_exit(code: int) -> NoReturn:
    """Run `atexit` functions, flush open files, and exit with `code` within a time limit.

    A normal shutdown would spend seconds tearing down torch, and would wait for the program's leftover
    threads.
    """
    timer = threading.Timer(EXIT_TIMEOUT_SECONDS, os._exit, (code,))
    timer.daemon = True
    with suppress(RuntimeError):  # no new threads can be started
        timer.start()
    atexit._run_exitfuncs()
    _flush_files()
    os._exit(code)


def _flush_files() -> None:
    # Use type(), because isinstance() can run code of the program's objects.
    files = [value for value in gc.get_objects() if issubclass(type(value), _BUFFERED)]
    # Flush text wrappers first, since they write into the buffers below them.
    files.sort(key=lambda file: not isinstance(file, io.TextIOWrapper))
    for file in (sys.stdout, sys.stderr, *files):
        with suppress(Exception):  # closed, broken, or on a full disk
            file.flush()


def begin(on_sigterm: Exit = Exit.SUCCESS, *, tune_allocator: bool = True) -> None:
    """Set up a new process: exit with `on_sigterm` on SIGTERM, enable `faulthandler`, and tune malloc.

    Call it before torch is imported. The SIGTERM handler stays until the worker or aggregator installs its
    own, and also handles a SIGTERM that was blocked during a re-exec. PID 1 forks, and continues as the
    child.
    """
    if os.getpid() == 1:
        _continue_as_child()
    signal.signal(signal.SIGTERM, lambda _number, _frame: os._exit(on_sigterm))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    enable_crash_reports()
    if tune_allocator:
        prepare_for_torch()


def adopt_orphans() -> None:
    """Become the parent of all descendants whose own parent has exited. Only Linux can do that."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def _continue_as_child() -> None:
    """Fork, and return in the child. The parent forwards signals to it and exits with its exit code.

    The kernel drops signals for which PID 1 has no handler, so there `abort()` ends in a segmentation fault
    and a program that signals itself keeps running.
    """
    signals = signal.valid_signals()
    mask_before = signal.pthread_sigmask(signal.SIG_BLOCK, signals)  # even PID 1 receives a blocked signal
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # ignoring it would discard the exit code
    child = os.fork()
    if not child:
        # Orphans go to the child, as they would to PID 1: a restart in place has to find and end them.
        adopt_orphans()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask_before | {signal.SIGTERM})
        return
    while True:
        received = signal.sigwaitinfo(signals)
        if received.si_signo != signal.SIGCHLD:
            # Signals from a terminal (si_code > 0) or from the child to the group have already reached it.
            if received.si_code <= 0 and received.si_pid != child:
                os.kill(child, received.si_signo)
            continue
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                break
            if pid == child:
                code = os.waitstatus_to_exitcode(status)
                os._exit(128 - code if code < 0 else container_exit_code(code))


def refuse(role: str, error: BackupSyncError) -> NoReturn:
    """Print `error`, write it as the termination message, and exit with the code for a bad configuration."""
    sys.stderr.write(f"backupsync {role}: {error}\n")
    write_termination_message(str(error))
    end(Exit.CONFIGURATION)


def end(code: int) -> NoReturn:
    """Exit with `code`, ignoring any further SIGTERM."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    fast_exit(code)
