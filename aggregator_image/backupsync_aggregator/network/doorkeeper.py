"""Connections over tcp that have not joined: closed when they are too many, or say too much.

libzmq accepts every connection and has no call to end one. Its monitor tells their descriptors, though, and
one that is shut down it takes for a peer that has left. A worker that is hit dials again.
"""

import logging
import socket
import struct
from contextlib import suppress
from itertools import islice
from typing import Final

import zmq

from backupsync.open_files import OWN_FILES, allowed_files
from backupsync_aggregator.network.limits import CONNECTION_LIMIT, RECEIVE_LIMIT

_LEAST_ROOM: Final = 16
"""So many may always be joining."""
_MONITOR: Final = "inproc://connections"
_EVENT: Final = struct.Struct("=HI")
"""What happened, and to which descriptor (zmq_socket_monitor(3))."""

_log = logging.getLogger(__name__)


class Doorkeeper:
    """Watches a socket that is yet to be bound; for the thread that owns it."""

    def __init__(self, router: "zmq.Socket[bytes]") -> None:
        self._router = router
        self._strangers: dict[int, tuple[int, int]] = {}
        """By descriptor, the oldest first: the port that it came to, and the messages that it has sent."""
        self._members: set[int] = set()
        self._warned = False
        router.monitor(_MONITOR, zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED)
        self._events: zmq.Socket[bytes] = router.context.socket(zmq.PAIR)
        self._events.setsockopt(zmq.RCVHWM, 0)  # libzmq would wait for room, with all its traffic
        self._events.connect(_MONITOR)

    def heard(self, frame: zmq.Frame, *, joined: bool) -> None:
        """Count a message of one that was no member; `joined`: it has become one by it."""
        self._take_in()
        descriptor = _source(frame)
        if descriptor not in self._strangers:
            return
        port, said = self._strangers[descriptor]
        if joined:
            del self._strangers[descriptor]
            self._members.add(descriptor)
        elif said < RECEIVE_LIMIT:
            self._strangers[descriptor] = port, said + 1
        else:
            self._turn_out(descriptor)

    def make_room(self) -> None:
        """Leave strangers half of the files that are to spare: a checkpoint must find some."""
        self._take_in()
        allowed, strangers = allowed_files(), len(self._strangers)
        room = max(_LEAST_ROOM, (allowed - OWN_FILES - CONNECTION_LIMIT - len(self._members)) // 2)
        if strangers <= room:
            return
        if not self._warned:
            self._warned = True
            _log.warning(
                "%d connections have not joined, and %d files may be open (ulimit -Hn): the oldest are "
                "closed from now on; restrict who reaches the port",
                strangers,
                allowed,
            )
        for descriptor in list(islice(self._strangers, strangers - room)):
            self._turn_out(descriptor)

    def close(self) -> None:
        """Watch no more; call it before the socket is closed."""
        if not self._events.closed:
            self._router.disable_monitor()
            self._events.close(linger=0)

    def _take_in(self) -> None:
        while int(self._events.getsockopt(zmq.EVENTS)) & zmq.POLLIN:
            what, address = self._events.recv_multipart()
            event, descriptor = _EVENT.unpack(what)
            self._strangers.pop(descriptor, None)
            self._members.discard(descriptor)
            if event == zmq.EVENT_ACCEPTED and address.startswith(b"tcp://"):  # ipc is its owner's alone
                self._strangers[descriptor] = int(address.rpartition(b":")[2]), 0

    def _turn_out(self, descriptor: int) -> None:
        port, _ = self._strangers.pop(descriptor)
        with suppress(OSError):
            connection = socket.socket(fileno=descriptor)  # no copy: there may be no descriptor left for one
            try:
                if connection.getsockname()[1:2] == (port,):  # else it has just ended, and this is another
                    connection.shutdown(socket.SHUT_RDWR)
            finally:
                connection.detach()


def _source(frame: zmq.Frame) -> int:
    """The descriptor that a message came by; -1 where libzmq does not say."""
    try:
        return int(frame.get(zmq.SRCFD))
    except zmq.ZMQError:
        return -1
