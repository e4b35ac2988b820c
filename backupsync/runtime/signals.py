"""Wakes an event loop from another thread or on SIGTERM."""

import contextlib
import signal
import socket
import threading
from types import FrameType
from typing import Any, Self


class Waker:
    """A pollable file descriptor that any thread or signal handler can make readable."""

    def __init__(self) -> None:
        self._receiver, self._sender = socket.socketpair()
        self._receiver.setblocking(False)
        self._sender.setblocking(False)

    def fileno(self) -> int:
        """Return the descriptor to poll for reading."""
        return self._receiver.fileno()

    def wake(self) -> None:
        """Make the pending poll return."""
        with contextlib.suppress(BlockingIOError, OSError):
            self._sender.send(b"\0")

    def clear(self) -> None:
        """Consume all pending wake-ups."""
        with contextlib.suppress(BlockingIOError):
            while self._receiver.recv(4096):
                pass

    def close(self) -> None:
        """Close both sockets of the pair behind the file descriptor."""
        self._receiver.close()
        self._sender.close()


class StopSignal:
    """A context manager that counts this process's SIGTERMs, and wakes its event loop at each.

    It ignores SIGINT, which Ctrl-C sends to all of the terminal's processes and `backupsync run` handles.
    Outside the main thread, it does nothing.
    """

    def __init__(self, wake: Waker) -> None:
        self.count = 0
        self._wake = wake
        self._previous_handlers: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            self._previous_handlers[signal.SIGTERM] = signal.signal(signal.SIGTERM, self._on_signal)
            self._previous_handlers[signal.SIGINT] = signal.signal(signal.SIGINT, signal.SIG_IGN)
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    def _on_signal(self, _number: int, _frame: FrameType | None) -> None:
        self.count += 1
        self._wake.wake()
