"""What a breakpoint and an error in the program do, with and without `backupsync run --debug`."""

import bdb
import logging
import multiprocessing
import os
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final, NoReturn

from backupsync.runtime.exit_codes import NO_DEBUGGER, Exit
from backupsync.runtime.process import fast_exit
from backupsync.runtime.termination_message import write_termination_message

LOADER_PROCESS_NAME: Final = "loader"
_HOOK_VARIABLE: Final = "PYTHONBREAKPOINT"

_log = logging.getLogger(__name__)


class BreakpointInLoader(BaseException):  # a dataset's `except Exception` must not swallow it
    """Raised at a breakpoint in a DataLoader process, so that its worker learns of it and can exit."""


class Debugging:
    """With `run --debug`, raises every error for the debugger. Otherwise a breakpoint ends the job."""

    def __init__(self) -> None:
        self.active = False
        self.between_steps: Callable[[], None] = lambda: None
        """Shows the progress on the training thread. Another would write into the debugger's prompt."""
        self.refusing_pid: int | None = None

    def refuse_breakpoints(self) -> None:
        """Make a breakpoint here or in a child end the job, unless `--debug` or `PYTHONBREAKPOINT` is set."""
        if not self.active and not os.environ.get(_HOOK_VARIABLE):
            os.environ[_HOOK_VARIABLE] = f"{__name__}.{refuse_breakpoint.__name__}"
            self.refusing_pid = os.getpid()

    def before_tolerating(self, error: Exception) -> None:
        """Raise an error under `--debug`, or exit if it is a breakpoint's, before the worker ignores it."""
        if self.active:
            raise error
        self.exit_if_breakpoint(error)

    def exit_if_breakpoint(self, error: BaseException) -> None:
        """Exit if `error` comes from a child's breakpoint, or from a `pdb.set_trace()` without input."""
        if self.refusing_pid is None or not isinstance(error, BreakpointInLoader | bdb.BdbQuit):
            return
        if NO_DEBUGGER in str(error):
            _exit(str(error).strip().splitlines()[-1])  # a DataLoader puts its traceback first
        _exit(_refusal("the program has started pdb"))


DEBUGGING: Final = Debugging()


@contextmanager
def quitting_pdb_raises() -> Iterator[None]:
    """Raise BdbQuit if the user quits pdb in the block. Since Python 3.14, pdb calls `sys.exit` instead."""
    try:
        yield
    except SystemExit as stop:
        *_, (innermost_frame, _) = traceback.walk_tb(stop.__traceback__)
        if innermost_frame.f_globals.get("__name__") == "pdb":
            raise bdb.BdbQuit from None
        raise


def refuse_breakpoint(*_arguments: object, **_keywords: object) -> NoReturn:
    """The hook of `breakpoint()`, which exits the worker, or in a child raises so that the worker can."""
    caller = traceback.extract_stack(limit=2)[0]
    message = _refusal(f"{caller.filename}, line {caller.lineno}: the program has called breakpoint()")
    if os.getpid() == DEBUGGING.refusing_pid:
        _exit(message)
    if multiprocessing.current_process().name == LOADER_PROCESS_NAME:
        raise BreakpointInLoader(message)
    raise bdb.BdbQuit(message)  # a DataLoader or a Pool passes only an Exception to the worker


def _refusal(fact: str) -> str:
    return (
        f"{fact}, {NO_DEBUGGER}; debug it on your machine with `backupsync run --debug MANIFEST`, or remove "
        "the call"
    )


def _exit(message: str) -> NoReturn:
    _log.error("%s", message)
    write_termination_message(message)
    fast_exit(Exit.BAD_INPUT)
