"""Waits for the threads and `atexit` functions that a script leaves running after training."""

import atexit
import logging
import threading
from collections.abc import Callable, Collection
from typing import Final

from backupsync import reasons
from backupsync.runtime.patches import Patch
from backupsync_worker.connection.warning_sender import NOTE_SENDER
from backupsync_worker.runtime.stacks import read_stacks

BLOCKED_SECONDS = 10.0
"""How long the worker's exit waits for a blocked thread that ran during training, such as a prefetcher."""
_POLL_SECONDS: Final = 0.1

_log = logging.getLogger(__name__)


def report_thread_errors(succeeded: Callable[[], bool]) -> None:
    """Report exceptions in threads as job warnings once training has `succeeded()`."""
    original = threading.excepthook

    def hook(failure: threading.ExceptHookArgs) -> None:
        original(failure)
        if succeeded() and failure.exc_type is not SystemExit:
            _warn(
                reasons.SCRIPT_THREAD_FAILED,
                f"a thread of the script raised {failure.exc_value!r} after training",
                "see the traceback in the worker's log",
            )

    Patch.SCRIPT_ERRORS.replace(threading, "excepthook", hook)


def finish_background_work(training_threads: Collection[threading.Thread]) -> None:
    """Wait for executors, threads and `atexit` functions, except for blocked `training_threads`."""
    for shut_down in getattr(threading, "_threading_atexits", ()):  # concurrent.futures; each one blocks
        threading.Thread(target=shut_down, daemon=True).start()
    if blocked := _join_threads(training_threads):
        _warn(
            reasons.SCRIPT_CUT_OFF,
            f"the thread {blocked[0].name} was still blocked {BLOCKED_SECONDS:g} s after the last line of "
            "the script, and was stopped",
            "stop the thread in the script, or make it a daemon thread if only the training loop needs it",
        )
    atexit._run_exitfuncs()


def _join_threads(training_threads: Collection[threading.Thread]) -> list[threading.Thread]:
    blocked_for = 0.0
    main = threading.current_thread()
    while True:
        running = [thread for thread in threading.enumerate() if not thread.daemon and thread is not main]
        if not running:
            return []
        blocked = all(thread in training_threads and _is_blocked(thread) for thread in running)
        blocked_for = blocked_for + _POLL_SECONDS if blocked else 0.0
        if blocked_for >= BLOCKED_SECONDS:
            return running
        running[0].join(_POLL_SECONDS)


def _is_blocked(thread: threading.Thread) -> bool:
    ident = thread.ident or 0
    stack = read_stacks(ident).get(ident)
    if stack is None:
        return False
    innermost = stack.frames[-1]
    return innermost.file == threading.__file__ and "wait" in innermost.function


def _warn(reason: reasons.Reason, fact: str, remedy: str) -> None:
    _log.warning("%s: %s; %s", reason, fact, remedy)
    NOTE_SENDER.send(reason, fact, remedy)
