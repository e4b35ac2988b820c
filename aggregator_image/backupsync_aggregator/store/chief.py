"""The parameter store of a job with a chief: it sends the chief each mean, and serves what it returns."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import NamedTuple, Self

import numpy as np
import torch
from msgspec import structs

from backupsync.best_and_mean_metrics import mean_of
from backupsync.spec import JobSpec
from backupsync.wire import chief_messages as chief
from backupsync.wire.frames import Buffer, Rejected
from backupsync.wire.messages import RefusalCode, Region
from backupsync.wire.schema import FLOATING, Schema, Section, chunks, union
from backupsync.wire.shared_memory import SharedMemory
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.network.chief_link import ChiefLink
from backupsync_aggregator.round.effects import Apply
from backupsync_aggregator.store.base import StoreBase
from backupsync_aggregator.store.incoming_gradients import IncomingGradients
from backupsync_aggregator.telemetry.clocks import UpdateStats
from backupsync_aggregator.tensors.buffer_mean import BufferState
from backupsync_aggregator.tensors.compression import QuantizedParameters
from backupsync_aggregator.tensors.flat_storage import DTYPES, PagePool, copy_in, read_only, slot_view
from backupsync_aggregator.tensors.gradient_mean import (
    GradientMean,
    WeightedGradient,
    absent_in_all,
    sum_dtype,
)
from backupsync_aggregator.tensors.learning_rate import LearningRate
from backupsync_aggregator.tensors.published_model import PublishedModel
from backupsync_aggregator.tensors.update_plan import needs_norm, record_noise


class MeanPiece(NamedTuple):
    """A piece of the flattened mean gradient: its (offset, size) byte ranges, and their joined bytes."""

    ranges: tuple[tuple[int, int], ...]
    data: Buffer


class ChiefStore(StoreBase, ABC):
    """A parameter store for a job whose optimizer runs in the chief, a copy of the user's script.

    It sends the chief each mean gradient, and serves the parameters that come back. The service creates it,
    and only the event loop calls it. After `apply`, there are no current parameters until `on_publish`.

    When a worker changes which tensors are trained, only the gradients take the new layout at once. The
    parameters follow with the chief's next step, because only the chief can provide them.
    """

    averaged = False

    def __init__(
        self, spec: JobSpec, link: ChiefLink, saver: Saver, position: Callable[[], chief.DataPosition]
    ) -> None:
        super().__init__(saver)
        self.spec = spec
        self.rate = LearningRate(spec.training, spec.reference_workers, 1)
        self.schema = self._gradient_schema = Schema(())
        self.updates = 0
        self.frozen_digest = b""
        self.buffers = BufferState(self.schema, torch.empty(0, dtype=torch.uint8), local_steps=False)
        self.logged: dict[str, float] = {}
        """The metrics, by name, that were logged since the last update by the chief: the copy of the user's
        script that runs the optimizer and evaluation."""
        self._link = link
        self._position = position
        self._dtype = sum_dtype(DTYPES[spec.aggregation.wire.gradient_dtype])
        self._learning_rate: float | None = None
        self._norm: float | None = None
        self._is_new = False
        self._last_values: tuple[float, dict[str, float]] = 1.0, {}
        """The loss and the logged metrics of the last update. They are reported again for a step in which all
        mini-batches were skipped."""

    @property
    def parameters(self) -> Self:
        """The parameters that are sent to workers, which this store provides itself."""
        return self

    @abstractmethod
    def _allocate(self, *, maps: bool) -> None:
        """Prepare to hold the parameters that the chief sends after each step of the script's optimizer.

        `maps` means that the chief can write them to shared memory.
        """

    @abstractmethod
    def _write(self, section: Section, offset: int, data: Buffer) -> None:
        """Store a chunk of the new parameters, as it arrives from the script's own optimizer.

        `section` is "moving" (trainable tensors and buffers) or "frozen", and `offset` is in bytes within it.
        """

    @abstractmethod
    def _publish(self, *, keeps_mean: bool) -> Buffer:
        """Start serving the newly received parameters, and return the bytes of the model's buffers.

        `keeps_mean` means that their sender, the process that runs the script's optimizer, still uses the
        mean gradient's shared memory, which must then not be reused.
        """

    def _shared_regions(self) -> tuple[Region | None, Region | None]:
        """Return the shared memory regions for the mean gradient and for the next parameters.

        The process that runs the script's optimizer reads the first and writes the second. Each is None if
        that data is sent over the socket instead.
        """
        return None, None

    def knows(self, schema: Schema) -> bool:
        """Whether a worker's model has the same tensors as the job's, whichever of them are trainable.

        The job's model is that of the chief, the copy of the script that runs the optimizer.
        """
        try:
            union(self.schema, schema)
        except ValueError:
            return False
        return True

    def digest(self) -> None:
        """Return None in place of a SHA-256 of the final parameters, which the aggregator does not have.

        The chief, which runs the script's optimizer, does not send the result of its last step.
        """

    def on_model(self, message: chief.Model) -> None:
        """Prepare to receive the whole model, including its frozen parameters.

        It comes from the chief, the copy of the user's script that runs the optimizer.
        """
        self.schema = Schema(message.schema)
        self.updates = message.iteration
        self._is_new = True
        self._allocate(maps=message.maps)

    def on_chunk(self, message: chief.ParameterChunk, payload: Buffer) -> None:
        """Store a chunk of new parameters from the chief, the process that runs the script's optimizer.

        Raises Rejected if the chunk lies beyond the model's size.
        """
        slots = self.schema.moving if message.section == "moving" else self.schema.frozen
        if message.offset + len(payload) > self.schema.section_bytes(slots):
            raise Rejected(RefusalCode.MALFORMED, "the chief sent more bytes than its model has")
        self._write(message.section, message.offset, payload)

    def on_publish(self, message: chief.Publish) -> bool:
        """Start serving the parameters that have come from the process that runs the script's optimizer.

        Return whether it has sent a whole new model, including the frozen parameters.
        """
        buffers = copy_in(self._publish(keeps_mean=message.keeps_mean))
        self.frozen_digest = message.frozen_digest
        self._learning_rate = message.learning_rate
        is_new = self._is_new
        self._is_new = False
        if is_new:
            self._set_gradient_schema(self.schema, buffers)
        else:
            self.buffers.section.copy_(buffers)
        return is_new

    def _send_gradient(self, gradients: list[WeightedGradient], mean: Iterable[MeanPiece]) -> None:
        """Send the mean gradient to the chief, the process that runs the script's optimizer.

        Nothing is sent if the chief reads the mean from shared memory. The mean's norm is measured too, if it
        is needed. This may be repeated after a shard's failover, and the chief then keeps the later values.
        """
        measure = needs_norm(self.spec, self.updates, gradients)
        squares = []
        for ranges, data in mean:
            if self._shared_regions()[0] is None:
                self._link.send_mean(chief.MeanChunk("gradient", ranges), data)
            if measure:
                values = np.frombuffer(data, f"f{self._dtype.itemsize}")
                squares.append(float(np.vdot(values, values)))
        self._norm = math.sqrt(math.fsum(squares)) if measure else None

    def _update(self, update: Apply, gradients: list[WeightedGradient]) -> UpdateStats:
        """Send the averaged buffers to the process that runs the script's optimizer, and tell it to step.

        The mean gradient itself must already have been sent. Returns the step's statistics for the trace.
        """
        normalized = self._send_buffers(gradients)
        self.updates += 1
        mean = self._describe(update, gradients)
        self._link.send_mean(mean)
        self._last_values = mean.loss, mean.logged
        noise = record_noise(self.rate, gradients, self._norm)
        return UpdateStats(self._learning_rate, noise=noise, normalized=normalized)

    def apply(self, update: Apply) -> UpdateStats:
        """Send the update's mean gradient to the chief, the process that steps the script's optimizer.

        Workers get new parameters only once the chief has sent them back (`on_publish`). If all mini-batches
        were skipped, the chief steps without a gradient. Returns the step's statistics for the trace.
        """
        skipped = [(part.member, part.ticket) for part in update.contributions if part.skipped]
        losses = [self.gradients.held(*key).loss for key in skipped]
        for key in skipped:
            self.gradients.release(*key)
        rest = replace(update, contributions=tuple(part for part in update.contributions if not part.skipped))
        stats = super().apply(rest) if rest.contributions else self._send_no_gradient(rest, sum(losses))
        logged_by_chief = self.logged
        self.logged = {}
        return stats._replace(logged=[*stats.logged, (logged_by_chief, dict.fromkeys(logged_by_chief, 1.0))])

    def _send_no_gradient(self, update: Apply, skipped_loss: float) -> UpdateStats:
        """Tell the process that runs the script's optimizer to step without a gradient, as none was usable.

        The previous loss is reported again. If `skipped_loss`, the sum of the skipped mini-batches' losses,
        is not finite, it is reported instead. Returns the step's statistics for the trace.
        """
        self._link.send_mean(chief.MeanChunk("gradient", ((0, 1),)), b"\0")  # a mean has at least one chunk
        self.updates += 1
        loss, logged = self._last_values
        mean = structs.replace(
            self._describe(update, []),
            loss=loss if math.isfinite(skipped_loss) else skipped_loss,
            logged=logged,
        )
        self._link.send_mean(mean)
        return UpdateStats(self._learning_rate)

    def _send_buffers(self, gradients: list[WeightedGradient]) -> bool:
        """Send the mean of the workers' model buffers to the process that runs the script's optimizer.

        Nothing is sent if no worker's buffers have changed. Returns whether a buffer that holds a unit
        vector, as in spectral normalization, was rescaled after averaging.
        """
        if all(gradient.buffers is None for gradient in gradients):
            return False
        schema = self._gradient_schema
        written, rescaled = self.buffers.average(gradients, normalize=True)
        whole = torch.zeros(schema.section_bytes(schema.buffer_section), dtype=torch.uint8)
        whole[: len(self.buffers.section)] = self.buffers.section
        values = {schema.trainable[position].name: value for position, value in written.items()}
        for slot in schema.buffer_section[len(schema.buffers) :]:
            slot_view(whole, slot).copy_(values[slot.entry.name])
        for ranges, data in pieces_of(read_only(whole)):
            self._link.send_mean(chief.MeanChunk("buffers", ranges), data)
        return bool(rescaled)

    def _describe(self, update: Apply, gradients: list[WeightedGradient]) -> chief.Mean:
        parts = sorted(update.contributions, key=lambda part: part.place)
        held = [self.gradients.held(part.member, part.ticket) for part in parts]
        shares = [gradient.share for gradient in gradients]
        changed = self._gradient_schema.hash != self.schema.hash
        weighted_loss = sum(incoming.loss * share for incoming, share in zip(held, shares, strict=True))
        if gradients:
            absent = tuple(sorted(absent_in_all(gradients)))
        else:
            absent = tuple(range(len(self._gradient_schema.trainable)))
        return chief.Mean(
            update.iteration,
            weighted_loss / (sum(shares) or 1),
            sum(part.examples for part in parts),
            self._position(),
            absent,
            mean_of([incoming.metrics for incoming in held], shares),
            tuple(output for incoming in held for output in incoming.outputs),
            self._gradient_schema.entries if changed else None,
            changed,
            *self._shared_regions(),
        )

    def _roles(self) -> Schema:
        return self._gradient_schema

    def _adopt(self, schema: Schema) -> None:
        """Switch the stored gradients and buffers to a schema in which a worker trains different tensors.

        Existing buffers keep their values. A parameter that is now synchronized like a buffer is filled with
        NaN, which tells the chief (the process that runs the script's optimizer) to keep its own value.
        """
        current_buffers = dict(zip(self._gradient_schema.buffers, self.buffers.tensors(), strict=True))
        section = torch.zeros(schema.section_bytes(schema.buffer_slots), dtype=torch.uint8)
        for slot in schema.buffer_slots:
            if slot.entry in current_buffers:
                slot_view(section, slot).copy_(current_buffers[slot.entry])
            elif slot.entry.role != "buffer" and slot.entry.dtype in FLOATING:
                slot_view(section, slot).fill_(math.nan)
        self._set_gradient_schema(schema, section)

    def _set_gradient_schema(self, schema: Schema, section: torch.Tensor) -> None:
        self._gradient_schema = schema
        buffers = BufferState(schema, section, local_steps=False)
        self.buffers = buffers
        self.gradients.change_schema(schema, buffers.are_valid, lambda: buffers.section, self.schema)

    def save(self, iteration: int) -> bool:
        """Write the aggregator's progress file, with its counters; always return True, for success.

        It writes no checkpoint, because a script that runs its own optimizer also saves its own checkpoints.
        """
        self._saver.save_progress(iteration)
        return True

    def save_when_due(self, iteration: int) -> None:
        """Write the aggregator's progress file, with its counters, if the checkpoint interval has passed."""
        if self._saver.poll_due(iteration):
            self.save(iteration)

    def save_model(self, iteration: int) -> bool:  # noqa: ARG002
        """Write nothing and report success: a script that runs its own optimizer also saves the model."""
        return True


class InProcessChiefStore(ChiefStore):
    """The parameter store of a job without shards whose optimizer runs in the chief, a copy of the script.

    It averages the gradients in the aggregator's own process. A chief on the same host exchanges the mean and
    the parameters through shared memory.
    """

    shards = None

    def __init__(
        self,
        spec: JobSpec,
        link: ChiefLink,
        saver: Saver,
        position: Callable[[], chief.DataPosition],
        threads: int,
    ) -> None:
        super().__init__(spec, link, saver, position)
        self.gradients = IncomingGradients(self.schema, spec.aggregation.wire, lambda _: True, threads)
        self._model = PublishedModel(self.schema, spec.aggregation.wire)
        self._threads = threads
        self._pool = ThreadPoolExecutor(threads, "mean")
        self._maps = False
        self._means = PagePool(0)
        self._shared_mean: tuple[SharedMemory, memoryview] | None = None
        """The shared memory with the last mean gradient, and a view that keeps it from being reused while the
        chief, the process that runs the script's optimizer, reads it. None once the chief has published new
        parameters, or if the mean is sent over the socket."""

    @property
    def quantized(self) -> QuantizedParameters | None:
        """The parameters as workers have them after compressed transfers; None without compression."""
        return self._model.quantized

    @property
    def shared_memory(self) -> SharedMemory | None:
        """The shared memory with the latest parameters, for workers on this host; None if there is none."""
        return self._model.shared_memory

    def published(self) -> memoryview:
        """Return the packed bytes of the latest trainable tensors and buffers, which workers are sent.

        They come from the chief, the process that runs the script's optimizer.
        """
        return self._model.published()

    def frozen_section(self) -> memoryview:
        """Return the packed bytes of the model's frozen tensors, which workers are sent only once."""
        return self._model.frozen_section()

    def _allocate(self, *, maps: bool) -> None:
        self._maps = maps
        self._model = PublishedModel(self.schema, self.spec.aggregation.wire, shared=maps)

    def _write(self, section: Section, offset: int, data: Buffer) -> None:
        self._model.write(section, offset, data)

    def _publish(self, *, keeps_mean: bool) -> Buffer:
        if self._shared_mean is not None:
            self._shared_mean[0].given_up = keeps_mean
            self._shared_mean = None
        self._model.publish()
        schema = self.schema
        return self.published()[schema.section_bytes(schema.moving[: len(schema.trainable)]) :]

    def _set_gradient_schema(self, schema: Schema, section: torch.Tensor) -> None:
        super()._set_gradient_schema(schema, section)
        self._means = PagePool(schema.gradient_elements * self._dtype.itemsize, shared=self._maps)

    def _update(self, update: Apply, gradients: list[WeightedGradient]) -> UpdateStats:
        page = self._means.take()
        mean = GradientMean(self._gradient_schema, gradients)
        mean.write_flat(page.section.view(self._dtype), self._pool, self._threads)
        data = self._means.publish(page)
        self._shared_mean = None if page.shared is None else (page.shared, data)
        self._send_gradient(gradients, pieces_of(data))
        return super()._update(update, gradients)

    def _shared_regions(self) -> tuple[Region | None, Region | None]:
        parameters = self._model.next_page().shared if self._maps else None
        mean = self._shared_mean[0].region if self._shared_mean else None
        return mean, parameters.region if parameters else None


def pieces_of(data: memoryview) -> Iterator[MeanPiece]:
    """Cut a byte array into pieces that each fit one message to the process that runs the optimizer."""
    for offset, size in chunks(len(data), chief.CHUNK_BYTES):
        yield MeanPiece(((offset, size),), data[offset : offset + size])
