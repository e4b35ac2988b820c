"""The stream from a part's primary to a mirror: first its state, then the mean gradient of every update."""

import secrets
import time
from collections.abc import Iterator, Sequence

import zmq

from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.auth import attach_proof, matches
from backupsync.protocol.wire.frames import Buffer, encode
from backupsync.protocol.wire.messages import Refused
from backupsync.protocol.zmq_client import ConnectionLost, Link
from backupsync.spec import WireSpec
from backupsync_aggregator.checkpoints.serialization import describe
from backupsync_aggregator.network.transport import Part
from backupsync_aggregator.program_code import OPTIMIZER_FILES
from backupsync_aggregator.shard.state import ShardState, transfer_pieces


def state_messages(state: ShardState, *, copy: bool) -> Iterator[Sequence[Part]]:
    """Yield a primary's state for a mirror. Without `copy`, it must not change until that has it."""
    for entry in state.list_state().tensors:
        data = state.bytes_of(entry.name)
        changes = copy and not entry.name.startswith(("frozen.", "snapshot."))
        for offset, size in transfer_pieces(data):
            piece: Buffer = data[offset : offset + size]
            if changes:
                piece = bytes(piece)
            yield encode(shard.Write(entry, offset), piece if size else None)
    yield encode(shard.Restore(describe(state.model), state.wire.dtype, OPTIMIZER_FILES.of_job))


def mean_message(number: int, piece: Buffer, *, last: bool) -> Sequence[Part]:
    """Encode a piece of the flat mean gradient `number` for a mirror, without copying it."""
    return [*encode(shard.MeanPiece(number, last)), zmq.Frame(piece)]


class PrimaryConnection:
    """A mirror's connection to its primary, on which it authenticates in the same way as a worker."""

    def __init__(
        self, link: Link[shard.PrimaryToMirror], follow: shard.Follow, key: bytes, wire: WireSpec
    ) -> None:
        self.link = link
        self.follow = follow
        self._deadline = time.monotonic() + wire.timeout_seconds
        own_nonce = secrets.token_bytes(32)
        signed = (follow.nonce, follow.connection, own_nonce)
        self._expected: bytes | None = attach_proof(key, "shard", *signed)
        """The MAC that the primary shard must send to prove that it holds the job's key; None once it has."""
        link.try_send(shard.Attach(follow.connection, own_nonce, attach_proof(key, "worker", *signed)))

    def receive(self) -> Iterator[tuple[shard.PrimaryToMirror, Buffer | None]]:
        """Yield the primary's messages. Raises ConnectionLost if it refuses, or does not authenticate."""
        while (received := self.link.receive()) is not None:
            message, _ = received
            if isinstance(message, Refused):
                raise ConnectionLost(message.detail)
            if self._expected is None:
                yield received
            elif isinstance(message, shard.Attached) and matches(self._expected, message.mac):
                self._expected = None
            else:
                raise ConnectionLost("the other shard could not prove that it holds the job's key")
        if self._expected is not None and time.monotonic() > self._deadline:
            raise ConnectionLost(
                f"the shard at {self.follow.endpoint} does not answer; check the network, and any network "
                "policy, between the shards"
            )
