"""A model whose parameters are on shards, and whose buffers are in the aggregator."""

import hashlib
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import chain, count, repeat

import torch

from backupsync.errors import BackupSyncError
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.partition import Partition, Piece, assign_owners
from backupsync.protocol.wire.schema import Schema, Section, without_program_state
from backupsync.runtime.exit_codes import COUPLES_TENSORS
from backupsync.runtime.malloc_tuning import release_freed_memory
from backupsync.spec import ManifestError, Problem
from backupsync_aggregator.checkpoints.model_change_migration import cast_to_state
from backupsync_aggregator.checkpoints.serialization import (
    CheckpointContents,
    SavedState,
    StateCopy,
    build_document,
    copy_tensors,
    saved_tensor,
    state_key,
)
from backupsync_aggregator.checkpoints.tensor_files import StreamedTensor, Tensors, bytes_of
from backupsync_aggregator.program_code import OPTIMIZER_FILES
from backupsync_aggregator.store.copied_parts import CopiedParts
from backupsync_aggregator.store.shard_checkpoints import ShardCheckpoints
from backupsync_aggregator.store.shard_parts import ShardParts
from backupsync_aggregator.store.shard_transfer import (
    Writer,
    read,
    require_success,
    section_ranges,
)
from backupsync_aggregator.tensors.buffer_mean import BufferState
from backupsync_aggregator.tensors.flat_storage import DTYPES, copy_in, slot_view
from backupsync_aggregator.tensors.job_optimizer import class_path, job_optimizer, stepped_whole
from backupsync_aggregator.tensors.training_spec_checks import check_training

_SNAPSHOTS = count()


class Snapshot:
    """A copy of the parameters that the parameter server's shards keep for as long as this object lives."""

    def __init__(self, parts: ShardParts, partition: Partition, buffers: Buffer, *, averaged: bool) -> None:
        self._parts = parts
        self._partition = partition
        self._buffers = buffers
        self._number = next(_SNAPSHOTS)
        parts.links.command(shard.TakeSnapshot(self._number, averaged), urgent=False)
        release = shard.ReleaseSnapshot(self._number)
        finalizer = weakref.finalize(self, parts.links.command, release, urgent=False)
        finalizer.atexit = False

    def state_dict(self) -> Tensors:
        """Return the model's `state_dict`, with a separate key for every alias of a tied weight."""
        schema = self._partition.schema
        buffers = copy_in(self._buffers)
        tensors = chain[tuple[TensorEntry, torch.Tensor | StreamedTensor]](
            self._streamed("moving"),
            ((slot.entry, slot_view(buffers, slot)) for slot in without_program_state(schema.buffer_slots)),
            self._streamed("frozen"),
        )
        return {name: tensor for entry, tensor in tensors for name in (entry.name, *entry.aliases)}

    def digest(self, *sections: Section) -> str:
        """Return the SHA-256 (hex) of the snapshot's trainable tensors and buffers, frozen ones, or both."""
        digest = hashlib.sha256()
        for section in sections:
            for piece in self._read(section, self._partition.pieces(section)):
                digest.update(piece)
            if section == "moving":
                digest.update(
                    self._buffers[: len(self._buffers) - self._partition.schema.program_state_bytes]
                )
        return digest.hexdigest()

    def _streamed(self, section: Section) -> Iterator[tuple[TensorEntry, StreamedTensor]]:
        for entry, *_ in self._partition.slots(section):
            pieces = partial(self._read, section, self._partition.pieces_of(entry))
            yield entry, StreamedTensor(DTYPES[entry.dtype], entry.shape, pieces)

    def _read(self, section: Section, pieces: Iterable[Piece]) -> Iterator[Buffer]:
        return read(self._parts, section_ranges(shard.snapshot_key(self._number, section), pieces))


@dataclass(frozen=True)
class _ShardedCopy:
    """A copy of the job's state for a background checkpoint write, most of which the shards hold."""

    parts: ShardParts
    copied: CopiedParts
    state: ShardCheckpoints
    own: SavedState
    buffer_section: bytes

    @property
    def schema(self) -> Schema:
        return self.own.schema

    def checkpoint(self, folder: str) -> CheckpointContents:
        return self.state.save(self.own, self.buffer_section, folder, self.copied)

    def serve(self) -> bool:
        return self.parts.serve_copy()

    def release(self) -> None:
        self.parts.release_copy()


class ShardedModel:
    """What `ModelState` is without shards. Any call that reads from the shards may raise ShardLost."""

    quantized = shared_memory = None

    def __init__(self, parts: ShardParts, saved: SavedState) -> None:
        """Divide the model without sending it yet. Raises ManifestError if the manifest does not fit."""
        self.spec = saved.spec
        self.schema = saved.schema
        check_training(self.spec.training, self.schema, self.spec.aggregation.outer_optimizer)
        self.program_optimizer = saved.program_optimizer
        _refuse_coupled(self.optimizer, parts.count)
        self.updates: int = saved.document["updates"]
        self.frozen_digest = b""
        self._earlier_schemas = tuple(saved.document.get("earlier_schemas", ()))
        self._parts = parts
        self.partition = divide(self.optimizer, self.schema, parts.count, allow_empty=parts.links.is_auto)
        self.state = ShardCheckpoints(parts, self.partition)
        self._set_buffers({})

    @property
    def optimizer(self) -> OptimizerDescription:
        """The optimizer that the shards run."""
        return job_optimizer(self.spec, self.schema, self.program_optimizer)

    @property
    def averaged(self) -> bool:
        """Whether the job keeps an exponential moving average (EMA) of the parameters."""
        return self.spec.training.ema_decay is not None

    def knows(self, schema: Schema) -> bool:
        """Whether the tensor layout `schema` is the current one, or one from before a freeze or unfreeze."""
        return schema.hash == self.schema.hash or schema.hash.hex() in self._earlier_schemas

    def published(self) -> memoryview:
        """Return the bytes of the model's buffers, which the aggregator serves; shards serve the rest."""
        return self._published

    def publish_buffers(self) -> None:
        """Copy the model's buffers, such as BatchNorm statistics, as the version to send to workers."""
        self._published = memoryview(bytes(bytes_of(self.buffers.section)))

    def frozen_section(self) -> memoryview:
        """Return no bytes, because the shards hold all frozen tensors."""
        return memoryview(b"")

    def snapshot(self, *, averaged: bool = False) -> Snapshot:
        """Make the shards keep the current parameters, or their EMA, while the returned object lives."""
        return Snapshot(self._parts, self.partition, self._published, averaged=averaged)

    def digest(self) -> str:
        """Return the SHA-256 (hex) of the trainable parameters, read from the shards, and the buffers."""
        return self.snapshot().digest("moving")

    def state_dict(self, *, averaged: bool) -> Tensors:
        """Return the model's `state_dict` in its own dtypes; with `averaged`, that of its moving average."""
        return self.snapshot(averaged=averaged).state_dict()

    def load(self, saved: SavedState) -> None:
        """Fill the shards and the buffers from a checkpoint. Raises CheckpointError."""
        release_freed_memory()  # pieces that are converted from 16 bits would fragment the heap
        self.state.load(saved)
        self._set_buffers(
            {
                entry.name: saved_tensor(saved.tensors, state_key(entry), entry.shape)
                for entry in self.schema.buffers
            }
        )
        self.frozen_digest = _frozen_digest(saved)

    def checkpoint(self, folder: str) -> CheckpointContents:
        """Have the shards save their state in `folder`; return what the aggregator must write there."""
        return self.state.save(self._own_state(), bytes(self._published), folder)

    def copy(self, wake: Callable[[], None]) -> StateCopy | None:
        """Have the shards copy their state for a background write; None if they have no room now."""
        copied = self._parts.copy_state(wake)
        if copied is None:
            return None
        return _ShardedCopy(self._parts, copied, self.state, self._own_state(), bytes(self._published))

    def _own_state(self) -> SavedState:
        """Return a copy of what the aggregator adds to a checkpoint: the model's buffers and metadata."""
        document = build_document(
            self.spec, self.schema, self.program_optimizer, self.updates, self._earlier_schemas
        )
        buffers = dict(zip(map(state_key, self.schema.buffers), self.buffers.tensors(), strict=True))
        return SavedState(self.spec, self.schema, document, copy_tensors(buffers))

    def change_roles(self, schema: Schema, added: Mapping[str, torch.Tensor]) -> None:
        """Switch all shards to `schema`, with the `added` buffers. Raises ManifestError."""
        check_training(self.spec.training, schema, self.spec.aggregation.outer_optimizer)
        before = {entry.name: entry for entry in self.schema.entries}
        values = dict(zip((entry.name for entry in self.schema.buffers), self.buffers.tensors(), strict=True))
        values |= added
        values |= {
            entry.name: self.state.fetch(before[entry.name])
            for entry in schema.buffers
            if entry.name not in values
        }
        groups = self.state.group_state(self.program_optimizer)
        self._earlier_schemas += (self.schema.hash.hex(),)
        self.partition = Partition(schema, self.partition.owners, self._parts.count)
        self.schema = schema
        self.state = ShardCheckpoints(self._parts, self.partition)
        writer = Writer(self._parts)
        for entry in schema.trainable:
            if entry.name in values:
                self.state.scatter(writer, state_key(entry), entry, values[entry.name])
        require_success(
            self._parts.ask_all(shard.ChangeRoles(part.entries, groups) for part in self.partition.parts)
        )
        self._set_buffers(values)

    def change_optimizer(self, program_optimizer: OptimizerDescription) -> None:
        """Switch all shards to an edited optimizer, for which `state_mismatch` has found nothing."""
        _refuse_coupled(program_optimizer, self._parts.count)
        change = shard.ChangeOptimizer(program_optimizer, OPTIMIZER_FILES.of_job)
        require_success(self._parts.ask_all(repeat(change)))
        self.program_optimizer = program_optimizer

    def _set_buffers(self, values: Mapping[str, torch.Tensor]) -> None:
        zeros = torch.zeros(self.schema.section_bytes(self.schema.buffer_slots), dtype=torch.uint8)
        self.buffers = BufferState(self.schema, zeros, local_steps=self.spec.aggregation.steps > 1)
        for entry, view in zip(self.schema.buffers, self.buffers.tensors(), strict=True):
            if entry.name in values:
                view.copy_(cast_to_state(values[entry.name], entry))
        self.publish_buffers()


def _refuse_coupled(optimizer: OptimizerDescription, shards: int) -> None:
    if optimizer.couples_tensors:
        classes = ", ".join(map(class_path, optimizer.optimizers))
        raise BackupSyncError(
            f"spec.aggregation.shards = {shards}: {COUPLES_TENSORS} ({classes}), so one process must step "
            "all of them; remove shards and mirrorShards"
        )


def divide(
    optimizer: OptimizerDescription, schema: Schema, shards: int, *, allow_empty: bool = False
) -> Partition:
    """Divide the model among `shards`. Unless `allow_empty`, raises ManifestError if one gets nothing."""
    whole = stepped_whole(optimizer)

    def can_slice(entry: TensorEntry) -> bool:
        return entry.name not in whole

    assign = partial(assign_owners, schema, can_slice=can_slice)

    def fits(count: int) -> bool:
        owners = assign(count)
        used_shards = {index for held in owners.values() for index in held}
        return len(used_shards) == count

    if not allow_empty and not fits(shards):
        most = next(count for count in range(shards - 1, 0, -1) if fits(count))
        why = "this model is too small for so many shards"
        if not all(map(can_slice, schema.trainable)):
            why = (
                "the optimizer cannot split a tensor between shards, and this model has too few tensors "
                "for so many shards"
            )
        raise ManifestError(
            "manifest", [Problem("spec.aggregation.shards", str(shards), f"{why}; set it to at most {most}")]
        )
    return Partition(schema, assign(shards), shards)


def _frozen_digest(saved: SavedState) -> bytes:
    """Return the SHA-256 of the packed bytes of a checkpoint's frozen tensors, as a worker computes it."""
    digest = hashlib.sha256()
    for slot in saved.schema.frozen:
        digest.update(bytes_of(saved.tensors[state_key(slot.entry)].to(DTYPES[slot.entry.dtype])))
        digest.update(bytes(saved.schema.section_bytes((slot,)) - slot.offset - slot.size))
    return digest.digest()
