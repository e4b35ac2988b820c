"""`subprocess.Popen` and `subprocess.run` for Python commands, in a fork of the warm server (`fork_server`).

The command gets its own process, arguments, environment, working directory and streams, but it finds torch
and BackupSync imported. So do the processes of a job that it runs, and the ranks that it launches. Use
`subprocess` to test what a program imports, or a variable that Python or a library reads only at its start.
"""

import atexit
import ctypes
import fcntl
import gc
import json
import logging
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import termios
import threading
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import cache, partial
from itertools import pairwise, takewhile
from multiprocessing import resource_tracker, util
from multiprocessing.connection import Connection
from pathlib import Path
from types import ModuleType
from typing import NoReturn

from backupsync_startup.import_callbacks import after_import
from setproctitle import setproctitle

from backupsync.protocol.launch_config import HASH_SEED_VARIABLE
from backupsync_client.local.child_process import _reset_multiprocessing, die_with_parent
from backupsync_client.local.forkserver import PRELOADED, start_process

_TORCHRUN_HANDLER = "torch.distributed.elastic.multiprocessing.subprocess_handler.subprocess_handler"
_callbacks = []
"""Keeps each callback from being freed while the main thread is still returning from it."""


class Popen(subprocess.Popen):
    """Starts `[sys.executable, ...]` with a script, `-m` or `-c`, which may follow `-u` and `-P`.

    A new session whose stdin is a terminal gets that as its controlling terminal.
    """

    def _execute_child(self, args, executable, preexec_fn, close_fds, pass_fds, cwd, env, *others):
        pipes = others[3:9]
        stdin, _, _, stdout, _, stderr = pipes
        new_session = others[-2]
        python, *arguments = map(os.fspath, args)
        assert python == sys.executable, args
        assert not (executable or preexec_fn or pass_fds), "use subprocess.Popen"
        streams = [
            Connection(os.dup(inherited if given == -1 else given))
            for inherited, given in enumerate((stdin, stdout, stderr))
        ]
        environment = dict(os.environ if env is None else env)
        setup = (Path(cwd or "").absolute(), environment, _default_path(), streams, new_session)
        self._process = start_process(_run_command, (arguments, *setup), "python")
        self.pid = self._process.pid
        for stream in streams:
            stream.close()
        self._close_pipe_fds(*pipes)

    def _internal_poll(self, _deadstate=None):
        with suppress(subprocess.TimeoutExpired):
            self._wait(0)
        return self.returncode

    def _wait(self, timeout):
        """Ask the fork server for the exit code, since the process is its child."""
        if self.returncode is None:
            self._process.join(timeout)
        with self._waitpid_lock:
            if self.returncode is None:
                self.returncode = self._process.exitcode
        if self.returncode is None:
            raise subprocess.TimeoutExpired(self.args, timeout)
        return self.returncode


def run(args, *, capture_output=False, check=False, timeout=None, **options) -> subprocess.CompletedProcess:
    """Run a Python command to its end, as `subprocess.run` does."""
    if capture_output:
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with Popen(args, **options) as process:
        try:
            stdout, stderr = process.communicate(timeout=timeout)
        finally:
            process.kill()
    done = subprocess.CompletedProcess(args, process.returncode, stdout, stderr)
    if check:
        done.check_returncode()
    return done


@cache
def _default_path() -> list[str]:
    """Return the `sys.path` of a new interpreter. A fork would have the one of pytest."""
    command = [sys.executable, "-EP", "-c", "import json, sys; print(json.dumps(sys.path))"]
    return json.loads(subprocess.check_output(command))


def _run_command(arguments, directory, environment, default_path, streams, new_session) -> NoReturn:
    """Run in a child of the warm server."""
    die_with_parent()
    _reset_signals()
    os.chdir(directory)
    for number, stream in enumerate(streams):
        os.dup2(stream.fileno(), number)
        stream.close()
    if new_session:
        os.setsid()
        if os.isatty(0):
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
    server_seed = os.environ.get(HASH_SEED_VARIABLE)
    util.spawnv_passfds = partial(_fork_next_server, util.spawnv_passfds, server_seed)
    after_import(_TORCHRUN_HANDLER, partial(_fork_ranks, default_path))
    _act_as_interpreter(arguments, environment, default_path)


def _reset_signals() -> None:
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)


def _act_as_interpreter(
    arguments: list[str], environment: dict[str, str], default_path: list[str]
) -> NoReturn:
    _reset_multiprocessing()
    resource_tracker._resource_tracker._fd = None  # the command starts its own, which ends with it
    sys.orig_argv = [sys.executable, *arguments]
    setproctitle(" ".join(sys.orig_argv))  # its first call needs the original environment
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    _reopen_streams()
    _set_import_path(default_path)
    if threads := environment.get("OMP_NUM_THREADS"):
        sys.modules["torch"].set_num_threads(int(threads))
    if "RANK" in environment:
        _hide_the_aggregators_optimizer()
    _run_and_exit(partial(_run_main, arguments))


def _hide_the_aggregators_optimizer() -> None:
    """A rank never imports it, and DDP mode would take its mark for that of an optimizer in the script."""
    sys.modules["backupsync.optim.optimizer"].MixedOptimizer.step.hooked = False


def _set_import_path(default_path: list[str]) -> None:
    places = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    python_path = [str(Path(place).absolute()) for place in places if place]
    sys.path[:] = [*python_path, *default_path]


def _reopen_streams() -> None:
    sys.stdin = open(0, closefd=False)  # noqa: SIM115
    sys.stdout = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115
    sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
    sys.__stdin__ = sys.stdin
    sys.__stdout__ = sys.stdout
    sys.__stderr__ = sys.stderr


def _run_main(arguments: list[str]) -> None:
    options = list(takewhile(lambda word: word in ("-u", "-P"), arguments))
    match arguments[len(options) :]:
        case ["-m", module, *rest]:
            first_place = str(Path.cwd())
            main = partial(_run_module, module, rest)
        case ["-c", code, *rest]:
            first_place = ""
            main = partial(_run_code, code, rest)
        case [script, *rest]:
            first_place = str(Path(script).resolve().parent)
            main = partial(_run_script, script, rest)
    if "-P" not in options:
        sys.path.insert(0, first_place)
    main()


def _run_script(script: str, arguments: list[str]) -> None:
    sys.argv = [script, *arguments]
    runpy.run_path(script, run_name="__main__")


def _run_module(module: str, arguments: list[str]) -> None:
    sys.argv = [module, *arguments]
    sys.modules.pop(module, None)  # runpy warns about a module that is already imported
    runpy.run_module(module, run_name="__main__", alter_sys=True)


def _run_code(code: str, arguments: list[str]) -> None:
    sys.argv = ["-c", *arguments]
    main = ModuleType("__main__")
    sys.modules["__main__"] = main
    exec(code, vars(main))


def _run_and_exit(function) -> NoReturn:
    """End as the interpreter does, but leave the server's `atexit` functions to the server."""
    atexit._clear()
    exit_code = 0
    try:
        function()
    except SystemExit as error:
        if isinstance(error.code, int | None):
            exit_code = error.code or 0
        else:
            print(error.code, file=sys.stderr)
            exit_code = 1
    except BaseException:
        sys.excepthook(*sys.exc_info())
        exit_code = 1
    try:
        threading._shutdown()
        atexit._run_exitfuncs()
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(exit_code)


def _fork_next_server(spawn, hash_seed, path, args, passfds) -> int:
    """Let `backupsync run` fork its own fork server, so that this one is warm too, and is still its child.

    A fork cannot change the hash seed, and is not safe beside other threads.
    """
    code, *arguments = args[args.index("-c") + 1 :]
    is_server = "from multiprocessing.forkserver import main" in code
    if not is_server or os.environ.get(HASH_SEED_VARIABLE) != hash_seed or threading.active_count() > 1:
        return spawn(path, args, passfds)
    if pid := os.fork():
        return pid
    _close_files(keep=passfds)
    util.spawnv_passfds = spawn
    tempfile.tempdir = None
    del sys.modules[PRELOADED]  # importing it again ties the new server to its parent
    _run_and_exit(partial(_run_code, code, arguments))


def _fork_ranks(default_path: list[str], *_) -> None:
    """Let torchrun's agent, which is also a DDP worker's, fork its ranks. They are still its children."""

    def fork(args, env) -> int:
        reader, writer = os.pipe()
        if pid := os.fork():
            os.close(writer)
            os.read(reader, 1)  # until the rank closes its files, after which it can be signalled
            os.close(reader)
            return pid
        os.setsid()
        _reset_signals()
        _close_files()
        logging.basicConfig(handlers=[], level=logging.WARNING, force=True)
        _act_as_interpreter(list(args[1:]), env, default_path)

    class Rank(subprocess.Popen):
        def _execute_child(self, args, executable, preexec_fn, close_fds, pass_fds, cwd, env, *others):
            self.pid = _call_in_main_thread(partial(fork, args, env))
            self._child_created = True

    def start(args, **options):
        is_redirected = options.get("stdout") or options.get("stderr")
        has_gpus = sys.modules["torch"].cuda.is_available()  # a fork cannot use CUDA once the agent has
        if args[0] != sys.executable or is_redirected or has_gpus:
            return subprocess.Popen(args, **options)
        return Rank(args, **options)

    sys.modules[_TORCHRUN_HANDLER].Popen = start


def _call_in_main_thread(function):
    """In a process that another thread has forked, Python 3.15 notices a signal only during a system call."""
    if threading.current_thread() is threading.main_thread():
        return function()
    result = Future()

    @ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p)
    def call(_):
        try:
            result.set_result(function())
        except Exception as error:
            result.set_exception(error)
        return 0

    _callbacks.append(call)
    assert ctypes.pythonapi.Py_AddPendingCall(call, None) == 0
    return result.result()


def _close_files(keep: Iterable[int] = ()) -> None:
    """Close the parent's files, as starting a new program would."""
    gc.freeze()  # collecting one of their objects would later close another file with the same number
    for kept, next_kept in pairwise([2, *sorted(keep), os.sysconf("SC_OPEN_MAX")]):
        os.closerange(kept + 1, next_kept)
