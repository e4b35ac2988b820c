"""The store of a job with a chief and shards, which average the gradients and serve the parameters.

The mean and the new parameters pass through the aggregator in pieces, so the chief has a single connection
and does not notice when a shard moves. The aggregator keeps the parameters in a temporary file, from which it
fills the shard that takes over a part, even while the chief is busy.
"""

import logging
import os
import tempfile
import weakref
from bisect import bisect_right
from collections.abc import Callable, Iterator
from functools import lru_cache
from itertools import accumulate

from backupsync.spec import JobSpec
from backupsync.wire import chief_messages as chief
from backupsync.wire import shard_messages as shard
from backupsync.wire.frames import Buffer
from backupsync.wire.partition import GradientPart, Partition, Piece
from backupsync.wire.schema import Schema, Section, chunks
from backupsync_aggregator.checkpoints.saver import Saver
from backupsync_aggregator.network.chief_link import ChiefLink
from backupsync_aggregator.round.effects import Apply
from backupsync_aggregator.round.events import Prepared
from backupsync_aggregator.store.chief import ChiefStore, MeanPiece
from backupsync_aggregator.store.shard_placement import ShardPlacement
from backupsync_aggregator.store.shard_traffic import ShardedGradients, WorkerConnections
from backupsync_aggregator.store.shard_transfer import ByteRange, read
from backupsync_aggregator.store.sharded_model import divide
from backupsync_aggregator.telemetry.clocks import UpdateStats

_log = logging.getLogger(__name__)


class ShardedChiefStore(ChiefStore):
    """The aggregator's access to the parameters, in a job with shards whose script runs its own optimizer.

    The shards average the gradients and serve the parameters. The optimizer runs in the chief, one more copy
    of the script. The methods raise ShardLost once all shards are gone.
    """

    gradients: ShardedGradients
    quantized = shared_memory = None

    def __init__(
        self,
        spec: JobSpec,
        link: ChiefLink,
        saver: Saver,
        position: Callable[[], chief.DataPosition],
        placement: ShardPlacement,
    ) -> None:
        super().__init__(spec, link, saver, position)
        self._parts = placement.parts
        self._placement = placement
        self.partition = Partition(self.schema, {}, self._parts.count)
        self.shards = WorkerConnections(self._parts, self)
        self.gradients = ShardedGradients(self._parts, self, self.shards)
        self._spool = tempfile.TemporaryFile(prefix="backupsync-")  # noqa: SIM115
        """A temporary file with the parameters last received from the process that runs the script's
        optimizer: the trainable tensors and buffers, and then the frozen ones. A shard that takes over from
        another is filled from it."""
        weakref.finalize(self, self._spool.close)
        self._is_published = False
        self._pieces: dict[Section, tuple[list[Piece], list[int]]] = {}
        """For the trainable ("moving") and the frozen tensors: the byte ranges into which they are divided
        among the shards, and the offset at which each range starts in the undivided bytes."""
        self._next_buffers = bytearray()
        self._published = memoryview(b"")
        self._mean_parts = lru_cache(maxsize=1)(self._split_mean)

    def published(self) -> memoryview:
        """Return the bytes of the model's buffers, which workers get from the aggregator, not a shard."""
        return self._published

    def frozen_section(self) -> memoryview:
        """Return the frozen tensors that workers get from the aggregator: none, as the shards serve them."""
        return memoryview(b"")

    def _allocate(self, *, maps: bool) -> None:  # noqa: ARG002
        parts = self._parts
        schema = self.schema
        if parts.all:
            self.partition = Partition(schema, self.partition.owners, parts.count)
        else:
            self.partition = divide(self.spec, schema, parts.count, allow_empty=parts.links.is_auto)
            parts.assign()
        for index, part in enumerate(self.partition.parts):
            parts.send(index, shard.Allocate(part.entries))
        parts.refill = self._refill
        self._is_published = False
        section: Section
        for section in ("moving", "frozen"):
            pieces = self.partition.pieces(section)
            self._pieces[section] = pieces, list(accumulate((piece.size for piece in pieces), initial=0))
        self._next_buffers = bytearray(schema.section_bytes(schema.buffer_slots))
        self.shards.renew_all()

    def _write(self, section: Section, offset: int, data: Buffer) -> None:
        self._is_published = False
        self._scatter(section, offset, data)
        _, cuts = self._pieces[section]
        buffers_at = cuts[-1]  # the buffers follow the parameters
        first = max(offset, buffers_at)
        end = offset + len(data)
        if first < end:
            self._next_buffers[first - buffers_at : end - buffers_at] = memoryview(data)[first - offset :]
        if self._parts.refill is not None:
            try:
                self._spool.seek(self._spooled_at(section) + offset)
                self._spool.write(data)
                self._spool.flush()
            except OSError as error:
                self._parts.refill = None
                _log.warning(
                    "the parameters cannot be written to TMPDIR, so a shard that is lost or drained now "
                    "restarts the aggregator; give the aggregator more ephemeral storage: %s",
                    error,
                )

    def _spooled_at(self, section: Section) -> int:
        return 0 if section == "moving" else self.schema.section_bytes(self.schema.moving)

    def _refill(self, index: int) -> None:
        """Send the portion of the parameters with this `index` to the shard that has taken it over.

        The aggregator keeps them in a temporary file as they come from the chief, the process that runs the
        optimizer. If the chief is in the middle of sending new parameters, its remaining chunks complete
        them.
        """
        self._parts.send(index, shard.Allocate(self.partition.parts[index].entries))
        for section, (pieces, cuts) in self._pieces.items():
            for piece, start in zip(pieces, cuts, strict=False):
                if piece.shard != index:
                    continue
                for at, size in chunks(piece.size, chief.CHUNK_BYTES):
                    data = os.pread(self._spool.fileno(), size, self._spooled_at(section) + start + at)
                    ranges = ((piece.offset + at, len(data)),)
                    self._parts.send(index, shard.WriteParameters(section, ranges), data)
        if self._is_published:
            self._parts.send(index, shard.PublishParameters())

    def _scatter(self, section: Section, offset: int, data: Buffer) -> None:
        pieces, cuts = self._pieces[section]
        view = memoryview(data)
        end = offset + len(data)
        parts: dict[int, list[tuple[int, memoryview]]] = {}
        for number in range(bisect_right(cuts, offset) - 1, min(bisect_right(cuts, end - 1), len(pieces))):
            first = max(cuts[number], offset)
            last = min(cuts[number + 1], end)
            if (index := pieces[number].shard) is not None:
                place = pieces[number].offset + first - cuts[number]
                parts.setdefault(index, []).append((place, view[first - offset : last - offset]))
        for index, placed in parts.items():
            message = shard.WriteParameters(section, tuple((place, len(chunk)) for place, chunk in placed))
            payload = placed[0][1] if len(placed) == 1 else b"".join(chunk for _, chunk in placed)
            self._parts.send(index, message, payload)

    def _publish(self, *, keeps_mean: bool) -> Buffer:  # noqa: ARG002
        self._parts.links.command(shard.PublishParameters())
        self._is_published = True
        self._published = memoryview(bytes(self._next_buffers))
        return self._published

    def prepare(self, update: Apply) -> Prepared:
        """Make the shards average the update's gradients, and send the mean to the script's optimizer.

        That optimizer runs in the chief process. If a shard's failover has left gradients incomplete, the
        result names their workers instead.
        """
        gradients = self._weighted([part for part in update.contributions if not part.skipped])
        return self.gradients.prepare(update, lambda terms: self._send_gradient(gradients, self._mean(terms)))

    def apply(self, update: Apply) -> UpdateStats:
        """Tell the chief, the process that runs the script's optimizer, to step with the mean gradient.

        Then free the gradients on the shards, and rebalance the shards if needed. Returns the step's
        statistics, such as its learning rate.
        """
        stats = super().apply(update)
        self._parts.links.flush()
        self._placement.after_update()
        return stats

    def _mean(self, terms: tuple[shard.MeanTerm, ...]) -> Iterator[MeanPiece]:
        """Make the parameter shards average gradients, and yield the mean in pieces as it arrives.

        `terms` identifies the gradients, which the shards already hold. Raises PartMoved if a shard fails
        over meanwhile.
        """
        item_bytes = self._dtype.itemsize
        partition, parts = self._mean_parts(self._gradient_schema)
        changed = self._gradient_schema.hash != self.schema.hash
        for index, part_schema in enumerate(partition.parts):
            self._parts.send(
                index, shard.ComputeMean(self.updates, terms, part_schema.entries if changed else None)
            )
        sizes = [sum(stop - start for start, stop in part.ranges) * item_bytes for _, part in parts]
        wanted = (
            ByteRange(index, shard.MEAN_KEY, part.offset * item_bytes, size)
            for (index, part), size in zip(parts, sizes, strict=True)
        )
        with self._parts.without_failover():
            for (_, part), data in zip(parts, read(self._parts, wanted), strict=True):
                ranges = tuple(
                    (start * item_bytes, (stop - start) * item_bytes) for start, stop in part.ranges
                )
                yield MeanPiece(ranges, data)

    def _split_mean(self, schema: Schema) -> tuple[Partition, list[tuple[int, GradientPart]]]:
        """Divide the flat mean gradient into message-sized pieces that each come from one parameter shard.

        Returns how the tensors that `schema` lists are divided among the shards, and each piece with the
        index of its shard.
        """
        partition = Partition(schema, self.partition.owners, self._parts.count)

        def parts() -> Iterator[tuple[int, GradientPart]]:
            for begin, size in chunks(schema.gradient_elements, chief.CHUNK_BYTES // self._dtype.itemsize):
                yield from partition.split_gradient(begin, begin + size).items()

        return partition, list(parts())
