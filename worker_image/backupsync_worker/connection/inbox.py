"""Collects the aggregator's messages on one connection, including the chunks of its parameters.

It does no I/O. Messages that are repeated, out of order or from another epoch are ignored.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Literal

from backupsync.protocol.wire.chunked_array import ChunkedArray
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import (
    AbortEvaluation,
    Assign,
    Evaluate,
    FromAggregator,
    Layout,
    Leave,
    Outcome,
    Parameters,
    Refused,
    ShardMoved,
    Shards,
    Stale,
    Verdict,
)
from backupsync.protocol.wire.partition import Partition, Piece
from backupsync.protocol.wire.schema import Schema
from backupsync_worker.connection.sections import AGGREGATOR, ArrivingSection, Section

SectionName = Literal["moving", "frozen", "ema"]


class Inbox:
    """Holds what the aggregator has sent on one connection: parameters, the next assignment, requests."""

    def __init__(self, epoch: int, moving_bytes: int, frozen_bytes: int) -> None:
        self._epoch = epoch
        self._expect(moving_bytes, frozen_bytes)
        self.schema: Schema | None = None
        """The job's tensor layout, if it has changed since the model was built; otherwise None."""
        self._begun_ticket: tuple[int, int] | None = None
        """The iteration and ticket of the assignment that was begun last, whose repeat is ignored."""
        self._has_begun_share = False
        self._stale_iteration = -1
        """The newest iteration for which the aggregator needs no more gradients."""
        self.assign: Assign | None = None
        """The latest assignment, until the worker begins it."""
        self.overlapped_iteration: int | None = None
        """Set while a forward pass runs whose parameters are still arriving."""
        self.evaluate: Evaluate | None = None
        self.aborted_iteration = -1
        """The newest cancelled evaluation since the last request to evaluate."""
        self.leave: Leave | None = None
        self.refused: Refused | None = None
        self.verdicts: list[Verdict] = []
        self._committed: tuple[int, int] | None = None
        """The iteration and ticket of the sent gradient that still awaits its verdict."""
        self.last_commit_failed = False

    def _expect(self, moving_bytes: int, frozen_bytes: int) -> None:
        self.ordered = False
        """Whether the senders were told to send the parameters in their order of use."""
        self._sections: dict[SectionName, Section] = {
            "moving": Section(moving_bytes),
            "frozen": Section(frozen_bytes),
            "ema": Section(moving_bytes),
        }

    @property
    def holds(self) -> int:
        """The iteration of the newest received parameters, or -1 unless they have arrived completely."""
        return self._sections["moving"].iteration

    def section(self, name: SectionName, iteration: int) -> Sequence[Buffer] | None:
        """Return a section's chunks for `iteration`, or None if they are incomplete."""
        return self._sections[name].parts_of(iteration)

    def arriving(self, iteration: int) -> ArrivingSection | None:
        """Return the possibly incomplete parameters of `iteration`; None until their first chunk has come."""
        version = self._sections["moving"].version
        if version.iteration != iteration:
            return None
        return ArrivingSection({AGGREGATOR: version}, [Piece(AGGREGATOR, 0, version.total)])

    def forget(self, name: SectionName) -> None:
        """Free the received chunks of a section."""
        self._sections[name].forget()

    def frozen(self) -> Sequence[Buffer] | None:
        """Return the chunks of the frozen parameters, from any iteration; None if they are incomplete."""
        section = self._sections["frozen"]
        return section.parts_of(section.iteration)

    def take(self, message: FromAggregator, payload: Buffer | None) -> None:
        """Record one message from the aggregator, such as an assignment or a chunk of parameters."""
        match message:
            case Parameters() if message.epoch == self._epoch:
                self._sections[message.section].take(message, payload if payload is not None else b"")
            case Layout():
                schema = Schema(message.schema)
                self.schema = schema
                self._expect(schema.section_bytes(schema.moving), schema.section_bytes(schema.frozen))
            case Assign() if message.epoch == self._epoch:
                if (message.iteration, message.ticket) != self._begun_ticket:
                    self.assign = message
            case Stale():
                self._stale_iteration = max(self._stale_iteration, message.iteration)
            case Verdict():
                self._record_outcome(message)
            case Evaluate():
                self.evaluate = message
                self.aborted_iteration = -1  # a cancelled evaluation may be requested again
            case AbortEvaluation():
                self.aborted_iteration = max(self.aborted_iteration, message.iteration)
                if self.evaluate is not None and self.evaluate.iteration <= self.aborted_iteration:
                    self.evaluate = None
            case Leave():
                self.leave = message
            case Refused():
                self.refused = message
            case _:  # a late handshake message, or another epoch
                pass

    def _record_outcome(self, verdict: Verdict) -> None:
        self.verdicts.append(verdict)
        if (verdict.iteration, verdict.ticket) == self._committed:
            self._committed = None
            self.last_commit_failed = verdict.outcome is not Outcome.ACCEPTED
        was_begun = (verdict.iteration, verdict.ticket) == self._begun_ticket
        if verdict.outcome is Outcome.REFUSED or (verdict.outcome is Outcome.DROPPED and was_begun):
            self.allow_reassignment()

    def begin(self) -> Assign:
        """Take the pending assignment of a mini-batch, and from now on ignore it if it is sent again."""
        assign = self.assign
        self.assign = None
        assert assign is not None
        self._begun_ticket = (assign.iteration, assign.ticket)
        self._has_begun_share = bool(assign.batches)
        return assign

    def is_tried_again(self, verdict: Verdict) -> bool:
        """Whether the gradient was dropped, or was a refused share, some of whose batches are good."""
        return verdict.outcome is Outcome.DROPPED or (
            verdict.outcome is Outcome.REFUSED and self._has_begun_share
        )

    def committed(self, assign: Assign) -> None:
        """Record that the gradient for `assign` is being sent, to track whether it is accepted."""
        self._committed = (assign.iteration, assign.ticket)
        self.last_commit_failed = False

    def allow_reassignment(self) -> None:
        """Accept the last mini-batch if it is assigned again, as after it was abandoned or not accepted."""
        self._begun_ticket = None

    def is_stale(self, assign: Assign) -> bool:
        """Whether the gradient is too late, and the aggregator does not want it finished for its time."""
        return assign.iteration <= self._stale_iteration and not assign.to_the_end


class ShardedInbox(Inbox):
    """An inbox for a job whose parameters come from shards; the aggregator sends only the model's buffers.

    A group of tensors is complete when all senders have sent the same iteration, so versions never mix.
    """

    def __init__(self, epoch: int, schema: Schema) -> None:
        super().__init__(epoch, 0, 0)
        self._first_schema = schema
        self.new_shards: Shards | None = None
        """The latest list of shards, until the worker has connected to them."""
        self.moves: list[tuple[ShardMoved, bool]] = []
        """The takeovers that the worker has yet to follow, each with whether it awaited that shard."""
        self.partition: Partition | None = None
        self._parts: dict[SectionName, dict[int, Section]] = {}
        """For each section, what has arrived from each shard that holds any of it."""
        self._search_order: dict[SectionName, deque[Section]] = {}
        """The values of `_parts`, beginning with the one that has failed the last test."""
        self._pieces: dict[SectionName, list[Piece]] = {}
        self._has_buffers = False

    @property
    def holds(self) -> int:
        """The iteration whose parameters have fully arrived from the shards and the aggregator, or -1."""
        iterations = {section.iteration for section in self._sources("moving")}
        return iterations.pop() if len(iterations) == 1 else -1

    def section(self, name: SectionName, iteration: int) -> Sequence[Buffer] | None:
        """Return a section's chunks from all shards for `iteration`, or None if they are incomplete."""
        if iteration < 0 or not self._all_sources(name, lambda part: part.iteration == iteration):
            return None
        # A shard that holds only frozen tensors is not among the sources, and may be slower than they are.
        if name == "ema" and self._parts["frozen"] and self.frozen() is None:
            return None
        sent = {
            index: ChunkedArray([memoryview(chunk) for chunk in section.parts_of(iteration) or ()])
            for index, section in self._parts[name].items()
        }
        chunks: list[Buffer] = []
        for index, offset, size in self._pieces[name]:
            if index is None:
                chunks.append(bytes(size))
            else:
                chunks += [view for *_, view in sent[index].between(offset, offset + size)]
        if name != "frozen":  # the aggregator's buffers follow
            chunks += super().section(name, iteration) or ()
        return chunks

    def arriving(self, iteration: int) -> ArrivingSection | None:
        """Return the parameters as far as they have arrived, or None until every sender has begun."""
        if not self._all_sources("moving", lambda part: part.version.iteration == iteration):
            return None
        versions = {index: section.version for index, section in self._parts["moving"].items()}
        buffers = self._sections["moving"].version
        pieces = [*self._pieces["moving"], Piece(AGGREGATOR, 0, buffers.total)]
        return ArrivingSection(versions | {AGGREGATOR: buffers}, pieces)

    def forget(self, name: SectionName) -> None:
        """Free what the senders have sent of a section, except frozen tensors that no shard has sent."""
        for section in self._sources(name):
            section.forget()

    def frozen(self) -> Sequence[Buffer] | None:
        """Return the frozen chunks once complete: the shards', or the worker's own if they are equal."""
        return super().frozen() or self.section("frozen", 0)

    def take(self, message: FromAggregator, payload: Buffer | None) -> None:
        """Record a message. A new list of the shards discards what they have sent so far."""
        if isinstance(message, ShardMoved) and self._parts:
            self.moves.append((message, self._awaits(message.shard)))
            self.ordered = False
        if not isinstance(message, Shards):
            super().take(message, payload)
            return
        self.detach()
        schema = self.schema or self._first_schema
        count = len(message.addresses)
        self.partition = Partition(schema, message.owners, count)
        self.new_shards = message
        buffer_bytes = schema.section_bytes(schema.buffer_slots)
        self._has_buffers = buffer_bytes > 0
        self._expect(buffer_bytes, schema.section_bytes(schema.frozen))
        for name in self._sections:
            layout: Literal["moving", "frozen"] = "frozen" if name == "frozen" else "moving"
            sizes = {index: self.partition.section_bytes(index, layout) for index in range(count)}
            self._parts[name] = {index: Section(size) for index, size in sizes.items() if size}
            self._search_order[name] = deque(self._parts[name].values())
            self._pieces[name] = self.partition.pieces(layout)

    def take_from_shard(self, index: int, message: Parameters, payload: Buffer) -> None:
        """Add a chunk of parameters that shard `index` has sent."""
        section = self._parts.get(message.section, {}).get(index)
        if section is not None and message.epoch == self._epoch:
            section.take(message, payload)

    def blocking_shards(self) -> list[int]:
        """Return the shards that the pending assignment waits for; none if there may be other work."""
        if self.assign is None or self.evaluate is not None or self.overlapped_iteration is not None:
            return []
        iteration = self.assign.iteration
        parts = self._parts.get("moving", {})
        not_begun = [index for index, part in parts.items() if part.version.iteration != iteration]
        if not_begun or self.ordered:  # with an order, forward may begin before any part is complete
            return not_begun
        return [index for index, part in parts.items() if not part.version.complete]

    def detach(self) -> None:
        """Discard what the shards have sent, and the pending work, which the aggregator takes back."""
        self._parts = {}
        self._search_order = {}
        self.moves = []
        self.assign = None
        self.evaluate = None
        self.allow_reassignment()

    def _all_sources(self, name: SectionName, holds: Callable[[Section], bool]) -> bool:
        """The worker asks after every message, so the shard that failed the previous test comes first."""
        parts = self._search_order.get(name)
        if not parts:
            return False
        for _ in range(len(parts)):
            if not holds(parts[0]):
                return False
            parts.rotate(-1)
        return all(map(holds, self._sources(name)))

    def _awaits(self, index: int) -> bool:
        """Whether the worker still waits for parameters that shard `index` was told to send it."""
        requested: dict[SectionName, int | None] = {
            "moving": self.assign.iteration if self.assign else self.overlapped_iteration,
            "ema": self.evaluate.iteration if self.evaluate else None,
            "frozen": None if super().frozen() else 0,
        }
        return any(
            index in self._parts[name] and iteration not in (None, self._parts[name][index].iteration)
            for name, iteration in requested.items()
        )

    def _sources(self, name: SectionName) -> list[Section]:
        """Return a section from each shard that holds any, and then any buffers from the aggregator."""
        parts = self._parts.get(name)
        if not parts:
            return []
        sources = list(parts.values())
        if self._has_buffers and name != "frozen":
            sources.append(self._sections[name])
        return sources
