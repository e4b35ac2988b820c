"""Limits on the resources that peers can use, and the limiter for connections that never join.

libzmq accepts every connection and cannot close one. Its monitor reports their file descriptors, though, and
it treats a descriptor that was shut down as a disconnect. An affected worker reconnects.
"""

import logging
import socket
import struct
from contextlib import suppress
from itertools import islice
from typing import Final

import zmq

from backupsync.protocol.zmq_client import is_readable
from backupsync.runtime.process import BASE_FILES, allowed_files

SEND_LIMIT: Final = 100_000
"""A peer has at most one version of the parameters outstanding, so with this queue it is gone."""
RECEIVE_LIMIT: Final = 1024
"""The most messages that a connection may send without authenticating. After that it is closed."""
UNAUTHENTICATED_LIMIT: Final = 256
"""The most peers in the middle of the handshake. Beyond this, the oldest is dropped."""
JOIN_SECONDS: Final = 30.0
"""How long a connecting worker has to answer the authentication challenge."""
DISMISSED_LIMIT: Final = 4096
"""The dismissed or lost connections that are remembered, so that their last messages are recognized."""
REFUSAL_LIMIT: Final = 64
"""The most pairs of a peer and a refusal's code that the status keeps."""
WARNINGS_PER_MINUTE: Final = 64
"""The most refused messages that are logged per minute; the rest are only counted."""
CONNECTION_LIMIT: Final = 64
"""The most connections that the aggregator's HTTP server keeps open. Beyond this, the oldest is closed."""
_MIN_UNJOINED: Final = 16
"""The unauthenticated connections that are always allowed, however few file descriptors are spare."""
_MONITOR: Final = "inproc://connections"
_EVENT: Final = struct.Struct("=HI")
"""The binary layout of a ZeroMQ monitor event and its file descriptor; see zmq_socket_monitor(3)."""

_log = logging.getLogger(__name__)


class ConnectionLimiter:
    """Closes a ZeroMQ socket's unauthenticated connections if they are too many or send too much.

    Create it before binding the socket, and use it only in the socket's thread.
    """

    def __init__(self, router: "zmq.Socket[bytes]") -> None:
        self._router = router
        self._unjoined: dict[int, tuple[int, int]] = {}
        """The local port and number of messages of each such connection, by descriptor and oldest first."""
        self._members: set[int] = set()
        self._warned = False
        router.monitor(_MONITOR, zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED)
        self._events: zmq.Socket[bytes] = router.context.socket(zmq.PAIR)
        self._events.setsockopt(zmq.RCVHWM, 0)  # or a full queue would block all of libzmq's traffic
        self._events.connect(_MONITOR)

    def count_message(self, frame: zmq.Frame, *, joined: bool) -> None:
        """Count a message towards `RECEIVE_LIMIT`, unless its connection has now `joined`."""
        self._read_events()
        descriptor = _source(frame)
        if descriptor not in self._unjoined:
            return
        port, count = self._unjoined[descriptor]
        if joined:
            del self._unjoined[descriptor]
            self._members.add(descriptor)
        elif count < RECEIVE_LIMIT:
            self._unjoined[descriptor] = port, count + 1
        else:
            self._disconnect(descriptor)

    def enforce_limit(self) -> None:
        """Close the oldest beyond half of the spare file descriptors. The rest are for checkpoints."""
        self._read_events()
        allowed = allowed_files()
        unjoined = len(self._unjoined)
        limit = max(_MIN_UNJOINED, (allowed - BASE_FILES - CONNECTION_LIMIT - len(self._members)) // 2)
        if unjoined <= limit:
            return
        if not self._warned:
            self._warned = True
            _log.warning(
                "%d open connections have not authenticated, and the open file limit is %d (ulimit -Hn), "
                "so the oldest are now being closed; restrict access to the aggregator's port",
                unjoined,
                allowed,
            )
        for descriptor in list(islice(self._unjoined, unjoined - limit)):
            self._disconnect(descriptor)

    def close(self) -> None:
        """Stop monitoring; call this before closing the socket."""
        if not self._events.closed:
            self._router.disable_monitor()
            self._events.close(linger=0)

    def _read_events(self) -> None:
        while is_readable(self._events):
            packed_event, address = self._events.recv_multipart()
            event, descriptor = _EVENT.unpack(packed_event)
            self._unjoined.pop(descriptor, None)
            self._members.discard(descriptor)
            if event == zmq.EVENT_ACCEPTED and address.startswith(b"tcp://"):  # ipc is private to its owner
                self._unjoined[descriptor] = int(address.rpartition(b":")[2]), 0

    def _disconnect(self, descriptor: int) -> None:
        port, _ = self._unjoined.pop(descriptor)
        with suppress(OSError):
            connection = socket.socket(fileno=descriptor)  # not dup(): no descriptor may be left
            try:
                if connection.getsockname()[1:2] == (port,):  # else the descriptor was just reused
                    connection.shutdown(socket.SHUT_RDWR)
            finally:
                connection.detach()


def _source(frame: zmq.Frame) -> int:
    """Return the file descriptor that a message arrived on, or -1 if it is unknown."""
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        return -1
