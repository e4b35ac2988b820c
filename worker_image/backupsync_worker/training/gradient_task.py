"""Computes and sends the gradient for one ticket."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import Enum, auto
from itertools import accumulate, pairwise
from typing import Any

import torch
from msgspec import UNSET, UnsetType
from torch import Tensor, nn

from backupsync import reasons
from backupsync.errors import BackupSyncError, ProgramError
from backupsync.inject import InjectedStep
from backupsync.protocol.wire.messages import (
    SHORT_BATCH,
    SKIPPED_BATCH,
    Abandoned,
    Assign,
    Commit,
    Exhausted,
    GroupValues,
    Progress,
)
from backupsync.protocol.wire.schema import UNSAVED_BUFFER_PREFIX, Schema
from backupsync.protocol.zmq_client import ConnectionLost
from backupsync.spec import JobSpec
from backupsync_worker.connection.membership import Membership, RestartRequired
from backupsync_worker.data.batches import Batches, MicroBatch
from backupsync_worker.runtime.signals_and_restart import Stopped
from backupsync_worker.telemetry.logged_values import LoggedValues, ProcessLog
from backupsync_worker.telemetry.script_threads import SCRIPT_THREADS
from backupsync_worker.telemetry.step_timing import Stopwatch
from backupsync_worker.tensors.accumulation import (
    Abandon,
    Accumulation,
    ComputedGradient,
    clip_scale,
)
from backupsync_worker.tensors.device import bytes_of, count_elements
from backupsync_worker.tensors.device_quantization import quantize
from backupsync_worker.tensors.flat_model import FlatModel
from backupsync_worker.tensors.loss_scaling import Overflow
from backupsync_worker.tensors.seeding import save_rng_state
from backupsync_worker.training.loss_weights import WeightedMean
from backupsync_worker.training.slowness_injection import delay_after_backward, delay_before_backward
from backupsync_worker.training.step_progress import FinishEstimate

JOB_ERRORS = (BackupSyncError, RestartRequired, Abandon, Stopped, ConnectionLost)
"""The exceptions that do not come from the program's own forward or backward pass."""


def size_in_mini_batches(spec: JobSpec, assign: Assign) -> float:
    """Return an assignment's examples over `batchSize`, which is 1 unless it was resized."""
    if not assign.batches:
        return spec.share_of(assign.ticket)
    ranges = assign.ranges or {}
    examples = sum(stop - start for ticket in assign.batches for start, stop in ranges.get(ticket, ()))
    usual = sum(spec.share_of(ticket) for ticket in assign.batches if ticket not in ranges)
    return usual + examples / spec.training.batch_size


class TaskPhase(Enum):
    """The state of one gradient's computation. It begins as COMPUTING, and every other state is final."""

    COMPUTING = auto()
    SENT = auto()
    ABANDONED = auto()
    """It was given up, as when it would be late, its data was unreadable, or the connection was lost."""
    REPEAT_REQUESTED = auto()
    """The gradient has overflowed in float16, and the worker has asked to compute it again."""
    FAILED = auto()
    """The task raised `GradientTask.error`, which ends training even if the program catches it."""


class GradientTask:
    """Computes one gradient that the aggregator has assigned, and sends it in chunks.

    The worker's loop creates one for each assignment, and only the training thread calls it. A task ends
    once, and its `TaskPhase` says how. The aggregator uses none of the chunks until the task has sent the
    final message, COMMIT.

    The task checks for messages before each micro-batch and between chunks. It abandons the gradient if the
    worker has to stop, or if the gradient would be late, unless the aggregator wants it finished to measure
    its compute time (`to_the_end`).

    While it takes over the examples of missing workers, the task may have several batches that are read one
    at a time, and weighted by their examples. `ticket` (the batch's index), `batches`, `count` and `pushed`
    are about the current one.
    """

    def __init__(
        self,
        member: Membership,
        spec: JobSpec,
        attempt: int,
        assign: Assign,
        injected: InjectedStep | None,
    ) -> None:
        self.assign = assign
        self.phase = TaskPhase.COMPUTING
        self.error: BaseException | None = None
        self.estimate: FinishEstimate | None = None
        """Set if `adaptiveWait` needs it."""
        self.watch = Stopwatch()
        self.batches: list[MicroBatch] | None = None
        """This process's micro-batches; None until they are read, or if the program loads its own data."""
        self.source: Batches | None = None
        self.scheduled: GroupValues = ()
        """The settings that the program's `schedule` method has changed, which are sent with the gradient."""
        self._member = member
        self._attempt = attempt
        self._injected = injected
        self._training = spec.training
        self._is_program = spec.program.entrypoint is not None
        self._packs = spec.aggregation.wire.packs
        self._steps = spec.aggregation.steps
        self._batch_share = size_in_mini_batches(spec, assign)
        self._micro_batches_per_step = spec.training.accumulate
        """The micro-batches of one mini-batch, over all processes of the worker."""
        self._accumulation: Accumulation | None = None
        self._weights: WeightedMean | None = None
        """None until a loss has a weight."""
        self._stashed: list[tuple[nn.Parameter, Tensor]] = []
        """Gradients of earlier micro-batches, kept where the program's zero_grad() cannot clear them."""
        self._taken = 0
        """The number of micro-batches whose data the program has requested."""
        self._pushed = 0
        self._restore_random_state: Callable[[], None] | None = None
        self._tickets = assign.batches or (assign.ticket,)
        self._finished_batches = 0
        self._narrowed_elements = 0
        self._has_loss = False
        """Whether any micro-batch of the current mini-batch had a loss, and so was not skipped."""

    @property
    def is_share(self) -> bool:
        """Whether the task has a share of an update, in one or more batches, instead of one mini-batch."""
        return bool(self.assign.batches)

    @property
    def ticket(self) -> int:
        """The ticket (mini-batch index) of the batch that is being computed; a task may have several."""
        return self._tickets[self._finished_batches]

    @property
    def next_tickets(self) -> tuple[int, ...]:
        """The tickets that this worker will probably read next, to prefetch."""
        return (*self._tickets[self._finished_batches + 1 :], *self.assign.next_tickets)

    @property
    def is_first_batch(self) -> bool:
        """Whether the current batch is the task's first; it has several only when workers are missing."""
        return not self._finished_batches

    @property
    def _is_last_batch(self) -> bool:
        return self._finished_batches == len(self._tickets) - 1

    @property
    def has_pushed(self) -> bool:
        """Whether the program has passed the loss of any of this gradient's micro-batches to `push`."""
        return self._pushed > 0 or not self.is_first_batch

    def begin_next_batch(self) -> bool:
        """Move on to a share's next batch if the current one is done, and return whether it has."""
        if self._pushed < self.count or self._is_last_batch:
            return False
        assert self._accumulation is not None
        self._finished_batches += 1
        self.batches = None
        self._taken = 0
        self._pushed = 0
        self._has_loss = False
        self._accumulation.seed_for(self.ticket)
        return True

    @property
    def has_ended(self) -> bool:
        """Whether the gradient has been sent or given up, or its computation has failed."""
        return self.phase is not TaskPhase.COMPUTING

    def was_sent(self) -> bool:
        """Whether the complete gradient was sent."""
        return self.phase is TaskPhase.SENT

    @property
    def count(self) -> int:
        """The number of this process's micro-batches in the current mini-batch, over all local steps."""
        return self._training.accumulate * self._steps if self.batches is None else len(self.batches)

    @property
    def data_epoch(self) -> int | None:
        """The pass over the dataset that the mini-batch belongs to; None until it is read."""
        return self.batches[0].epoch if self.batches else None

    @property
    def pushed(self) -> int:
        """How many micro-batches of the current mini-batch were passed to `push`, including skipped ones."""
        return self._pushed

    @property
    def taken(self) -> bool:
        """Whether the program has requested the mini-batch's data."""
        return self._taken > 0

    @property
    def latest_data(self) -> Any:
        """The data of the micro-batch that the program has requested last, if any."""
        return self.batches[self._taken - 1].data if self.batches and self._taken else None

    @property
    def size(self) -> int:
        """The mini-batch's tensor elements, scaled to `batchSize`; 0 if the program loads its own data."""
        elements = count_elements([batch.data for batch in self.batches or ()])
        return round(elements / self._batch_share)

    @property
    def is_short(self) -> bool:
        """Whether a micro-batch is smaller than usual, although the aggregator has not resized it."""
        full_size = self._training.batch_size // self._micro_batches_per_step
        is_full_size = self._batch_share == 1 and not self.is_share
        return is_full_size and any(batch.examples < full_size for batch in self.batches or ())

    def announce_start(self) -> None:
        """With `adaptiveWait`, tell the aggregator that the mini-batch is loaded, and how large it is."""
        # An injected pause must look like a stalled loader, so nothing is sent then.
        is_stalled = self._injected is not None and self._injected.extra_seconds > 0
        if self.estimate is not None and not is_stalled and not self.has_ended:
            with suppress(ConnectionLost):  # the next check notices that
                self._member.send(Progress(self.assign.iteration, self.assign.ticket, self.size))

    def _announce_finish(self, estimate: FinishEstimate) -> None:
        self._flat.synchronize()
        remaining = estimate.remaining(self.watch.compute, self._pushed, self.count)
        if self._injected is not None:
            remaining = max(0.0, self._injected.due(self.watch.elapsed + remaining) - self.watch.elapsed)
        self._member.send(Progress(self.assign.iteration, self.assign.ticket, remaining=remaining))

    def await_parameters(self, arrived: Callable[[], bool]) -> bool:
        """Receive until `arrived()`, outside the compute time. Return False if the task was given up."""
        if self.has_ended:
            return False
        began = time.monotonic()
        with self.guarded():
            self._member.poll()
            while not arrived():
                if self._member.inbox.leave is not None:
                    raise Abandon
                self._member.wait(1.0)
                self._member.poll()
        self.watch.began += time.monotonic() - began
        return not self.has_ended

    def begin(self, flat: FlatModel) -> None:
        """Seed the generators and set up the accumulation, before the first forward pass."""
        self._flat = flat
        assert flat.changes is not None
        flat.changes.on_schema_change = self._report_roles
        flat.changes.notice = self._member.notice
        flat.gradient.write_into(self._member.gradient_memory)
        flat.gradient.encode = self._quantize if self._packs else None
        flat.gradient.on_narrowed = None if self._packs else self._send_narrowed
        self._accumulation = self._create_accumulation(flat)
        self._member.enter("compute")

    def reseed(self) -> None:
        """Seed the random generators for the current mini-batch again."""
        assert self._accumulation is not None
        self._accumulation.seed_for(self.ticket)

    def _create_accumulation(self, flat: FlatModel) -> Accumulation:
        return Accumulation(
            flat,
            self._training.seed,
            self.assign.ticket,
            self._send_chunk,
            self.check,
            float16=self._training.autocast == "float16",
            defers_sending=self._steps > 1,
            repeatable_in=self._repeatable_in,
        )

    @property
    def _repeatable_in(self) -> int | None:
        """The iteration, if an overflow repeats the whole mini-batch; None if it repeats only backward."""
        return self.assign.iteration if self._is_program else None

    def take(self) -> Any:
        """Return the next micro-batch's data. Raises ProgramError when there is none left."""
        assert self.batches is not None
        if self._taken >= len(self.batches):
            raise ProgramError(
                f"batch() was called {self._taken + 1} times, but this worker's mini-batch has only "
                f"{len(self.batches)} micro-batches; call it once in each pass of the loop"
            )
        self._taken += 1
        return self.batches[self._taken - 1].data

    def leave(self) -> None:
        """Save the random state for `resume`, when the program leaves its loop within this gradient."""
        if not self.has_ended and self.batches is not None:  # with its own data, it may be reshuffling
            self._restore_random_state = save_rng_state()

    def resume(self) -> None:
        """Continue in the program's next loop, repeating a micro-batch that was read but not pushed."""
        self._taken = min(self._taken, self._pushed)
        self._flat.model.zero_grad()  # from a backward between loops; the ticket's gradients are stashed
        if self._restore_random_state is not None:
            self._restore_random_state()
            self._restore_random_state = None
        self._member.enter("compute")

    def check(self) -> None:
        """Handle messages. Raises Abandon for a needless gradient, Stopped, ConnectionLost or Refused."""
        self._member.check_stop()
        self._member.poll()
        if self._member.inbox.leave is not None or self._member.inbox.is_stale(self.assign):
            raise Abandon

    def push(
        self, loss: Tensor | None, weight: float | None, logged: LoggedValues, *, done_with_parameters: bool
    ) -> None:
        """Run backward on one micro-batch's loss; after the last, send the gradient and `logged` values.

        With `done_with_parameters`, the aggregator may then update the parameters in shared memory.
        """
        examples, _ = self._micro_batch(self._pushed)
        self._logged = logged
        if loss is None:
            examples = 0
            self._taken = 0 if self.batches is None else self._pushed + 1
        if not examples:
            logged.pushed(None)
        elif weight is None:
            logged.pushed(examples)
        else:
            logged.pushed(weight)
        if self.is_share and weight is None:  # a stream's number of examples is known only at the end
            weight = examples
        with self.guarded():
            self._push(loss, weight, done_with_parameters)

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """End the task if the block raises. It is no error to be late, stopped or disconnected."""
        try:
            yield
        except Abandon:
            self.abandon()
        except Stopped:
            self._discard()
        except ConnectionLost as error:
            self._discard()
            self._member.lose(error)
        except BaseException as error:
            self._discard()
            self.phase = TaskPhase.FAILED
            self.error = error
            raise

    def _push(self, loss: Tensor | None, weight: float | None, done_with_parameters: bool) -> None:
        assert self._accumulation is not None, "the gradient computation was used before begin() was called"
        self._restore_gradients()
        self._pushed += 1
        last = self._pushed == self.count and self._is_last_batch
        self._has_loss = self._has_loss or loss is not None
        if self.is_share and self._pushed == self.count and not self._has_loss:
            self.leave_out(SKIPPED_BATCH)  # so that the aggregator finds the mini-batch, and replaces it
            return
        if self.estimate is not None and self.estimate.is_due(self._pushed, self.count):
            self._announce_finish(self.estimate)
        if last:
            self._delay_before_backward()
        self._backward(loss, weight, last=last)
        if not last:
            self._stash_gradients()
            return
        self._delay_after_backward()
        if self._accumulation.is_empty:
            self.leave_out(SKIPPED_BATCH)
            return
        computed = self._accumulation.finish()
        if self.estimate is not None and not self.watch.injected:
            self.estimate.finished(self.watch.compute)
        self._member.enter("push")
        self._commit(computed, done_with_parameters)

    def _micro_batch(self, index: int) -> tuple[int, float]:
        """Return the number of examples in a micro-batch, and their fraction of its mini-batch."""
        if self.batches is None:
            return self._training.batch_size // self._micro_batches_per_step, 1 / self._micro_batches_per_step
        return self.batches[index].examples, self.batches[index].weight

    def _backward(self, loss: Tensor | None, weight: float | None, *, last: bool) -> None:
        try:
            self._accumulate(loss, weight, last=last)
        except Overflow:
            self.phase = TaskPhase.REPEAT_REQUESTED
            self._member.inbox.allow_reassignment()
            raise Abandon from None

    def _accumulate(self, loss: Tensor | None, weight: float | None, *, last: bool) -> None:
        accumulation = self._accumulation
        examples, share = self._micro_batch(self._pushed - 1)
        assert accumulation is not None
        if loss is None:
            accumulation.leave_out(examples)
            weight = None
        if weight is not None or self._weights is not None:
            self._weights = self._weights or WeightedMean()
            self._weights.add(accumulation, loss, examples, weight or 0.0, last)
            return
        if last:
            share *= accumulation.renormalize(examples)
        if loss is None:
            accumulation.skip(examples, last)
        else:
            accumulation.add(loss, examples, share, last)

    def _delay_before_backward(self) -> None:
        delay_before_backward(self._injected, self.watch, self._member.wait, self.check)

    def _delay_after_backward(self) -> None:
        if self._injected is not None:
            self._flat.synchronize()  # a slowdown factor also applies to the work that is still queued
        delay_after_backward(self._injected, self.watch, self._member.wait, self.check)

    def _send_chunk(self, offset: int, data: memoryview) -> None:
        if self._flat.gradient.shared:
            return
        with self.watch.measure("push"):
            self._member.send_gradient(self.assign, self._flat.schema, offset, data)

    def _send_narrowed(self, offset: int, data: memoryview, narrowed: Sequence[range]) -> None:
        with self.watch.measure("push"):
            self._member.send_gradient(self.assign, self._flat.schema, offset, data, narrowed)
        self._narrowed_elements += sum(map(len, narrowed))
        self.check()

    def _quantize(self, begin: int, values: Tensor) -> tuple[Tensor, Callable[[memoryview], None]]:
        """Return a chunk's Int8 bytes on its GPU, and a function that sends the host's copy of them."""
        layout = self._member.gradient_layout(self._flat.schema)
        messages = layout.messages(begin * values.itemsize, values.nbytes)
        chunk = values.contiguous().view(torch.uint8)
        payloads = []
        for message in messages:
            pieces = [chunk[place].view(values.dtype) for place in message.places]
            payloads.append(quantize(pieces, self._member.rounding_seed(self.assign, message)))
        ends = list(accumulate(map(len, payloads), initial=0))

        def send(data: memoryview) -> None:
            with self.watch.measure("push"):
                for message, (start, stop) in zip(messages, pairwise(ends), strict=True):
                    self._member.send_gradient_message(self.assign, message, data[start:stop])
            self.check()

        return torch.cat(payloads), send

    def _report_roles(self, schema: Schema) -> None:
        """Send the new schema, after the program has unfrozen, written to or reshaped some tensors."""
        known = self._member.inbox.schema or self._flat.first_schema
        names = {entry.name for entry in schema.buffers} - {entry.name for entry in known.buffers}
        added = {
            name: bytes_of(self._flat.loaded_values[name].cpu()).data
            for name in sorted(names)
            if name.startswith(UNSAVED_BUFFER_PREFIX)
        }
        self._member.report_roles(self.assign, schema, added)

    def _logs(self) -> list[ProcessLog]:
        """A worker with several processes returns one for each."""
        log = self._logged.take(self.assign.ticket)
        self._logged.prune(log)
        return [log]

    def _commit(self, computed: ComputedGradient, done_with_parameters: bool) -> None:
        assert self._accumulation is not None
        inbox = self._member.inbox
        buffers = self._flat.buffers()
        timing = self.watch.timing()
        logs = self._logs()
        metrics = self._logged.means(logs, previous_accepted=not inbox.last_commit_failed)
        commit = Commit(
            epoch=self.assign.epoch,
            attempt=self._attempt,
            iteration=self.assign.iteration,
            ticket=self.assign.ticket,
            scale=clip_scale(computed.norm, self._training.clip_norm if self._steps == 1 else None),
            examples=self._accumulation.kept,
            finite=computed.finite and math.isfinite(computed.loss),
            norm=computed.norm,
            loss=computed.loss,
            absent=computed.absent,
            timing=timing,
            metrics=metrics,
            written=self._flat.gradient.shared,
            returns=done_with_parameters,
            ready=done_with_parameters or not self._flat.gradient.shared,
            weight=self._weight(),
            metric_weights=self._logged.late_weights,
            threads=SCRIPT_THREADS.loads(),
            keyed=self.source is not None and self.source.is_keyed,
            example_size=self._example_size() or UNSET,
            own_data=not self.taken,
            scheduled=self.scheduled,
            narrowed=self._narrowed_elements / max(1, self._flat.schema.gradient_elements),
        )
        inbox.committed(self.assign)
        self._member.commit(commit, buffers)
        self.phase = TaskPhase.SENT
        self._member.computed(timing)
        if self._accumulation.has_left_out:
            self._member.notice(
                reasons.MINI_BATCHES_SKIPPED,
                f"part of a mini-batch of step {self.assign.iteration} was skipped, because {SKIPPED_BATCH}",
                "no action is needed if that is intended and rare",
            )

    def _example_size(self) -> float | None:
        """Return the longest length with `groupByLength`, else elements per example; None or 0 if unknown."""
        if self.source is None or not self.batches:
            return None
        if (length := self.source.greatest_length(self.ticket)) is not None:
            return length
        batches = [batch for batch in self.batches if batch.examples]
        elements = count_elements([batch.data for batch in batches])
        return elements / max(1, sum(batch.examples for batch in batches))

    def _stash_gradients(self) -> None:
        parameters = self._flat.model.parameters()
        self._stashed = [
            (parameter, parameter.grad) for parameter in parameters if parameter.grad is not None
        ]
        for parameter, _ in self._stashed:
            parameter.grad = None

    def _restore_gradients(self) -> None:
        if self._stashed:
            self._flat.refuse_gradients()
        for parameter, gradient in self._stashed:
            parameter.grad = gradient
        self._stashed = []

    def _weight(self) -> float | UnsetType:
        if self._weights is not None:
            return self._weights.total
        assert self._accumulation is not None
        return float(self._accumulation.kept) if self._accumulation.has_left_out else UNSET

    def abandon(self) -> None:
        """Discard the unfinished gradient, and tell the aggregator unless the worker is leaving anyway."""
        self._give_up(self._abandon_message())

    def leave_out(self, why: str) -> None:
        """Give up a mini-batch that the program has skipped or cannot use, and clear any error."""
        self.phase = TaskPhase.ABANDONED
        self.error = None
        self._member.inbox.allow_reassignment()
        self._give_up(Abandoned(self.assign.iteration, self.assign.ticket, unreadable=why))

    def end_with_data(self) -> None:
        """Give up this gradient because the streamed dataset has run out, and tell the aggregator."""
        self._member.inbox.allow_reassignment()
        self._give_up(Exhausted(self.assign.iteration, self.assign.ticket))

    def _give_up(self, message: Abandoned | Exhausted) -> None:
        self._discard()
        why = (message.unreadable or "") if isinstance(message, Abandoned) else ""
        if why.startswith((SHORT_BATCH, SKIPPED_BATCH)) and not self.is_share:
            while self.assign.ticket in self._member.unapplied:  # a data shard would repeat it forever
                self._member.unapplied.remove(self.assign.ticket)
        if self._member.inbox.leave is not None:
            return
        try:
            self._member.send(message)
        except ConnectionLost as error:
            self._member.lose(error)

    def _abandon_message(self) -> Abandoned | Exhausted:
        repeat = self.phase is TaskPhase.REPEAT_REQUESTED
        return Abandoned(self.assign.iteration, self.assign.ticket, self.watch.timing(), repeat=repeat)

    def _discard(self) -> None:
        if not self.has_ended:
            self.phase = TaskPhase.ABANDONED
        self._stashed = []
        self._member.unapplied.append(self.assign.ticket)
        if self._accumulation is not None:
            self._accumulation.abandon()
