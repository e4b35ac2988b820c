"""Reads the stacks of other threads. No other module may do so, as it takes care not to crash Python 3.11.

There, reading a frame of another thread allocates an object, which can start a garbage collection. That runs
Python code, so the other thread can take the GIL and free the frame that is being read.
"""

import gc
import sys
import threading
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from itertools import chain, compress
from operator import call
from pathlib import Path
from types import FrameType, TracebackType
from typing import Any, NamedTuple, TypeVar

from backupsync.runtime.program_digests import is_user_file

T = TypeVar("T")


class Frame(NamedTuple):
    """One call in a stack."""

    file: str
    line: int
    function: str
    module: str = ""


class HandledException(NamedTuple):
    """An exception for which a thread runs an `except` or `finally` block, or an `__exit__` method."""

    kind: type[BaseException]
    frames: list[Frame]
    """The frames from where the exception was caught to where it was raised."""


class Stack(NamedTuple):
    """A copy of a thread's stack, which keeps none of the thread's variables alive."""

    frames: list[Frame]  # the innermost last
    exception: HandledException | None = None


def read_stacks(*threads: int) -> dict[int, Stack]:
    """Return the stacks of these threads, or else of all, by thread identifier. The caller's is left out."""
    innermost = _without_collection(sys._current_frames)
    del innermost[threading.get_ident()]  # a reference cycle would keep the other frames alive
    handled = _without_collection(sys._current_exceptions)
    return {
        thread: Stack(_walk(frame), _describe(handled.get(thread)))
        for thread, frame in innermost.items()
        if thread in threads or not threads
    }


def user_line(frames: Sequence[Frame]) -> str:
    """Name the innermost line of the user's own code, as in `train.py, line 12`; empty if there is none."""
    for frame in reversed(frames):
        if name := _user_file_name(frame.file):
            return f"{name}, line {frame.line}"
    return ""


def printable(text: str) -> str:
    """Return `text`, such as a file name, with `?` for each character that UTF-8 cannot encode."""
    return text.encode(errors="replace").decode()


@lru_cache(maxsize=1024)
def _user_file_name(file: str) -> str:
    path = Path(file)
    return printable(path.name[:100]) if not file.startswith("<") and is_user_file(path) else ""


def _walk(frame: FrameType | None) -> list[Frame]:
    frames = []
    while frame is not None:
        frames.append(_copy(frame, frame.f_lineno))
        frame = _without_collection(partial(getattr, frame, "f_back"))
    return frames[::-1]


def _copy(frame: FrameType, line: int | None) -> Frame:
    code = frame.f_code
    return Frame(code.co_filename, line or 0, code.co_name, str(frame.f_globals.get("__name__", "")))


def _describe(handled: Any) -> HandledException | None:
    error = handled[1] if isinstance(handled, tuple) else handled  # Python 3.11 gives a triple
    if error is None:
        return None
    frames = []
    entry: TracebackType | None = error.__traceback__
    while entry is not None:
        frames.append(_copy(entry.tb_frame, entry.tb_lineno))
        entry = entry.tb_next
    return HandledException(type(error), frames)


def _without_collection(read: Callable[[], T]) -> T:
    """Return the result of the built-in function `read`, called so that it starts no garbage collection.

    Before Python 3.12, that takes turning the collector off. The script may turn it on or off at any time, so
    no other thread may run between turning it off and restoring it. Threads switch only between Python
    instructions, so turning it off, reading and restoring it are chained as iterators, which a single call of
    `list` consumes.
    """
    if sys.version_info >= (3, 12):  # allocations no longer start a collection
        return read()
    was_enabled: list[bool] = []
    remember = map(was_enabled.append, map(call, [gc.isenabled]))
    disable_and_read = map(call, [gc.disable, read])
    restore = map(call, compress([gc.enable], was_enabled))
    try:
        results: list[Any] = list(chain(remember, disable_and_read, restore))
    except Exception:
        if any(was_enabled):
            gc.enable()
        raise
    result: T = results[2]
    return result
