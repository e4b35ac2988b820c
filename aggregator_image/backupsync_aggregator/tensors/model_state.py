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
from functools import cached_property
from typing import Any

import torch

from backupsync.errors import BackupSyncError, CheckpointError
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import GroupValues
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.quantization import delta_form
from backupsync.protocol.wire.schema import Schema, Slot
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync.spec import JobSpec
from backupsync_aggregator.telemetry.clocks import UpdateStats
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
)
from backupsync_aggregator.tensors.job_optimizer import job_optimizer, only_from_torch
from backupsync_aggregator.tensors.learning_rate import LearningRate
from backupsync_aggregator.tensors.optimizer_step import (
    OptimizerPiece,
    PiecewiseOptimizer,
    Scalars,
    states_by_position,
)
from backupsync_aggregator.tensors.optimizer_trial import trial_states
from backupsync_aggregator.tensors.parallel import EarlyRead, run_in_order
from backupsync_aggregator.tensors.training_spec_checks import check_training, refuse_infinite
from backupsync_aggregator.tensors.update_plan import UpdatePlan, needs_norm, plan_update, record_noise


class ModelState:
    """Everything that an update changes: the parameters, the buffers, the optimizer's state and the EMA.

    It is created by `initial`, or from a checkpoint with `restore`. One thread calls it, although `apply`
    spreads its work over several. The result must depend only on the gradients and their order, never on the
    number of threads, because a replay compares it bit for bit. Parameter bytes that were handed out for
    workers stay unchanged for as long as anything refers to them.
    """

    def __init__(
        self,
        schema: Schema,
        spec: JobSpec,
        moving: Buffer,
        frozen: Buffer,
        program_optimizer: OptimizerDescription | None,
    ) -> None:
        if not spec.aggregation.shard_replicas:  # a shard has only slices; its aggregator checks the model
            check_training(spec.training, schema, spec.aggregation.outer_optimizer)
        self._has_local_steps = spec.aggregation.steps > 1
        """If so, workers apply the schedule and clip, and send differences, not gradients."""
        self.schema = schema
        self.spec = spec
        self.program_optimizer = program_optimizer
        self.optimizer = job_optimizer(spec, schema, program_optimizer)
        self.earlier_schemas: tuple[str, ...] = ()
        """The hashes of earlier schemas. A new worker builds the original model, and so may join with one."""
        self.updates = 0
        self._pool = ThreadPoolExecutor(thread_name_prefix="update")
        self._trainable_bytes = schema.section_bytes(schema.moving[: len(schema.trainable)])
        self._frozen = copy_in(frozen)
        given = copy_in(moving)
        self.buffers = BufferState(schema, given[self._trainable_bytes :], local_steps=self._has_local_steps)
        self.masters = self._store()
        self.masters.load(given)
        self.average = self._store() if spec.training.ema_decay is not None else None
        if self.average is not None:
            self.average.copy_from(self.masters)
        self._stepper = PiecewiseOptimizer(self.optimizer, schema.trainable, self.masters)
        self.rate = LearningRate(
            spec.training, spec.reference_workers, spec.aggregation.steps, program_optimizer
        )
        self._pages = PagePool(self._trainable_bytes + len(self.buffers.section))
        self._scratch: list[ScratchBuffer] = []
        """Each update thread's memory for pieces of the mean gradient."""
        self._scratch_dtype = torch.float32
        self._publish_next()
        self.quantized = self._quantize(None)
        """The parameters as the workers hold them; None unless they are sent compressed."""

    @classmethod
    def initial(
        cls,
        schema: Schema,
        spec: JobSpec,
        moving: Buffer,
        frozen: Buffer,
        program_optimizer: OptimizerDescription | None = None,
    ) -> "ModelState":
        """Create the state from a model's sections. Raises ManifestError, or BackupSyncError for a size."""
        for name, data, slots in (("moving", moving, schema.moving), ("frozen", frozen, schema.frozen)):
            size = memoryview(data).nbytes
            wanted = schema.section_bytes(slots)
            if size != wanted:
                raise BackupSyncError(
                    f"the model's initial {name} tensors have {size} bytes, expected {wanted}"
                )
        state = cls(schema, spec, moving, frozen, program_optimizer)
        if state._has_local_steps or spec.aggregation.wire.compresses:
            refuse_infinite(state.masters.infinite(), spec)
        return state

    def knows(self, schema: Schema) -> bool:
        """Whether `schema`, a model's tensor list, is the job's current one or an earlier one."""
        return schema.hash == self.schema.hash or schema.hash.hex() in self.earlier_schemas

    @property
    def averaged(self) -> bool:
        """Whether the job keeps an exponential moving average (EMA) of the parameters."""
        return self.average is not None

    def published(self) -> memoryview:
        """Return the bytes of the trainable tensors and buffers, which stay unchanged while referenced."""
        return self._published

    def share(self) -> None:
        """Keep the parameters for workers in shared memory from now on, so that local ones can map them."""
        self._pages = PagePool(self._trainable_bytes + len(self.buffers.section), shared=True)
        self._publish_next()

    @property
    def shared_memory(self) -> SharedMemory | None:
        """The shared memory with exactly the bytes of `published()`, if the parameters are kept in one."""
        return self._shared_memory

    def frozen_section(self) -> memoryview:
        """Return the packed bytes of the model's frozen tensors, read-only."""
        return read_only(self._frozen)

    @cached_property
    def frozen_digest(self) -> bytes:
        """The SHA-256 of the packed bytes of the model's frozen tensors."""
        return hashlib.sha256(self.frozen_section()).digest()

    def evaluation_section(self) -> memoryview:
        """Return the parameter bytes to evaluate: the EMA if there is one, with the current buffers."""
        if self.average is None:
            return self._published
        page = self._pages.take()
        self.average.store(page.section)
        self._append_buffers(page)
        return self._pages.publish(page)

    def digest(self) -> str:
        """Return the SHA-256 (hex) of the moving section without program state, which may hold times."""
        size = len(self._published) - self.schema.program_state_bytes
        return hashlib.sha256(self._published[:size]).hexdigest()

    def apply(
        self,
        gradients: Sequence[WeightedGradient],
        examples_before: int,
        threads: int = 1,
        *,
        extra: int = 0,
        missing: float = 0,
        mini_batches: int | None = None,
        scheduled: GroupValues = (),
    ) -> UpdateStats:
        """Average `gradients` in the given order, take one optimizer step, and publish the result.

        See `plan_update` for the arguments. Raises ValueError, before any change, for another model's
        gradients.
        """
        mean = GradientMean(self.schema, gradients)
        written, rescaled = self.buffers.average(gradients)
        needed = needs_norm(self.spec, self.updates, gradients)
        norm = math.sqrt(self.squared_norm(mean, threads)) if needed else None
        noise = record_noise(self.rate, gradients, norm)
        sizes = [gradient.examples for gradient in gradients]
        plan = plan_update(
            self.spec,
            self.rate,
            self.schema,
            sizes,
            examples_before,
            norm,
            extra,
            missing,
            mini_batches,
            scheduled,
        )
        self.step(mean, plan, written, threads, rescaled=rescaled)
        return UpdateStats(plan.learning_rate, plan.scale, noise, bool(rescaled))

    def squared_norm(self, mean: GradientMean, threads: int) -> float:
        """Return the squared 2-norm of the mean gradient, which is the same for any number of `threads`."""
        squares = list[float]()

        def add_square(step: OptimizerPiece, scratch: ScratchBuffer) -> None:
            squares.append(mean.square(step.piece.parts, scratch))

        self._use_dtype_of(mean)
        run_in_order(add_square, self._stepper.pieces, self._pool, self._scratch_for(threads))
        return math.fsum(squares)  # which is exact, and so the same in any order

    def step(
        self,
        mean: GradientMean,
        plan: UpdatePlan,
        written: Mapping[int, torch.Tensor],
        threads: int,
        *,
        rescaled: Collection[str] = (),
        reads: Sequence[EarlyRead] = (),
    ) -> None:
        """Step the optimizer with the mean gradient, and publish the new parameters.

        The values that the program has `written` into trainable tensors are applied first. The `rescaled`
        buffers of `spectral_norm` are then fitted to the new weights. Each of `reads` is delivered as soon as
        it is updated. The parameters are stepped in that order, which does not affect their values.
        """
        if plan.groups:
            mean.scale = plan.scale
            mean.largest = self.spec.training.clip_mean_value
            self._stepper.set(plan.groups)
        decay = self._decay()
        masks = self.averaged and self._has_infinite_masks
        is_coupled = self.optimizer.couples_tensors

        def apply(step: OptimizerPiece, scratch: ScratchBuffer) -> None:
            if written:
                step.overwrite(written)
            self._stepper.apply(step, mean.take(step.piece.parts, scratch))

        def change(step: OptimizerPiece, scratch: ScratchBuffer) -> None:
            if not is_coupled:
                apply(step, scratch)
            if self.average is not None:
                self.average.lerp_piece(self.masters, 1 - decay, step.piece, masks=masks)

        self._use_dtype_of(mean)
        if is_coupled:  # the first pass moves the weights into memory that no worker reads
            self._publish_next(apply, threads)
            self._stepper.step_coupled()
        self._publish_next(change, threads, rescaled, reads)
        self.updates += 1
        if self.quantized is not None:
            self.quantized.follow(self._published)

    def optimizer_state(self) -> tuple[dict[str, torch.Tensor], dict[str, dict[str, Any]]]:
        """Return the optimizer's tensors and its other state for a checkpoint, both by parameter index."""
        return self._stepper.state()

    def group_state(self) -> dict[str, dict[str, Any]]:
        """Return the state that the optimizer keeps in its parameter groups, by the group's index."""
        return self._stepper.group_state()

    def change_optimizer(self, program_optimizer: OptimizerDescription) -> None:
        """Continue with an edited optimizer, for which `state_mismatch` has found nothing."""
        self.rate.change_optimizer(program_optimizer)
        named, scalars = self.optimizer_state()
        groups = self.group_state()
        self.program_optimizer = program_optimizer
        self.optimizer = program_optimizer
        self._stepper.build(program_optimizer)
        self._stepper.restore(named, scalars, groups)

    def restore(
        self,
        updates: int,
        named: Mapping[str, torch.Tensor],
        scalars: Scalars,
        quantized: Buffer | None = None,
        groups: Scalars | None = None,
    ) -> None:
        """Restore the results of `optimizer_state` and `group_state`, and publish the weights.

        Raises CheckpointError if the manifest's optimizer needs a different state.
        """
        if self.program_optimizer is None:
            self._check_keys(states_by_position(named, scalars))
        if not only_from_torch(self.optimizer):  # its constructor may copy the weights, which are new
            self._stepper.build(self.optimizer)
        self._stepper.restore(named, scalars, groups or {})
        self.updates = updates
        self.rate.updates = updates
        self._publish_next()
        self.quantized = self._quantize(quantized)

    def _check_keys(self, states: Mapping[int, Mapping[str, Any]]) -> None:
        # A scheduled momentum needs state.
        scheduled = () if self._has_local_steps else self.rate.at(0, 1).groups
        for position, needed in enumerate(
            trial_states(self.optimizer, self.schema.trainable, scheduled) or ()
        ):
            if position in states and states[position].keys() != needed.keys():
                raise CheckpointError(
                    f"checkpoint: the saved optimizer state has the keys {sorted(states[position])}, but "
                    f"spec.training.optimizer now needs {sorted(needed)}: restore its original arguments, "
                    "or set spec.checkpoint.path to a new directory to start from scratch"
                )

    def _quantize(self, kept: Buffer | None) -> QuantizedParameters | None:
        wire = self.spec.aggregation.wire
        if not wire.compresses:
            return None
        return QuantizedParameters(self.schema, wire.chunk_bytes, kept or self._published, delta_form(wire))

    def frozen_tensors(self) -> list[torch.Tensor]:
        """Return the model's frozen tensors in the schema's order, as views that can be written to."""
        return [slot_view(self._frozen, slot) for slot in self.schema.frozen]

    @cached_property
    def _has_infinite_masks(self) -> bool:
        return bool(self.masters.infinite())

    def _decay(self) -> float:
        """Return the EMA decay, which starts small: min(`emaDecay`, (1+t)/(10+t)) after t updates."""
        decay = self.spec.training.ema_decay or 0.0
        return min(decay, (1 + self.updates) / (10 + self.updates))

    def _publish_next(
        self,
        change: Callable[[OptimizerPiece, ScratchBuffer], None] = lambda *_: None,
        threads: int = 1,
        rescaled: Collection[str] = (),
        reads: Sequence[EarlyRead] = (),
    ) -> None:
        """Apply `change` piece by piece and publish the result, in place if nothing refers to the old."""
        self._published = memoryview(b"")
        page = self._pages.take()
        self.masters.move_into(page.section)
        published = self._pages.publish(page)
        pieces, pieces_needed = self._order_pieces(reads)
        unread = deque(zip(pieces_needed, reads, strict=True))

        def update(step: OptimizerPiece, scratch: ScratchBuffer) -> None:
            with torch.no_grad():
                self.masters.carry_over(step.piece)
                change(step, scratch)
                self.masters.round_into(page.section, step.piece)

        def serve_reads(pieces_done: int) -> None:
            while unread and unread[0][0] <= pieces_done:
                _, read = unread.popleft()
                read.receive(published[read.offset : read.offset + read.size])

        run_in_order(update, pieces, self._pool, self._scratch_for(threads), serve_reads)
        self.buffers.fit(rescaled, self.masters.views.__getitem__)
        self._append_buffers(page)
        self._published = published
        self._shared_memory = page.shared

    def _order_pieces(self, reads: Sequence[EarlyRead]) -> tuple[list[OptimizerPiece], list[int]]:
        """Return the pieces in the order of `reads`, and how many must be done before each read."""
        pieces = self._stepper.pieces
        ordered = dict[OptimizerPiece, None]()
        pieces_needed = []
        for read in reads:
            first = bisect_right(self._piece_offsets, read.offset) - 1
            end = bisect_left(self._piece_offsets, read.offset + read.size)
            ordered |= dict.fromkeys(pieces[first:end])
            pieces_needed.append(len(ordered))
        return list(ordered | dict.fromkeys(pieces)), pieces_needed

    @cached_property
    def _piece_offsets(self) -> list[int]:
        return [self.masters.offset_of(step.piece) for step in self._stepper.pieces]

    def _use_dtype_of(self, mean: GradientMean) -> None:
        if mean.dtype is not self._scratch_dtype:
            self._scratch_dtype = mean.dtype
            self._scratch.clear()

    def _scratch_for(self, threads: int) -> list[ScratchBuffer]:
        """Return one scratch buffer for each thread that the optimizer step uses."""
        count = max(1, min(threads, len(self._stepper.pieces)))
        while len(self._scratch) < count:
            self._scratch.append(ScratchBuffer(self.schema, self._stepper.largest_piece, self._scratch_dtype))
        return self._scratch[:count]

    def _append_buffers(self, page: Page) -> None:
        page.section[self._trainable_bytes :] = self.buffers.section

    def _store(self) -> MasterWeights:
        return MasterWeights(self._trainable_slots(), self._trainable_bytes)

    def _trainable_slots(self) -> tuple[Slot, ...]:
        return self.schema.moving[: len(self.schema.trainable)]
