"""Writes checkpoint files on another thread, and lets that write be cancelled.

The code that writes or uploads calls `current_cancellation().check()` between two pieces. Outside a
background write, that check never raises.
"""

import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, Generic, TypeVar

from backupsync.errors import BackupSyncError

LONGEST_DELAY_SECONDS: Final = 120.0
"""How long a due checkpoint may wait for the shards to have the memory to write it in the background. A lost
shard is usually replaced within this time.
"""
_Result = TypeVar("_Result")


class WriteCancelled(Exception):  # noqa: N818 -- what happened
    """A checkpoint's background write was cancelled on purpose, so the storage has not failed."""


class Cancellation:
    """A flag that cancels the background write of a checkpoint. Any thread may set or check it."""

    def __init__(self) -> None:
        self.is_requested = False

    def check(self) -> None:
        """Raise WriteCancelled if the checkpoint write has been cancelled."""
        if self.is_requested:
            raise WriteCancelled


_CANCELLATION: ContextVar[Cancellation] = ContextVar("cancellation")


def current_cancellation() -> Cancellation:
    """Return this thread's cancellation flag, which is never set outside a background write."""
    return _CANCELLATION.get(Cancellation())


class BackgroundWrite(Generic[_Result]):
    """Writes checkpoint files on a thread that starts at once. Only its creator's thread may use it."""

    def __init__(self, write: Callable[[], _Result]) -> None:
        self._cancellation = Cancellation()
        self._ended = threading.Event()
        self._results: list[_Result] = []
        self._error: Exception = WriteCancelled()
        threading.Thread(target=self._run, args=(write,), name="checkpoint writer", daemon=True).start()

    @property
    def has_ended(self) -> bool:
        """Whether the checkpoint write has succeeded, failed or stopped after a cancellation."""
        return self._ended.is_set()

    def cancel(self) -> None:
        """Ask the write to stop before its next chunk, and return at once. It may still succeed."""
        self._cancellation.is_requested = True

    def wait(self) -> None:
        """Wait until the checkpoint write has ended, without raising its error."""
        self._ended.wait()

    def result(self) -> _Result:
        """Wait for the write, and return its result or raise its error, which may be WriteCancelled."""
        self.wait()
        if not self._results:
            raise self._error
        return self._results[0]

    def _run(self, write: Callable[[], _Result]) -> None:
        _CANCELLATION.set(self._cancellation)
        try:
            self._results.append(write())
        except WriteCancelled:
            pass
        except BackupSyncError as error:
            _drop_tracebacks(error)
            self._error = error
        except Exception as error:
            self._error = error
        finally:
            self._ended.set()


def _drop_tracebacks(error: BaseException | None) -> None:
    """Remove the tracebacks of an error and its causes, which would keep the written tensors in memory."""
    while error is not None and error.__traceback__ is not None:
        error.__traceback__ = None
        error = error.__cause__ or error.__context__
