"""Tells the aggregator how far this rank is, and learns from it whether a pass may be skipped."""

import time
from collections.abc import Callable
from functools import partial
from typing import Final

import torch
from msgspec import structs
from torch import Tensor

from backupsync.inject import InjectedStep
from backupsync.wire.ddp_messages import Done, Ready
from backupsync_worker.ddp.connection import Connection
from backupsync_worker.ddp.graph import count_collectives
from backupsync_worker.ddp.timing import Phase, PhaseTimer
from backupsync_worker.telemetry.step_timing import Usage
from backupsync_worker.training.slowness_injection import pause

_USAGE_SECONDS: Final = 0.2
"""The least time between two readings of the kernel's counters. Straggler detection only uses their sums."""


class Reporter:
    """Numbers and times this rank's passes. `inject` returns the slowness of an iteration."""

    def __init__(
        self,
        connection: Connection,
        inject: Callable[[int], InjectedStep | None] = lambda _: None,
        on_done: Callable[[Done], None] = lambda _: None,
    ) -> None:
        self.connection, self._inject, self._on_done = connection, inject, on_done
        self.iteration = self.index = 0
        self.timer, self._device = PhaseTimer(torch.device("cpu")), "cpu"
        self._usage, self._usage_at = Usage.now(), 0.0
        self._examples, self._passes = 0, 1
        self._step: InjectedStep | None = None
        self._began = self._in_forward = False
        self._collectives: int | None = None
        self._communicates = False
        """Whether the script had a collective between its last forward and backward passes. All ranks leave
        that together, so lateness only shows before it."""

    def before_forward(self, device: torch.device) -> None:
        """Call before DDP broadcasts the buffers."""
        if device.type == "cuda" and self.timer.device.type != "cuda":
            self.timer, self._device = PhaseTimer(device), f"{device} ({torch.cuda.get_device_name(device)})"
        self.timer.end("other")

    def begin_forward(self, examples: int) -> None:
        """Call when the module's own forward pass begins."""
        self.timer.end("waiting")
        self._examples, self._in_forward = examples, True
        if not self._began:
            self._began, self._step = True, self._inject(self.iteration)
            if self._step is not None and self._step.extra_seconds:
                pause(self._step.extra_seconds, hog=self._step.hog)
                self.timer.end("other")

    def end_forward(self) -> None:
        """Call when the forward pass ends."""
        if self._in_forward:
            self._in_forward, self._collectives = False, count_collectives()
            self._end("forward", self._ready() if self._communicates else None)

    def may_skip(self) -> bool:
        """Call when the backward pass begins. Only a rank that is known to be slow waits here."""
        self.end_forward()  # Lightning's manual optimization calls backward inside forward
        self._communicates = count_collectives() != self._collectives
        if self._communicates:
            self.timer.end("waiting")
        else:
            self._end("forward")  # the loss function
        permitted = self.connection.may_skip(self.iteration, self.index)
        if permitted or not self.connection.slow:
            self.timer.end("waiting", self._ready())
            return permitted
        self.timer.synchronize()
        permitted = self.connection.ask(
            Ready(self.iteration, self.index, self.timer.seconds["forward"], True)
        )
        self.timer.end("waiting")
        return permitted

    def end_backward(self, *, skipped: bool) -> None:
        """Call when the gradients are computed, before DDP waits for its all-reduces."""
        if skipped:
            self.timer.end("backward")
        else:
            self._end("backward")

    def end_pass(self, loss: Tensor, *, last: bool, skipped: bool, skippable: bool) -> None:
        """Report the pass, and go on to the next."""
        done = Done(
            iteration=self.iteration,
            last=last,
            skipped=skipped,
            skippable=skippable,
            examples=self._examples,
            device=self._device,
        )
        plain = type(loss) is Tensor and loss.numel() == 1 and loss.is_floating_point()
        known = plain and (loss.is_cpu or loss.device == self.timer.device)
        copy = loss.detach().to("cpu", non_blocking=True) if known else None
        self.timer.end("waiting", partial(self._send_done, done, copy))
        self.index += 1
        if last:
            self.iteration, self.index, self._passes, self._began = self.iteration + 1, 0, self.index, False

    def _end(self, phase: Phase, then: Callable[[], None] | None = None) -> None:
        if self._step is not None:
            self.timer.stretch(phase, self._step, self._passes)
        self.timer.end(phase, then)

    def _ready(self) -> Callable[[], None]:
        iteration, index = self.iteration, self.index
        return lambda: self.connection.send(Ready(iteration, index, self.timer.seconds["forward"]))

    def _send_done(self, done: Done, loss: Tensor | None) -> None:
        seconds, before = self.timer.seconds, self._usage
        if (now := time.monotonic()) - self._usage_at >= _USAGE_SECONDS:
            self._usage, self._usage_at = Usage.now(), now
        done = structs.replace(
            done,
            other=seconds["other"],
            forward=seconds["forward"],
            backward=seconds["backward"],
            cpu=max(0.0, self._usage.cpu - before.cpu),
            run_queue=max(0.0, self._usage.run_queue - before.run_queue),
            throttled=max(0.0, self._usage.throttled - before.throttled),
            loss=None if loss is None else loss.item(),
        )
        seconds.clear()
        self.connection.send(done)
        self._on_done(done)
