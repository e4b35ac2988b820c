"""Converts between the checkpoint of a whole model and the states of its shards.

Shards that can reach the job's checkpoints write their own files at the same time. Otherwise, as with a
ReadWriteOnce volume, they send their state through the aggregator, which writes one file.
"""

import logging
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from itertools import chain, repeat
from typing import Any, NamedTuple

import msgspec
import torch

from backupsync.checkpoints.layout import AGGREGATOR_STATE, SCRATCH, shard_state_file
from backupsync.checkpoints.shard_files import SHARDED_FORMAT, StoredPiece, StoredTensor, in_aligned_order
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import TensorEntry
from backupsync.protocol.wire.optimizer_description import OptimizerDescription
from backupsync.protocol.wire.partition import Partition
from backupsync.protocol.wire.schema import chunks
from backupsync_aggregator.checkpoints.directory import NO_SPACE_ERRORS
from backupsync_aggregator.checkpoints.serialization import (
    GROUP_STATE,
    QUANTIZED,
    CheckpointContents,
    SavedState,
    build_document,
    saved_tensor,
    state_dtype,
    state_key,
    with_optimizer_state,
)
from backupsync_aggregator.checkpoints.tensor_files import DTYPES as STORED_DTYPES
from backupsync_aggregator.checkpoints.tensor_files import StreamedTensor, bytes_of, entry_of
from backupsync_aggregator.program_code import OPTIMIZER_FILES
from backupsync_aggregator.store.copied_parts import CopiedParts
from backupsync_aggregator.store.shard_parts import PartMoved, ShardParts
from backupsync_aggregator.store.shard_transfer import (
    ByteRange,
    Writer,
    read,
    require_success,
    section_ranges,
    take,
    whole,
)
from backupsync_aggregator.tensors.flat_storage import DTYPES, copy_in
from backupsync_aggregator.tensors.job_optimizer import only_from_torch

_log = logging.getLogger(__name__)


class _RemoteTensor(NamedTuple):
    """A checkpoint tensor whose data is byte ranges on parameter server shards, or bytes held locally."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    ranges: Sequence[ByteRange | bytes]

    @property
    def size(self) -> int:
        """The tensor's size in bytes."""
        return math.prod(self.shape) * self.dtype.itemsize


class ShardCheckpoints:
    """Saves the state of the parameter server's shards to a checkpoint, and restores it from one.

    `sharded_model.py` creates it for one way of dividing the model among the shards. It is called on the
    event loop, except for `save` with `copied`, which runs on the thread that writes the checkpoint. A
    checkpoint must load into any number of shards. Any call may raise ShardLost.
    """

    def __init__(self, parts: ShardParts, partition: Partition) -> None:
        self._parts = parts
        self._partition = partition
        self._schema = partition.schema
        self._positions = [
            {entry.name: str(position) for position, entry in enumerate(part.trainable)}
            for part in partition.parts
        ]
        """For each shard, the position of each trainable tensor, as in the keys of its optimizer state."""

    def fetch(self, entry: TensorEntry) -> torch.Tensor:
        """Read one whole parameter from the shards, in the dtype in which a checkpoint stores it."""
        dtype, shape, ranges = self._remote(state_key(entry), entry)
        return copy_in(b"".join(read(self._parts, ranges))).view(dtype).view(shape)

    def scatter(self, writer: Writer, key: str, entry: TensorEntry, value: torch.Tensor) -> None:
        """Send each shard, under `key`, its slice of a tensor that has the shape of `entry`."""
        for index, part in self._slices(entry, value):
            writer.write(index, key, part, state_dtype(entry))

    def load(self, saved: SavedState) -> None:
        """Fill the shards from a checkpoint. Raises CheckpointError."""
        writer = Writer(self._parts)
        spec = saved.spec
        tensors = saved.tensors
        for entry in self._schema.entries:
            keys = [state_key(entry)] if entry.name in self._partition.slices else []
            if spec.training.ema_decay is not None and f"average.{entry.name}" in tensors:
                keys.append(f"average.{entry.name}")
            for key in keys:
                self.scatter(writer, key, entry, saved_tensor(tensors, key, entry.shape))
        if spec.aggregation.wire.compresses and QUANTIZED in tensors:
            self._scatter_section(writer, QUANTIZED, bytes_of(tensors[QUANTIZED]))
        scalars = self._scatter_optimizer(writer, saved)
        updates = saved.document["updates"]
        optimizer = saved.program_optimizer
        groups = saved.document.get(GROUP_STATE, {})
        documents = (
            with_optimizer_state(build_document(spec, part, optimizer, updates), part_scalars, groups)
            for part, part_scalars in zip(self._partition.parts, scalars, strict=True)
        )
        dtype = self._schema.wire_for(spec.aggregation.wire).dtype
        files = OPTIMIZER_FILES.of_job
        require_success(self._parts.ask_all(shard.Restore(document, dtype, files) for document in documents))

    def save(
        self, own: SavedState, buffer_section: bytes, folder: str, copied: CopiedParts | None = None
    ) -> CheckpointContents:
        """Save the shards' live or `copied` state in `folder`; return what the aggregator must write.

        Unless all shards can write their own files, the result streams their tensors, which must be read in
        order. `own` is the aggregator's state, and `buffer_section` is saved only with compression.
        """
        parts: ShardParts | CopiedParts = copied or self._parts
        schema = self._schema
        spec = own.spec
        remote: dict[str, _RemoteTensor] = {}
        roles = ("trainable",) if spec.training.ema_decay is None else ("trainable", "average")
        for role in roles:
            for entry in schema.trainable:
                key = f"{role}.{entry.name}"
                remote[key] = self._remote(key, entry)
        remote |= {
            key: _RemoteTensor(tensor.dtype, tuple(tensor.shape), [bytes(bytes_of(tensor))])
            for key, tensor in own.tensors.items()
        }
        for slot in schema.frozen:
            key = state_key(slot.entry)
            remote[key] = self._remote(key, slot.entry)
        listed = parts.ask_all(repeat(shard.ListState()))
        optimizer, scalars = self._gather_optimizer(listed)
        remote |= optimizer
        if spec.aggregation.wire.compresses:
            ranges = [
                *section_ranges(QUANTIZED, self._partition.pieces("moving")),
                buffer_section,
            ]
            remote[QUANTIZED] = _RemoteTensor(torch.uint8, (schema.section_bytes(schema.moving),), ranges)
        document = with_optimizer_state(
            own.document, scalars, self._gather_groups(own.program_optimizer, listed)
        )
        if digests := self._write_on_shards(folder, copied):
            return self._index(remote, document, digests)
        # One read for all tensors, so that each small one does not wait for a busy shard in turn.
        # They must therefore arrive in the order in which the file is written.
        remote = in_aligned_order(remote, lambda tensor: tensor.dtype.itemsize)
        all_ranges = chain.from_iterable(tensor.ranges for tensor in remote.values())
        pieces = read(self._parts, all_ranges) if copied is None else read(copied, all_ranges)
        streamed = {
            key: StreamedTensor(tensor.dtype, tensor.shape, partial(take, pieces, tensor.size))
            for key, tensor in remote.items()
        }
        return CheckpointContents(document, streamed)

    def group_state(self, program_optimizer: OptimizerDescription | None) -> dict[str, dict[str, Any]]:
        """Return the state that the shards' optimizers keep in their parameter groups."""
        if program_optimizer is None or only_from_torch(program_optimizer):
            return {}
        return self._gather_groups(program_optimizer, self._parts.ask_all(repeat(shard.ListState())))

    def _gather_groups(
        self, program_optimizer: OptimizerDescription | None, listed: Sequence[shard.Reply]
    ) -> dict[str, dict[str, Any]]:
        """Take each group's state from a shard that trains one of its tensors, or else from any."""
        states = {index: values for reply in listed for index, values in reply.groups.items()}
        for index, group in enumerate(program_optimizer.groups if program_optimizer else ()):
            for reply, trained in zip(listed, self._positions, strict=True):
                if str(index) in reply.groups and not trained.keys().isdisjoint(group.parameters):
                    states[str(index)] = reply.groups[str(index)]
        return states

    def _write_on_shards(self, folder: str, copied: CopiedParts | None) -> dict[str, str]:
        """Make each shard write its file; return the digests by file name, or {} if any cannot."""
        live = [part.primary for part in self._parts.all] if copied is None else copied.primaries
        if not all(link.hello.writes_checkpoints and not link.write_failed for link in live):
            return {}
        names = [shard_state_file(index, len(live)) for index in range(len(live))]
        questions = [shard.Save(f"{folder}/{name}") for name in names]
        replies = self._save_current(questions) if copied is None else copied.ask_all(questions)
        if replies is None:
            return {}
        for link, reply in zip(live, replies, strict=True):
            if reply.error and not _is_volume_full(folder, reply.error):
                link.write_failed = True
                _log.warning(
                    "%s cannot write checkpoints, so the aggregator now writes them: %s",
                    link.name,
                    reply.error,
                )
        if any(reply.error for reply in replies):
            return {}
        return {name: reply.digest for name, reply in zip(names, replies, strict=True)}

    def _save_current(self, questions: Sequence[shard.Save]) -> list[shard.Reply] | None:
        """Have the shards save their live state, and return their replies; None after a failover."""
        try:
            with self._parts.without_failover():  # the old primary may still be writing its file
                return self._parts.ask_all(questions)
        except PartMoved:
            self._parts.ask_all(repeat(shard.Ping()))  # the other files can be removed once they are written
            return None

    def _index(
        self, remote: Mapping[str, _RemoteTensor], document: dict[str, Any], digests: dict[str, str]
    ) -> CheckpointContents:
        """Return the aggregator's files, which say where the pieces of the `remote` tensors are stored."""
        own: dict[str, torch.Tensor] = {}

        def stored(key: str, piece: ByteRange | bytes) -> StoredPiece:
            if isinstance(piece, ByteRange):
                return StoredPiece(
                    shard_state_file(piece.part, self._parts.count), piece.key, piece.offset, piece.size
                )
            if piece == bytes(len(piece)):
                return StoredPiece(None, "", 0, len(piece))
            own[key] = copy_in(piece)
            return StoredPiece(AGGREGATOR_STATE, key, 0, len(piece))

        tensors = {
            key: StoredTensor(STORED_DTYPES[dtype], shape, tuple(stored(key, piece) for piece in ranges))
            for key, (dtype, shape, ranges) in remote.items()
        }
        document |= {"format": SHARDED_FORMAT, "tensors": msgspec.to_builtins(tensors)}
        return CheckpointContents(document, own, AGGREGATOR_STATE, digests)

    def _slices(self, entry: TensorEntry, value: torch.Tensor) -> Iterator[tuple[int, torch.Tensor]]:
        """Yield the index of each shard that holds `entry`, with its slice of `value` (a scalar in full)."""
        slices = self._partition.slices[entry.name]
        flat = value.reshape(-1) if len(slices) > 1 and value.dim() else None
        for index, start, stop in slices:
            yield index, value if flat is None else flat[start:stop]

    def _remote(self, key: str, entry: TensorEntry) -> _RemoteTensor:
        dtype = state_dtype(entry)
        ranges = [
            ByteRange(index, key, 0, (stop - start) * dtype.itemsize)
            for index, start, stop in self._partition.slices[entry.name]
        ]
        return _RemoteTensor(dtype, entry.shape, ranges)

    def _scatter_section(self, writer: Writer, key: str, moving: Buffer) -> None:
        at = 0
        sizes = [self._partition.section_bytes(index, "moving") for index in range(self._parts.count)]
        for index, offset, size in self._partition.pieces("moving"):
            if index is not None:
                pieces = (
                    moving[at + begin : at + begin + n] for begin, n in chunks(size, shard.TRANSFER_BYTES)
                )
                writer.write_bytes(index, entry_of(key, torch.uint8, (sizes[index],)), pieces, offset)
            at += size

    def _scatter_optimizer(self, writer: Writer, saved: SavedState) -> list[dict[str, Any]]:
        """Send the shards their slices of the saved optimizer state; return each one's non-tensor state."""
        trainable = self._schema.trainable
        positions = self._positions
        for key, value in saved.tensors.items():
            if key.startswith("optimizer."):
                _, position, name = key.split(".", 2)
                entry = trainable[int(position)]
                for index, part in self._slices(entry, value):
                    writer.write(index, f"optimizer.{positions[index][entry.name]}.{name}", part)
        scalars = {
            trainable[int(at)].name: values for at, values in saved.document["optimizer_scalars"].items()
        }
        return [
            {at: scalars[name] for name, at in part_positions.items() if name in scalars}
            for part_positions in positions
        ]

    def _gather_optimizer(
        self, listed: Sequence[shard.Reply]
    ) -> tuple[dict[str, _RemoteTensor], dict[str, Any]]:
        """Combine the shards' optimizer states. Scalars are equal on all, and are taken from the first."""
        states: dict[tuple[int, str], dict[str, TensorEntry]] = {}
        for index, reply in enumerate(listed):
            for tensor in reply.tensors:
                if tensor.name.startswith("optimizer."):
                    _, at, name = tensor.name.split(".", 2)
                    states.setdefault((index, at), {})[name] = tensor
        tensors = {}
        scalars = {}
        for position, entry in enumerate(self._schema.trainable):
            places = [
                (tensor_slice.shard, self._positions[tensor_slice.shard][entry.name])
                for tensor_slice in self._partition.slices[entry.name]
            ]
            first_shard, first_position = places[0]
            if values := listed[first_shard].scalars.get(first_position):
                scalars[str(position)] = values
            for name, first in states.get(places[0], {}).items():
                sliced = len(places) > 1 and bool(first.shape)
                sources = places if sliced else places[:1]
                ranges = [whole(index, states[index, at][name]) for index, at in sources]
                shape = entry.shape if sliced else first.shape
                tensors[f"optimizer.{position}.{name}"] = _RemoteTensor(DTYPES[first.dtype], shape, ranges)
        return tensors, scalars


def _is_volume_full(folder: str, error: str) -> bool:
    """Whether the shared volume is full, which does not show that the shard can never write."""
    is_on_volume = folder.startswith(SCRATCH)
    return is_on_volume and error.endswith(tuple(map(os.strerror, NO_SPACE_ERRORS)))
