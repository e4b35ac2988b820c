"""`aggregation.overlapForward`: runs a ticket's first forward pass while its parameters are still arriving.

A worker's first forward pass shows whether the program compiles anything, and its second in which order it
uses the parameters. Those that it was not seen to use may be read in other ways, so forward waits for them.

One guard covers all of the program's code that runs meanwhile: the dataset, collate and the forward pass.
"""

import os
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import Final, NamedTuple

import torch
from torch import nn

from backupsync import reasons
from backupsync.runtime.patches import Patch
from backupsync.wire.partition import Piece
from backupsync.wire.schema import Slot
from backupsync.zmq_client import ConnectionLost
from backupsync_worker.connection.membership import Membership
from backupsync_worker.connection.sections import ArrivingSection
from backupsync_worker.runtime.signals_and_restart import Stopped
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.lazy_parameters import Bucket, FirstUseGuard, in_buckets, storage_of
from backupsync_worker.tensors.write_detection import WriteDetector
from backupsync_worker.training.gradient_task import GradientTask, TaskPhase

COPIED_PER_CALL: Final = 64 << 10
"""The bytes that can be copied to a GPU in the time that intercepting one torch call costs: 8 µs at 8 GB/s.
It decides when overlapping the remaining copies with the forward pass no longer pays."""
_MIN_LATE_SHARE: Final = 1 / 4
"""The fraction of the trainable bytes that a forward pass must be seen to use in torch calls, or
`overlapForward` is turned off. Forward waits for all other parameters before it begins, so a smaller fraction
leaves little to overlap."""


class ForwardAbandoned(BaseException):
    """Interrupts a `Program`'s forward pass that began before all of its parameters had arrived.

    It is raised once the rest of them cannot arrive any more.
    """


class _Plan(NamedTuple):
    """The order in which parameters are loaded during a forward pass.

    It is valid only while the schema, which describes the model's tensors, has the hash `layout`.
    """

    layout: bytes
    slots: list[list[Slot]]
    """The tensors in the order of loading. The first list is loaded before the forward pass begins, and each
    further list is one bucket that is loaded during it."""
    buckets: list[Bucket]
    detector: WriteDetector
    """Detects writes to the trainable parameters that are loaded before the forward pass begins, rather than
    in a bucket during it."""


class ForwardOverlap:
    """Lets a gradient's first forward pass begin while the new parameters are still arriving.

    Each parameter is loaded just before it is used. `WorkerLoop` creates it, and only the training thread
    calls it. A gradient must never be computed from parameters that had not arrived: if the program may have
    read one too early, the mini-batch is computed again without the overlap.
    """

    def __init__(self, member: Membership, flat: FlatModel, processes: int) -> None:
        assert flat.changes is not None
        self._member = member
        self._flat = flat
        self._changes = flat.changes
        self._enabled = True
        self._has_run = False
        """Whether this worker has completed a forward pass, and at that time its connection supported
        `overlapForward` (starting forward while parameters still arrive). That needs a recent enough
        aggregator, and no shared memory."""
        self._plan: _Plan | None = None
        self._ranges: list[list[Piece]] = []
        """For each group of tensors in the loading order, its byte ranges in what the aggregator or the
        shards send."""
        self._ordered_after = 0
        """The iteration in which the worker asked to be sent the parameters in the order in which its forward
        pass uses them. Only in later iterations do they arrive in that order, so that forward can begin
        before all have arrived."""
        self._arriving: ArrivingSection | None = None
        """The incoming parameters for the current forward pass, while only some of them are loaded into the
        model; None at other times."""
        self._loaded_buckets = 0
        """How many buckets of parameters have been loaded so far for the current forward pass."""
        self._task: GradientTask | None = None
        self._repeated_ticket: int | None = None
        """The index of a mini-batch that is being computed again with all parameters loaded first, because it
        failed or was not finite when its forward pass overlapped with their arrival; otherwise None."""
        self._guard: FirstUseGuard | None = None
        self._used_storages: list[int | None] = []
        """The addresses of the parameters' storages, in the order in which a recorded forward pass first used
        them. None stands for a call that may read any."""
        self._last_bucket: dict[int, int] = {}
        """For each parameter storage, by address, how many buckets of parameters must be loaded before it has
        all its values."""
        self._interruptible = False
        """Whether the program's running code may be interrupted with ForwardAbandoned if its remaining
        parameters cannot arrive. That is so only in a `Program`'s forward pass."""
        self._failed_reads = 0
        """How many times in a row reading a mini-batch has raised an error while parameters were still
        arriving."""
        _call_before_fork(self._load_before_fork)
        if processes > 1:
            self._disable("each worker has several processes", "run one worker per GPU")
        elif any(isinstance(module, torch.jit.ScriptModule) for module in flat.model.modules()):
            self._disable("the model uses TorchScript", "use the model without torch.jit")

    def try_start(self, iteration: int) -> bool:
        """Return whether the forward pass of `iteration` can begin before all its parameters are loaded.

        If necessary, it first asks for the parameters to be sent in the order of their use. Raises
        ConnectionLost.
        """
        self._disable_if_unsafe()
        self._arriving = None
        plan = self._plan
        inbox = self._member.inbox
        if not self._enabled or plan is None or plan.layout != self._flat.schema.hash:
            self._plan = None
            return False
        arriving = inbox.arriving(iteration)
        if arriving is None:
            return False
        if not inbox.ordered:
            self._ranges = [arriving.ranges_of(slots) for slots in plan.slots]
            ranges_in_order = list(chain.from_iterable(self._ranges))
            self._member.request_order(arriving.orders(ranges_in_order))
            self._ordered_after = iteration
        copies_overlap = self._flat.device.type == "cuda"
        may_overlap = (copies_overlap or not arriving.complete) and self._repeated_ticket is None
        if may_overlap and iteration > self._ordered_after and arriving.has(self._ranges[0]):
            self._arriving = arriving
        return self._arriving is not None

    def begin(self, task: GradientTask) -> None:
        """Prepare the model for a forward pass that may begin before all parameters have arrived.

        It loads the parameters that are needed from the start, and fills the others with NaN. If the order of
        their use is not known yet, it prepares to record that instead.
        """
        self._task = task
        self._guard = None
        plan = self._plan
        if self._arriving is not None and plan is not None:
            self._flat.load_slots(self._arriving, plan.slots[0])
            plan.detector.snapshot()
            self._last_bucket = {}
            for count, bucket in enumerate(plan.buckets, 1):
                for storage in bucket.clear():
                    self._last_bucket[storage] = count
            self._guard = FirstUseGuard(self._last_bucket, self._on_use, self._check_arrival)
            self._loaded_buckets = 0
            task.began_with_overlap = True
            self._member.inbox.overlaps = task.assign.iteration
        elif self._enabled and self._plan is None and self._has_run:
            self._used_storages = []
            self._guard = FirstUseGuard(self._by_storage(), self._used_storages.append)

    @contextmanager
    def guard_reading(self) -> Iterator[None]:
        """Let the enclosed code read and collate a mini-batch while the new parameters are still arriving.

        Any parameter that it uses is loaded just before that use. If it raises an error, or the work on the
        mini-batch ends meanwhile, all remaining parameters are loaded.
        """
        if self._arriving is None:
            yield
            return
        assert self._guard is not None and self._task is not None
        self._interruptible = False  # an exception would end a stream's generator for good
        try:
            with self._guard:
                yield
        except BaseException:
            self._failed_reads += 1
            self._finish_loading()
            raise
        self._failed_reads = 0
        if self._task.has_ended:
            self._finish_loading()

    def guard(self, step: ExitStack) -> None:
        """Intercept torch calls in a gradient's first forward pass, to load each parameter before its use.

        The interception is entered on the exit stack `step`. Closing that ends it at the latest, and loads
        all remaining parameters.
        """
        if self._guard is not None:
            self._interruptible = not self._changes.custom_loop
            step.callback(self._finish_loading)
            step.enter_context(self._guard)

    def end_forward(self, step: ExitStack) -> None:
        """After a forward pass, stop intercepting torch calls, and load the parameters it has not used.

        This closes `step`, the exit stack that was passed to `guard`, if the pass was intercepted. If the
        pass only recorded the order in which parameters are used, plan the loading order from it.
        """
        guard = self._guard
        self._guard = None
        self._has_run = self._member.gradient_memory is None
        if guard is None or self._task is None:
            return
        guard.release()
        step.close()
        if guard.changed_attention:
            self._disable(
                "an nn.MultiheadAttention runs in eval mode, and would not use its fast path",
                "call torch.backends.mha.set_fastpath_enabled(False)",
            )
            self._task.repeat()
        elif self._plan is None:
            self._plan_order()

    def _on_use(self, storage: int | None) -> None:
        assert self._plan is not None and self._guard is not None
        count = len(self._plan.buckets) if storage is None else self._last_bucket[storage]
        if not self._load(count):
            self._guard.release()
            if self._interruptible:
                raise ForwardAbandoned
            self._load_missing(self._fetch_again())
            self._finish_loading()
        elif count == len(self._plan.buckets):
            self._finish_loading()

    def _check_arrival(self) -> None:
        """If all parameters have arrived, load the remaining ones and stop intercepting torch calls.

        On a GPU, their copies go on overlapping with forward until intercepting has cost as much time as the
        remaining copies take.
        """
        assert self._plan is not None and self._arriving is not None
        assert self._task is not None and self._guard is not None
        if not self._arriving.complete:
            self._task.receive_without_waiting()
        bytes_to_copy = sum(bucket.size for bucket in self._plan.buckets[self._loaded_buckets :])
        copies_overlap = (
            self._flat.device.type == "cuda" and bytes_to_copy > self._guard.calls * COPIED_PER_CALL
        )
        if self._arriving.complete and not copies_overlap:
            self._finish_loading()

    def _load_before_fork(self) -> None:
        """Wait for all parameters, because a forked process, such as a DataLoader's, cannot receive them."""
        if self._arriving is not None and self._guard is not None and self._guard.is_active:
            self._guard.release()
            self._interruptible = False
            self._on_use(None)

    def _fetch_again(self) -> ArrivingSection | None:
        """Reconnect to the aggregator during a forward pass, and return the next complete parameters.

        Returns None if the worker must instead exit, evaluate, or change the layout of its tensors.

        This is for user code that cannot be interrupted when its parameters stop arriving. A script's loop
        may print its loss or save its model before `session.push()`, and a streamed dataset keeps the
        examples that it has made.
        """
        member = self._member
        while member.inbox.leave is None:
            try:
                member.check_stop()
                if not member.joined:
                    member.join_again()
                member.ready()
                member.poll()
                layout = member.inbox.schema or self._flat.first_schema
                if member.inbox.evaluate is not None or layout.hash != self._flat.schema.hash:
                    break
                if member.inbox.holds >= 0:
                    return member.inbox.arriving(member.inbox.holds)
                member.wait(1.0)
            except ConnectionLost as error:
                member.lose(error)
            except Stopped:
                break
        return None

    def _load(self, count: int) -> bool:
        """Wait for the first `count` buckets of parameters, and load them into the model.

        Returns False if the work on the mini-batch was given up before they arrived.
        """
        assert self._plan is not None and self._task is not None
        ahead = min(count + 1, len(self._plan.buckets))  # a GPU copies the next one while it computes
        arrived = self._loaded_buckets >= ahead or self._task.await_parameters(
            lambda: self._load_arrived(ahead) >= count
        )
        for bucket in self._plan.buckets[: min(count, self._loaded_buckets)]:
            bucket.use()
        return arrived

    def _load_arrived(self, limit: int) -> int:
        assert self._plan is not None and self._arriving is not None
        while self._loaded_buckets < limit and self._arriving.has(self._ranges[self._loaded_buckets + 1]):
            self._plan.buckets[self._loaded_buckets].load(self._arriving)
            self._loaded_buckets += 1
        return self._loaded_buckets

    def _load_missing(self, source: ArrivingSection | None = None) -> None:
        """Fill the parameters that are not loaded yet, once the worker has stopped waiting for them.

        They have held NaN since `begin`. Their values come from `source`, or by default from the last values
        that were received.
        """
        assert self._plan is not None and self._arriving is not None
        self._arriving.or_previous = True
        for bucket in self._plan.buckets[self._loaded_buckets :]:
            bucket.load(source or self._arriving)
        self._loaded_buckets = len(self._plan.buckets)
        self._load(self._loaded_buckets)

    def _finish_loading(self) -> None:
        plan = self._plan
        if self._arriving is None or plan is None:
            return
        if self._guard is not None:
            self._guard.release()
        if not self._load(len(plan.buckets)):
            self._load_missing()
        written = bool(plan.detector.written()) or any(bucket.was_written() for bucket in plan.buckets)
        self._changes.on_late_load(written=written)
        self._arriving = None
        self._member.inbox.overlaps = None

    def _by_storage(self) -> dict[int, list[Slot]]:
        """Return the parameters that may be loaded during forward, grouped by their storage's address.

        These are the plain `nn.Parameter`s that only the optimizer changes. Each is given as a `Slot`, its
        position in the flat array of the model's tensors.
        """
        slots_by_storage: dict[int, list[Slot]] = {}
        for slot in self._trainable():
            parameter = self._flat.parameter(slot.entry.name)
            if type(parameter) is nn.Parameter and (storage := storage_of(parameter)):
                slots_by_storage.setdefault(storage, []).append(slot)
        return slots_by_storage

    def _trainable(self) -> list[Slot]:
        return [slot for slot in self._flat.schema.moving if slot.entry.role == "trainable"]

    def _plan_order(self) -> None:
        flat = self._flat
        by_storage = self._by_storage()
        used = [slot for storage in self._used_storages for slot in by_storage.get(storage or 0, ())]
        tensors = {slot: flat.parameter(slot.entry.name) for slot in self._trainable()}
        if not is_worth_overlapping(sum(slot.size for slot in used), sum(slot.size for slot in tensors)):
            self._disable(
                "most parameters are unused, or are read by a CUDA graph, an extension or another thread",
                "use the parameters in torch operations of the training thread",
            )
            return
        gpus = {tensor.device for tensor in tensors.values() if tensor.is_cuda}
        streams = {device: torch.cuda.Stream(device) for device in gpus}  # type: ignore[no-untyped-call]
        groups = in_buckets(used)
        late = set(used)
        self._plan = _Plan(
            flat.schema.hash,
            [[slot for slot in flat.schema.moving if slot not in late], *groups],
            [Bucket(((slot, tensors[slot]) for slot in slots), streams) for slots in groups],
            WriteDetector({slot.entry.name: tensor for slot, tensor in tensors.items() if slot not in late}),
        )
        self._member.inbox.ordered = False

    def _disable_if_unsafe(self) -> None:
        """Turn `overlapForward` off, with a warning, if the last mini-batch has shown that it is unsafe.

        For example, the program read a parameter before it had arrived, or it uses torch.compile.
        """
        task = self._task
        self._task = None
        if task is None or not self._has_run:
            return
        may_be_io_error = self._failed_reads == 1  # only a second failed read is blamed on the overlap
        repeat_requested = task.phase is TaskPhase.REPEAT_REQUESTED and not task.has_overflowed
        sent_finite_result = task.phase is TaskPhase.SENT and task.result_is_finite
        if repeat_requested and not task.taken and not self._failed_reads:
            self._disable(
                "a result was not finite, and a mini-batch from the script's own loader cannot be computed "
                "again to find out why; it was left out",
                "read the data with session.batch()",
            )
        elif task.assign.ticket == self._repeated_ticket and sent_finite_result and not may_be_io_error:
            self._disable(
                "the program read a parameter before it had arrived, outside the torch operations of the "
                "training thread; that mini-batch was computed again",
                "do not read parameters in scripted functions, in other threads, or through kept NumPy views",
            )
        self._repeated_ticket = task.assign.ticket if repeat_requested else None
        dynamo = sys.modules.get("torch._dynamo.utils")
        if dynamo is not None and dynamo.counters["stats"]["unique_graphs"]:
            self._disable("the program uses torch.compile", "run it without torch.compile")

    def _disable(self, cause: str, remedy: str) -> None:
        if self._enabled:
            self._enabled = False
            self._member.notice(
                reasons.FORWARD_NOT_OVERLAPPED,
                f"the forward pass waits for all parameters, because {cause}",
                f"training is correct; remove aggregation.overlapForward, or {remedy}",
            )


def is_worth_overlapping(late_bytes: int, trainable_bytes: int) -> bool:
    """Whether enough parameters can be loaded during the forward pass for `overlapForward` to pay.

    `late_bytes` is their size, and `trainable_bytes` that of all trainable parameters.
    """
    return late_bytes > _MIN_LATE_SHARE * trainable_bytes


def _call_before_fork(method: Callable[[], None]) -> None:
    """Call `method` before every fork of this process, for as long as its object exists."""
    reference = weakref.WeakMethod(method)

    def call() -> None:
        if (bound_method := reference()) is not None:
            bound_method()

    def register_at_fork(hook: Callable[[], None]) -> None:
        os.register_at_fork(before=hook)

    Patch.OVERLAP.add_hook(register_at_fork, call)
