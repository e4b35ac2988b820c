"""Tells the aggregator how far this rank is, and learns from it whether a pass may be skipped.

The hooks call `before_forward`, `begin_forward`, `end_forward`, `request_skip`, `end_backward` and
`end_pass`, in this order. On a GPU, a time is only known once the device gets there, so the timer's thread
sends the report.
"""

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, Literal

import torch
from msgspec import structs
from torch import Tensor, nn

from backupsync.inject import InjectedStep
from backupsync.protocol.wire.ddp_messages import Done, Ready, Wait
from backupsync_worker.ddp.connection import Connection
from backupsync_worker.ddp.graph import count_collectives, count_hooks, is_inside_backward, script_line
from backupsync_worker.ddp.measurement.host_times import HostTimes
from backupsync_worker.ddp.measurement.timing import Phase, PhaseTimer
from backupsync_worker.telemetry.step_timing import Usage
from backupsync_worker.training.slowness_injection import pause

_USAGE_SECONDS: Final = 0.2
"""The least time between two readings of the CPU's counters. Straggler detection only uses their sums."""
_MAX_WAITS: Final = 8
"""The most waits for collectives that are reported with their line, both before and in a forward pass."""
_RECOUNT_SECONDS: Final = 2.0
"""The least time between two counts of a model's hooks, which take milliseconds for a large model."""


class Reporter:
    """Times one rank's forward and backward passes, and reports them to the aggregator.

    It also asks the aggregator whether a backward pass may be skipped. `start.py` creates one per process.
    The hooks call it on the training thread, and during a backward pass on a GPU also on a thread of torch.
    Each moment belongs to exactly one phase, such as forward or waiting, so that a rank that waits for others
    does not look slow. `inject` returns the slowness to simulate in an iteration, if any.
    """

    def __init__(
        self,
        connection: Connection,
        inject: Callable[[int], InjectedStep | None] = lambda _: None,
        on_done: Callable[[Done], None] = lambda _: None,
        host: HostTimes | None = None,
    ) -> None:
        self.connection = connection
        self.host = host or HostTimes()
        self.listeners = [on_done]
        """Receive the report of each finished pass. On a GPU, they run in the timer's thread."""

        # Where the script trains.
        self.thread: int | None = None
        """The native ID of the training thread, which ran the last forward pass with gradients."""
        self.stream: object = None  # that thread's CUDA stream; None on a CPU
        self.timer = PhaseTimer(torch.device("cpu"))
        self._device = "cpu"

        # How far it is.
        self.index = 0  # of the current pass in its iteration
        self.backward_passes = 0
        self._counted_iterations = 0
        self._iteration_offset = 0
        """The iterations that other ranks have counted but this one has not, as under DDP's `join()`."""
        self._in_forward = False
        self._forward_passes = 0  # with gradients, since the last backward pass

        # The input of the current pass.
        self._examples = 0
        self._size = 0
        self.loader_batch_sizes: set[int] = set()
        self._input_is_batch = False
        self._batch_size = 0  # of the current batch of `balance()`, if any
        self._usual_size = 0
        self._batch_examples = 0  # in the current pass
        self._batch_counted_in: int | None = None
        self.fetched_ahead: list[int] = []
        """The sizes of the balanced batches that the script has fetched earlier, and not trained on yet."""

        # Its waits for other ranks.
        self.has_waited = False
        self.uses_other_stream = False
        """Whether the script has started a collective on another CUDA stream in the current pass."""
        self._collectives_after_forward: int | None = None
        """A higher count at the start of backward reveals an untimed collective. None after a timed one."""
        self._waited_after_forward = False
        self._communicates = False
        """Whether the previous pass had a collective between forward and backward. All ranks leave that
        together, which hides who was late, so the rank then reports its time right after forward."""
        self._wait_counts: Counter[str] = Counter()
        self._waits: list[Wait] = []
        """On a GPU, each wait is added only once the device has reached it."""

        # Its requests to skip.
        self._waited_for_gpu = False
        """Whether the rank waited for its GPU to ask for a skip of its latest pass, and was refused."""

        # Injected slowness.
        self._inject = inject
        self._injected_step: InjectedStep | None = None
        self._has_injected = False
        self._passes_per_iteration = 1

        # What is only read now and then.
        self._usage = Usage.now()
        self._usage_at = 0.0
        self._hooks = 0
        self._modules = 0
        self._model_counted_at = -math.inf

    @property
    def iteration(self) -> int:
        """The number of the current iteration, which is the same in all ranks."""
        return self._counted_iterations + self._iteration_offset

    def is_timed(self) -> bool:
        """Whether the caller is the training thread or, during backward, a thread of the autograd engine."""
        in_backward = self.host.phase == "backward" and is_inside_backward()
        if self.host.phase == "waiting" or not (in_backward or threading.get_native_id() == self.thread):
            return False
        return self.stream is None or not torch.cuda.is_current_stream_capturing()

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Time the block as data loading, even if the script loads data after its forward pass."""
        phase = self.host.phase
        interrupts_pass = phase != "other" and self.stream == self._current_stream()
        if interrupts_pass:
            self.switch("other")
        try:
            with self.timer.also("loading", self.stream), self.host.calling_loader():
                yield
        finally:
            if interrupts_pass:
                self.switch(phase)

    def load_data(self) -> None:
        """Inject the data delay once per iteration, at the loader or else before the forward pass."""
        if self._has_injected:
            return
        step = self._inject(self.iteration)
        self._has_injected = True
        self._injected_step = step
        if step is not None:
            pause(step.extra_seconds, hog=step.hog)

    def collective(self, call: Callable[[], Any]) -> Any:
        """Time `call` as waiting, unless its collective runs on another CUDA stream than training does."""
        if self.stream != self._current_stream():  # training waits only when it needs the result
            self.uses_other_stream = True
            return call()
        phase = self.host.phase
        began = time.monotonic()
        self.switch("waiting")
        try:
            result = call()
            self._collectives_after_forward = None
        finally:
            self.host.phase = phase
        # A call that returns a Work is followed by a wait for it. Even so, NCCL may have queued the
        # collective on this stream, which then waits already.
        is_finished = not isinstance(result, torch.distributed.Work)
        if is_finished or self.stream is not None:
            self.has_waited |= is_finished
            self.host.waited_seconds += time.monotonic() - began
            if is_finished and phase in ("other", "forward") and self._wait_counts[phase] < _MAX_WAITS:
                self._end_wait("other" if phase == "other" else "forward", script_line())
            else:
                self.timer.end("waiting")
        return result

    def synchronize(self, call: Callable[[], Any]) -> Any:
        """Run a wait for the GPU. Idle time counts as waiting if a collective runs on another stream."""
        if not (self.uses_other_stream and self.is_timed() and self.stream == self._current_stream()):
            return call()
        phase = self.host.phase
        self.switch("waiting")
        try:
            result = call()
        finally:
            self.host.phase = phase
        self.has_waited = True
        self.timer.end("waiting")
        return result

    def before_forward(self, device: torch.device, buffer: str) -> None:
        """Start timing before DDP broadcasts the buffers. `buffer` names one of them if it will."""
        if device.type == "cuda" and self.timer.device.type != "cuda":
            self._device = f"{device} ({torch.cuda.get_device_name(device)})"
            self.timer = PhaseTimer(device)
        self.thread = threading.get_native_id()
        self.host.thread = threading.get_ident()
        self.stream = self._current_stream()
        self.host.out_of_data = False
        self.load_data()
        self._end_other()
        if buffer and not self._forward_passes:
            self._end_wait("buffers", buffer)
        self._forward_passes += 1
        self._waited_for_gpu = False
        self.host.phase = "forward"
        self.set_after_model(False)

    def begin_forward(self, inputs: list[Tensor]) -> None:
        """Start timing the model's own forward pass, after DDP's preparations, and count its `inputs`."""
        self.timer.end("waiting")
        self._examples = 0
        self._in_forward = True
        self.add_inputs(inputs)

    def add_inputs(self, inputs: list[Tensor]) -> None:
        """Add the examples and the elements of these input tensors to the current pass's report."""
        self._examples += next((tensor.size(0) for tensor in inputs if tensor.dim()), 0)
        self._size += sum(tensor.numel() for tensor in inputs)

    def note_model(self, model: nn.Module) -> None:
        """Count the model's hooks and modules, so that the aggregator can tell if a slow rank has more."""
        now = time.monotonic()
        if now - self._model_counted_at >= _RECOUNT_SECONDS:
            self._model_counted_at = now
            self._hooks = count_hooks(model)
            self._modules = sum(1 for _ in model.modules())

    def set_batch_size(self, size: int, usual: int = 0) -> None:
        """Set the size of a batch of `balance()`, and this rank's `usual` one. Both are 0 between batches."""
        self._batch_size = size
        self._usual_size = usual
        self._batch_counted_in = None

    def count_backward(self) -> None:
        """Count a pass before it runs, and a balanced batch's examples once per iteration that uses it."""
        self.backward_passes += 1
        if self._batch_counted_in != self._counted_iterations:
            self._batch_counted_in = self._counted_iterations
            self._batch_examples += self._batch_size
        elif self.fetched_ahead:  # it has fetched all batches of an update at once
            self._batch_examples += self.fetched_ahead.pop()

    def count_joined_iteration(self) -> None:
        """Count an iteration that the other ranks have trained while this one waits in DDP's `join()`."""
        self._counted_iterations += 1

    def switch(self, phase: Literal["other", "forward", "backward", "waiting"]) -> None:
        """Add the elapsed time to the current phase of the training step, and start timing `phase`."""
        if self.host.phase == "other":
            self._end_other()
        elif self.host.phase == "waiting":
            self.timer.end("waiting")
        else:
            self._end(self.host.phase)
        self.host.phase = phase

    def resume(self) -> None:
        """Choose the phase after a call of `backward`. Forward goes on if the call missed the DDP model."""
        self.host.phase = "forward" if self._forward_passes else "other"

    def discard_forward(self) -> None:
        """Count a forward pass that no backward pass follows as time between passes, without its examples."""
        seconds = self.timer.seconds

        def move_forward_to_other() -> None:
            seconds.update({"other": seconds["other"] + seconds["forward"], "forward": 0, "after_model": 0})

        self.timer.end("other", move_forward_to_other)
        self._examples = 0
        self._size = 0
        self._forward_passes = 0
        self.host.phase = "other"

    def end_forward(self) -> None:
        """Record the time of the model's forward pass, which has just ended."""
        if not self._in_forward:
            return
        self._collectives_after_forward = count_collectives()
        self._in_forward = False
        self._waited_after_forward = False
        send_ready = self._ready_sender() if self._communicates else None
        self._end("forward", send_ready)
        self.set_after_model(True)

    def set_after_model(self, has_returned: bool) -> None:
        """Mark the time from the model's return until backward, which is reported as a part of forward."""
        self.timer.after_model = has_returned
        self.host.after_model = has_returned

    def request_skip(self) -> bool:
        """Whether to skip the backward pass that begins now. Only a slow rank waits for the answer."""
        self.end_forward()  # Lightning's manual optimization calls backward inside forward
        if self._collectives_after_forward in (None, count_collectives()):
            self._end("forward")  # the loss function
        else:  # a collective that `collective` does not see, as in compiled code
            self._end_wait("forward", f"before {script_line()}")
        self._communicates = self._waited_after_forward

        permitted = self.connection.poll_skip_permission(self.iteration, self.index)
        if permitted or not self.connection.pace.slow:
            self.timer.end("waiting", self._ready_sender())
            return permitted
        self.timer.synchronize()
        ready = Ready(self.iteration, self.index, self.timer.seconds["forward"], waits=True)
        permitted = self.connection.ask(ready)
        self._waited_for_gpu = self.timer.device.type == "cuda" and not permitted
        self.timer.end("waiting")
        return permitted

    def end_backward(self, *, skipped: bool) -> None:
        """Record the backward pass once the gradients are computed, before DDP waits for its all-reduces."""
        self.host.phase = "waiting"
        if skipped:
            self.timer.end("backward")
        else:
            self._end("backward")

    def end_pass(
        self,
        loss: Tensor | None,
        *,
        last: bool,
        skipped: bool,
        skippable: bool,
        data_flaw: str = "",
        dataset_length: int = 0,
        iteration: Tensor | None = None,
        ddp: bool = True,
    ) -> None:
        """Report a finished pass, and start counting the next.

        `last` says that it ends its iteration, and `skippable` that the aggregator could have had it skipped.
        `iteration` is the highest in any rank, if the ranks have exchanged theirs.
        """
        self._check_input()
        done = Done(
            iteration=self.iteration,
            index=self.index,
            last=last,
            skipped=skipped,
            skippable=skippable,
            data_flaw=data_flaw[:512],
            dataset_length=dataset_length,
            examples=self._batch_examples if self._batch_size else self._examples,
            is_counted=self._input_is_batch and self._forward_passes == 1,
            size=self._size,
            device=self._device,
            ddp=ddp,
            balanced_size=self._usual_size,
            hooks=self._hooks,
            modules=self._modules,
        )
        done = self.host.complete(done)
        loss_on_host = self._copy_to_host(loss)
        agreed_iteration = None if iteration is None else iteration.to("cpu", non_blocking=True)
        send = partial(self._send_done, done, loss_on_host, agreed_iteration, self._counted_iterations)
        self.timer.end("all_reduce", send)

        self.index += 1
        self._size = 0
        self._forward_passes = 0
        if not ddp:  # with DDP, one forward pass may serve two models
            self._examples = 0
        self._batch_examples = 0
        self._wait_counts.clear()
        self.uses_other_stream = False
        if last:
            self._counted_iterations += 1
            self._passes_per_iteration = self.index
            self.index = 0
            self._has_injected = False

    def _check_input(self) -> None:
        """Note whether the input's first dimension is the batch, which it is not for packed sequences."""
        sizes = self.loader_batch_sizes
        is_full = not sizes or self._examples in sizes
        # After a full batch, a shorter one may end an epoch.
        is_short = self._input_is_batch and self._examples < max(sizes, default=0)
        self._input_is_batch = self._examples > 0 and (is_full or is_short)

    def _copy_to_host(self, loss: Tensor | None) -> Tensor | None:
        if type(loss) is not Tensor or loss.numel() != 1 or not loss.is_floating_point():
            return None
        # Only the timer's event tells when a copy is done, so a loss on another GPU is left out.
        if loss.is_cpu or loss.device == self.timer.device:
            return loss.detach().to("cpu", non_blocking=True)
        return None

    def _current_stream(self) -> object:
        return torch.cuda.current_stream(self.timer.device) if self.timer.device.type == "cuda" else None

    def _end(self, phase: Phase, then: Callable[[], None] | None = None) -> None:
        if self._injected_step is not None:
            self.timer.stretch(phase, self._injected_step, self._passes_per_iteration)
        self.timer.end(phase, then)

    def _end_other(self) -> None:
        # Asking for a skip has emptied the GPU's queue, so idle time says nothing about this rank's speed.
        self.timer.end("waiting" if self._waited_for_gpu else "other")

    def _end_wait(self, place: Literal["other", "buffers", "forward"], name: str) -> None:
        seconds = self.timer.seconds

        def note_wait() -> None:
            self._waits.append(Wait(place, seconds["other"] + seconds["forward"], name))

        self.timer.end("waiting", note_wait)
        self._wait_counts[place] += 1
        self._waited_after_forward = True

    def _ready_sender(self) -> Callable[[], None]:
        """The function reads the forward time only when it is called, as the device may not have it yet."""
        iteration = self.iteration
        index = self.index
        return lambda: self.connection.send(Ready(iteration, index, self.timer.seconds["forward"]))

    def _send_done(
        self, done: Done, loss: Tensor | None, agreed_iteration: Tensor | None, counted: int
    ) -> None:
        if agreed_iteration is not None:  # under join(), or in a subgroup, this rank may have had fewer
            self._iteration_offset = max(self._iteration_offset, int(agreed_iteration.item()) - counted)
        seconds = self.timer.seconds
        previous_usage = self._usage
        now = time.monotonic()
        if now - self._usage_at >= _USAGE_SECONDS:
            self._usage = Usage.now()
            self._usage_at = now
        done = structs.replace(
            done,
            iteration=counted + self._iteration_offset,
            all_reduce=seconds["all_reduce"],
            waits=tuple(self._waits),
            other=seconds["other"],
            forward=seconds["forward"],
            backward=seconds["backward"],
            after_model=min(seconds["forward"], seconds["after_model"]),
            # While the GPU still works on its queue, the host's wait for data costs nothing.
            loading=done.loading and min(done.loading, seconds["loading"]),
            cpu=max(0.0, self._usage.cpu - previous_usage.cpu),
            system=max(0.0, self._usage.system - previous_usage.system),
            run_queue=max(0.0, self._usage.run_queue - previous_usage.run_queue),
            throttled=max(0.0, self._usage.throttled - previous_usage.throttled),
            loss=None if loss is None else loss.item(),
        )
        seconds.clear()
        self._waits.clear()
        self.connection.send(done)
        for listener in self.listeners:
            listener(done)
