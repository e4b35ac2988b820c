"""Lets the exception of a debugged program reach Python, or a post-mortem debugger, as it was raised."""

import sys
from types import TracebackType
from typing import NoReturn

from backupsync.runtime.patches import Patch


class ProgramRaised(Exception):  # noqa: N818 -- what happened
    """Gets a debugged program's exception past Typer, which would take an EOFError for the user's."""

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
