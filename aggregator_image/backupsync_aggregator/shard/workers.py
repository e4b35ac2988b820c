"""A shard's side of its connections to workers: it collects their gradients and sends them parameters."""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import torch
import zmq

from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.auth import attach_proof, matches
from backupsync.protocol.wire.frames import Buffer, Rejected, decode, encode, largest_message
from backupsync.protocol.wire.messages import Leave, ParameterOrder, RefusalCode, Refused
from backupsync.spec import WireSpec
from backupsync_aggregator.network.gradient_chunks import decode_chunk
from backupsync_aggregator.network.transport import Link, Part, PeerUnreachable, send_refusal

_BURST: Final = 64
"""The most messages from workers in a row before a shard checks for the aggregator's commands."""

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class Connection:
    """A worker's connection to a shard. Messages can be queued on it before the worker has connected."""

    route: bytes | None = None
    unsent: list[Sequence[Part]] = field(default_factory=list)
    """The messages that are queued until the worker has connected and authenticated."""
    version: int | None = None
    """The iteration of the compressed parameters last sent, from which deltas start; None if none."""
    order: ParameterOrder | None = None
    """The order in which the worker needs the parameters, if its forward pass overlaps their arrival."""
    last_discarded: int = -1
    """The highest serial that the aggregator has discarded. Chunks up to it are ignored."""
    closing: bool = False
    """Whether the connection ends once the worker has connected, and has got its queued messages."""


@dataclass(slots=True)
class _Gradient:
    """The chunks of one worker's gradient that have arrived for this shard's part of the model."""

    missing: int
    chunks: dict[int, list[torch.Tensor]] = field(default_factory=dict)
    finite: bool = True


class WorkerServer:
    """Receives the workers' gradients for one part, and sends messages to them and to the mirrors."""

    def __init__(self, link: Link, wire: Callable[[], WireSpec], key: bytes, nonce: bytes) -> None:
        self.completed: list[tuple[int, bool]] = []
        """The serial of each complete gradient that is not yet reported, and whether it is finite."""
        self._link = link
        self._wire = wire
        """Returns the job's settings, whose dtype is known only once the shard holds its part."""
        self._key = key
        self._nonce = nonce
        self._connections: dict[int, Connection] = {}
        self._closed: set[int] = set()
        self._attached: dict[bytes, Connection] = {}
        self._gradients: dict[int, _Gradient] = {}

    def connection(self, number: int) -> Connection:
        """Return or create a connection. The aggregator or the worker may be the first to use its number."""
        if number not in self._connections:
            self._connections[number] = Connection()
        return self._connections[number]

    def send(self, connection: Connection, messages: Sequence[Sequence[Part]]) -> None:
        """Send encoded messages to a worker or mirror, or queue them until it has connected."""
        if connection.route is None:
            connection.unsent += messages
            return
        # A worker reports a broken connection to the aggregator itself.
        with suppress(PeerUnreachable):
            for frames in messages:
                self._link.send(connection.route, frames)

    def disconnect(self, command: shard.Disconnect) -> None:
        """Forget a connection; with `confirm`, only after it has got its queued messages and a LEAVE."""
        connection = self.connection(command.connection)
        if command.confirm:
            connection.closing = True
            self.send(connection, [encode(Leave("succeeded"))])
        if connection.route is not None or not command.confirm:
            self._close(command.connection)

    def discard(self, command: shard.Discard) -> None:
        """Free a gradient, and ignore its later chunks."""
        self._gradients.pop(command.serial, None)
        if command.connection is not None:
            connection = self.connection(command.connection)
            connection.last_discarded = max(connection.last_discarded, command.serial)

    def gradient(self, serial: int) -> list[torch.Tensor]:
        """Return the received arrays of gradient `serial` in order; empty if none of it is on this shard."""
        chunks = self._gradients[serial].chunks if serial in self._gradients else {}
        return [array for offset in sorted(chunks) for array in chunks[offset]]

    def refuse_all(self) -> None:
        """Tell the connected workers and mirror shards that another shard now serves this model part."""
        refused = encode(Refused(RefusalCode.NOT_JOINED, "another shard has taken over this part"))
        for connection in self._attached.values():
            self.send(connection, [refused])

    def serves(self, route: bytes) -> bool:
        """Whether the ZeroMQ peer `route` has authenticated for the model part that this server holds."""
        return route in self._attached

    def verifies(self, attach: shard.Attach) -> bool:
        """Whether an `Attach` request is signed with the job's key, for this part of the model."""
        expected = attach_proof(self._key, "worker", self._nonce, attach.connection, attach.nonce)
        return matches(expected, attach.mac)

    def attach(self, route: bytes, attach: shard.Attach) -> None:
        """Accept a verified peer, and send its queued messages. Raises Rejected for a second use."""
        number = attach.connection
        if number in self._closed or self.connection(number).route is not None or route in self._attached:
            raise Rejected(
                RefusalCode.DUPLICATE,
                f"the worker tried to reuse connection number {number}, which is valid only once",
            )
        connection = self.connection(number)
        self._attached[route] = connection
        connection.route = route
        unsent = connection.unsent
        connection.unsent = []
        attached = shard.Attached(attach_proof(self._key, "shard", self._nonce, number, attach.nonce))
        self.send(connection, [encode(attached), *unsent])
        if connection.closing:
            self._close(number)

    def _close(self, number: int) -> None:
        self._closed.add(number)
        if (route := self._connections.pop(number).route) is not None:
            del self._attached[route]

    def put(self, route: bytes, chunk: shard.GradientChunk | ParameterOrder, payload: Buffer) -> None:
        """Store a chunk of a gradient, or the worker's order of parameters. Raises Rejected."""
        if isinstance(chunk, ParameterOrder):
            self._attached[route].order = chunk
            return
        if chunk.serial <= self._attached[route].last_discarded:
            return
        decoded = decode_chunk(self._wire(), chunk, payload)
        size = decoded.elements
        if chunk.serial not in self._gradients:
            self._gradients[chunk.serial] = _Gradient(chunk.total)
        gradient = self._gradients[chunk.serial]
        if chunk.offset in gradient.chunks or size > min(gradient.missing, chunk.total - chunk.offset):
            raise Rejected(
                RefusalCode.MALFORMED,
                f"the worker sent a gradient chunk at offset {chunk.offset} that does not fit this "
                "shard's part of the gradient",
            )
        gradient.chunks[chunk.offset] = decoded.arrays
        gradient.missing -= size
        gradient.finite = gradient.finite and decoded.is_finite()
        if not gradient.missing:
            self.completed.append((chunk.serial, gradient.finite))


def receive(link: Link, wire: WireSpec, servers: Sequence[WorkerServer]) -> None:
    """Pass up to `_BURST` waiting messages from workers to the server of the model part that each is for."""
    for _ in range(_BURST):
        if (received := link.receive()) is None:
            return
        route, frames = received
        attached_to = [server for server in servers if server.serves(route)]
        joined = True
        try:
            _take(attached_to or servers, route, frames, largest_message(wire.chunk_bytes))
        except Rejected as error:
            joined = False
            if attached_to:
                _log.warning("the shard refused a message from a worker: %s", error)
            send_refusal(link, route, error)
        if not attached_to:
            link.limiter.count_message(frames[0], joined=joined)


def _take(servers: Sequence[WorkerServer], route: bytes, frames: Sequence[zmq.Frame], limit: int) -> None:
    message, payload = decode([frame.buffer for frame in frames], limit, shard.WORKER_TO_SHARD)
    if isinstance(message, shard.Attach):
        server = next((candidate for candidate in servers if candidate.verifies(message)), None)
        if server is None:
            raise Rejected(
                RefusalCode.WRONG_KEY,
                "the worker could not prove that it holds this job's key (its shared secret)",
            )
        server.attach(route, message)
    elif servers and servers[0].serves(route):
        servers[0].put(route, message, b"" if payload is None else payload)
    else:
        raise Rejected(
            RefusalCode.NOT_JOINED, "the worker sent a message before it had authenticated with this shard"
        )
