"""A thread asks for longer time slices, and changes nothing else of how it is scheduled."""

import ctypes
import os
import platform
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest

from backupsync_client.local.scheduling import SLICE, keep_the_cpu_longer

_SCHED_GETATTR = {"x86_64": 315, "aarch64": 275}


def asked_for() -> tuple[int, int, int]:
    """Policy, niceness and time slice (nanoseconds, 0 where the kernel does not tell) of this thread."""
    number = _SCHED_GETATTR.get(platform.machine())
    if number is None:
        pytest.skip(f"the number of the system call is not known for {platform.machine()}")
    found = ctypes.create_string_buffer(56)
    assert ctypes.CDLL(None).syscall(number, 0, found, len(found), 0) == 0
    _, policy, _, nice, _, runtime, *_ = struct.unpack("=IIQiIQQQII", found.raw)
    return policy, nice, runtime


@pytest.mark.parametrize("policy", [os.SCHED_OTHER, os.SCHED_BATCH])
def test_a_thread_keeps_the_cpu_longer_and_all_else_that_was_set(policy: int) -> None:
    def before_and_after() -> tuple[tuple[int, int, int], tuple[int, int, int]]:
        os.setpriority(os.PRIO_PROCESS, 0, 3)  # on Linux: of this thread
        os.sched_setscheduler(0, policy, os.sched_param(0))
        before = asked_for()
        keep_the_cpu_longer()
        return before, asked_for()

    with ThreadPoolExecutor(1) as thread:
        before, after = thread.submit(before_and_after).result()
    assert before[:2] == after[:2] == (policy, 3)
    if before[2] == 0:
        pytest.skip("the kernel has no time slices that a thread can ask for: Linux 6.12 and later do")
    assert before[2] < after[2] == int(SLICE * 1e9)
