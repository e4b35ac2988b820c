"""Times the phases of a pass as the device runs them, and stretches them for `--inject`."""

import queue
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Literal

import torch

from backupsync.inject import InjectedStep
from backupsync_worker.training.slowness_injection import pause

Phase = Literal["other", "forward", "backward", "waiting"]
_SHARES: Final = {"forward": 1 / 3, "backward": 2 / 3}
"""How an injected step time is divided."""


class PhaseTimer:
    """Adds up the time of each phase.

    On a GPU the host runs ahead. A thread therefore waits for a CUDA event at the end of each phase, and
    training never has to.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.seconds: defaultdict[Phase, float] = defaultdict(float)
        """Valid in a callback of `end`, and after `synchronize`."""
        self._began: Any = None
        self._events: queue.Queue[tuple[Any, Phase, Callable[[], None] | None]] = queue.Queue()
        if device.type == "cuda":
            threading.Thread(target=self._follow_device, name="backupsync-timer", daemon=True).start()

    def end(self, phase: Phase, then: Callable[[], None] | None = None) -> None:
        """Count the time since the previous call as `phase`, and call `then` once the device is here."""
        if self.device.type == "cuda":
            event: Any = torch.cuda.Event(enable_timing=True, blocking=True)  # type: ignore[no-untyped-call]
            event.record(torch.cuda.current_stream(self.device))
            self._events.put((event, phase, then))
            return
        now = time.monotonic()
        self.seconds[phase] += now - (self._began or now)
        self._began = now
        if then is not None:
            then()

    def synchronize(self) -> None:
        """Wait until the device has reached the last call of `end`."""
        self._events.join()

    def stretch(self, phase: Phase, step: InjectedStep, passes: int) -> None:
        """End a forward or backward phase, at the time that `step` gives each of an iteration's `passes`."""
        self.synchronize()
        before = self.seconds[phase]
        self.end(phase)
        self.synchronize()
        if step.seconds is None:
            pause((self.seconds[phase] - before) * (step.factor - 1), hog=step.hog)
        else:
            due = (step.seconds - step.extra_seconds) * _SHARES[phase] / passes
            pause(due - self.seconds[phase], hog=step.hog)

    def _follow_device(self) -> None:
        torch.cuda.set_device(self.device)
        while True:
            event, phase, then = self._events.get()
            with suppress(
                Exception
            ):  # a CUDA error also reaches the script, which must not hang on this queue
                event.synchronize()
                began, self._began = self._began or event, event
                self.seconds[phase] += max(0.0, began.elapsed_time(event) / 1000)
                if then is not None:
                    then()
            self._events.task_done()
