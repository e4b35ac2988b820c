"""The aggregator's record of what workers exchange with shards: their connections and their gradients."""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Final, Literal, NamedTuple, Protocol

from backupsync.spec import JobSpec, WireSpec
from backupsync.wire import shard_messages as shard
from backupsync.wire.frames import Buffer, Rejected
from backupsync.wire.messages import Buffers, Chunk, Commit, Leave, RefusalCode, Shards, ShardUnreachable
from backupsync.wire.partition import Partition
from backupsync.wire.schema import Schema, elements
from backupsync.wire.shared_memory import SharedMemory
from backupsync_aggregator.network.shard_links import ShardLink, ShardLinks
from backupsync_aggregator.round.effects import Contribution
from backupsync_aggregator.round.events import MemberId
from backupsync_aggregator.store.incoming_gradients import IncomingGradient, IncomingGradients
from backupsync_aggregator.telemetry.shard_timing import ShardTimings
from backupsync_aggregator.tensors.buffer_mean import BufferState

_RETRY_TIMEOUTS: Final = 3
"""A worker that stays cut off reports that again within this many timeouts."""

_log = logging.getLogger(__name__)


class PartitionedModel(Protocol):
    """A model whose parameters are on shards."""

    spec: JobSpec
    schema: Schema
    partition: Partition
    buffers: BufferState
    updates: int


class _Failures(NamedTuple):
    """When a worker first and last reported, without a long pause, that it cannot reach a shard."""

    first: float
    last: float


class WorkerConnections:
    """Tells workers where the shards are, and the shards what to send to them."""

    def __init__(self, links: ShardLinks, model: PartitionedModel) -> None:
        self._links, self._model = links, model
        self._numbers = count()
        self._connections: dict[MemberId, int] = {}
        self.outdated: set[MemberId] = set()
        """Workers that need a new connection before their next work."""
        self._failures: dict[MemberId, dict[ShardLink, _Failures]] = {}
        """The shards that each worker has failed to reach since its last gradient."""

    def __len__(self) -> int:
        return len(self._connections)

    def partition(self) -> Partition:
        """Return how the model is currently divided."""
        return self._model.partition

    def number_of(self, member: MemberId) -> int:
        """Return a worker's connection."""
        return self._connections[member]

    def renew_all(self) -> None:
        """Give each worker a new connection with its next work, because a shard or the layout has changed."""
        self.outdated = set(self._connections)

    def connect(self, member: MemberId) -> Shards | None:
        """Return the message that attaches a worker to the shards; None if it is already attached."""
        if member in self._connections and member not in self.outdated:
            return None
        self.disconnect(member)
        number = self._connections[member] = next(self._numbers)
        addresses = tuple((link.hello.endpoint, link.hello.nonce) for link in self._links.live)
        return Shards(
            number, addresses, {name: tuple(held) for name, held in self._model.partition.owners.items()}
        )

    def send(
        self,
        member: MemberId,
        section: Literal["moving", "frozen", "ema"],
        iteration: int,
        *,
        exact: bool = False,
    ) -> None:
        """Make every shard send its part of a section to a worker."""
        self._links.command(shard.SendParameters(self._connections[member], section, iteration, exact))

    def disconnect(self, member: MemberId, *, confirm: bool = False) -> None:
        """End a worker's connection. With `confirm`, the shards tell it that they have sent everything."""
        self.outdated.discard(member)
        if (number := self._connections.pop(member, None)) is not None:
            self._links.command(shard.Disconnect(number, confirm), urgent=confirm)

    def record_failure(self, member: MemberId, message: ShardUnreachable, live_workers: int) -> bool:
        """Handle a worker that cannot reach a shard; return False if it already has a newer connection.

        Raises ShardLost if the shard is gone, or if most workers have long been unable to reach it.
        """
        if self._connections.get(member) != message.connection or message.shard >= self._links.count:
            return False
        link = self._links.live[message.shard]
        self._links.wait(self._links.ask(link, shard.Ping()))
        if (cut_off := self._count_cut_off(member, link)) > live_workers / 2:
            self._links.lose(link, f"{cut_off} of {live_workers} workers cannot connect to it")
            self._links.check()
        return True

    def record_success(self, member: MemberId) -> None:
        """Note that a worker has reached all shards."""
        self._failures.pop(member, None)

    def _count_cut_off(self, member: MemberId, link: ShardLink) -> int:
        """Record a worker's failure, and count the workers that have kept failing for a whole timeout."""
        now, timeout = time.monotonic(), self._model.spec.aggregation.wire.timeout_seconds
        recent, own = now - _RETRY_TIMEOUTS * timeout, self._failures.setdefault(member, {})
        own[link] = _Failures(own[link].first if link in own and own[link].last > recent else now, now)
        found = (self._failures.get(other, {}).get(link) for other in self._connections)
        return sum(one is not None and one.last > recent and one.last - one.first > timeout for one in found)


class ShardMover:
    """Replaces each shard whose successor has connected. `fill` gives it its state, or returns False."""

    def __init__(
        self,
        links: ShardLinks,
        workers: WorkerConnections,
        timings: ShardTimings,
        wire: WireSpec,
        fill: Callable[[ShardLink], bool],
    ) -> None:
        self._links, self._workers, self._timings, self._fill = links, workers, timings, fill
        self._timeout = wire.timeout_seconds
        self._moved_at = 0.0

    def move(self, iteration: int) -> None:
        """Call it right after an update, when no shard holds a gradient that is still needed."""
        links = self._links
        if not (links.waiting or links.retired):
            return
        if not self._workers.outdated or time.monotonic() - self._moved_at > self._timeout:
            while links.retired:
                links.dismiss(
                    links.retired.pop(),
                    Leave("fenced", "a replacement has taken over this shard's weights and optimizer state"),
                )
        for index, old in enumerate(links.live):
            new = links.newest_waiting(index)
            if new is not None and new.hello.attempt > old.hello.attempt and self._fill(new):
                links.flush()
                links.live[index], self._moved_at = new, time.monotonic()
                links.retired.append(old)
                self._workers.renew_all()
                self._timings.forget(index)
                _log.info(
                    "%s has taken over from the shard's previous replica at iteration %d", new.name, iteration
                )


@dataclass(slots=True)
class _Transfer:
    """One gradient on its way to the shards."""

    connection: int
    arrived: dict[int, float] = field(default_factory=dict)
    """When each shard reported its complete part."""
    finite: bool = True
    layout: Schema | None = None
    """The schema in which the worker sent it; set on commit."""


class ShardedGradients(IncomingGradients):
    """Gradients whose elements are on the shards. Only their buffers and scalars reach the aggregator."""

    def __init__(
        self, links: ShardLinks, model: PartitionedModel, workers: WorkerConnections, timings: ShardTimings
    ) -> None:
        super().__init__(model.schema, model.spec.aggregation.wire, model.buffers.are_valid)
        self._links, self._model, self._workers, self._timings = links, model, workers, timings
        self._serials = count()
        self._transfers: dict[int, _Transfer] = {}
        self._holders: dict[bytes, frozenset[int]] = {}

    def expect(
        self, member: MemberId, iteration: int, ticket: int, memory: SharedMemory | None = None
    ) -> int:
        """Accept only this ticket's gradient from the worker; return the serial that it must have."""
        self._discard(self._receiving.get(member))
        super().expect(member, iteration, ticket, memory)
        serial = self._receiving[member].serial = next(self._serials)
        self._transfers[serial] = _Transfer(self._workers.number_of(member))
        return serial

    def put(self, member: MemberId, chunk: Chunk | Buffers, payload: Buffer | None) -> None:
        """Store a chunk of a gradient's buffers. Raises Rejected."""
        if isinstance(chunk, Chunk):
            raise Rejected(
                RefusalCode.MALFORMED,
                "the worker sent a gradient to the aggregator, but in a job with shards it must send "
                "gradients to the shards",
            )
        super().put(member, chunk, payload)

    def on_report(self, link: ShardLink, report: shard.Report) -> None:
        """Record the gradients, step times and traffic that a live shard reports."""
        if link not in self._links.live:
            return
        index, now = link.hello.index, time.monotonic()
        for step in report.steps:
            self._timings.stepped(step.iteration, index, step.seconds, now)
        for serial, finite in report.gradients:
            self.record_arrival(index, serial, finite=finite)
        self._timings.traffic(index, report.received_bytes, report.sent_bytes)

    def record_arrival(self, index: int, serial: int, *, finite: bool) -> None:
        """Note that a shard has its whole part of a gradient."""
        if (transfer := self._transfers.get(serial)) is not None:
            transfer.arrived[index] = time.monotonic()
            transfer.finite = transfer.finite and finite

    def can_commit(self, member: MemberId, commit: Commit) -> bool:
        """Whether every shard has its part, or the gradient cannot be accepted anyway."""
        gradient = self._receiving.get(member)
        if gradient is None or (gradient.iteration, gradient.ticket) != (commit.iteration, commit.ticket):
            return True
        return bool(commit.skipped) or gradient.iteration < self._model.updates or self._has_arrived(gradient)

    def take_term(self, part: Contribution) -> shard.MeanTerm:
        """Describe an accepted gradient to the shards, which will free it after the step."""
        gradient, schema = self.held(part.member, part.ticket), self._layout.schema
        trainable = schema.trainable
        layout = self._transfers.pop(gradient.serial).layout
        assert layout is not None, (
            "the aggregator accepted a gradient that the worker had not finished sending"
        )
        sent = {entry.name for entry in layout.trainable} if layout.hash != schema.hash else None
        omitted = () if sent is None else tuple(entry.name for entry in trainable if entry.name not in sent)
        absent = tuple(trainable[position].name for position in gradient.absent)
        return shard.MeanTerm(gradient.serial, part.examples, part.scale, part.weight, absent, omitted)

    def release(self, member: MemberId, ticket: int) -> None:
        """Free a committed gradient."""
        self._discard(self._held.pop((member, ticket), None))

    def abandon(self, member: MemberId, iteration: int, ticket: int) -> None:
        """Discard what the worker has sent for this ticket."""
        gradient = self._receiving.get(member)
        if gradient is not None and (gradient.iteration, gradient.ticket) == (iteration, ticket):
            self._discard(self._receiving.pop(member))

    def leave(self, member: MemberId) -> None:
        """End a worker's connection and discard its partial gradient; committed ones await their outcome."""
        self._discard(self._receiving.pop(member, None))
        self._workers.disconnect(member)

    def _collect(self, member: MemberId, gradient: IncomingGradient, _: SharedMemory | None, /) -> bool:
        """A late gradient counts as complete: nobody waits for elements that will be dropped."""
        transfer = self._transfers[gradient.serial]
        transfer.layout, gradient.finite = gradient.layout.schema, transfer.finite
        self._workers.record_success(member)
        if arrived := self._has_arrived(gradient):
            self._timings.gradient_arrived(transfer.arrived)
        return arrived or gradient.iteration < self._model.updates

    def _has_arrived(self, gradient: IncomingGradient) -> bool:
        schema, owners = gradient.layout.schema, self._model.partition.owners
        if (holders := self._holders.get(schema.hash)) is None:
            holders = frozenset(index for e in schema.trainable if elements(e) for index in owners[e.name])
            self._holders[schema.hash] = holders
        return self._transfers[gradient.serial].arrived.keys() >= holders

    def _discard(self, gradient: IncomingGradient | None) -> None:
        if gradient is not None and (transfer := self._transfers.pop(gradient.serial, None)) is not None:
            self._links.command(shard.Discard(transfer.connection, gradient.serial), urgent=False)
