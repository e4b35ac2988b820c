"""How long a worker keeps a CPU that it shares with others: Linux 6.12 and later ask each process."""

import ctypes
import os
import platform
import struct
import sys
from typing import Final

SLICE: Final = 0.05
"""Seconds. The usual one or two milliseconds are over before a gradient is: whoever comes next drives what
the worker computes with out of the cache. With a CPU for every process nothing changes."""

_SCHED_SETATTR: Final = {"x86_64": 314, "aarch64": 274}
"""Number of the system call: C libraries before glibc 2.41 have no function for it."""
_ATTRIBUTES: Final = struct.Struct("=IIQiIQQQII")
"""sched_setattr(2): size, policy, flags, nice, priority, runtime, deadline, period, two for utilization."""
_KEEP_POLICY: Final = 0x08


def keep_the_cpu_longer() -> None:
    """Ask for time slices of `SLICE`, for this thread and those that it will start.

    Whoever has shorter ones, as the aggregator, still gets the CPU at once. Where the kernel knows nothing of
    it, all stays as it is.
    """
    number = _SCHED_SETATTR.get(platform.machine())
    if sys.platform != "linux" or number is None:
        return
    nice = os.getpriority(os.PRIO_PROCESS, 0)
    wanted = _ATTRIBUTES.pack(_ATTRIBUTES.size, 0, _KEEP_POLICY, nice, 0, int(SLICE * 1e9), 0, 0, 0, 0)
    ctypes.CDLL(None).syscall(number, 0, wanted, 0)
