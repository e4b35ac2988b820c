"""Signal handling: the first Ctrl-C stops the job gracefully, the second kills it."""

import signal
from collections.abc import Callable
from contextlib import suppress
from types import FrameType
from typing import Self


class SecondInterrupt(BaseException):
    """Raised on a second Ctrl-C. It is not an Exception, so that error handlers do not catch it."""


class StopSignals:
    """Turns SIGINT, SIGTERM and SIGHUP into a stop request; a further SIGINT raises SecondInterrupt.

    The other signals can arrive twice for one cause: `timeout` signals its child and then its group, and both
    the shell and the kernel report a closed terminal. An ignored SIGHUP (`nohup`) stays ignored.
    """

    def __init__(self, wake: Callable[[], None]) -> None:
        self.requested = False
        self.by_ctrl_c = False
        self._wake = wake
        self._final = False
        self._previous: dict[signal.Signals, object] = {}

    def request(self) -> None:
        """Request a stop, like the first Ctrl-C."""
        self.requested = True
        self._wake()

    def disarm(self) -> None:
        """Stop raising SecondInterrupt on a repeated Ctrl-C, so that the shutdown can complete."""
        self._final = True

    def __enter__(self) -> Self:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number == signal.SIGHUP and signal.getsignal(number) is signal.SIG_IGN:
                continue
            with suppress(ValueError):  # not the main thread: no signals arrive there
                self._previous[number] = signal.signal(number, self._on_signal)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._previous.items():
            signal.signal(number, handler)  # type: ignore[arg-type]

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        self.by_ctrl_c |= number == signal.SIGINT
        is_repeated = self.requested
        self.request()
        if number == signal.SIGINT and is_repeated and not self._final:
            raise SecondInterrupt
