"""Measures how busy the script's other threads are. A busy one slows training down on any machine."""

import resource
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from threading import Thread
from typing import Final

from backupsync.analysis.busy_threads import BUSY_SHARE, IDLE_SHARE, ThreadLoad
from backupsync.protocol.wire.messages import MAX_THREADS
from backupsync_worker.runtime.stacks import Stack, read_stacks, user_line

INTERVAL_SECONDS: Final = 0.5
"""The shortest time between two measurements, so that they cost short steps no more than long ones."""
_RELEASE_SECONDS: Final = 0.0002
"""How long a probe sleeps. In that time, a thread that waits for the GIL can wake up and take it."""
_SWITCHES_IF_HELD: Final = 3
"""The voluntary context switches which show that another thread held the GIL: one to sleep, one to wait for
the GIL, and one after requesting it. Waiting for a CPU is not voluntary."""
_KEPT_PROBES: Final = 3
_MIN_HELD_PROBES: Final = 2
"""In how many of the kept probes a thread must hold the GIL. A single one can meet any thread at work."""
_TRAINING_MODULES: Final = ("backupsync", "torch.utils.data.", "multiprocessing.queues")
"""The modules in which a thread begins if it works for the training loop, as those of a DataLoader do."""
_THREAD_CLOCK: Final = 0b110
"""The lowest three bits in the ID of a thread's CPU clock on Linux."""


class ScriptThreads:
    """Measures the CPU use of the script's and its libraries' Python threads, but not of native ones."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._measured_at = -INTERVAL_SECONDS
        self._cpu_seconds: dict[Thread, float] | None = None
        self._of_script: dict[Thread, bool] = {}
        self._gil_holders: deque[Thread | None] = deque(maxlen=_KEPT_PROBES)
        self._loads: tuple[ThreadLoad, ...] = ()

    def loads(self, training_thread: int | None = None) -> tuple[ThreadLoad, ...]:
        """Return the active script threads, the busiest first, without the caller and `training_thread`."""
        now = self._clock()
        elapsed = now - self._measured_at
        if elapsed < INTERVAL_SECONDS:
            return self._loads
        self._measured_at = now
        self._find_threads(training_thread)
        before = self._cpu_seconds
        self._cpu_seconds = _cpu_seconds(thread for thread, counts in self._of_script.items() if counts)
        if before is not None:
            used = _increases(before, self._cpu_seconds)
            shares = {thread: min(1.0, seconds / elapsed) for thread, seconds in used.items()}
            self._gil_holders.append(self._probe_gil(shares) if shares else None)
            holders = list(filter(None, self._gil_holders))
            if len(holders) >= _MIN_HELD_PROBES:
                # The probes all come at the same point of a step, so they prove no larger share.
                shares[holders[-1]] = max(BUSY_SHARE, shares.get(holders[-1], 0.0))
            self._loads = _describe(shares)
        return self._loads

    def _find_threads(self, training_thread: int | None) -> None:
        training = (training_thread, threading.get_ident())
        threads = [thread for thread in threading.enumerate() if thread.ident not in training]
        known = {thread: self._of_script[thread] for thread in threads if thread in self._of_script}
        if new := {thread.ident: thread for thread in threads if thread.ident and thread not in known}:
            stacks = read_stacks(*new)
            known |= {thread: _is_of_script(thread, stacks.get(ident)) for ident, thread in new.items()}
        self._of_script = known

    def _probe_gil(self, shares: Mapping[Thread, float]) -> Thread | None:
        """Release the GIL, and return the script's busiest thread that then keeps it, if any.

        CPU time alone misses a thread that blocks with the GIL, and understates one that lacks a CPU.
        """
        before = _cpu_seconds(self._of_script)
        if not _is_gil_held():
            return None
        used = _increases(before, _cpu_seconds(before))
        training_seconds = sum(seconds for thread, seconds in used.items() if not self._of_script[thread])
        if training_seconds > sys.getswitchinterval() / 2:  # they explain most of the wait
            return None
        return max(used.keys() & shares.keys(), key=shares.__getitem__, default=None)


def _is_gil_held() -> bool:
    switches_before = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw
    began = time.monotonic()
    time.sleep(_RELEASE_SECONDS)
    waited_seconds = time.monotonic() - began
    switches = resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw - switches_before
    return waited_seconds >= sys.getswitchinterval() and switches >= _SWITCHES_IF_HELD


def _is_of_script(thread: Thread, stack: Stack | None) -> bool:
    if stack is None or stack.frames[0].module != "threading":  # the main thread, or one of autograd
        return False
    if thread.name.startswith("backupsync"):  # an executor's stack does not show whose it is
        return False
    outermost = next((frame.module for frame in stack.frames if frame.module != "threading"), "")
    return not outermost.startswith(_TRAINING_MODULES)


def _cpu_seconds(threads: Iterable[Thread]) -> dict[Thread, float]:
    seconds = {}
    for thread in threads:
        if thread.native_id is not None:
            with suppress(OSError):
                # `pthread_getcpuclockid` may crash if a thread has just ended, so the ID is built here.
                seconds[thread] = time.clock_gettime(~thread.native_id << 3 | _THREAD_CLOCK)
    return seconds


def _increases(before: Mapping[Thread, float], after: Mapping[Thread, float]) -> dict[Thread, float]:
    differences = {thread: seconds - before.get(thread, 0.0) for thread, seconds in after.items()}
    return {thread: seconds for thread, seconds in differences.items() if seconds > 0}


def _describe(shares: Mapping[Thread, float]) -> tuple[ThreadLoad, ...]:
    active = {thread.ident: share for thread, share in shares.items() if thread.ident and share > IDLE_SHARE}
    stacks = read_stacks(*active) if active else {}
    loads = (ThreadLoad(round(active[ident], 3), user_line(stack.frames)) for ident, stack in stacks.items())
    return tuple(sorted(loads, key=lambda load: -load.share)[:MAX_THREADS])


SCRIPT_THREADS: Final = ScriptThreads()
