"""`aggregation.overlapForward`: runs a ticket's first forward pass while its parameters are still arriving.

A worker's first forward pass shows whether the program compiles anything, and its second in which order it
uses the parameters. Those that it was not seen to use may be read in other ways, so forward waits for them.
The third is an `OverlapCheck`, which is repeated now and then.

One guard covers all of the program's code that runs meanwhile: the dataset, collate, `before_iteration`,
`schedule` and the forward pass.
"""

import logging
import os
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import Final, NamedTuple

import torch
from torch import nn

from backupsync import reasons
from backupsync.protocol.wire.partition import Piece
from backupsync.protocol.wire.schema import Slot
from backupsync.protocol.zmq_client import ConnectionLost
from backupsync.runtime.patches import Patch
from backupsync_worker.connection.membership import Membership
from backupsync_worker.connection.sections import ArrivingSection
from backupsync_worker.runtime.compilation import has_compiled
from backupsync_worker.runtime.signals_and_restart import Stopped
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.lazy_parameters import (
    Bucket,
    FirstUseGuard,
    in_buckets,
    last_buckets,
    storage_of,
)
from backupsync_worker.tensors.tensor_memory import can_count_views, owns_storage
from backupsync_worker.tensors.write_detection import WriteDetector
from backupsync_worker.training.gradient_task import GradientTask
from backupsync_worker.training.overlap_check import OverlapCheck, next_check

COPIED_PER_CALL: Final = 64 << 10
"""The bytes that can be copied to a GPU in the time that intercepting one torch call costs: 8 µs at 8 GB/s.
It decides when overlapping the remaining copies with the forward pass no longer pays."""
_MIN_LATE_SHARE: Final = 1 / 4
"""The least fraction of the trainable bytes that torch calls must use, as forward waits for the rest."""
_FEW_USED_PARAMETERS: Final = (
    "most parameters are unused, or are read by a kept view, a CUDA graph, an extension or another thread",
    "use the parameters only in torch operations of the training thread",
)
_VIEWS_NOT_COUNTED: Final = (
    "this build of torch cannot tell whether the program keeps a view of a parameter",
    "use a newer torch, or a build with CUDA",
)

_log = logging.getLogger(__name__)


class ForwardAbandoned(BaseException):
    """Interrupts a `Program`'s forward pass once the rest of its parameters can no longer arrive."""


class _Plan(NamedTuple):
    """The order in which parameters are loaded during forward, for the schema with the hash `layout`."""

    layout: bytes
    slots: list[list[Slot]]
    """The tensors that are loaded before the forward pass, and then those of each bucket."""
    buckets: list[Bucket]
    detector: WriteDetector
    """Detects writes to the trainable parameters that are loaded before the forward pass begins."""
    storages: list[list[Slot]]
    """The parameters of the buckets, grouped by their storage."""


class ForwardOverlap:
    """Lets a gradient's first forward pass begin while the new parameters are still arriving.

    Each parameter is loaded just before it is used. `WorkerLoop` creates it, and only the training thread
    calls it. Until a parameter is loaded, it keeps its previous value.
    """

    def __init__(self, member: Membership, flat: FlatModel, processes: int, *, is_default: bool) -> None:
        """`is_default` means that the user has not asked for the overlap, and is not told if it is off."""
        assert flat.changes is not None
        self._member = member
        self._flat = flat
        self._changes = flat.changes
        self._is_default = is_default
        self._enabled = True
        self._has_run = False
        """Whether this worker has completed a forward pass, and did not use shared memory for it."""
        self._plan: _Plan | None = None
        self._ranges: list[list[Piece]] = []
        """For each group in the loading order, its byte ranges in what the senders send."""
        self._order_requested_in = 0
        """Only after this iteration do the parameters arrive in the order of their use."""
        self._arriving: ArrivingSection | None = None
        """The current forward pass's parameters, while only some of them are loaded."""
        self._loaded_buckets = 0
        self._used_buckets = 0
        """How many of the loaded buckets the program may have read."""
        self._task: GradientTask | None = None
        self.check: OverlapCheck | None = None
        self._next_check_iteration = 0
        """From then on, no forward pass overlaps until another check has passed."""
        self._began = (0, 0.0)
        """The iteration and the monotonic time at which the overlap was last planned or checked."""
        self._slots_by_storage: dict[int, list[Slot]] = {}
        """The parameters whose first use a forward pass records."""
        self._recorded_layout = b""
        self._guard: FirstUseGuard | None = None
        self._used_storages: list[int | None] = []
        """Their addresses in the order of first use. None stands for a call that may read any."""
        self._last_bucket: dict[int, int] = {}
        """For each storage's address, how many buckets must be loaded before it has all its values."""
        self._interruptible = False
        """Whether ForwardAbandoned may be raised, which is so only in a `Program`'s forward pass."""
        _call_before_fork(self._load_before_fork)
        if processes > 1:
            self._disable("each worker has several processes", "run one worker per GPU")
        elif any(isinstance(module, torch.jit.ScriptModule) for module in flat.model.modules()):
            self._disable("the model uses TorchScript", "use the model without torch.jit")

    def try_start(self, iteration: int) -> bool:
        """Whether forward can begin early. It may first send the order of use to the senders."""
        if self._has_run and has_compiled():
            self._disable("the program uses torch.compile", "run it without torch.compile")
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
            self._order_requested_in = iteration
        copies_overlap = self._flat.device.type == "cuda"
        may_overlap = (copies_overlap or not arriving.complete) and iteration < self._next_check_iteration
        if may_overlap and iteration > self._order_requested_in and arriving.has(self._ranges[0]):
            self._arriving = None if any(map(self._has_view, plan.storages)) else arriving
        return self._arriving is not None

    def begin(self, task: GradientTask) -> None:
        """Load what forward needs from the start, or prepare to record its order of use, or begin a check."""
        self._task = task
        self._guard = None
        self._end_check()
        iteration = task.assign.iteration
        is_check_due = iteration >= self._next_check_iteration
        if is_check_due and self._plan is not None and any(map(self._has_view, self._plan.storages)):
            self._plan = None
        plan = self._plan
        if self._arriving is not None and plan is not None:
            self._flat.load_slots(self._arriving, plan.slots[0])
            plan.detector.snapshot()
            for bucket in plan.buckets:
                bucket.prepare()
            self._last_bucket = last_buckets(plan.buckets)
            self._guard = FirstUseGuard(self._last_bucket, self._on_use, self._check_arrival)
            self._loaded_buckets = 0
            self._used_buckets = 0
            self._member.inbox.overlapped_iteration = iteration
        elif plan is not None:
            if is_check_due and (source := self._member.inbox.arriving(iteration)) is not None:
                self.check = OverlapCheck(self._flat, plan.buckets, source, task.watch)
        elif self._enabled and self._has_run:
            self._began = (iteration, time.monotonic())
            self._slots_by_storage = self._by_storage()
            self._recorded_layout = self._flat.schema.hash
            self._used_storages = []
            self._guard = FirstUseGuard(self._slots_by_storage, self._used_storages.append)

    @contextmanager
    def guard_reading(self) -> Iterator[None]:
        """Let code that cannot be interrupted, such as a dataset's, run while the parameters are arriving.

        Any parameter that it uses is loaded just before that use. If it raises an error, or the work on the
        mini-batch ends meanwhile, all remaining parameters are loaded.
        """
        assert self._task is not None
        self._interruptible = False  # an exception would end a stream's generator for good
        with ExitStack() as unless_continued:
            unless_continued.callback(self._finish_pass)
            if self._arriving is None or self._guard is None:
                yield
            else:
                with self._guard:
                    yield
            if not self._task.has_ended:
                unless_continued.pop_all()

    def finish_if_used(self) -> bool:
        """Load all parameters if the program may have written one; return whether all are loaded."""
        if (
            self._arriving is not None
            and self._plan is not None
            and (self._loaded_buckets or self._plan.detector.written())
        ):
            self._finish_loading()
        return self._arriving is None

    def guard(self, step: ExitStack) -> None:
        """Load each parameter before its use, until `step` is closed, which loads all remaining ones."""
        step.callback(self._finish_pass)
        if self._guard is not None:
            self._interruptible = not self._changes.custom_loop
            step.enter_context(self._guard)

    def end_forward(self, step: ExitStack, *, has_loss: bool) -> None:
        """Close the `step` of `guard`, and plan from any recorded order, unless the pass has no loss."""
        guard = self._guard
        check = self.check
        self._guard = None
        self._has_run = self._member.gradient_memory is None
        if guard is not None:
            guard.release()
        step.close()
        if self._task is None or not has_loss:
            return
        if check is not None:
            self._conclude(check, self._task.assign.iteration)
        if guard is None:
            return
        if guard.changed_attention or (guard.left_for_attention and self._plan is None):
            self._disable(
                "an nn.MultiheadAttention runs in eval mode, and would not use its fast path",
                "call torch.backends.mha.set_fastpath_enabled(False)",
            )
        elif self._plan is None and self._is_default and not self._task.taken:
            self._disable("the script reads its data with its own loader", "use session.batch()")
        elif self._plan is None and self._recorded_layout == self._flat.schema.hash:
            self._plan_order()

    def _finish_pass(self) -> None:
        self._end_check()
        self._finish_loading()

    def _end_check(self) -> None:
        if self.check is not None:
            self.check.close()
            self.check = None

    def _conclude(self, check: OverlapCheck, iteration: int) -> None:
        if check.obstacle is not None:
            self._disable(check.obstacle, "remove that cause")
        elif check.is_conclusive:
            first_iteration, began = self._began
            self._began = (iteration, time.monotonic())
            training_seconds = time.monotonic() - began - check.seconds
            iteration_seconds = training_seconds / max(1, iteration - first_iteration)
            self._next_check_iteration = next_check(iteration, check.seconds, iteration_seconds)

    def _has_view(self, slots: list[Slot]) -> bool:
        """Whether the program keeps a view of these CPU parameters, such as an array, which cannot wait."""
        tensors = [tensor for slot in slots for tensor in self._flat.tensors(slot)]
        return tensors[0].is_cpu and not owns_storage(tensors[0], len(tensors) - 1)

    def _on_use(self, storage: int | None) -> None:
        assert self._plan is not None and self._guard is not None
        count = len(self._plan.buckets) if storage is None else self._last_bucket[storage]
        if count <= self._used_buckets:
            return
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
            ahead = min(self._used_buckets + 1, len(self._plan.buckets))
            self._task.await_parameters(partial(self._load_arrived, 0, ahead))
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
        """Await and load the first `count` buckets. Return False if the task was given up meanwhile."""
        assert self._plan is not None and self._task is not None
        ahead = min(count + 1, len(self._plan.buckets))  # a GPU copies the next one while it computes
        arrived = self._loaded_buckets >= ahead or self._task.await_parameters(
            partial(self._load_arrived, count, ahead)
        )
        while self._used_buckets < min(count, self._loaded_buckets):
            self._plan.buckets[self._used_buckets].use()
            self._used_buckets += 1
        return arrived

    def _load_arrived(self, needed: int, limit: int) -> bool:
        """Load what has arrived of the first `limit` buckets; return whether that covers the `needed`."""
        assert self._plan is not None and self._arriving is not None
        while self._loaded_buckets < limit and self._arriving.has(self._ranges[self._loaded_buckets + 1]):
            self._plan.buckets[self._loaded_buckets].load(self._arriving)
            self._loaded_buckets += 1
        if self._loaded_buckets < needed:
            self._plan.buckets[self._loaded_buckets].load_early(self._arriving, self._arriving.has_between)
        return self._loaded_buckets >= needed

    def _load_missing(self, source: ArrivingSection | None = None) -> None:
        """Stop waiting for the parameters that are not loaded yet, and load them from `source`, if any."""
        assert self._plan is not None
        if source is not None:
            for bucket in self._plan.buckets[self._loaded_buckets :]:
                bucket.prepare()
                bucket.load(source)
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
        self._changes.watched.complete_load(written=written)
        self._arriving = None
        self._member.inbox.overlapped_iteration = None

    def _by_storage(self) -> dict[int, list[Slot]]:
        """Group what may be loaded late: plain parameters without views, which forward only reads."""
        slots_by_storage: dict[int, list[Slot]] = {}
        for slot in self._trainable():
            parameter = self._flat.parameter(slot.entry.name)
            if type(parameter) is nn.Parameter and (storage := storage_of(parameter)):
                slots_by_storage.setdefault(storage, []).append(slot)
        return {storage: slots for storage, slots in slots_by_storage.items() if not self._has_view(slots)}

    def _trainable(self) -> list[Slot]:
        return [slot for slot in self._flat.schema.moving if slot.entry.role == "trainable"]

    def _plan_order(self) -> None:
        flat = self._flat
        storages = [self._slots_by_storage[storage] for storage in self._used_storages if storage is not None]
        used = list(chain.from_iterable(storages))
        tensors = {slot: flat.parameter(slot.entry.name) for slot in self._trainable()}
        if not is_worth_overlapping(sum(slot.size for slot in used), sum(slot.size for slot in tensors)):
            self._disable(*(_FEW_USED_PARAMETERS if can_count_views() else _VIEWS_NOT_COUNTED))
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
            storages,
        )
        self._next_check_iteration = 0
        self._member.inbox.ordered = False

    def _disable(self, cause: str, remedy: str) -> None:
        if not self._enabled:
            return
        self._enabled = False
        fact = f"the forward pass waits for all parameters, because {cause}"
        if self._is_default:
            _log.info("%s", fact)
        else:
            self._member.notice(
                reasons.FORWARD_NOT_OVERLAPPED,
                fact,
                f"training is correct; remove aggregation.overlapForward, or {remedy}",
            )


def is_worth_overlapping(late_bytes: int, trainable_bytes: int) -> bool:
    """Whether enough parameters can be loaded during the forward pass for `overlapForward` to pay."""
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
