"""The ZeroMQ ROUTER socket and its sender, which never block on a peer."""

import socket
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Final, Literal
from urllib.parse import urlsplit

import zmq
from msgspec import UNSET, structs

from backupsync.errors import BackupSyncError
from backupsync.protocol.wire.frames import Buffer, Rejected, encode, largest_message
from backupsync.protocol.wire.messages import (
    WEIGHTS_CHUNK_BYTES,
    FromAggregator,
    ParameterOrder,
    Parameters,
    Refused,
    WeightsChunk,
    WeightsHeader,
)
from backupsync.protocol.wire.schema import chunks
from backupsync.protocol.zmq_client import is_readable, send_frames
from backupsync.runtime.file_status import exists
from backupsync.spec import WireSpec
from backupsync_aggregator.network.connection_limits import SEND_LIMIT, ConnectionLimiter
from backupsync_aggregator.network.peers import Peer
from backupsync_aggregator.tensors.compression import SentChunk

Part = Buffer | zmq.Frame
_MESSAGE_PARTS: Final = 3
_LINGER_MS: Final = 2000
_KEEPALIVES: Final = 8
"""Unanswered keepalive probes after which a connection is closed."""
_MAX_THREADS = 8
"""This many I/O threads are enough for 100 Gbit/s, and each uses file descriptors."""
Section = Literal["moving", "frozen", "ema"]


class PeerUnreachable(Exception):  # noqa: N818 -- what the peer is
    """The peer's connection is closed, or its send queue is full."""


class CannotBind(BackupSyncError):  # noqa: N818 -- what happened
    """The aggregator cannot listen on an address."""


class Link:
    """A listening ZeroMQ ROUTER socket that counts its traffic, and never blocks on a peer."""

    def __init__(self, endpoint: str, wire: WireSpec, curve_secret: bytes | None, threads: int = 1) -> None:
        """Listen on `endpoint`, encrypted if there is a `curve_secret`. Raises CannotBind."""
        self.received_bytes = 0
        self.sent_bytes = 0
        self._context = zmq.Context(min(threads, _MAX_THREADS))
        self.socket: zmq.Socket[bytes] = self._context.socket(zmq.ROUTER)
        self._configure(wire, curve_secret)
        self.limiter = ConnectionLimiter(self.socket)
        try:
            self._bind(endpoint)
        except BaseException:
            self.close(linger_ms=0)
            raise

    @property
    def endpoint(self) -> str:
        """The endpoint that the socket is bound to, with the port that was chosen."""
        return self.socket.getsockopt_string(zmq.LAST_ENDPOINT)

    def receive(self) -> tuple[bytes, list[zmq.Frame]] | None:
        """Return the route and up to three frames of the next message; None if none is queued."""
        if not is_readable(self.socket):
            return None
        route = self.socket.recv()
        frames: list[zmq.Frame] = []
        more = True  # at least one frame follows a route
        while more:
            frame = self.socket.recv(copy=False)
            more = frame.more
            self.received_bytes += len(frame)
            if len(frames) < _MESSAGE_PARTS:
                frames.append(frame)
        return route, frames

    def send(self, route: bytes, frames: Sequence[Part]) -> None:
        """Queue one message without copying large parts, or raise PeerUnreachable and queue nothing."""
        try:
            send_frames(self.socket, [route, *frames])
        except zmq.Again:
            raise PeerUnreachable("it stopped reading, and its send queue is full") from None
        except zmq.ZMQError as error:
            if error.errno in (zmq.EHOSTUNREACH, zmq.ENOTCONN):
                raise PeerUnreachable("its connection was closed") from None
            raise
        self.sent_bytes += sum(map(len, frames))

    def close(self, linger_ms: int = _LINGER_MS) -> None:
        """Close the socket, allowing `linger_ms` for queued messages to be sent."""
        self.limiter.close()
        self.socket.close(linger=linger_ms)
        self._context.term()

    def _configure(self, wire: WireSpec, curve_secret: bytes | None) -> None:
        option = self.socket.setsockopt
        option(zmq.ROUTER_MANDATORY, 1)
        option(zmq.SNDHWM, SEND_LIMIT)
        # No limit: libzmq 4.3.5 aborts when it answers a ping on a connection that broke while throttled. A
        # worker sends one gradient per ticket, which stays in these frames; other peers are disconnected.
        option(zmq.RCVHWM, 0)
        option(zmq.MAXMSGSIZE, largest_message(wire.chunk_bytes))
        option(zmq.BACKLOG, 1024)
        self._enable_keepalive(wire.timeout_seconds)
        if curve_secret is not None:
            option(zmq.CURVE_SERVER, 1)
            option(zmq.CURVE_SECRETKEY, curve_secret)

    def _enable_keepalive(self, timeout_seconds: float) -> None:
        """Enable TCP keepalive, so that the kernel closes connections to dead hosts.

        ZeroMQ's own heartbeats would let any peer abort this process: libzmq 4.3.5 fails with `Assertion
        failed: !_io_error` when one is due on a connection that broke with messages pending.
        """
        option = self.socket.setsockopt
        pause = max(1, round(timeout_seconds / _KEEPALIVES))
        option(zmq.TCP_KEEPALIVE, 1)
        option(zmq.TCP_KEEPALIVE_IDLE, pause)
        option(zmq.TCP_KEEPALIVE_INTVL, pause)
        option(zmq.TCP_KEEPALIVE_CNT, _KEEPALIVES - 1)
        option(zmq.TCP_MAXRT, max(1000, int(timeout_seconds * 1000)))

    def _bind(self, endpoint: str) -> None:
        if endpoint.startswith("ipc://"):
            _clear_path(endpoint.removeprefix("ipc://"))
        else:
            endpoint = _resolved(endpoint)
            if "[" in endpoint or (endpoint.startswith("tcp://*") and has_dual_stack()):
                self.socket.setsockopt(zmq.IPV6, 1)
        try:
            self.socket.bind(endpoint)
        except zmq.ZMQError as error:
            remedy = "choose another port" if error.errno == zmq.EADDRINUSE else "use an address of this host"
            raise CannotBind(
                f"endpoint {endpoint}: cannot listen on this address: {error}; {remedy}"
            ) from error


def send_refusal(link: Link, route: bytes, error: Rejected) -> None:
    """Tell a peer that its message was refused, if it is reachable."""
    with suppress(PeerUnreachable):
        link.send(route, encode(Refused(error.code, error.detail[:4096])))


def has_dual_stack() -> bool:
    """Whether one socket can listen on both IPv4 and IPv6; some nodes have IPv6 disabled."""
    return socket.has_dualstack_ipv6()


def _clear_path(path: str) -> None:
    """Create a private directory for an ipc socket, and remove a stale socket file."""
    target = Path(path)
    try:
        if not exists(target.parent):
            target.parent.mkdir(parents=True, mode=0o700)
        with suppress(FileNotFoundError):
            target.unlink()
    except OSError as error:
        raise CannotBind(f"endpoint ipc://{path}: {error}") from error


def _resolved(endpoint: str) -> str:
    """Resolve the endpoint's host name, which libzmq would mistake for a network interface."""
    parts = urlsplit(endpoint)
    try:
        host = parts.hostname
        port = parts.port
    except ValueError as error:
        raise CannotBind(f"endpoint {endpoint}: {error}; use tcp://HOST:PORT or ipc://PATH") from error
    if parts.scheme != "tcp" or host is None or port is None:
        raise CannotBind(f"endpoint {endpoint}: must be tcp://HOST:PORT or ipc://PATH")
    if host == "*":
        return endpoint
    try:
        family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    except OSError as error:
        raise CannotBind(f"endpoint {endpoint}: cannot resolve host {host}: {error}") from error
    return f"tcp://[{address[0]}]:{port}" if family == socket.AF_INET6 else f"tcp://{address[0]}:{port}"


class Sender:
    """Sends messages to workers without blocking, and adds each unreachable worker once to `lost`."""

    def __init__(self, link: Link, aggregator_attempt: int, chunk_bytes: int) -> None:
        self.lost: deque[tuple[Peer, str]] = deque()
        self._link = link
        self._aggregator_attempt = aggregator_attempt
        self._chunk_bytes = chunk_bytes
        self._version: dict[Section, tuple[object, list[list[Part]]]] = {}
        """Each section's last (iteration, order) and its encoded messages, for reuse with other workers."""

    def send(self, peer: Peer, message: FromAggregator) -> None:
        """Send one message to a peer."""
        self.send_frames(peer, encode(message))

    def forget_version(self, section: Section) -> None:
        """Drop the cached messages with the trainable ("moving"), frozen or EMA parameters, to free them."""
        self._version.pop(section, None)

    def send_section(self, peer: Peer, section: Section, iteration: int, data: memoryview) -> None:
        """Send a worker the trainable, frozen or averaged (EMA) parameters in chunks, without a copy."""
        order = peer.order if section == "moving" else None
        if section not in self._version or self._version[section][0] != (iteration, order):
            messages = section_messages(
                self._aggregator_attempt, section, iteration, data, self._chunk_bytes, order
            )
            self._version[section] = (iteration, order), messages
        for frames in self._version[section][1]:
            self.send_frames(peer, frames)

    def send_weights(self, route: bytes, header: WeightsHeader, tensors: Sequence[memoryview]) -> None:
        """Send the starting weights to a peer that has not joined yet, without a copy."""
        with suppress(PeerUnreachable):  # the peer will ask again
            self._link.send(route, encode(header))
            for index, data in enumerate(tensors):
                for offset, size in chunks(len(data), WEIGHTS_CHUNK_BYTES):
                    payload = zmq.Frame(data[offset : offset + size])
                    self._link.send(route, [*encode(WeightsChunk(index, offset)), payload])

    def refuse(self, route: bytes, error: Rejected) -> None:
        """Tell a peer that its message was refused, if it is reachable."""
        send_refusal(self._link, route, error)

    def lose(self, peer: Peer, detail: str) -> None:
        """Mark the peer as lost for the reason `detail`; nothing more is sent to it."""
        if not peer.lost:
            peer.lost = True
            self.lost.append((peer, detail))

    def send_frames(self, peer: Peer, frames: Sequence[Part]) -> None:
        """Send one encoded message, unless the peer is lost."""
        if peer.lost:
            return
        try:
            self._link.send(peer.route, frames)
        except PeerUnreachable as error:
            self.lose(peer, str(error))


def section_messages(
    aggregator_attempt: int,
    section: Section,
    iteration: int,
    data: memoryview,
    chunk_bytes: int,
    order: ParameterOrder | None = None,
) -> list[list[Part]]:
    """Return the frames of a section's chunks, without a copy, in any `order` that a worker needs."""
    header = Parameters(aggregator_attempt, iteration, section, 0, len(data))
    return _encode(header, section_chunks(data, chunk_bytes, order), order)


def section_chunks(data: memoryview, chunk_bytes: int, order: ParameterOrder | None) -> Sequence[SentChunk]:
    """Cut parameter bytes into chunks, sorted by the `order` in which a worker needs them, if given."""
    total = len(data)
    wanted = order.offsets if order is not None and order.total == total else ()
    cuts = sorted({0, total, *(offset for offset in wanted if offset < total)})
    pieces = [
        SentChunk(begin + offset, data[begin + offset : begin + offset + size])
        for begin, end in pairwise(cuts)
        for offset, size in chunks(end - begin, chunk_bytes)
    ]
    return _in_order(pieces, total, order)


def delta_messages(
    aggregator_attempt: int,
    iteration: int,
    total: int,
    versions: Sequence[Sequence[SentChunk]],
    order: ParameterOrder | None = None,
) -> list[list[Part]]:
    """Encode the compressed `versions` that lead up to `iteration`; `total` is the uncompressed size."""
    return [
        message
        for number, version in enumerate(versions, iteration - len(versions) + 1)
        for message in _encode(
            Parameters(aggregator_attempt, number, "moving", 0, total),
            _in_order(version, total, order),
            order,
        )
    ]


def chunk_message(
    header: Parameters, index: int, chunk: SentChunk, order: ParameterOrder | None
) -> list[Part]:
    """Return the frames of one chunk. Its `index` is sent only if the worker has asked for an `order`."""
    message = structs.replace(header, offset=chunk.offset, form=chunk.form, index=index if order else UNSET)
    return [*encode(message), zmq.Frame(chunk.data)]


def _encode(
    header: Parameters, pieces: Sequence[SentChunk], order: ParameterOrder | None
) -> list[list[Part]]:
    return [chunk_message(header, index, chunk, order) for index, chunk in enumerate(pieces)]


def _in_order(pieces: Sequence[SentChunk], total: int, order: ParameterOrder | None) -> Sequence[SentChunk]:
    """Sort the chunks by the earliest range of `order` that each overlaps, if that is for this `total`."""
    if order is None or order.total != total:
        return pieces
    turn = {0: 0} | {offset: index for index, offset in enumerate(order.offsets)}
    starts = sorted(turn)
    ends = dict(pairwise([*(piece.offset for piece in pieces), order.total]))

    def first_turn(piece: SentChunk) -> int:
        first = bisect_right(starts, piece.offset) - 1
        last = bisect_left(starts, ends[piece.offset])
        return min(turn[start] for start in starts[first:last])

    return sorted(pieces, key=first_turn)
