"""Reads from the kernel how long this process has used a CPU, waited for one, and been throttled."""

import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from backupsync.runtime.cgroup import throttled_seconds


class CpuTimes(NamedTuple):
    """The seconds for which a process's threads ran, waited for a CPU and were throttled; 0 if unknown."""

    running: float = 0.0
    queued: float = 0.0
    """Runnable but waiting for a CPU. Most kernels include the time for which a thread was throttled."""
    throttled: float = 0.0

    @property
    def total(self) -> float:
        """The seconds for which the threads ran or wanted to run."""
        return self.running + max(self.queued, self.throttled)

    def plus(self, other: "CpuTimes", factor: float = 1.0) -> "CpuTimes":
        """Return the sum of these times and `factor` times those of `other`."""
        return CpuTimes(*(own + factor * added for own, added in zip(self, other, strict=True)))

    def scaled(self, factor: float) -> "CpuTimes":
        """Return these times multiplied by `factor`."""
        return CpuTimes().plus(self, factor)


class CpuCounters:
    """Reads this process's cumulative `CpuTimes`, including those of threads that have ended.

    Any thread may call it. It suits a reading every few seconds, and keeps no file of a thread open.
    """

    def __init__(self, tasks: Path = Path("/proc/self/task")) -> None:
        self._tasks = tasks
        self._lock = threading.Lock()
        self._queued_by_thread: dict[str, float] = {}
        self._queued = 0.0

    def read(self) -> CpuTimes:
        """Return how long this process has run, waited for a CPU and been throttled since it started."""
        with self._lock:
            with suppress(OSError):  # the process may be out of file descriptors
                self._count_queued()
            return CpuTimes(time.process_time(), self._queued, throttled_seconds())

    def _count_queued(self) -> None:
        latest = {}
        for thread in self._tasks.iterdir():
            before = self._queued_by_thread.get(thread.name, 0.0)
            latest[thread.name] = before
            with suppress(OSError, IndexError, ValueError):  # it may have ended meanwhile
                latest[thread.name] = int((thread / "schedstat").read_bytes().split()[1]) / 1e9
            self._queued += max(0.0, latest[thread.name] - before)
        self._queued_by_thread = latest
