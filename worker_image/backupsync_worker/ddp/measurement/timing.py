"""Times the phases of a pass as the device runs them, and stretches them for `--inject`."""

import queue
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, Literal, NamedTuple

import torch

from backupsync.inject import InjectedStep
from backupsync_worker.training.slowness_injection import pause

Phase = Literal["other", "forward", "backward", "all_reduce", "waiting", "after_model", "loading"]
"""A timed part of one forward and backward pass on a mini-batch.

`other` is the time between passes, and includes `loading`, the wait for the data loader. `forward` includes
`after_model`, the loss and logging after the model has returned. `all_reduce` is the wait for DDP's gradient
all-reduce. `waiting` holds the other waits, such as those for collectives or for permission to skip the
backward pass.
"""
_INJECTED_SHARES: Final = {"forward": 1 / 3, "backward": 2 / 3}
"""The parts of a fixed step time from `--inject` that each phase takes."""
_CLOSE_SECONDS: Final = 10.0
"""How long an exiting rank waits for its GPU, which may be stuck in a collective."""


class _End(NamedTuple):
    event: Any
    phases: list[Phase]
    then: Callable[[], None] | None = None
    start: Any = None
    """The event at which a nested phase began. None means the end of the previous phase."""


class PhaseTimer:
    """Adds up the time that a training step spends in each phase, such as forward, backward or waiting.

    On a GPU the host runs ahead. A thread therefore waits for a CUDA event at the end of each phase, and
    training never has to.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self.seconds: defaultdict[Phase, float] = defaultdict(float)
        """The current pass's times. On a GPU they are current only in a callback, and after `synchronize`."""
        self.after_model = False
        """Whether the model has returned, so that time in `forward` is also added to `after_model`."""
        self.unfinished: Phase | Literal[""] = ""
        """The oldest phase that the host has ended but the GPU has not, if any."""
        self._began: Any = None
        """The start of the current phase: a time on a CPU, and the last event reached on a GPU."""
        self._events: queue.Queue[_End | None] = queue.Queue()
        self._thread = threading.Thread(target=self._follow_device, name="backupsync-timer", daemon=True)
        if device.type == "cuda":
            self._thread.start()

    def end(self, phase: Phase, then: Callable[[], None] | None = None) -> None:
        """Count the time since the last call as `phase` and call `then`, once any GPU has got this far."""
        phases: list[Phase] = [phase]
        if phase == "forward" and self.after_model:
            phases.append("after_model")
        if self._thread.is_alive():
            self._events.put(_End(self._record(), phases, then))
            return
        now = time.monotonic()
        seconds = now - (self._began or now)
        self._began = now
        for name in phases:
            self.seconds[name] += seconds
        if then is not None:
            then()

    @contextmanager
    def also(self, phase: Phase, stream: Any) -> Iterator[None]:
        """Add the block's duration, on a GPU in `stream`, to `phase` as well as to the current phase."""
        start = self._record(stream) if self._thread.is_alive() else None
        began = time.monotonic()
        try:
            yield
        finally:
            if start is None:
                self.seconds[phase] += time.monotonic() - began
            else:
                self._events.put(_End(self._record(stream), [phase], start=start))

    def synchronize(self) -> None:
        """Block until the GPU has finished the training step's phases so far, and their times are added."""
        self._events.join()

    def close(self) -> None:
        """Run the pending callbacks and end the thread, which could otherwise abort Python at shutdown."""
        if self._thread.is_alive():
            self._events.put(None)
            self._thread.join(_CLOSE_SECONDS)

    def stretch(self, phase: Phase, step: InjectedStep, passes: int) -> None:
        """Pause for `--inject`, before `end(phase)`. The step's `extra_seconds` are added at data loading."""
        self.synchronize()
        before = self.seconds[phase]
        self.end(phase)
        self.synchronize()
        if step.seconds is None:
            pause((self.seconds[phase] - before) * (step.factor - 1), hog=step.hog)
        else:
            due = (step.seconds - step.extra_seconds) * _INJECTED_SHARES[phase] / passes
            pause(due - self.seconds[phase], hog=step.hog)

    def _record(self, stream: Any = None) -> Any:
        event: Any = torch.cuda.Event(enable_timing=True, blocking=True)  # type: ignore[no-untyped-call]
        event.record(torch.cuda.current_stream(self.device) if stream is None else stream)
        return event

    def _follow_device(self) -> None:
        torch.cuda.set_device(self.device)
        while (item := self._events.get()) is not None:
            event, phases, then, start = item
            # A CUDA error also reaches the script, which must not hang on this queue.
            with suppress(Exception):
                self.unfinished = phases[0]
                event.synchronize()
                self.unfinished = ""
                if start is None:
                    start = self._began or event
                    self._began = event
                for phase in phases:
                    self.seconds[phase] += max(0.0, start.elapsed_time(event) / 1000)
                if then is not None:
                    then()
            self._events.task_done()
        self._began = None
        self._events.task_done()
