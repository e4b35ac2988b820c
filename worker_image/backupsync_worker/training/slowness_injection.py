"""Slows a worker down according to its injection profile, to simulate stragglers.

A delay that is known in advance comes before backward, so a stale step costs no CPU or bandwidth. A slowdown
factor can only be applied after backward.
"""

import logging
import os
import signal
import time
from collections.abc import Callable
from typing import Final

from backupsync.inject import InjectedStep, Injector
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync_worker.telemetry.step_timing import Stopwatch

_POLL_SECONDS: Final = 0.05
"""The longest time between two checks during a delay. An arriving message is checked at once."""
_BUSY_POLL_SECONDS: Final = 0.01
"""The same while a CPU is kept busy."""
_POLL_RESOLUTION_SECONDS: Final = 0.001
"""A poll counts in milliseconds, so a shorter delay must be a sleep."""

_log = logging.getLogger(__name__)


class SlownessInjector:
    """Simulates a straggler: draws this worker's delays and crashes from the job's `--inject` rules."""

    def __init__(self, launch: WorkerLaunch, steps: int = 1) -> None:
        self._steps = steps
        self._injector = (
            Injector(launch.injection, launch.rank, launch.attempt, launch.node, launch.start)
            if launch.injection is not None
            else None
        )

    def begin(self, iteration: int, ticket: int, share: float = 1.0) -> InjectedStep | None:
        """Return a gradient's slowness, or kill this process. `share` is its size over `batchSize`."""
        if self._injector is None:
            return None
        step = self._injector.steps(iteration, ticket, self._steps).scaled(share)
        if step.kill:
            _log.warning(
                "this worker kills itself at iteration %d to simulate a failure, as a Kill rule in the "
                "straggler profile (--inject) requests",
                iteration,
            )
            os.kill(os.getpid(), signal.SIGKILL)
        return step


def delay_before_backward(
    step: InjectedStep | None, watch: Stopwatch, wait: Callable[[float], None], check: Callable[[], None]
) -> None:
    """Wait out a fixed duration. `wait` waits for a message, and `check` may abandon the step."""
    if step is not None and step.seconds is not None:
        watch.injected = step.seconds
        _wait_until(step.seconds, step.hog, watch, wait, check)


def delay_after_backward(
    step: InjectedStep | None, watch: Stopwatch, wait: Callable[[float], None], check: Callable[[], None]
) -> None:
    """Wait until the time on `watch` has grown by the slowdown, unless the duration is fixed."""
    if step is not None and step.seconds is None:
        due = step.due(watch.elapsed)
        if due > watch.elapsed:
            watch.injected = due
            _wait_until(due, step.hog, watch, wait, check)


def pause(seconds: float, *, hog: bool) -> None:
    """Sleep or, with `hog`, keep a CPU busy."""
    if seconds > 0:
        if hog:
            _burn(seconds)
        else:
            time.sleep(seconds)


def _wait_until(
    due: float, hog: bool, watch: Stopwatch, wait: Callable[[float], None], check: Callable[[], None]
) -> None:
    while (left := due - watch.elapsed) > 0:
        check()
        if hog:
            _burn(min(left, _BUSY_POLL_SECONDS))
        elif left < _POLL_RESOLUTION_SECONDS:
            time.sleep(left)
        else:
            wait(min(left, _POLL_SECONDS))


def _burn(seconds: float) -> None:
    """Keep a CPU busy, as a noisy neighbour would."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        pass
