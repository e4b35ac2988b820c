"""A job's training state (parameters, optimizer, EMA, buffers) and the update step.

The aggregator and replay both use `ModelState`, and get bit-identical results. The optimizer updates float32
master weights (float64 for float64 tensors), which are published in the model's own dtypes.
"""

import hashlib
import math
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property

import torch

from backupsync.errors import BackupSyncError
from backupsync.gradient_noise import NoiseSample
from backupsync.spec import JobSpec
from backupsync.wire.frames import Buffer
from backupsync.wire.quantization import delta_form
from backupsync.wire.schema import Schema, Slot
from backupsync.wire.shared_memory import SharedMemory
from backupsync_aggregator.tensors.buffer_mean import BufferState
from backupsync_aggregator.tensors.compression import QuantizedParameters
from backupsync_aggregator.tensors.flat_storage import (
    MasterWeights,
    Page,
    PagePool,
    copy_in,
    read_only,
    slot_view,
)
from backupsync_aggregator.tensors.gradient_mean import (
    GradientMean,
    ScratchBuffer,
    WeightedGradient,
    sum_dtype,
)
from backupsync_aggregator.tensors.learning_rate import LearningRate
from backupsync_aggregator.tensors.optimizer_step import OptimizerPiece, PiecewiseOptimizer, Scalar, Scalars
from backupsync_aggregator.tensors.parallel import EarlyRead, run_in_order
from backupsync_aggregator.tensors.training_spec_checks import check_training, refuse_infinite
from backupsync_aggregator.tensors.update_plan import UpdatePlan, needs_norm, plan_update, record_noise

__all__ = ["ModelState", "UpdateResult", "WeightedGradient"]


@dataclass(frozen=True, slots=True)
class UpdateResult:
    """The result of one update."""

    learning_rate: float
    """The learning rate of the parameters that belong to no group."""
    examples: int
    scale: float = 1.0
    """Factor by which the mean was clipped."""
    noise: NoiseSample | None = None
    """None if the gradient noise was not sampled."""
    normalized: bool = False
    """Whether averaged unit vectors were renormalized."""


class ModelState:
    """Everything that an update changes. Created by `initial`, or from a checkpoint with `restore`."""

    def __init__(self, schema: Schema, spec: JobSpec, moving: Buffer, frozen: Buffer) -> None:
        if not spec.aggregation.shard_replicas:  # a shard has only slices; its aggregator checks the model
            check_training(spec.training, schema, spec.aggregation.outer_optimizer)
        self._local = spec.aggregation.steps > 1
        """With local steps the workers apply the schedule and clip, and send parameter differences."""
        self.schema = schema
        self.spec = spec
        self.earlier_schemas: tuple[str, ...] = ()
        """Hashes (hex) of the schemas before tensor roles changed; a new worker starts with the first."""
        self.updates = 0
        self.threads = 1
        """Default number of threads for `apply`."""
        self._pool = ThreadPoolExecutor(thread_name_prefix="update")
        self._split = schema.section_bytes(schema.moving[: len(schema.trainable)])
        self._frozen = copy_in(frozen)
        given = copy_in(moving)
        self.buffers = BufferState(schema, given[self._split :], local_steps=self._local)
        self.masters = self._store()
        self.masters.load(given)
        self.average = self._store() if spec.training.ema_decay is not None else None
        if self.average is not None:
            self.average.copy_from(self.masters)
        self._stepper = PiecewiseOptimizer(spec.central_optimizer, schema.trainable, self.masters)
        self.rate = LearningRate(spec.training, spec.reference_workers, spec.aggregation.steps)
        self._memory = PagePool(self._split + len(self.buffers.section))
        self._scratch: list[ScratchBuffer] = []
        """One per thread."""
        self._publish_next()
        self.quantized = self._quantize(None)
        """The workers' quantized copy of the parameters; None without compression."""

    @classmethod
    def initial(cls, schema: Schema, spec: JobSpec, moving: Buffer, frozen: Buffer) -> "ModelState":
        """Create the state from a model's initial `moving` and `frozen` sections.

        Raises ManifestError for an invalid optimizer, group or schedule, and BackupSyncError for a section of
        the wrong size.
        """
        for name, data, slots in (("moving", moving, schema.moving), ("frozen", frozen, schema.frozen)):
            size = memoryview(data).nbytes
            wanted = schema.section_bytes(slots)
            if size != wanted:
                raise BackupSyncError(
                    f"the model's initial {name} tensors have {size} bytes, expected {wanted}"
                )
        state = cls(schema, spec, moving, frozen)
        if state._local or spec.aggregation.wire.compresses:
            refuse_infinite(state.masters.infinite(), spec)
        return state

    def knows(self, schema: Schema) -> bool:
        """Whether `schema` is the job's current schema or an earlier one."""
        return schema.hash == self.schema.hash or schema.hash.hex() in self.earlier_schemas

    @property
    def averaged(self) -> bool:
        """Whether an exponential moving average is kept."""
        return self.average is not None

    def published(self) -> memoryview:
        """Return the `moving` section (parameters and buffers), which is unchanged while referenced."""
        return self._published

    def share(self) -> None:
        """Publish in shared memory from now on."""
        self._memory = PagePool(self._split + len(self.buffers.section), shared=True)
        self._publish_next()

    @property
    def shared_memory(self) -> SharedMemory | None:
        """The shared memory that holds exactly `published()`; None unless shared."""
        return self._shared_memory

    def frozen_section(self) -> memoryview:
        """Return the `frozen` section."""
        return read_only(self._frozen)

    @cached_property
    def frozen_digest(self) -> bytes:
        """The SHA-256 of the `frozen` section."""
        return hashlib.sha256(self.frozen_section()).digest()

    def evaluation_section(self) -> memoryview:
        """Return the `moving` section to evaluate: the EMA if there is one, with the current buffers."""
        if self.average is None:
            return self._published
        page = self._memory.take()
        self.average.store(page.section)
        self._append_buffers(page)
        return self._memory.publish(page)

    def digest(self) -> str:
        """Return the SHA-256 (hex) of `published()`."""
        return hashlib.sha256(self._published).hexdigest()

    def apply(
        self,
        gradients: Sequence[WeightedGradient],
        examples_before: int,
        threads: int = 0,
        *,
        normalize: bool = True,
        shared_blocks: bool = False,
        extra: int = 0,
        missing: float = 0,
        mini_batches: int | None = None,
    ) -> UpdateResult:
        """Average `gradients` in the given order, take one optimizer step, and publish the result.

        The learning rate follows `examples_before`, the examples applied so far. Raises ValueError, before
        changing anything, for gradients of a different model. The keyword arguments let a replay reproduce
        older versions: see `UnitVectors` and `QuantizedParameters.follow`.
        """
        mean = GradientMean(self.schema, gradients)
        written, rescaled = self.buffers.average(gradients, normalize=normalize)
        needed = needs_norm(self.spec, self.updates, gradients)
        norm = math.sqrt(self.squared_norm(mean, threads)) if needed else None
        noise = record_noise(self.rate, gradients, norm)
        sizes = [gradient.examples for gradient in gradients]
        plan = plan_update(self.spec, self.rate, sizes, examples_before, norm, extra, missing, mini_batches)
        self.step(mean, plan, written, threads, rescaled=rescaled, shared_blocks=shared_blocks)
        return UpdateResult(plan.learning_rate, sum(sizes), plan.scale, noise, bool(rescaled))

    def squared_norm(self, mean: GradientMean, threads: int = 0) -> float:
        """Return the squared 2-norm of a mean, which does not depend on the number of threads."""
        squares = list[float]()

        def add_square(step: OptimizerPiece, scratch: ScratchBuffer) -> None:
            squares.append(mean.square(step.piece.parts, scratch))

        run_in_order(add_square, self._stepper.steps, self._pool, self._scratch_for(threads or self.threads))
        return math.fsum(squares)  # which is exact, and so the same in any order

    def step(
        self,
        mean: GradientMean,
        plan: UpdatePlan,
        written: Mapping[int, torch.Tensor],
        threads: int = 0,
        *,
        rescaled: Collection[str] = (),
        shared_blocks: bool = False,
        reads: Sequence[EarlyRead] = (),
    ) -> None:
        """Step the optimizer with `mean`, and publish. See `BufferState.average` for the other values.

        The parameters are stepped in the order of `reads`, which does not affect their values.
        """
        if plan.groups:
            mean.scale = plan.scale
            mean.largest = self.spec.training.clip_mean_value
            self._stepper.set(plan.groups)
        decay = self._decay()
        masks = self.averaged and self._masks

        def change(step: OptimizerPiece, scratch: ScratchBuffer) -> None:
            if written:
                step.overwrite(written)
            step.apply(mean.take(step.piece.parts, scratch))
            if self.average is not None:
                self.average.lerp_piece(self.masters, 1 - decay, step.piece, masks=masks)

        self._publish_next(change, threads or self.threads, rescaled, reads)
        self.updates += 1
        if self.quantized is not None:
            self.quantized.follow(self._published, shared_blocks=shared_blocks)

    def optimizer_state(self) -> tuple[dict[str, torch.Tensor], dict[str, dict[str, Scalar]]]:
        """Return the optimizer's state (see `PiecewiseOptimizer.state`), for a checkpoint."""
        return self._stepper.state()

    def restore(
        self,
        updates: int,
        named: Mapping[str, torch.Tensor],
        scalars: Scalars,
        quantized: Buffer | None = None,
    ) -> None:
        """Restore the update count and the optimizer state, and publish the current master weights.

        Raises CheckpointError if the configured optimizer needs a different state.
        """
        if not self._local:  # a momentum schedule determines which state exists
            self._stepper.set(self.rate.at(0, 1).groups)
        self._stepper.restore(named, scalars)
        self.updates = updates
        self.rate.updates = updates
        self._publish_next()
        self.quantized = self._quantize(quantized)

    def _quantize(self, kept: Buffer | None) -> QuantizedParameters | None:
        wire = self.spec.aggregation.wire
        if not wire.compresses:
            return None
        return QuantizedParameters(self.schema, wire.chunk_bytes, kept or self._published, delta_form(wire))

    def frozen_tensors(self) -> list[torch.Tensor]:
        """Return the frozen tensors, by position, as views into the state."""
        return [slot_view(self._frozen, slot) for slot in self.schema.frozen]

    @cached_property
    def _masks(self) -> bool:
        return bool(self.masters.infinite())

    def _decay(self) -> float:
        """Return the EMA decay, which starts small: min(d, (1+t)/(10+t)) after t updates."""
        decay = self.spec.training.ema_decay or 0.0
        return min(decay, (1 + self.updates) / (10 + self.updates))

    def _publish_next(
        self,
        change: Callable[[OptimizerPiece, ScratchBuffer], None] = lambda *_: None,
        threads: int = 1,
        rescaled: Collection[str] = (),
        reads: Sequence[EarlyRead] = (),
    ) -> None:
        """Apply `change` to each piece and publish the parameters, in place if nothing references them.

        `rescaled` names the averaged unit vectors.
        """
        self._published = memoryview(b"")
        page = self._memory.take()
        self.masters.move_into(page.section)
        published = self._memory.publish(page)
        steps, steps_needed = self._order_steps(reads)
        unread = deque(zip(steps_needed, reads, strict=True))

        def update(step: OptimizerPiece, scratch: ScratchBuffer) -> None:
            with torch.no_grad():
                self.masters.carry_over(step.piece)
                change(step, scratch)
                self.masters.round_into(page.section, step.piece)

        def serve_reads(steps_done: int) -> None:
            while unread and unread[0][0] <= steps_done:
                _, read = unread.popleft()
                read.receive(published[read.offset : read.offset + read.size])

        run_in_order(update, steps, self._pool, self._scratch_for(threads), serve_reads)
        self.buffers.fit(rescaled, self.masters.views.__getitem__)
        self._append_buffers(page)
        self._published = published
        self._shared_memory = page.shared

    def _order_steps(self, reads: Sequence[EarlyRead]) -> tuple[list[OptimizerPiece], list[int]]:
        """Return all pieces in the order in which they are read, and how many each read waits for."""
        steps = self._stepper.steps
        ordered = dict[OptimizerPiece, None]()
        steps_needed = []
        for read in reads:
            first = bisect_right(self._step_offsets, read.offset) - 1
            end = bisect_left(self._step_offsets, read.offset + read.size)
            ordered |= dict.fromkeys(steps[first:end])
            steps_needed.append(len(ordered))
        return list(ordered | dict.fromkeys(steps)), steps_needed

    @cached_property
    def _step_offsets(self) -> list[int]:
        return [self.masters.offset_of(step.piece) for step in self._stepper.steps]

    def _scratch_for(self, threads: int) -> list[ScratchBuffer]:
        """Return a scratch buffer for each of these threads that can get a piece."""
        count = max(1, min(threads, len(self._stepper.steps)))
        dtype = sum_dtype(getattr(torch, self.spec.aggregation.wire.gradient_dtype))
        while len(self._scratch) < count:
            self._scratch.append(ScratchBuffer(self.schema, self._stepper.largest, dtype))
        return self._scratch[:count]

    def _append_buffers(self, page: Page) -> None:
        page.section[self._split :] = self.buffers.section

    def _store(self) -> MasterWeights:
        return MasterWeights(self._trainable_slots(), self._split)

    def _trainable_slots(self) -> tuple[Slot, ...]:
        return self.schema.moving[: len(self.schema.trainable)]
