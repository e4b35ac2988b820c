"""Ctrl-C: the first asks the job to stop and be resumable, the second ends everything at once."""

import os
import signal
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Self


class SecondInterrupt(BaseException):
    """The second Ctrl-C; no Exception, so that nothing on its way mistakes it for an error."""


_STOP = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


class StopSignals:
    """While entered, SIGINT, SIGTERM and SIGHUP become a request to stop; SIGINT after it raises Interrupted.

    Only Ctrl-C is pressed twice. The others come twice for one cause: `timeout` signals its child and then
    its group, and of a terminal that went away both shell and kernel tell. Where SIGHUP was ignored, as
    `nohup` has it, it stays so.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._received = 0
        self._final = False
        self._kept: dict[signal.Signals, object] = {}

    @property
    def requested(self) -> bool:
        """Whether the user asked to stop."""
        return self._received > 0

    def request(self) -> None:
        """Ask to stop, as the first Ctrl-C does."""
        self._received += 1
        self._wake()

    def hold_off(self) -> None:
        """From now on nothing interrupts: the processes are being ended."""
        self._final = True

    def __enter__(self) -> Self:
        for number in _STOP:
            if number == signal.SIGHUP and signal.getsignal(number) is signal.SIG_IGN:
                continue
            with suppress(ValueError):  # not the main thread: no signals arrive there
                self._kept[number] = signal.signal(number, self._on_signal)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._kept.items():
            signal.signal(number, handler)  # type: ignore[arg-type]

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self._received += 1
        self._wake()
        if number == signal.SIGINT and self._received > 1 and not self._final:
            raise SecondInterrupt


class WakeUp:
    """A pipe that becomes readable when somebody wants the engine to look."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)

    def fileno(self) -> int:
        """The end to wait on."""
        return self._reader

    def set(self) -> None:
        """Make it readable."""
        with suppress(BlockingIOError, OSError):  # full is as good as set; closed: nobody looks any more
            os.write(self._writer, b"x")

    def clear(self) -> None:
        """Take note."""
        with suppress(BlockingIOError):
            while os.read(self._reader, 4096):
                pass

    def close(self) -> None:
        """Release both ends."""
        os.close(self._reader)
        os.close(self._writer)
