"""Lets the exception of a debugged program reach Python, or a post-mortem debugger, as it was raised."""

import sys
from types import TracebackType
from typing import NoReturn

from backupsync.runtime.patches import Patch


class ProgramRaised(Exception):  # noqa: N818 -- what happened
    """Wraps an exception that the user's program raised under `backupsync run --debug`.

    The wrapper gets it past Typer's exception handlers, which would take an EOFError for the end of the
    user's input. The command's entry point then raises the original again.
    """

    def __init__(self, error: Exception) -> None:
        super().__init__(error)
        self.error = error


def raise_uncaught(error: Exception) -> NoReturn:
    """Raise `error`, and leave the command line's frames out of the traceback that Python prints."""
    frames = error.__traceback__
    original_hook = sys.excepthook

    def hook(kind: type[BaseException], uncaught: BaseException, traceback: TracebackType | None) -> None:
        shown = frames if uncaught is error else traceback
        original_hook(kind, uncaught.with_traceback(shown), shown)

    Patch.DEBUG_TRACEBACK.replace(sys, "excepthook", hook)
    raise error
