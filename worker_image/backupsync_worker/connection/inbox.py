"""Collects the aggregator's messages on one connection, including the chunks of its parameters.

It does no I/O. Messages that are repeated, out of order or from another epoch are ignored.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, Literal

from backupsync.wire.chunked_array import ChunkedArray
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import (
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
from backupsync.wire.partition import Partition, Piece
from backupsync.wire.schema import Schema
from backupsync_worker.connection.sections import AGGREGATOR, ArrivingSection, Section

SectionName = Literal["moving", "frozen", "ema"]
_LAYOUTS: Final[dict[SectionName, Literal["moving", "frozen"]]] = {
    "moving": "moving",
    "frozen": "frozen",
    "ema": "moving",
}


class Inbox:
    """The state built from the messages of one connection."""

    def __init__(self, epoch: int, moving_bytes: int, frozen_bytes: int) -> None:
        self._epoch = epoch
        self._expect(moving_bytes, frozen_bytes)
        self.schema: Schema | None = None
        """The job's tensor layout, if it has changed since the model was built."""
        self._begun_ticket: tuple[int, int] | None = None
        """The iteration and ticket that the worker began last."""
        self._has_begun_share = False
        self._stale_iteration = -1
        """The newest iteration that needs no more gradients."""
        self.assign: Assign | None = None
        """The ticket to compute next."""
        self.overlaps: int | None = None
        """The iteration whose forward pass has begun, until all its parameters have arrived."""
        self.evaluate: Evaluate | None = None
        self.aborted = -1
        """The newest iteration whose evaluation was cancelled."""
        self.leave: Leave | None = None
        self.refused: Refused | None = None
        self.verdicts: list[Verdict] = []
        self._committed: tuple[int, int] | None = None
        """The iteration and ticket of the gradient whose outcome is not known yet."""
        self.last_commit_failed = False
        """Whether the last complete gradient of this worker was dropped or refused."""

    def _expect(self, moving_bytes: int, frozen_bytes: int) -> None:
        self.ordered = False
        """Whether the senders know the order in which the worker wants these parameters."""
        self._sections = {
            "moving": Section(moving_bytes),
            "frozen": Section(frozen_bytes),
            "ema": Section(moving_bytes),
        }

    @property
    def holds(self) -> int:
        """The iteration of the complete parameters, or -1 if there are none."""
        return self._sections["moving"].iteration

    def section(self, name: SectionName, iteration: int) -> Sequence[Buffer] | None:
        """Return the chunks of section `name` for `iteration`, or None if they are incomplete."""
        return self._sections[name].parts_of(iteration)

    def arriving(self, iteration: int) -> ArrivingSection | None:
        """Return the parameters of `iteration`, once their first chunk has come from every sender."""
        version = self._sections["moving"].version
        if version.iteration != iteration:
            return None
        return ArrivingSection({AGGREGATOR: version}, [Piece(AGGREGATOR, 0, version.total)])

    def forget(self, name: SectionName) -> None:
        """Release a section that is no longer needed."""
        self._sections[name].forget()

    def frozen(self) -> Sequence[Buffer] | None:
        """Return the frozen section from any iteration, or None."""
        section = self._sections["frozen"]
        return section.parts_of(section.iteration)

    def take(self, message: FromAggregator, payload: Buffer | None) -> None:
        """Update the state with one message."""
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
                self.aborted = -1  # a cancelled evaluation may be requested again
            case AbortEvaluation():
                self.aborted = max(self.aborted, message.iteration)
                if self.evaluate is not None and self.evaluate.iteration <= self.aborted:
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
        """Take the pending assignment, and ignore repeats of the same ticket from now on."""
        assign = self.assign
        self.assign = None
        assert assign is not None
        self._begun_ticket = (assign.iteration, assign.ticket)
        self._has_begun_share = bool(assign.batches)
        return assign

    def is_tried_again(self, verdict: Verdict) -> bool:
        """Whether the job may still want a gradient's examples. A refused share has good ones too."""
        return verdict.outcome is Outcome.DROPPED or (
            verdict.outcome is Outcome.REFUSED and self._has_begun_share
        )

    def committed(self, assign: Assign) -> None:
        """Start tracking the outcome of the gradient for `assign`."""
        self._committed = (assign.iteration, assign.ticket)
        self.last_commit_failed = False

    def allow_reassignment(self) -> None:
        """Allow the last ticket to be assigned again, because this worker returned it unfinished."""
        self._begun_ticket = None

    def is_stale(self, assign: Assign) -> bool:
        """Return whether the gradient for `assign` would be late and can be abandoned."""
        return assign.iteration <= self._stale_iteration and not assign.to_the_end


class ShardedInbox(Inbox):
    """An inbox whose parameters come from shards; the aggregator sends only the buffers.

    A section is complete when all of them have sent the same iteration, so versions never mix.
    """

    def __init__(self, epoch: int, schema: Schema) -> None:
        super().__init__(epoch, 0, 0)
        self._first_schema = schema
        self.new_shards: Shards | None = None
        """Shards that the worker has not connected to yet."""
        self.moves: list[tuple[ShardMoved, bool]] = []
        """Moves that the worker has not followed yet, and whether it still awaited that part's parameters."""
        self.partition: Partition | None = None
        self._parts: dict[SectionName, dict[int, Section]] = {}
        """Each section of each shard that holds any of it."""
        self._search_order: dict[SectionName, deque[Section]] = {}
        """The same sections, beginning with the one that failed the last search."""
        self._pieces: dict[SectionName, list[Piece]] = {}
        self._has_buffers = False

    @property
    def holds(self) -> int:
        """The iteration of the complete parameters, or -1 if there are none."""
        iterations = {section.iteration for section in self._sources("moving")}
        return iterations.pop() if len(iterations) == 1 else -1

    def section(self, name: SectionName, iteration: int) -> Sequence[Buffer] | None:
        """Return the chunks of section `name` for `iteration`, or None if they are incomplete."""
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
        """Return the parameters of `iteration`, once their first chunk has come from every sender."""
        if not self._all_sources("moving", lambda part: part.version.iteration == iteration):
            return None
        versions = {index: section.version for index, section in self._parts["moving"].items()}
        buffers = self._sections["moving"].version
        pieces = [*self._pieces["moving"], Piece(AGGREGATOR, 0, buffers.total)]
        return ArrivingSection(versions | {AGGREGATOR: buffers}, pieces)

    def forget(self, name: SectionName) -> None:
        """Release a section that is no longer needed."""
        for section in self._sources(name):
            section.forget()

    def frozen(self) -> Sequence[Buffer] | None:
        """Return the worker's own frozen section if it is the job's, or else the shards'."""
        return super().frozen() or self.section("frozen", 0)

    def take(self, message: FromAggregator, payload: Buffer | None) -> None:
        """Update the state with one message from the aggregator."""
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
        for name, layout in _LAYOUTS.items():
            sizes = {index: self.partition.section_bytes(index, layout) for index in range(count)}
            self._parts[name] = {index: Section(size) for index, size in sizes.items() if size}
            self._search_order[name] = deque(self._parts[name].values())
            self._pieces[name] = self.partition.pieces(layout)

    def take_from_shard(self, index: int, message: Parameters, payload: Buffer) -> None:
        """Add a chunk of a shard's part."""
        section = self._parts.get(message.section, {}).get(index)
        if section is not None and message.epoch == self._epoch:
            section.take(message, payload)

    def blocking_shards(self) -> list[int]:
        """Return shards that must each send more before the worker can do anything; none if it is unknown."""
        if self.assign is None or self.evaluate is not None or self.overlaps is not None:
            return []
        iteration = self.assign.iteration
        parts = self._parts.get("moving", {})
        not_begun = [index for index, part in parts.items() if part.version.iteration != iteration]
        if not_begun or self.ordered:  # with an order, forward may begin before any part is complete
            return not_begun
        return [index for index, part in parts.items() if not part.version.complete]

    def detach(self) -> None:
        """Forget the shards' parameters and the work that needs them, which the aggregator takes back."""
        self._parts = {}
        self._search_order = {}
        self.moves = []
        self.assign = None
        self.evaluate = None
        self.allow_reassignment()

    def _all_sources(self, name: SectionName, holds: Callable[[Section], bool]) -> bool:
        """Whether the shards are known, and a condition holds for each sender's part of a section.

        The worker asks after every message, so the search continues where it has stopped before.
        """
        parts = self._search_order.get(name)
        if not parts:
            return False
        for _ in range(len(parts)):
            if not holds(parts[0]):
                return False
            parts.rotate(-1)
        return all(map(holds, self._sources(name)))

    def _awaits(self, index: int) -> bool:
        """Whether parameters that a shard was told to send have yet to arrive."""
        requested: dict[SectionName, int | None] = {
            "moving": self.assign.iteration if self.assign else self.overlaps,
            "ema": self.evaluate.iteration if self.evaluate else None,
            "frozen": None if super().frozen() else 0,
        }
        return any(
            index in self._parts[name] and iteration not in (None, self._parts[name][index].iteration)
            for name, iteration in requested.items()
        )

    def _sources(self, name: SectionName) -> list[Section]:
        """Return each sender's part of a section; none before the shards are known."""
        parts = self._parts.get(name)
        if not parts:
            return []
        sources = list(parts.values())
        if self._has_buffers and name != "frozen":
            sources.append(self._sections[name])
        return sources
