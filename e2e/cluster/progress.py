"""Shows that a long step is still running, because compilers, pip and helm can be silent for minutes."""

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, TextIO

INTERVAL_SECONDS: Final = 10.0
"""When a step ends just before its next line, the silence can last twice as long."""
_running: Final[list[threading.Event]] = []
"""The end of each running step, in the order in which they began."""


@contextmanager
def step(title: str, *, note: str = "", stream: TextIO | None = None) -> Iterator[None]:
    """Print a title, and then the elapsed time at intervals, by default to standard error.

    Only the newest of several running steps reports. It prints whole lines, which suit a log as well as a
    terminal that a child process also writes to.
    """
    began = time.monotonic()
    ended = threading.Event()

    def say(line: str) -> None:
        print(line, file=stream or sys.stderr, flush=True)

    def report() -> None:
        while not ended.wait(INTERVAL_SECONDS):
            if _running[-1] is ended:
                say(f"{title}: {time.monotonic() - began:.0f} s so far")

    say(f"{title} ({note})" if note else title)
    _running.append(ended)
    reporter = threading.Thread(target=report, daemon=True)
    reporter.start()
    try:
        yield
    finally:
        ended.set()
        reporter.join()
        _running.remove(ended)
