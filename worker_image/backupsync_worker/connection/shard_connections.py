"""A worker's authenticated links to the shards, one for each part of the model."""

import secrets
import time
from typing import Final

import zmq

from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.auth import attach_proof, matches
from backupsync.protocol.wire.frames import Buffer
from backupsync.protocol.wire.messages import Leave, Parameters, Refused
from backupsync.protocol.zmq_client import ConnectionLost, Link

_POLL_SECONDS: Final = 0.05
"""The least time between two polls while a gradient is being sent. The worker checks for messages after each
chunk, and a poll of 100 links would stop backward for half a millisecond."""


class ShardConnectionLost(ConnectionLost):
    """The connection to a shard was lost, but not the one to the aggregator."""

    def __init__(self, index: int, why: object) -> None:
        super().__init__(str(why))
        self.index = index


class ShardConnections:
    """A worker's connections to the shards. `number` is the aggregator's ID for this set of them."""

    def __init__(self, number: int, key: bytes, patience: float) -> None:
        """A failure is reported only after `patience` seconds, as another shard may take over meanwhile."""
        self.number = number
        self.links: dict[int, Link[shard.ShardToWorker]] = {}
        self.opened_at = 0.0
        self.unproven: dict[int, bytes] = {}
        """For each shard that has not authenticated itself yet, the MAC that its first message must have."""
        self.unconfirmed: set[int] = set()
        """The shards that may still send parameters, because they have not sent LEAVE."""
        self.sockets: dict[zmq.Socket[bytes], int] = {}
        """The sockets that are polled, each with its shard's index."""
        self._key = key
        self._patience_seconds = patience
        self._poller = zmq.Poller()
        self._polled_at = 0.0
        self._has_sent_chunk = False
        self._failures: dict[int, tuple[float, str]] = {}
        """For each failed connection, the monotonic time at which `receive` reports it, and the error."""

    def attach(self, index: int, link: Link[shard.ShardToWorker], shard_nonce: bytes) -> None:
        """Replace the link to a shard, and authenticate by signing its challenge with the job's key."""
        if (old := self.links.get(index)) is not None:
            link.sent_bytes = old.sent_bytes
            link.received_bytes = old.received_bytes
            self._stop_polling(index)
            old.close()
        self._failures.pop(index, None)
        self.links[index] = link
        self.opened_at = time.monotonic()
        worker_nonce = secrets.token_bytes(32)
        signed = shard_nonce, self.number, worker_nonce
        self.unproven[index] = attach_proof(self._key, "shard", *signed)
        self.unconfirmed.add(index)
        link.try_send(shard.Attach(self.number, worker_nonce, attach_proof(self._key, "worker", *signed)))
        for socket in link.sockets:
            self._poller.register(socket, zmq.POLLIN)
            self.sockets[socket] = index

    def send(self, index: int, message: shard.WorkerToShard, payload: Buffer | None = None) -> None:
        """Send a message to shard `index`. A lost connection is raised later, by `receive`."""
        self._has_sent_chunk = isinstance(message, shard.GradientChunk)
        try:
            if index not in self._failures:
                self.links[index].send(message, payload)
        except ConnectionLost as error:
            self.fail(index, str(error))

    def receive(self, seconds: float = 0.0) -> list[tuple[int, Parameters, Buffer]]:
        """Wait up to `seconds` for chunks, each as (shard, message, payload). Raises ShardConnectionLost."""
        parameters = []
        for index in self._poll_shards(seconds):
            try:
                while index in self.unconfirmed:
                    received = self.links[index].receive()
                    if received is None:
                        break
                    message, payload = received
                    self._check(index, message)
                    if isinstance(message, Parameters):
                        parameters.append((index, message, payload or b""))
            except ConnectionLost as error:
                self.fail(index, str(error))
        for index, (deadline, why) in self._failures.items():
            if time.monotonic() >= deadline:
                raise ShardConnectionLost(index, why)
        return parameters

    def _poll_shards(self, seconds: float) -> set[int]:
        """Return the shards with a message or a disconnection. Between gradient chunks it rarely polls."""
        now = time.monotonic()
        can_wait = self._has_sent_chunk and now - self._polled_at < _POLL_SECONDS
        self._has_sent_chunk = False
        if can_wait:
            return set()
        self._polled_at = now
        return {self.sockets[socket] for socket, _ in self._poller.poll(round(seconds * 1000))}

    def fail(self, index: int, why: str) -> None:
        """Stop using the connection to shard `index`; `receive` raises `why` after a grace period."""
        self._failures[index] = time.monotonic() + self._patience_seconds, why
        self._stop_polling(index)

    def stop_waiting(self) -> None:
        """Make the next `receive` raise for a failed connection, without waiting for a shard to take over."""
        self._failures = {index: (0.0, why) for index, (_, why) in self._failures.items()}

    def _stop_polling(self, index: int) -> None:
        for socket in self.links[index].sockets:
            if self.sockets.pop(socket, None) is not None:
                self._poller.unregister(socket)

    def _check(self, index: int, message: shard.ShardToWorker) -> None:
        """Raise ConnectionLost if a shard refuses or does not prove the key. Stop polling after LEAVE."""
        if isinstance(message, Refused):
            raise ConnectionLost(f"shard {index} refused this worker: {message.detail}")
        expected = self.unproven.pop(index, None)
        if expected is not None and not (
            isinstance(message, shard.Attached) and matches(expected, message.mac)
        ):
            raise ConnectionLost(
                f"shard {index} could not prove that it holds the job's key (its shared secret)"
            )
        if isinstance(message, Leave):
            self.unconfirmed.discard(index)
            self._stop_polling(index)
