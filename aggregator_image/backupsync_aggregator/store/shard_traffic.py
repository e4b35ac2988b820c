"""The aggregator's record of what workers exchange with shards: their connections and their gradients."""

import logging
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count, repeat
from typing import Final, Literal, NamedTuple

from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer, Rejected
from backupsync.protocol.wire.messages import (
    Buffers,
    Chunk,
    Commit,
    Leave,
    RefusalCode,
    ShardMoved,
    Shards,
    ShardUnreachable,
)
from backupsync.protocol.wire.partition import Partition
from backupsync.protocol.wire.schema import Schema, elements
from backupsync.protocol.wire.shared_memory import SharedMemory
from backupsync_aggregator.network.shard_links import ShardLink, ShardLost
from backupsync_aggregator.round.effects import Apply, Contribution
from backupsync_aggregator.round.events import GradientResent, MemberId, Prepared
from backupsync_aggregator.store.incoming_gradients import IncomingGradient, IncomingGradients
from backupsync_aggregator.store.shard_parts import Part, PartMoved, ShardParts
from backupsync_aggregator.store.sharded_model import ShardedModel

_RETRY_TIMEOUTS: Final = 3
"""Within this many `wire.timeoutSeconds`, a worker that still cannot reach a shard reports again."""

_log = logging.getLogger(__name__)


class _Failures(NamedTuple):
    """The first and the latest time in a run of one worker's reports that it cannot reach a shard."""

    first: float
    last: float


class WorkerConnections:
    """Tells workers where the shards are, and the shards which parameters to send to which worker."""

    def __init__(self, parts: ShardParts, model: ShardedModel) -> None:
        self.notify: Callable[[MemberId, ShardMoved], bool] = lambda *_: False
        """Tells a worker that a part has moved. Returns False if the worker is not connected."""
        self._parts = parts
        self._links = parts.links
        self._model = model
        self._connections: dict[MemberId, int] = {}
        self.outdated: set[MemberId] = set()
        """The workers that must reconnect to all shards before their next mini-batch or evaluation."""
        self._failures: dict[MemberId, dict[ShardLink, _Failures]] = {}
        """The shards that each worker has failed to reach since its last gradient."""

    def __len__(self) -> int:
        return len(self._connections)

    def partition(self) -> Partition:
        """Return how the model's tensors are currently divided among the shards."""
        return self._model.partition

    def number_of(self, member: MemberId) -> int:
        """Return the number that identifies a worker's current connection to the shards."""
        return self._connections[member]

    def renew_all(self) -> None:
        """Make every worker reconnect to the shards with its next task, as the tensor layout has changed."""
        self.outdated = set(self._connections)

    def announce(self, part: Part, serials: Mapping[int, int]) -> None:
        """Tell all workers that `part` has moved, and by connection the `serials` to send again."""
        for member, number in self._connections.items():
            if not self.notify(member, ShardMoved(part.index, part.address, serials.get(number))):
                self.outdated.add(member)

    def prepare_result(self, member: MemberId) -> None:
        """Ping the shards for a worker that joins after the end, so that a lost one's mirror takes over."""
        if member not in self._connections and self._model.spec.has_mirrors:
            with suppress(ShardLost):  # the worker warns, and the job has still succeeded
                self._parts.ask_all(repeat(shard.Ping()))

    def is_open(self, member: MemberId, connection: int) -> bool:
        """Whether a worker's numbered `connection` to the shards is still its current one."""
        return self._connections.get(member) == connection

    def connect(self, member: MemberId) -> Shards | None:
        """Return the message that attaches a worker to the shards; None if it is already attached."""
        if member in self._connections and member not in self.outdated:
            return None
        self.disconnect(member)
        number = next(self._parts.connection_numbers)
        self._connections[member] = number
        addresses = tuple(part.address for part in self._parts.all)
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
        earlier: bool = False,
    ) -> None:
        """Make every shard send a worker its slice of a section. See `SendParameters` for the options."""
        self._links.command(
            shard.SendParameters(self._connections[member], section, iteration, exact, written=earlier)
        )

    def disconnect(self, member: MemberId, *, confirm: bool = False) -> None:
        """End a worker's connection. With `confirm`, each shard first says that it has sent everything."""
        self.outdated.discard(member)
        if (number := self._connections.pop(member, None)) is not None:
            self._links.command(shard.Disconnect(number, confirm), urgent=confirm)

    def record_failure(self, member: MemberId, message: ShardUnreachable, live_workers: int) -> bool:
        """Return whether a worker should reconnect, and give up a shard that most workers cannot reach."""
        if self._connections.get(member) != message.connection or message.shard >= self._links.count:
            return False
        self._parts.wait(self._parts.ask(message.shard, shard.Ping()))
        link = self._parts.all[message.shard].primary
        cut_off = self._count_cut_off(member, link)
        if cut_off > live_workers / 2:
            why = f"{cut_off} of {live_workers} workers cannot connect to it"
            if self._model.spec.has_mirrors:  # or it would reconnect, and get its part back
                self._links.send(link, Leave("fenced", why))
            self._links.lose(link, why)
            self._parts.check()
        return True

    def record_success(self, member: MemberId) -> None:
        """Forget a worker's reports that it cannot reach a shard, because it has now reached all of them."""
        self._failures.pop(member, None)

    def _count_cut_off(self, member: MemberId, link: ShardLink) -> int:
        """Record a failure to reach `link`, and count the workers that have failed for over a timeout."""
        now = time.monotonic()
        timeout = self._model.spec.aggregation.wire.timeout_seconds
        recent = now - _RETRY_TIMEOUTS * timeout
        by_shard = self._failures.setdefault(member, {})
        previous = by_shard.get(link)
        if previous is not None and previous.last > recent:
            by_shard[link] = _Failures(previous.first, now)
        else:
            by_shard[link] = _Failures(now, now)
        cut_off = 0
        for worker in self._connections:
            failures = self._failures.get(worker, {}).get(link)
            if failures is not None and failures.last > recent and failures.last - failures.first > timeout:
                cut_off += 1
        return cut_off


@dataclass(slots=True)
class _Transfer:
    """One gradient on its way to the shards."""

    member: MemberId
    connection: int
    iteration: int
    arrived: dict[int, float] = field(default_factory=dict)
    """By part, the monotonic time at which its shard reported that it had its whole slice."""
    finite: bool = True
    layout: Schema | None = None
    """The schema with which the worker sent the gradient; None until it has finished."""


class ShardedGradients(IncomingGradients):
    """Tracks gradients that go straight to the shards. Only scalars and buffers reach the aggregator."""

    def __init__(self, parts: ShardParts, model: ShardedModel, workers: WorkerConnections) -> None:
        super().__init__(model.schema, model.spec.aggregation.wire, model.buffers.are_valid)
        self._links = parts.links
        self._model = model
        self._workers = workers
        self._timings = parts.timings
        self._serials = count()
        self._transfers: dict[int, _Transfer] = {}
        self._newest_serials: dict[MemberId, int] = {}
        self._holders: dict[bytes, frozenset[int]] = {}
        self._resending: dict[MemberId, IncomingGradient] = {}
        """By worker, the accepted gradient whose slice it must send again after a failover."""
        parts.on_moved = self._on_moved

    def expect(
        self, member: MemberId, iteration: int, ticket: int, memory: SharedMemory | None = None
    ) -> int:
        """Discard a worker's unfinished gradient, and return the serial for that of `ticket`."""
        self._discard(self._receiving.get(member))
        super().expect(member, iteration, ticket, memory)
        serial = next(self._serials)
        self._receiving[member].serial = serial
        self._newest_serials[member] = serial
        self._transfers[serial] = _Transfer(member, self._workers.number_of(member), iteration)
        return serial

    def put(self, member: MemberId, chunk: Chunk | Buffers, payload: Buffer | None) -> None:
        """Store a chunk of the buffers. Raises Rejected for a gradient's, which belongs on the shards."""
        if isinstance(chunk, Chunk):
            raise Rejected(
                RefusalCode.MALFORMED,
                "the worker sent a gradient to the aggregator, but in a job with shards it must send "
                "gradients to the shards",
            )
        super().put(member, chunk, payload)

    def on_report(self, index: int, report: shard.Report) -> None:
        """Record which gradients the shard of part `index` has received, and its optimizer steps."""
        for step in report.steps:
            self._timings.stepped(step.iteration, index, step.seconds, time.monotonic())
        for serial, finite in report.gradients:
            self.record_arrival(index, serial, finite=finite)

    def _on_moved(self, part: Part) -> None:
        for transfer in self._transfers.values():
            transfer.arrived.pop(part.index, None)
        serials = {
            transfer.connection: serial
            for serial, transfer in self._transfers.items()
            if transfer.iteration >= self._model.updates
        }
        self._workers.announce(part, serials)

    def prepare(self, update: Apply, average: Callable[[tuple[shard.MeanTerm, ...]], None]) -> Prepared:
        """Call `average` if the shards have all gradients in full, or take the incomplete ones back."""
        parts = sorted(update.contributions, key=lambda part: part.place)
        held = [(part.member, self.held(part.member, part.ticket)) for part in parts]
        while True:
            incomplete = frozenset(member for member, gradient in held if not self._is_usable(gradient))
            if incomplete:
                break
            with suppress(PartMoved):  # after a failover, check the gradients again
                average(tuple(map(self._term, parts)))
                return Prepared()
        resending = incomplete - {
            member for member, gradient in held if not self._can_resend(member, gradient)
        }
        for member, gradient in held:
            if member not in incomplete:
                continue
            gradient.accepted = False
            if member in resending:
                self._resending[member] = gradient
            else:
                self.release(member, gradient.ticket)
        return Prepared(incomplete, resending)

    def _can_resend(self, member: MemberId, gradient: IncomingGradient) -> bool:
        """Whether the worker still has this gradient, which is its newest, and the same connection."""
        is_newest = self._newest_serials.get(member) == gradient.serial
        return is_newest and self._workers.is_open(member, self._transfers[gradient.serial].connection)

    def take_resent(self) -> GradientResent | None:
        """Return the event for a resent gradient that has arrived or whose iteration is over, or None."""
        for member, gradient in self._resending.items():
            if (member, gradient.ticket) not in self._held:
                continue
            if gradient.iteration < self._model.updates or self._has_arrived(gradient):
                del self._resending[member]
                return GradientResent(member, self._transfers[gradient.serial].finite)
        return None

    def _is_usable(self, gradient: IncomingGradient) -> bool:
        return self._has_arrived(gradient) and self._transfers[gradient.serial].finite

    def record_arrival(self, index: int, serial: int, *, finite: bool) -> None:
        """Note that the shard of part `index` has received its whole slice of a gradient."""
        if (transfer := self._transfers.get(serial)) is not None:
            transfer.arrived[index] = time.monotonic()
            transfer.finite = transfer.finite and finite

    def can_commit(self, member: MemberId, commit: Commit) -> bool:
        """Whether every shard has received its slice, or the gradient is late or unexpected."""
        gradient = self._expected(member, commit.iteration, commit.ticket)
        return gradient is None or gradient.iteration < self._model.updates or self._has_arrived(gradient)

    def _term(self, part: Contribution) -> shard.MeanTerm:
        """Return what the shards need to know to include an accepted gradient in the mean."""
        gradient = self.held(part.member, part.ticket)
        schema = self._layout.schema
        trainable = schema.trainable
        layout = self._transfers[gradient.serial].layout
        assert layout is not None, (
            "the aggregator accepted a gradient that the worker had not finished sending"
        )
        sent = {entry.name for entry in layout.trainable} if layout.hash != schema.hash else None
        omitted = () if sent is None else tuple(entry.name for entry in trainable if entry.name not in sent)
        absent = tuple(trainable[position].name for position in gradient.absent)
        return shard.MeanTerm(gradient.serial, part.examples, part.scale, part.weight, absent, omitted)

    def leave(self, member: MemberId) -> None:
        """End a worker's shard connection, and discard its gradients that are not complete."""
        super().leave(member)
        self._newest_serials.pop(member, None)
        if (gradient := self._resending.pop(member, None)) is not None:
            self.release(member, gradient.ticket)
        self._workers.disconnect(member)

    def _collect(self, member: MemberId, gradient: IncomingGradient, _: SharedMemory | None, /) -> bool:
        """Whether a gradient has reached all its shards, or is late and will be dropped anyway."""
        transfer = self._transfers[gradient.serial]
        transfer.layout = gradient.layout.schema
        gradient.finite = transfer.finite
        self._workers.record_success(member)
        arrived = self._has_arrived(gradient)
        if arrived:
            self._timings.gradient_arrived(transfer.arrived)
        return arrived or gradient.iteration < self._model.updates

    def _has_arrived(self, gradient: IncomingGradient) -> bool:
        transfer = self._transfers[gradient.serial]
        owners = self._model.partition.owners
        schema = transfer.layout or gradient.layout.schema
        if (holders := self._holders.get(schema.hash)) is None:
            holders = frozenset(
                index for entry in schema.trainable if elements(entry) for index in owners[entry.name]
            )
            self._holders[schema.hash] = holders
        return transfer.arrived.keys() >= holders

    def _discard(self, gradient: IncomingGradient | None) -> None:
        if gradient is not None and (transfer := self._transfers.pop(gradient.serial, None)) is not None:
            is_open = self._workers.is_open(transfer.member, transfer.connection)
            self._links.command(
                shard.Discard(transfer.connection if is_open else None, gradient.serial), urgent=False
            )
