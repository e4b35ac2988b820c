"""Holds the values that the chief sets, and serves them to the workers' processes."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import zmq

from backupsync.wire import store_messages as store
from backupsync.wire.auth import Authenticator
from backupsync.wire.chief_messages import DeleteValue, SetValue
from backupsync.wire.frames import Buffer, FrameError, decode, encode
from backupsync.wire.messages import CHIEF_STATE, Leave, Message
from backupsync_aggregator.network.chief_link import ChiefLink
from backupsync_aggregator.network.connection_limits import UNAUTHENTICATED_LIMIT
from backupsync_aggregator.network.transport import Link, PeerUnreachable

_READER_LIMIT: Final = 1 << 15
"""The most authenticated client connections that the aggregator's key-value store remembers. Beyond this, the
oldest must authenticate again."""


class KeyValueStore:
    """The aggregator's store of the values that one copy of the user's script shares with the workers.

    That copy is the chief, which runs the optimizer. Only the values from its newest connection are kept. The
    workers' processes poll for a missing key, so no request is stored.
    """

    def __init__(self, link: Link, chief: ChiefLink, uid: str, key: bytes, attempt: int) -> None:
        self.complete = False
        """Whether the store's only writer, the process that runs the script's optimizer (the chief), has sent
        all its initial values. A worker that asks for an unknown key is then told that it is missing rather
        than pending. This is set when the chief first publishes parameters."""
        self._link = link
        self._chief = chief
        self._auth = Authenticator(store.ReaderHello, uid, key, attempt, UNAUTHENTICATED_LIMIT)
        self._readers: dict[bytes, None] = {}
        self._values: dict[str, list[bytes]] = {}
        self._parts: list[bytes] = []

    def clear(self) -> None:
        """Forget all stored values, because their only writer sends them again on each new connection."""
        self._values = {}
        self._parts = []
        self.complete = False

    def write(self, message: SetValue | DeleteValue, payload: Buffer | None) -> None:
        """Set or delete a key, as asked by the copy of the user's script that runs the optimizer.

        A value sent in pieces is visible to the workers only once it is complete.
        """
        if isinstance(message, DeleteValue):
            self._values.pop(message.key, None)
            return
        self._parts.append(bytes(payload or b""))
        if not message.more:
            self._values[message.key] = self._parts
            self._parts = []

    def admits(self, route: bytes) -> bool:
        """Whether `route` is the connection of an authenticated client of the key-value store."""
        return route in self._readers

    def take(self, route: bytes, frames: Sequence[zmq.Frame], leave: Leave | None) -> bool:
        """Handle a message if it comes from a client of the key-value store; return whether it does.

        `route` identifies the sender's connection. `leave` is the message that the job has ended, if it has,
        and is passed on to a client that is still waiting for a value. Raises Rejected if authentication
        fails.
        """
        try:
            message, _ = decode([frame.buffer for frame in frames], 0, store.FROM_READER)
        except FrameError:
            return False
        if isinstance(message, store.ReaderHello):
            self._send(route, self._auth.challenge(route, message))
        elif isinstance(message, store.GetValue) and self.admits(route):
            self._answer(route, message.key, leave)
        else:
            mac = self._auth.verify(route, message if isinstance(message, store.ReaderProof) else None).mac
            self._readers[route] = None
            if len(self._readers) > _READER_LIMIT:
                del self._readers[next(iter(self._readers))]
            self._send(route, store.ReaderWelcome(mac))
        return True

    def _answer(self, route: bytes, key: str, leave: Leave | None) -> None:
        chief = self._chief.current
        if chief is not None and chief.protocol < CHIEF_STATE:
            self._send(route, store.Value("unsupported", chief.attempt))
        elif chief is not None and (parts := self._values.get(key)):
            for number, part in enumerate(parts, 1):
                self._send(route, store.Value("found", chief.attempt, more=number < len(parts)), part)
        elif chief is not None and self.complete:
            self._send(route, store.Value("missing", chief.attempt))
        else:
            self._send(route, store.Value("pending", leave=leave))

    def _send(self, route: bytes, message: Message, payload: bytes | None = None) -> None:
        with suppress(PeerUnreachable):  # the reader will ask again
            self._link.send(route, encode(message, payload))
