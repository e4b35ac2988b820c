"""Reads the limits and counters of this process's cgroup, in version 1 or 2."""

import math
import os
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from backupsync.runtime.file_status import exists, is_file

READ_BYTES: Final = 4096
"""Enough for a whole file of CPU time counters, such as cpu.stat."""
_ROOT: Final = Path("/sys/fs/cgroup")
_MEMBERSHIP: Final = Path("/proc/self/cgroup")
_NO_MEMORY_LIMIT: Final = 1 << 62
"""Version 1 writes a larger number if there is no limit."""


def throttled_seconds() -> float:
    """Return for how long the CPU limit has throttled the cgroup; 0 if that is unknown."""
    if (path := _cpu_stat()) is None:
        return 0.0
    try:
        counters = _counters(os.pread(_opened(path), READ_BYTES, 0))
    except (OSError, ValueError):
        return 0.0
    return counters.get(b"throttled_usec", 0) / 1e6 or counters.get(b"throttled_time", 0) / 1e9


def cpu_limit() -> float:
    """Return how many CPUs the cgroup may use now; infinity if it has no limit."""
    if (stat := _cpu_stat()) is None:
        return math.inf
    names = ["cpu.max"] if exists(stat.with_name("cpu.max")) else ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
    try:
        quota, period = (int(word) for name in names for word in stat.with_name(name).read_bytes().split())
    except (OSError, ValueError):  # version 2 writes "max"
        return math.inf
    return quota / period if quota > 0 else math.inf


def memory_limit_bytes() -> int | None:
    """Return the memory limit, or None if there is none."""
    content = _read_memory_file("memory.max", "memory.limit_in_bytes").strip()
    return int(content) if content.isdigit() and int(content) < _NO_MEMORY_LIMIT else None


def free_memory_bytes() -> int | None:
    """Return how much more memory the cgroup may use, or None if it has no limit."""
    limit = memory_limit_bytes()
    if limit is None or not (counters := _counters(_read_memory_file("memory.stat"))):
        return None
    # The page cache is free, because the kernel gives it up. Version 1 calls the anonymous memory "rss".
    return max(0, limit - sum(counters.get(name, 0) for name in (b"anon", b"rss", b"shmem")))


def oom_kills() -> int | None:
    """Return the number of out-of-memory kills, if known. A SIGKILL does not identify its sender."""
    return _counters(_read_memory_file("memory.events", "memory.oom_control")).get(b"oom_kill")


def _counters(content: bytes) -> dict[bytes, int]:
    return {name: int(value) for name, value in map(bytes.split, content.splitlines())}


def _read_memory_file(*names: str) -> bytes:
    for name in names:
        with suppress(OSError):
            if file := _find("memory", name):
                return file.read_bytes()
    return b""


@cache
def _opened(path: Path) -> int:
    return os.open(path, os.O_RDONLY)


@cache
def _cpu_stat() -> Path | None:
    return _find("cpu", "cpu.stat")


def _find(controller: str, name: str) -> Path | None:
    folders = []
    with suppress(OSError, ValueError):
        for line in _MEMBERSHIP.read_text(encoding="utf-8").splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers:
                folders.append(_ROOT / path.lstrip("/"))
            elif controller in controllers.split(","):
                folders += [_ROOT / mount / path.lstrip("/") for mount in (controllers, controller)]
    folders += [_ROOT, _ROOT / controller]
    return next((folder / name for folder in folders if is_file(folder / name)), None)
