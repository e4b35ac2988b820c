"""Measures each gradient's wall time by phase, CPU time, run-queue wait and CPU throttling.

Comparing CPU time with wall time distinguishes a slow program from a busy or throttled machine.
"""

import os
import resource
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Final, Literal

from backupsync.protocol.wire.messages import Timing
from backupsync.runtime.cgroup import READ_BYTES, throttled_seconds

Part = Literal["data", "push"]

_RESCAN_SECONDS: Final = 1.0


@dataclass(frozen=True)
class Usage:
    """The seconds that this process has spent on a CPU, waiting for one, and throttled; 0 if unknown."""

    cpu: float
    run_queue: float
    throttled: float
    system: float = 0.0  # the part of `cpu` in the kernel

    @staticmethod
    def now() -> "Usage":
        """Return this process's CPU time, run-queue wait and throttled time so far, from the kernel."""
        system = resource.getrusage(resource.RUSAGE_SELF).ru_stime
        return Usage(time.process_time(), _run_queue.seconds(), throttled_seconds(), system)


@dataclass
class Stopwatch:
    """Times a worker's step. Whatever is not reading data or sending counts as compute."""

    began: float = field(default_factory=time.monotonic)
    injected: float = 0.0
    """The seconds to which an injected slowdown has stretched this step; 0 without one."""
    _parts: dict[Part, float] = field(default_factory=lambda: {"data": 0.0, "push": 0.0})
    _usage: Usage = field(default_factory=Usage.now)

    @property
    def elapsed(self) -> float:
        """Seconds since work on this gradient began, without any waits for parameters during forward."""
        return time.monotonic() - self.began

    @property
    def compute(self) -> float:
        """Seconds of forward and backward so far, including any delay that simulates a straggler."""
        return max(0.0, self.elapsed - sum(self._parts.values()))

    @contextmanager
    def measure(self, part: Part) -> Iterator[None]:
        """Count the block's time as reading data or as sending the gradient (`part`), even if it raises."""
        before = self.elapsed  # which leaves out any wait for parameters
        try:
            yield
        finally:
            self._parts[part] += self.elapsed - before

    def timing(self) -> Timing:
        """Return how the time for this gradient was spent, for the worker to send to the aggregator."""
        usage = Usage.now()
        return Timing(
            compute=self.compute,
            data=self._parts["data"],
            push=self._parts["push"],
            cpu=max(0.0, usage.cpu - self._usage.cpu),
            run_queue=max(0.0, usage.run_queue - self._usage.run_queue),
            throttled=max(0.0, usage.throttled - self._usage.throttled),
            injected=self.injected,
        )


class RunQueue:
    """Measures the threads' wait for a CPU. It is read twice per gradient, so its files stay open."""

    def __init__(self, tasks: str = "/proc/self/task") -> None:
        self._tasks = tasks
        self._open: dict[str, int] = {}
        self._last_scan = float("-inf")

    def seconds(self) -> float:
        """Return how long the current threads have waited for a CPU in total; 0 without CONFIG_SCHEDSTATS."""
        now = time.monotonic()
        if now - self._last_scan >= _RESCAN_SECONDS:
            self._last_scan = now
            self._scan_threads()
        total = 0
        for descriptor in self._open.values():
            try:
                total += int(os.pread(descriptor, READ_BYTES, 0).split()[1])
            except (OSError, IndexError, ValueError):  # a thread may have ended meanwhile
                continue
        return total / 1e9

    def _scan_threads(self) -> None:
        threads = set(os.listdir(self._tasks))  # noqa: PTH208 -- names only
        for ended in self._open.keys() - threads:
            os.close(self._open.pop(ended))
        for started in threads - self._open.keys():
            with suppress(OSError):
                self._open[started] = os.open(f"{self._tasks}/{started}/schedstat", os.O_RDONLY)


_run_queue = RunQueue()
