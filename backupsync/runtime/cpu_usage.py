"""Reads from the kernel how long this process has used a CPU, waited for one, and been throttled."""

import math
import os
import threading
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

from backupsync.runtime.file_status import exists, is_file

READ_BYTES: Final = 4096
"""A read size that is enough for any whole /proc or cgroup file with CPU time counters, such as cpu.stat."""


class CpuTimes(NamedTuple):
    """The seconds for which a process's threads ran, waited for a CPU and were throttled; 0 if unknown."""

    running: float = 0.0
    queued: float = 0.0
    """Runnable but waiting for a CPU. Most kernels include the time for which a thread was throttled."""
    throttled: float = 0.0
    """The seconds for which the process was throttled by the CPU limit of its cgroup."""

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


def throttled_seconds() -> float:
    """Return the seconds of CFS throttling, from cpu.stat of cgroup v2 or v1."""
    if (path := _cpu_stat()) is None:
        return 0.0
    try:
        values = dict(map(bytes.split, os.pread(_opened(path), READ_BYTES, 0).splitlines()))
        if b"throttled_usec" in values:
            return int(values[b"throttled_usec"]) / 1e6
        return int(values.get(b"throttled_time", 0)) / 1e9
    except (OSError, ValueError):
        return 0.0


def cpu_limit() -> float:
    """Return how many CPUs this process's cgroup may use now; infinity if it has no limit."""
    if (stat := _cpu_stat()) is None:
        return math.inf
    names = ["cpu.max"] if exists(stat.with_name("cpu.max")) else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
    try:
        quota, period = (int(word) for name in names for word in stat.with_name(name).read_bytes().split())
    except (OSError, ValueError):  # cgroup v2 writes "max"
        return math.inf
    return quota / period if quota > 0 else math.inf


@cache
def _opened(path: Path) -> int:
    return os.open(path, os.O_RDONLY)


@cache
def _cpu_stat() -> Path | None:
    return cgroup_file("cpu", "cpu.stat")


def cgroup_file(controller: str, name: str) -> Path | None:
    """Return the path of the file `name` of this process's cgroup (v1 or v2); None if there is none."""
    root = Path("/sys/fs/cgroup")
    candidates = []
    try:
        for line in Path("/proc/self/cgroup").read_text(encoding="ascii").splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers:
                candidates.append(root / path.lstrip("/") / name)
            elif controller in controllers.split(","):
                candidates.append(root / controllers / path.lstrip("/") / name)
                candidates.append(root / controller / path.lstrip("/") / name)
    except (OSError, ValueError):
        pass
    candidates += [root / name, root / controller / name]
    return next((candidate for candidate in candidates if is_file(candidate)), None)
