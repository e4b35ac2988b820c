"""A worker's membership in a job with shards, to which it sends gradients and from which it gets parameters.

The aggregator still assigns all work. When another shard takes over a part, the worker sends it that part
of its gradient again. Otherwise a worker that loses a shard gives up its current work, tells the aggregator,
and is given new connections to all shards.
"""

import logging
import math
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import zmq
from msgspec import UnsetType

from backupsync.errors import BackupSyncError
from backupsync.errors import Refused as RefusedError
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.frames import Buffer, largest_message
from backupsync.protocol.wire.messages import (
    AFTER_LOOP,
    Assign,
    FromAggregator,
    Heartbeat,
    Leave,
    ParameterOrder,
    Parameters,
    Shards,
    ShardUnreachable,
)
from backupsync.protocol.wire.partition import Partition
from backupsync.protocol.wire.schema import Schema
from backupsync.protocol.zmq_client import SLICE, ConnectionLost, Link
from backupsync.runtime.process import raise_open_file_limit
from backupsync.spec import JobSpec
from backupsync_worker.connection.gradient_layout import GradientLayout, GradientMessage
from backupsync_worker.connection.inbox import Inbox, ShardedInbox
from backupsync_worker.connection.membership import (
    GOODBYE_SECONDS,
    Membership,
    ModelInfo,
    RestartRequired,
)
from backupsync_worker.connection.shard_connections import ShardConnectionLost, ShardConnections
from backupsync_worker.runtime.signals_and_restart import Stopped

_UNREACHABLE_TIMEOUTS: Final = 6
"""How many times `wire.timeoutSeconds` a worker tries to reach a shard before it exits to be replaced."""
_RETRY_SECONDS: Final = 1.0
_MOVE_HEARTBEATS: Final = 3
"""With mirrors, how many heartbeat intervals a worker waits to hear that a lost shard was taken over."""
_MOVE_SECONDS: Final = 0.1
"""The same wait without mirrors."""
_SLOW_RESULT_SECONDS: Final = 2.0
"""After this long for the final parameters, the worker says that its loop has ended, so the job waits."""
_UPLOAD_WINDOW_BYTES: Final = 8 * 1024 * 1024
"""How much of the initial weights a worker sends before it waits for the aggregator to catch up."""
_WATCHED_SHARDS: Final = 8
"""The most shards that wake a waiting worker. Each wake-up polls all links: a millisecond for 100."""
_NO_SHARDS: Final = "the worker is not connected to the parameter server shards"

_log = logging.getLogger(__name__)


class ShardsUnreachable(BackupSyncError):  # noqa: N818 -- a state, not a fault
    """The worker has been unable to reach a shard for too long."""


class ShardedMembership(Membership):
    """A worker's connections in a job with shards. It asks for no work until it is connected to them.

    `Session` creates it, and only the training thread uses the connections to the shards.
    """

    inbox: ShardedInbox

    def __init__(self, launch: WorkerLaunch, spec: JobSpec, *arguments: Any) -> None:
        self._key = launch.key()
        self._shards: ShardConnections | None = None
        self._waits_for: dict[zmq.Socket[bytes], int] = {}
        self._fails_over = spec.has_mirrors
        self._sent_chunks: list[tuple[int, shard.GradientChunk, Buffer]] = []
        """The newest gradient's messages by shard index, to be sent again if another shard takes over."""
        self._detached = False
        """Whether the worker has lost a shard, and waits for new connections."""
        self._failing_since: float | None = None
        self._gradient_totals: list[int] = []
        self._counted_shard_bytes = (0, 0)
        self._unconfirmed_bytes = 0
        self._deadline = math.inf
        """The monotonic time at which `fetch_result_again` gives up."""
        raise_open_file_limit()
        super().__init__(launch, spec, *arguments)

    def _create_inbox(self, epoch: int, model: ModelInfo) -> Inbox:
        self._detached = False
        self._failing_since = None
        return ShardedInbox(epoch, model.schema)

    def _sent_initial(self, size: int) -> None:
        """Wait regularly, or the chunks would pile up in the aggregator's memory before it writes them."""
        self._unconfirmed_bytes += size
        if self._unconfirmed_bytes < _UPLOAD_WINDOW_BYTES:
            return
        assert self._model is not None
        self._unconfirmed_bytes = 0
        self._probing = True
        self.send(self._joiner.hello(self._model.schema))  # it is answered after the chunks before it
        while self._probing:
            self.check_stop()
            self.wait(1.0)
            self.poll()

    def ready(self, *, at_once: bool = False) -> None:
        """Ask for work, unless the worker is still connecting to the shards."""
        if self._detached or (self._shards is not None and self._shards.unproven):
            self._last_ready = 0.0
        else:
            super().ready(at_once=at_once)

    def request_order(self, orders: Mapping[int, ParameterOrder]) -> None:
        """Send the shards their orders. The aggregator needs none, as it sends only the buffers."""
        if self._shards is not None:
            self.inbox.ordered = True
            for index in orders.keys() & self._shards.links.keys():
                self._shards.send(index, orders[index])

    def gradient_layout(self, schema: Schema) -> GradientLayout:
        """Divide the gradient among the shards. Raises ConnectionLost."""
        current = self.inbox.partition
        if self._shards is None or current is None:
            raise ConnectionLost(_NO_SHARDS)
        if self._gradient_layout is None or self._gradient_layout.schema is not schema:
            partition = Partition(schema, current.owners, len(current.parts))
            self._gradient_layout = GradientLayout(schema, self._wire, partition)
            self._gradient_totals = [part.gradient_elements for part in partition.parts]
        return self._gradient_layout

    def send_gradient_message(self, assign: Assign, message: GradientMessage, payload: Buffer) -> None:
        """Send the message to its shard."""
        if self._shards is None or isinstance(assign.serial, UnsetType):
            raise ConnectionLost(_NO_SHARDS)
        index = message.receiver
        total = self._gradient_totals[index]
        chunk = shard.GradientChunk(assign.serial, message.offset, total, message.sizes, message.narrowed)
        if self._fails_over:
            self._sent_chunks.append((index, chunk, payload))
        self._shards.send(index, chunk, payload)

    def lose(self, why: ConnectionLost) -> None:
        """Close the connections to the shards, and the one to the aggregator unless only a shard was lost."""
        shards = self._shards
        self._close_shards()
        if not isinstance(why, ShardConnectionLost):
            super().lose(why)
        elif shards is not None and self.joined:
            self._report_unreachable(shards.number, why)

    def close(self, reason: str) -> None:
        """Leave the job. The shards' sockets linger briefly, as they may still be sending a gradient."""
        self._close_shards(GOODBYE_SECONDS if self.joined else 0.0)
        super().close(reason)

    def _report_unreachable(self, connection: int, why: ShardConnectionLost) -> None:
        """Tell the aggregator that a shard is unreachable, so that it arranges new connections.

        It pauses first if the previous connections failed too, and raises ShardsUnreachable if they have
        failed for too long.
        """
        self._detached = True
        self.inbox.detach()
        if self._failing_since is None:
            self._failing_since = time.monotonic()
            _log.warning(
                "the worker discards its current mini-batch and reconnects to the parameter server shards: "
                "%s",
                why,
            )
        elif (
            waited := time.monotonic() - self._failing_since
        ) > _UNREACHABLE_TIMEOUTS * self._wire.timeout_seconds:
            raise ShardsUnreachable(
                f"this worker has been unable to reach a shard for {waited:.0f} s ({why}); check the "
                "network, and any network policy, between the worker and the shards"
            )
        else:
            time.sleep(min(_RETRY_SECONDS, self._wire.heartbeat_seconds))
        try:
            self.send(ShardUnreachable(connection, why.index, str(why)[:4096]))
        except ConnectionLost as error:
            super().lose(error)

    def _drain(self, link: Link[FromAggregator]) -> None:
        try:
            super()._drain(link)
        finally:  # the aggregator may exit right after LEAVE
            if (message := self.inbox.new_shards) is not None:
                self.inbox.new_shards = None
                self._attach(message)
            if self._shards is not None:
                self._follow_moves(self._shards)
            if self.inbox.leave is not None and self._shards is not None:
                self._receive_result(self._shards, self.inbox.leave)
        if self._shards is not None:
            self._take(self._shards.receive())
            self._check_attached(self._shards)

    def _attach(self, message: Shards) -> None:
        self._close_shards()
        patience = _MOVE_HEARTBEATS * self._wire.heartbeat_seconds if self._fails_over else _MOVE_SECONDS
        self._shards = ShardConnections(message.connection, self._key, patience)
        self._gradient_layout = None
        self._detached = False
        for index, address in enumerate(message.addresses):
            self._connect(self._shards, index, *address)

    def _connect(self, shards: ShardConnections, index: int, endpoint: str, nonce: bytes) -> None:
        limit = largest_message(self._wire.chunk_bytes)
        shards.attach(index, self._joiner.connect_to_shard(index, endpoint, limit), nonce)

    def _follow_moves(self, shards: ShardConnections) -> None:
        """Connect to each shard that has taken over from another, and resend its part of the gradient."""
        moves = self.inbox.moves
        self.inbox.moves = []
        for move, _ in moves:
            self._connect(shards, move.shard, *move.address)
            for index, chunk, payload in self._sent_chunks:
                if (index, chunk.serial) == (move.shard, move.serial):
                    shards.send(index, chunk, payload)
        for move, awaited in moves:
            if awaited:
                why = f"shard {move.shard} was replaced before it had sent its parameters"
                shards.fail(move.shard, why)
                shards.stop_waiting()
        if self.inbox.assign is not None:  # between two gradients, reconnecting loses no work
            self._sent_chunks.clear()
            shards.stop_waiting()

    def wait(self, seconds: float) -> None:
        """Wait up to `seconds` for a message from the aggregator or a shard. Raises ConnectionLost."""
        if self._shards is not None and (sockets := self._watched_sockets(self._shards)) != self._waits_for:
            self._waits_for = dict(sockets)
            self._connected().also_wait_for(self._waits_for)
        super().wait(seconds)

    def _watched_sockets(self, shards: ShardConnections) -> "dict[zmq.Socket[bytes], int]":
        """With many shards, watch only a few awaited ones. The others are read within `SLICE` seconds."""
        if len(shards.links) <= _WATCHED_SHARDS:
            return shards.sockets
        blocking = self.inbox.blocking_shards()[:_WATCHED_SHARDS]
        sockets = (socket for index in blocking for socket in shards.links[index].sockets)
        watched = {socket: shards.sockets[socket] for socket in sockets if socket in shards.sockets}
        return watched or shards.sockets

    def _check_attached(self, shards: ShardConnections) -> None:
        now = time.monotonic()
        timeout = self._wire.timeout_seconds
        if not shards.unproven:
            self._failing_since = None
        elif now - shards.opened_at > timeout:
            index = min(shards.unproven)
            raise ShardConnectionLost(index, f"shard {index} has not answered for {timeout:g} s")

    def _take(self, received: Sequence[tuple[int, Parameters, Buffer]]) -> None:
        for index, message, payload in received:
            if message.section == "frozen" and self._model is not None:
                self._model.frozen_by(message, payload)
            self.inbox.take_from_shard(index, message, payload)

    def _receive_result(self, shards: ShardConnections, leave: Leave) -> None:
        """Wait for the final parameters from the shards, if `leave` announces a result."""
        last_received_at = time.monotonic()
        report_at = last_received_at + _SLOW_RESULT_SECONDS
        with suppress(ConnectionLost):
            while not isinstance(leave.result, UnsetType) and shards.unconfirmed:
                self.progress += 1
                if time.monotonic() >= report_at:
                    report_at = math.inf
                    self._connected().try_send(Heartbeat(self.progress, AFTER_LOOP))
                if received := shards.receive(SLICE):
                    last_received_at = time.monotonic()
                    self._take(received)
                elif time.monotonic() - last_received_at > self._wire.timeout_seconds:
                    break
        if shards.unconfirmed and not isinstance(leave.result, UnsetType):
            self.inbox.forget("moving")
        self._close_shards()

    def fetch_result_again(self) -> bool:
        """Rejoin the finished job, which sends its final parameters. Return whether it has answered."""
        self.lose(ConnectionLost("a shard did not send its part of the final parameters"))
        self._deadline = time.monotonic() + 2 * self._wire.timeout_seconds
        try:
            self.join_again()
            while self.inbox.leave is None:
                self.check_stop()
                self.wait(1.0)
                self.poll()
        except (ConnectionLost, RefusedError, RestartRequired, Stopped):
            return False
        finally:
            self._deadline = math.inf
        return True

    def check_stop(self) -> None:
        """Raise Stopped after SIGTERM, or once `fetch_result_again` has timed out."""
        super().check_stop()
        if time.monotonic() > self._deadline:
            raise Stopped

    def _close_shards(self, linger: float = 0.0) -> None:
        if self._shards is None:
            return
        self._count_shard_bytes()
        if self._link is not None:
            self._link.also_wait_for(())
        for link in self._shards.links.values():
            link.close(linger)
        self._shards = None
        self._counted_shard_bytes = (0, 0)
        self._sent_chunks.clear()

    def _count_bytes(self, link: Link[FromAggregator]) -> None:
        super()._count_bytes(link)
        self._count_shard_bytes()

    def _count_shard_bytes(self) -> None:
        links = () if self._shards is None else self._shards.links.values()
        sent = sum(link.sent_bytes for link in links)
        received = sum(link.received_bytes for link in links)
        counted_sent, counted_received = self._counted_shard_bytes
        self._metrics.sent_bytes.inc(sent - counted_sent)
        self._metrics.received_bytes.inc(received - counted_received)
        self._counted_shard_bytes = (sent, received)
