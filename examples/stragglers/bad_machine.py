"""Simulates a bad machine for one worker of a local job by pausing its process most of the time.

It alternates SIGSTOP and SIGCONT, as cpulimit(1) does, which resembles a CFS quota that is too small. The
worker runs unchanged. The slowdown follows one attempt of one rank: a restart in place stays slow, and the
next attempt is healthy.
"""

import os
import signal
import threading
from contextlib import suppress
from pathlib import Path

from backupsync_client.local.events import read_events

RUN_SECONDS = 0.06
STOPPED_SECONDS = 0.24


class BadMachine:
    """Slows one (rank, attempt) of the job whose events.jsonl is given, from `begin` to `close`."""

    def __init__(self, events: Path, rank: int, attempt: int) -> None:
        self._events, self._started = events, f"worker {rank} (attempt {attempt}) as process "
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="bad-machine", daemon=True)

    def begin(self) -> None:
        """Start slowing the worker down."""
        self._thread.start()

    def close(self) -> None:
        """Stop slowing the worker down."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._closed.is_set():
            pid = self._pid()
            if pid is None:
                self._closed.wait(RUN_SECONDS)
                continue
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
                try:
                    self._closed.wait(STOPPED_SECONDS)
                finally:
                    os.kill(pid, signal.SIGCONT)
            self._closed.wait(RUN_SECONDS)

    def _pid(self) -> int | None:
        """Return the pid of the attempt's newest process."""
        started = [e.message for e in read_events(self._events) if e.reason == "Started"]
        found = [m.removeprefix(self._started) for m in started if m.startswith(self._started)]
        return int(found[-1].split(":")[0]) if found else None
