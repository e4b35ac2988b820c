"""Gives each thread a fixed share of a core, so that a few cores stand for one core per thread.

Requires root, and the CPU controller of cgroup v1.
"""

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Final, NamedTuple
from unittest.mock import patch

CPU_CONTROLLER: Final = Path("/sys/fs/cgroup/cpu")
QUOTA_MICROSECONDS: Final = 1000
"""The smallest quota that the kernel accepts, and so the smoothest slowdown."""
SHARES: Final = 2**18
"""The largest weight, so that other work on the host hardly delays the measured threads."""
MACHINE_CPUS: Final = 16
"""About as many as a worker and a shard have busy threads."""
MAIN: Final = "main"
TIMERS: Final = {
    "backupsync.protocol.zmq_client": "SLICE",
    "backupsync_aggregator.event_loop": "_TICK_SECONDS",
    "backupsync_aggregator.handlers.shard_supervisor": "_PLACEMENT_SECONDS",
    "backupsync_aggregator.status": "_INTERVAL_SECONDS",
    "backupsync_worker.connection.shard_connections": "_POLL_SECONDS",
    "backupsync_worker.telemetry.script_threads": "INTERVAL_SECONDS",
    "backupsync_worker.telemetry.step_timing": "_RESCAN_SECONDS",
}
"""The intervals of a job's periodic work, by module. Unless they are slowed, it counts too often."""


class Thread(NamedTuple):
    """A thread of a running process."""

    id: int
    name: str
    cpu_seconds: float


def threads_of(pid: int) -> list[Thread]:
    """Return the threads of a process. The first is named `MAIN`."""
    threads = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
            name = MAIN if int(task.name) == pid else (task / "comm").read_text().strip()
            nanoseconds = int((task / "schedstat").read_text().split()[0])
            threads.append(Thread(int(task.name), name, nanoseconds / 1e9))
    return threads


class ThreadLimits:
    """One cgroup for each thread."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def slow_down(self, thread: Thread, factor: int) -> None:
        """Give a thread 1/`factor` of a core, unless it already has its limit."""
        group = self._root / str(thread.id)
        if group.exists():
            return
        group.mkdir()
        if factor > 1:
            (group / "cpu.cfs_period_us").write_text(str(QUOTA_MICROSECONDS * factor))
            (group / "cpu.cfs_quota_us").write_text(str(QUOTA_MICROSECONDS))
        with suppress(ProcessLookupError):
            (group / "tasks").write_text(str(thread.id))


def call_in_slow_motion(factor: int, function: Callable[..., int | None], *arguments: object) -> int | None:
    """Run a process of a job with slowed timers, and with the threads that it starts on a large machine."""
    for module_name, name in TIMERS.items():
        module = import_module(module_name)
        setattr(module, name, factor * getattr(module, name))
    sys.setswitchinterval(factor * sys.getswitchinterval())
    with patch("os.cpu_count", lambda: MACHINE_CPUS):
        return function(*arguments)


def available() -> bool:
    """Whether this process can limit single threads."""
    return os.access(CPU_CONTROLLER / "cpu.cfs_quota_us", os.W_OK)


@contextmanager
def thread_limits() -> Iterator[ThreadLimits]:
    """Limit threads until the block ends. Raises RuntimeError if this process cannot."""
    if not available():
        raise RuntimeError(
            f"this benchmark needs root, and the CPU controller of cgroup v1 in {CPU_CONTROLLER}"
        )
    root = CPU_CONTROLLER / f"backupsync-bench-{os.getpid()}"
    root.mkdir()
    try:
        (root / "cpu.shares").write_text(str(SHARES))
        yield ThreadLimits(root)
    finally:
        for group in filter(Path.is_dir, root.iterdir()):
            for thread in (group / "tasks").read_text().split():
                with suppress(ProcessLookupError):
                    (CPU_CONTROLLER / "tasks").write_text(thread)
            group.rmdir()
        root.rmdir()
