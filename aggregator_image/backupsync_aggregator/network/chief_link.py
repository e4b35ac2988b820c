"""The aggregator's connection to the chief: admission, liveness and sending."""

import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import zmq

from backupsync.silence import SilenceTimer
from backupsync.spec import WireSpec
from backupsync.wire import chief_messages as chief
from backupsync.wire.auth import Authenticator
from backupsync.wire.frames import Buffer, FrameError, Rejected, decode, encode
from backupsync.wire.messages import Challenge, Leave, Message, RefusalCode
from backupsync.wire.shared_memory import SharedMemory
from backupsync_aggregator.network.connection_limits import UNAUTHENTICATED_LIMIT
from backupsync_aggregator.network.transport import Link, PeerUnreachable

_MISSED_HEARTBEATS: Final = 2
"""The missed heartbeats after which the aggregator pings the chief, the process that runs the script's
optimizer, to find out whether its connection has closed."""
_LONGEST_GAP: Final = 0.5
"""The most seconds of silence that one liveness check counts against the chief, the process that runs the
script's optimizer. A longer interval between two checks means that the aggregator itself was busy."""

_log = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class ChiefPeer:
    """One connection to the aggregator from a chief, the process that runs the script's optimizer."""

    route: bytes
    hello: chief.ChiefHello
    challenge: Challenge
    closed: bool = False


class ChiefLink:
    """The aggregator's connection to the chief, the copy of the user's script that runs the optimizer.

    It shares the workers' socket. It admits only the chief that the desired state names, not one that has
    been replaced, and tracks whether it is alive. Sending never raises.
    """

    def __init__(
        self, link: Link, wire: WireSpec, uid: str, key: bytes, attempt: int, *, shares_memory: bool
    ) -> None:
        self.peer: ChiefPeer | None = None
        """The most recently admitted connection from the chief, the process that runs the script's optimizer;
        None before the first."""
        self.silence = SilenceTimer(time.monotonic())
        """Measures how long the chief, the process that runs the script's optimizer, has sent no message."""
        self.source: ChiefPeer | None = None
        """The connection over which this aggregator received the model from the chief, the process that runs
        the script's optimizer; None before that."""
        self._link = link
        self._wire = wire
        self._auth = Authenticator(chief.ChiefHello, uid, key, attempt, UNAUTHENTICATED_LIMIT)
        self._probe: SharedMemory | None = None
        if shares_memory:
            with suppress(OSError):
                self._probe = SharedMemory(1)
        self._desired = 0
        self._pinged_at = time.monotonic()

    @property
    def lost(self) -> bool:
        """Whether the chief, which runs the script's optimizer, has disconnected or has long been silent."""
        peer = self.peer
        return peer is not None and (peer.closed or self.silence.seconds > self._wire.stall_seconds)

    @property
    def current(self) -> chief.ChiefHello | None:
        """The HELLO message of the admitted chief, the process that runs the script's optimizer.

        None if no chief has connected yet, or if the job expects its replacement.
        """
        return self.peer.hello if self.peer and self.peer.hello.attempt == self._desired else None

    def admits(self, route: bytes) -> bool:
        """Whether the ZeroMQ peer `route` has authenticated as the process that runs the script's optimizer.

        Only the most recently admitted connection of that process, the chief, counts.
        """
        return self.peer is not None and self.peer.route == route

    def set_desired(self, attempt: int) -> None:
        """Set which chief (the process that runs the script's optimizer) may connect, and dismiss any other.

        `attempt` is that chief's number, which each replacement raises.
        """
        self._desired = attempt
        if self.peer is not None and self.peer.hello.attempt != attempt:
            self.dismiss(Leave("fenced", "a newer chief has replaced this one"))

    def dismiss(self, leave: Leave) -> None:
        """Tell the chief, which runs the script's optimizer, to exit, and mark its connection as closed.

        `leave` is the message to send, which gives the reason.
        """
        self.send(leave)
        if self.peer is not None:
            self.peer.closed = True

    def send(self, message: Message, payload: Buffer | None = None) -> None:
        """Send a message to the chief, the process that runs the script's optimizer, if it is connected."""
        if self.peer is not None:
            self._send(self.peer, message, payload)

    def send_mean(self, message: chief.MeanChunk | chief.Mean, payload: Buffer | None = None) -> None:
        """Send the workers' mean gradient, or a chunk of it, to the chief, which runs the script's optimizer.

        Nothing is sent if the chief has reconnected since it sent its model, because it may now be at another
        step.
        """
        if self.peer is self.source:
            self.send(message, payload)

    def check(self) -> None:
        """Update how long the chief, the process that runs the script's optimizer, has been silent.

        It is pinged if its heartbeats are overdue, because only a failed send reveals that its connection has
        closed.
        """
        now = time.monotonic()
        self.silence.advance(now, _LONGEST_GAP)
        if self.peer is None:
            return
        is_overdue = self.silence.seconds > _MISSED_HEARTBEATS * self._wire.heartbeat_seconds
        if is_overdue and now - self._pinged_at > self._wire.heartbeat_seconds:
            self._pinged_at = now
            self.send(self.peer.challenge)

    def decode(
        self, route: bytes, frames: Sequence[zmq.Frame]
    ) -> tuple[chief.FromChief, Buffer | None] | None:
        """Return (message, payload) if the ZeroMQ `frames` come from a chief, and None for any other peer.

        A chief, the process that runs the script's optimizer, may send only its handshake until it is
        admitted. Raises FrameError if the admitted chief sends a malformed message.
        """
        admitted = self.admits(route)
        try:
            decoded = decode(
                [frame.buffer for frame in frames], chief.CHUNK_BYTES if admitted else 0, chief.FROM_CHIEF
            )
        except FrameError:
            if admitted:
                raise
            return None
        return decoded if admitted or isinstance(decoded[0], chief.ChiefHello | chief.ChiefProof) else None

    def on_hello(self, route: bytes, hello: chief.ChiefHello) -> None:
        """Answer the HELLO of a connecting chief with an authentication challenge.

        The chief is the process that runs the script's optimizer. Raises Rejected if the HELLO is refused.
        """
        peer = ChiefPeer(route, hello, self._auth.challenge(route, hello))
        self._send(peer, peer.challenge)

    def on_proof(self, route: bytes, proof: chief.ChiefProof) -> None:
        """Verify a chief's answer to the authentication challenge, and admit it.

        The chief is the process that runs the script's optimizer. Raises Rejected if the answer is wrong, or
        if the job expects another chief, such as this one's replacement.
        """
        hello, challenge, mac = self._auth.verify(route, proof)
        if hello.attempt != self._desired:
            raise Rejected(
                RefusalCode.NOT_A_MEMBER,
                f"this chief is attempt {hello.attempt}, but the job expects attempt {self._desired}",
            )
        self.peer = ChiefPeer(route, hello, challenge)
        self.silence.reset()
        self.send(chief.ChiefWelcome(mac, self._probe.region if self._probe else None))
        _log.info("the chief (attempt %d) has connected to the aggregator", hello.attempt)

    def _send(self, peer: ChiefPeer, message: Message, payload: Buffer | None = None) -> None:
        if not peer.closed:
            try:
                self._link.send(peer.route, encode(message, payload))
            except PeerUnreachable as error:
                peer.closed = True
                _log.warning("the chief (attempt %d) is lost because %s", peer.hello.attempt, error)
