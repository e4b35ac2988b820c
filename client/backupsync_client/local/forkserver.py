"""Starts processes from a forkserver that has torch preloaded, which saves about a second per worker."""

import multiprocessing
import os
import signal
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from multiprocessing import forkserver, resource_tracker
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from multiprocessing.util import get_temp_dir
from typing import Any, Final

from backupsync.protocol.launch_config import HASH_SEED_VARIABLE, hash_seed
from backupsync.runtime.import_path import hide_main_module
from backupsync_client.local.sockets import directory_for_sockets, remove_on_close

PROCESS_ENVIRONMENT: Final = {
    "GOMP_SPINCOUNT": "3000",
    "GLIBC_TUNABLES": "glibc.cpu.x86_non_temporal_threshold=0x100000",
}
"""Defaults for variables that libraries read once, at process start.

Idle OpenMP threads would spin for milliseconds after each operation, on other workers' CPUs. Large copies,
such as a gradient into shared memory, take half the time when they bypass the cache.
"""
SAFE_PATH: Final = ("PYTHONSAFEPATH", "backupsync")
"""Keeps the working directory off the forkserver's `sys.path`. The user's subprocesses do not get it."""
PRELOADED: Final = "backupsync_client.local.forkserver_preload"
_started: dict[str, str] = {}
"""Empty until this process has started its forkserver, whose PYTHONHASHSEED is then under "seed"."""
_start_lock: Final = threading.Lock()
"""Starting the forkserver briefly changes process-wide state, such as the environment and signals."""


@contextmanager
def forkserver_environment(hash_seed: str) -> Iterator[None]:
    """Temporarily set the environment that the forkserver must start with; `hash_seed` is PYTHONHASHSEED."""
    name, value = SAFE_PATH
    wanted = {**PROCESS_ENVIRONMENT, name: value, **os.environ, HASH_SEED_VARIABLE: hash_seed}
    before = dict(os.environ)
    os.environ.update(wanted)
    try:
        yield
    finally:
        for name in wanted.keys() - before.keys():
            del os.environ[name]
        os.environ.update(before)


@contextmanager
def ignore_terminal_signals() -> Iterator[None]:
    """In the main thread, temporarily ignore SIGINT, SIGQUIT and SIGHUP, so that new processes do too."""
    saved = {}
    try:
        # Raised outside the main thread, where there is no terminal to guard against.
        with suppress(ValueError):
            for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
                saved[number] = signal.signal(number, signal.SIG_IGN)
        yield
    finally:
        for number, handler in saved.items():
            signal.signal(number, handler)


@contextmanager
def short_tempdir() -> Iterator[None]:
    """Temporarily give multiprocessing a directory short enough for its socket path."""
    saved = tempfile.tempdir
    tempfile.tempdir = directory_for_sockets()
    try:
        yield
    finally:
        tempfile.tempdir = saved


@contextmanager
def discard_stderr() -> Iterator[None]:
    """Temporarily discard stderr, to silence the resource tracker's warnings about killed workers."""
    saved = os.dup(2)
    devnull = os.open(os.devnull, os.O_WRONLY)
    try:
        os.dup2(devnull, 2)
        yield
    finally:
        os.dup2(saved, 2)
        os.close(saved)
        os.close(devnull)


def start_forkserver(seed: str | None = None, also: Sequence[str] = ()) -> None:
    """Start the forkserver unless it is running. It imports torch and `also` in the background.

    One with another PYTHONHASHSEED is restarted, so pass a `seed` only while no job is running.
    """
    with _start_lock:
        if _is_running() and seed in (None, _started.get("seed", seed)):  # or started by other code
            return
        with ignore_terminal_signals(), short_tempdir(), hide_main_module():
            if not _started:
                _create_temp_dir()
                with discard_stderr():
                    resource_tracker.ensure_running()
            if _is_running():
                forkserver._forkserver._stop()  # type: ignore[attr-defined]
            _started["seed"] = seed or _started.get("seed") or hash_seed()
            multiprocessing.get_context("forkserver").set_forkserver_preload([PRELOADED, *also])
            with forkserver_environment(_started["seed"]):
                forkserver.ensure_running()


def _create_temp_dir() -> None:
    """Give multiprocessing a new directory in place of an inherited one, until this process ends."""
    multiprocessing.current_process()._config.pop("tempdir", None)  # type: ignore[attr-defined]
    remove_on_close(get_temp_dir())


def _forget_forkserver() -> None:
    """Make a forked child start its own forkserver, since only the parent can wait for the existing one."""
    if _started:
        _started.clear()
        forkserver.ForkServer.__init__(forkserver._forkserver)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_forkserver)


def _is_running() -> bool:
    pid = forkserver._forkserver._forkserver_pid  # type: ignore[attr-defined]
    return pid is not None and os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None


def start_process(target: Callable[..., None], args: tuple[Any, ...], name: str) -> BaseProcess:
    """Run `target` in a fork of the forkserver, starting the server if necessary."""
    start_forkserver()
    process = multiprocessing.get_context("forkserver").Process(target=target, args=args, name=name)
    with hide_main_module():
        process.start()
    return process


def call_in_fork(name: str, function: Callable[..., Any], *args: Any, timeout: float | None = None) -> Any:
    """Return `function(*args)` from a fork; None if it raises, the fork dies, or `timeout` passes."""
    receiver, sender = multiprocessing.get_context("forkserver").Pipe(duplex=False)
    process = start_process(_send_result, (sender, function, *args), name)
    sender.close()
    try:
        return receiver.recv() if receiver.poll(timeout) else None
    except EOFError:
        return None
    finally:
        process.kill()
        process.join()
        process.close()
        receiver.close()


def _send_result(sender: Connection, function: Callable[..., Any], *args: Any) -> None:
    with sender:
        sender.send(function(*args))
