"""A program that stands still says where, and ends its worker before somebody else has to.

The aggregator gives a worker up that passes no boundary for `wire.stallSeconds`, and the engine ends it a
while later. A pod that is ended from outside is deleted with its log; one that ends by itself is kept.
"""

import logging
import sys
import sysconfig
import threading
import traceback
from collections.abc import Callable, Iterable
from pathlib import Path
from types import FrameType
from typing import Final, Literal

from backupsync.exits import Exit
from backupsync.fatal import STANDS, frames_in
from backupsync.leaving import leave
from backupsync.spec.aggregation import WireSpec
from backupsync.termination import write_last_words

PATIENCE_TIMEOUTS: Final = 2.0
"""Wire timeouts for which a program that was given up may still come back; the engine waits for three."""
_SHOWN: Final = 8
"""Innermost frames that are shown of each thread."""
_STANDARD: Final = (sysconfig.get_path("stdlib"), str(Path(__file__).parent), "<frozen")
_PACKAGES: Final = ("site-packages", "dist-packages")

_log = logging.getLogger(__name__)

Verdict = Literal["", "tell", "leave", "end"]


class Standstill:
    """For how long the working thread has passed no boundary.

    Counted is time in which this process ran: one that was stopped, or whose machine slept, does not hang.
    """

    def __init__(self, wire: WireSpec) -> None:
        self._limit = wire.stall_seconds
        self._end = wire.stall_seconds + PATIENCE_TIMEOUTS * wire.timeout_seconds
        self._deaf = wire.timeout_seconds
        self._progress = -1
        self._told = False
        self.seconds = 0.0

    def after(self, seconds: float, progress: int, *, joined: bool, asked: bool = False) -> Verdict:
        """Count `seconds` more; say when to tell people, and when to end a worker that has joined.

        One that has not may just be slow: it leaves when it is `asked` to, which its program would not hear.
        """
        if progress != self._progress:
            self._progress, self._told, self.seconds = progress, False, 0.0
            return ""
        self.seconds += seconds
        if joined and self.seconds >= self._end:
            return "end"
        if asked and not joined and self.seconds >= self._deaf:
            return "leave"
        if self._told or self.seconds < self._limit:
            return ""
        self._told = True
        return "tell"


ELSEWHERE: Final[list[Callable[[], str]]] = []
"""Each says where another process stands, if this one waits for it."""


def answer(verdict: Verdict, seconds: float, phase: str) -> None:
    """Say where the program stands, and end the process where it is time."""
    if not verdict:
        return
    said = f"the program has passed no boundary for {seconds:.0f} s (phase {phase})"
    where = "".join(ask() for ask in ELSEWHERE) or stacks(sys._current_frames())
    if verdict == "tell":
        _log.warning("%s:\n%s", said, where)
        return
    write_last_words(f"{said}\n{where}")  # first: the log may be what it hangs on
    if verdict == "leave":
        _log.info("asked to end before it has joined\n%s", where)
        leave(Exit.SUCCESS)
    _log.error("%s\n%s", said, where)
    leave(Exit.HUNG)


def stacks(frames: dict[int, FrameType]) -> str:
    """Return where every thread stands but the one that asks, the program's last, and what it does there."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    main = threading.main_thread().ident
    lines = []
    for ident in sorted(frames, key=lambda ident: ident == main):
        if ident != threading.get_ident():
            lines.append(f"thread {names.get(ident, ident)} (most recent call last):")
            lines += traceback.format_list(traceback.extract_stack(frames[ident])[-_SHOWN:])
    found = traceback.extract_stack(frames[main]) if main in frames else []
    return "\n".join([*(line.rstrip() for line in lines), _summary(found)])


def dumped(who: str, dump: str) -> str:
    """Return the same of another process, from what `faulthandler` has written there."""
    found = [traceback.FrameSummary(*frame) for frame in frames_in(dump)]
    if not found:
        return f"{who} does not say where it stands: it is stopped, or waits for a device"
    return "".join(
        [f"{who} (most recent call last):\n", *traceback.format_list(found[-_SHOWN:]), _summary(found)]
    )


def _summary(stack: Iterable[traceback.FrameSummary]) -> str:
    """Say in a line what the program does: its own innermost frame tells more than that of a library."""
    frames = list(stack)
    own = [f for f in frames if not f.filename.startswith(_STANDARD) and not _is_installed(f.filename)]
    at = (own or frames)[-1:]
    return "".join(f"{STANDS}{f.name} ({f.filename}, line {f.lineno}): {f.line}" for f in at)


def _is_installed(file: str) -> bool:
    return any(part in _PACKAGES for part in Path(file).parts)
