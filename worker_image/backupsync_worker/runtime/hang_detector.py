"""Detects a hung program, logs its stack traces and exits the worker.

The aggregator drops a worker that makes no progress for `wire.stallSeconds`, and the backend stops it later.
The worker exits first, because a pod that is stopped from outside is deleted along with its log.
"""

import logging
import threading
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Final, Literal

from backupsync.runtime.crash_output import HANG_PREFIX, parse_frames
from backupsync.runtime.exit_codes import Exit
from backupsync.runtime.process import fast_exit
from backupsync.runtime.program_digests import is_user_file
from backupsync.runtime.termination_message import write_termination_message
from backupsync.spec.aggregation import WireSpec
from backupsync_worker.runtime.stacks import Stack, read_stacks

GRACE_TIMEOUTS: Final = 2.0
"""How long a hung worker waits for its program to recover after `wire.stallSeconds`, before it exits, in
multiples of `wire.timeoutSeconds`. The operator or `backupsync run` waits three such timeouts before it stops
the worker."""
_SHOWN_FRAMES: Final = 8  # the innermost of each thread

_log = logging.getLogger(__name__)

HangAction = Literal["", "warn", "leave", "end"]


class StallTimer:
    """Measures the time without progress. A paused process or a sleeping machine does not count."""

    def __init__(self, wire: WireSpec) -> None:
        self._warn_after_seconds = wire.stall_seconds
        self._end_after_seconds = wire.stall_seconds + GRACE_TIMEOUTS * wire.timeout_seconds
        self._sigterm_timeout = wire.timeout_seconds
        self._progress = -1
        self._warned = False
        self.seconds = 0.0

    def after(self, seconds: float, progress: int, *, joined: bool, asked: bool = False) -> HangAction:
        """Record that `seconds` more have passed. Any change in the counter `progress` resets the timer.

        A worker that has not `joined` may just be slow, so it exits only if `asked` to by a SIGTERM that its
        program is not handling.
        """
        if progress != self._progress:
            self._progress = progress
            self._warned = False
            self.seconds = 0.0
            return ""
        self.seconds += seconds
        if joined and self.seconds >= self._end_after_seconds:
            return "end"
        if asked and not joined and self.seconds >= self._sigterm_timeout:
            return "leave"
        if self._warned or self.seconds < self._warn_after_seconds:
            return ""
        self._warned = True
        return "warn"


OTHER_STACKS: Final[list[Callable[[], str]]] = []
"""Each returns the stack of a process that this one waits for, or "". A hang's report prefers those."""


def handle_hang(action: HangAction, seconds: float, phase: str) -> None:
    """Log the stacks, and for "end" exit as hung, or for "leave" exit with code 0 after a SIGTERM."""
    if not action:
        return
    message = f"the program has made no progress for {seconds:.0f} s in the worker's '{phase}' phase"
    stacks = "".join(stack_of_other() for stack_of_other in OTHER_STACKS) or format_stacks(read_stacks())
    if action == "warn":
        _log.warning("%s:\n%s", message, stacks)
        return
    write_termination_message(f"{message}\n{stacks}")  # before logging, which may be what hangs
    if action == "leave":
        _log.info("exiting on SIGTERM before joining the job\n%s", stacks)
        fast_exit(Exit.SUCCESS)
    _log.error("%s\n%s", message, stacks)
    fast_exit(Exit.HUNG)


def format_stacks(stacks: dict[int, Stack]) -> str:
    """Put the main thread last, and end with a `HANG_PREFIX` line that says where it is."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    main = threading.main_thread().ident
    lines = []
    for ident in sorted(stacks, key=lambda ident: ident == main):
        lines.append(f"thread {names.get(ident, ident)} (most recent call last):")
        lines += traceback.format_list(_with_source(stacks[ident])[-_SHOWN_FRAMES:])
    main_frames = _with_source(stacks[main]) if main in stacks else []
    return "\n".join([*(line.rstrip() for line in lines), _summary(main_frames)])


def _with_source(stack: Stack) -> list[traceback.FrameSummary]:
    return [traceback.FrameSummary(frame.file, frame.line, frame.function) for frame in stack.frames]


def format_dump(who: str, dump: str) -> str:
    """Format the stack of another process from its `faulthandler` dump. `who` names it in the text."""
    frames = [traceback.FrameSummary(*frame) for frame in parse_frames(dump)]
    if not frames:
        return f"{who} did not report its stack trace, because it is stopped or waiting for a device"
    shown = "".join(traceback.format_list(frames[-_SHOWN_FRAMES:]))
    return f"{who} (most recent call last):\n{shown}{_summary(frames)}"


def _summary(frames: list[traceback.FrameSummary]) -> str:
    user_frames = [
        frame
        for frame in frames
        if not frame.filename.startswith("<frozen") and is_user_file(Path(frame.filename))
    ]
    if not frames:
        return ""
    frame = (user_frames or frames)[-1]
    return f"{HANG_PREFIX}{frame.name} ({frame.filename}, line {frame.lineno}): {frame.line}"
