"""The connecting side of a ZeroMQ connection: of a worker to an aggregator or shard, or of a shard."""

import socket
import struct
import threading
import time
from collections.abc import Iterable, Sequence
from typing import Final, Generic, NamedTuple, NoReturn, TypeVar

import zmq
from msgspec.msgpack import Decoder
from zmq.utils import z85

from backupsync.protocol.wire.auth import derive_key
from backupsync.protocol.wire.frames import Buffer, FrameError, decode, encode, largest_message
from backupsync.protocol.wire.messages import Message
from backupsync.spec import WireSpec

_LOST: Final = (
    zmq.EVENT_DISCONNECTED
    | zmq.EVENT_CLOSED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
_TO_READ: Final = int(zmq.POLLIN)  # enum operators are slower than the check itself
_MORE_FOLLOWS: Final = int(zmq.DONTWAIT | zmq.SNDMORE)
_HANDSHAKE_FAILED: Final = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
_NEVER_MS: Final = 24 * 60 * 60 * 1000
SLICE: Final = 0.1
"""The longest poll in seconds. It holds the connection's lock, which signals and heartbeats need."""
M = TypeVar("M")


class ConnectionLost(Exception):  # noqa: N818 -- a state, not a fault
    """The connection was lost, or the server sent an invalid message."""


class Address(NamedTuple):
    """The address of an aggregator or a shard."""

    endpoint: str
    """The server's ZeroMQ endpoint, with an IP address or a socket's path, and not a host name."""
    server_key: bytes | None = None
    """The server's CURVE public key (z85); None if the connection is not encrypted."""
    name: str = "the aggregator"


class Link(Generic[M]):
    """One thread-safe ZeroMQ connection to a server, which sends messages of type `M`.

    Automatic reconnection is disabled, because the server would see an unknown peer. Once the connection is
    lost and all received messages are read, `send`, `receive` and `wait` raise ConnectionLost.
    """

    def __init__(
        self,
        context: "zmq.Context[zmq.Socket[bytes]]",
        address: Address,
        wire: WireSpec,
        max_payload: int,
        decoder: Decoder[M],
        io_thread: int | None = None,
    ) -> None:
        """Connect. `io_thread` is the index of the context's thread that carries the traffic."""
        self._name = address.name
        self._decoder = decoder
        self._lock = threading.RLock()
        self._max_payload = max_payload
        self._ending: str | None = None
        """Why the connection has ended. Messages that arrived before may still be waiting to be read."""
        self._lost: str | None = None
        """Why the link can no longer be used, once it is closed or has nothing left to read."""
        self._timeout = wire.timeout_seconds
        self.last_received = time.monotonic()
        """The `time.monotonic()` of the server's last message, or else of the link's creation."""
        self.sent_bytes = 0
        self.received_bytes = 0
        self._socket = context.socket(zmq.DEALER)
        try:
            _configure(self._socket, wire, largest_message(max_payload))
            if io_thread is not None:
                self._socket.affinity = 1 << io_thread
            if address.server_key is not None:
                self._socket.curve_publickey, self._socket.curve_secretkey = zmq.curve_keypair()
                self._socket.curve_serverkey = address.server_key
            self._monitor = self._socket.get_monitor_socket(_LOST)
            self.sockets = (self._socket, self._monitor)
            """One of these is readable when a message or a disconnect is waiting."""
            self.also_wait_for(())
            self._socket.connect(address.endpoint)
        except BaseException:
            self._socket.close(0)
            raise

    def send(self, message: Message, payload: Buffer | None = None) -> None:
        """Send `message`; its payload must stay unchanged until the server has answered."""
        frames = encode(message, payload)
        deadline = time.monotonic() + self._timeout
        with self._lock:
            while True:
                self._check_open()
                try:
                    send_frames(self._socket, frames)
                    break
                except zmq.Again:
                    self._wait_until_writable(deadline)
            self.sent_bytes += sum(map(len, frames))

    def try_send(self, message: Message) -> bool:
        """Send without waiting. Returns False if the link is in use, full or lost."""
        if not self._lock.acquire(blocking=False):
            return False
        try:
            if self._lost is not None or self._socket.closed:
                return False
            self._socket.send_multipart(encode(message), zmq.DONTWAIT)
        except zmq.ZMQError:
            return False
        else:
            return True
        finally:
            self._lock.release()

    def receive(self) -> tuple[M, Buffer | None] | None:
        """Return the next message and its payload, which stays valid while it is referenced; or None."""
        with self._lock:
            self._check_open()
            frames = self._receive_frames()
            if frames is None:
                self._read_monitor()
                # A message may have arrived between that check and the disconnect.
                frames = self._receive_frames() if self._ending else None
                if frames is None:
                    if self._ending:
                        self._lose(self._ending)
                    return None
            self.last_received = time.monotonic()
            self.received_bytes += sum(map(len, frames))
            try:
                return decode(frames, self._max_payload, self._decoder)
            except FrameError as error:
                self._lose(f"{self._name} sent an invalid message: {error}")

    def also_wait_for(self, others: "Iterable[zmq.Socket[bytes]]") -> None:
        """Make `wait` also return when one of the sockets `others` is readable. Replaces earlier ones."""
        self._poller = zmq.Poller()
        for watched in (*self.sockets, *others):
            self._poller.register(watched, zmq.POLLIN)

    def wait(self, seconds: float) -> None:
        """Wait for a message or a disconnect, for at most `seconds` and never more than 0.1 s (`SLICE`)."""
        with self._lock:
            self._check_open()
            self._poller.poll(max(0, int(min(seconds, SLICE) * 1000)))

    def close(self, linger: float = 0.0) -> None:
        """Close the socket, allowing `linger` seconds for queued messages to be sent."""
        with self._lock:
            if not self._socket.closed:
                self._socket.disable_monitor()
                self._monitor.close(0)
                self._socket.close(round(linger * 1000))
            self._lost = self._lost or "closed"

    def _check_open(self) -> None:
        if self._lost is not None:
            raise ConnectionLost(self._lost)

    def _lose(self, why: str) -> NoReturn:
        self._lost = why
        raise ConnectionLost(why)

    def _receive_frames(self) -> list[Buffer] | None:
        if not is_readable(self._socket):
            return None
        frames = [self._socket.recv(zmq.DONTWAIT, copy=False)]
        while frames[-1].more:
            frames.append(self._socket.recv(zmq.DONTWAIT, copy=False))
        return [frame.buffer for frame in frames]

    def _read_monitor(self) -> None:
        while is_readable(self._monitor):
            event, _ = struct.unpack("=HI", self._monitor.recv_multipart()[0])
            if event & _LOST and not self._ending:
                self._ending = f"no connection to {self._name}"
                if event & _HANDSHAKE_FAILED:
                    self._ending += " (do both sides have the same secret key for this job?)"

    def _wait_until_writable(self, deadline: float) -> None:
        self._read_monitor()
        if self._ending:
            self._lose(self._ending)
        if time.monotonic() > deadline:
            self._lose(f"{self._name} accepted no data for {self._timeout:g} s")
        self._socket.poll(round(SLICE * 1000), zmq.POLLOUT)


def send_frames(socket: "zmq.Socket[bytes]", frames: Sequence[Buffer | zmq.Frame]) -> None:
    """Queue a message without waiting or copying large frames. This is faster than `send_multipart`."""
    for frame in frames[:-1]:
        socket.send(frame, _MORE_FOLLOWS, copy=False)
    socket.send(frames[-1], zmq.DONTWAIT, copy=False)


def is_readable(socket: "zmq.Socket[bytes]") -> bool:
    """Whether a message is waiting. This takes a sixth of the time of a `recv` that raises `zmq.Again`."""
    return bool(int(socket.getsockopt(zmq.EVENTS)) & _TO_READ)


def resolve(endpoint: str, turn: int = 0) -> str:
    """Resolve the host name in `endpoint`; `turn` rotates through its addresses. Raises ConnectionLost.

    ZeroMQ resolves a name only once and fails silently, but a new aggregator has a new address.
    """
    if not endpoint.startswith("tcp://"):
        return endpoint
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    try:
        addresses = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    except (OSError, ValueError) as error:
        raise ConnectionLost(f"{endpoint}: {error}") from error
    family, _, _, _, address = addresses[turn % len(addresses)]
    return f"tcp://[{address[0]}]:{port}" if family == socket.AF_INET6 else f"tcp://{address[0]}:{port}"


def _configure(dealer: "zmq.Socket[bytes]", wire: WireSpec, max_message: int) -> None:
    timeout = round(wire.timeout_seconds * 1000)
    dealer.linger = 0
    dealer.reconnect_ivl = _NEVER_MS
    dealer.maxmsgsize = max_message
    dealer.handshake_ivl = timeout
    dealer.heartbeat_ivl = round(wire.heartbeat_seconds * 1000)
    # No heartbeat_ttl: libzmq 4.3.5 turns 0.5 s into 66 s (its issue 4226). The aggregator checks itself.
    dealer.heartbeat_timeout = timeout
    dealer.ipv6 = True
    dealer.tcp_keepalive = 1


def curve_key(key: bytes) -> bytes:
    """Derive the CURVE public key (z85) of a job's servers from the job's key."""
    public: bytes = zmq.curve_public(z85.encode(derive_key(key, "curve")))
    return public
