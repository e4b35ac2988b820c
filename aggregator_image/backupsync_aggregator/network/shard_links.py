"""The aggregator's connections to its shards: admission, liveness, batched commands and requests.

They have their own socket, so that the aggregator can wait for a shard's reply without handling workers.
"""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Final
from weakref import WeakValueDictionary

import zmq

from backupsync.control_api import DesiredShard
from backupsync.runtime.logs import printable
from backupsync.spec import JobSpec
from backupsync.wire import shard_messages as shard
from backupsync.wire.auth import Authenticator
from backupsync.wire.frames import Buffer, Rejected, decode, encode
from backupsync.wire.messages import Leave, Message, RefusalCode, Refused
from backupsync_aggregator.network.connection_limits import UNAUTHENTICATED_LIMIT
from backupsync_aggregator.network.transport import Link, PeerUnreachable

_POLL_MS: Final = 50
_LONGEST_GAP: Final = 0.5
"""Seconds between two checks that count as a shard's silence. In a longer gap the aggregator was busy."""

_log = logging.getLogger(__name__)


@dataclass(eq=False, slots=True)
class ShardLink:
    """The connection of one shard replica."""

    route: bytes
    hello: shard.ShardHello
    silent_seconds: float = 0.0
    stalled_seconds: float = 0.0
    progress: int = -1
    leaving_since: float | None = None
    """When it reported a SIGTERM."""
    write_failed: bool = False
    """It could not write its file of a checkpoint."""
    lost: str = ""
    """Why it is lost; empty while it is connected."""

    @property
    def id(self) -> DesiredShard:
        """Its index and attempt."""
        return DesiredShard(self.hello.index, self.hello.attempt)

    @property
    def name(self) -> str:
        """Its name in logs and messages."""
        return f"shard {self.hello.index} (attempt {self.hello.attempt})"


class ShardLost(Exception):  # noqa: N818 -- a state, not a fault
    """A shard that the aggregator depends on is gone."""

    def __init__(self, message: str, link: ShardLink | None = None) -> None:
        super().__init__(message)
        self.link = link


class PendingReply:
    """A request's reply, once it has arrived."""

    def __init__(self, link: ShardLink) -> None:
        self.link = link
        self.result: tuple[shard.Reply, Buffer] | None = None


class ShardLinks:
    """All connected shards. Sending never raises: `check` and `wait` report a lost shard."""

    def __init__(self, link: Link, spec: JobSpec, uid: str, key: bytes, epoch: int) -> None:
        self.socket = link.socket
        self.count = spec.aggregation.shard_replicas
        self.live: list[ShardLink] = []
        """The shards that hold the job's state, by index; empty until they are filled."""
        self.retired: list[ShardLink] = []
        """Shards whose state has moved. They still serve the workers that are attached to them."""
        self.on_report: Callable[[ShardLink, shard.Report], None] = lambda *_: None
        self._link, self._wire = link, spec.aggregation.wire
        self._auth = Authenticator(shard.ShardHello, uid, key, epoch, UNAUTHENTICATED_LIMIT)
        self._desired: frozenset[DesiredShard] = frozenset()
        self._admitted: dict[bytes, ShardLink] = {}
        self._commands: deque[shard.Command] = deque()
        self._urgent = False
        self._numbers = count()
        self._pending: WeakValueDictionary[int, PendingReply] = WeakValueDictionary()
        self._checked_at = self._flushed_at = time.monotonic()

    @property
    def waiting(self) -> list[ShardLink]:
        """The connected shards that hold nothing yet."""
        return [one for one in self._admitted.values() if one not in self.live and one not in self.retired]

    def newest_waiting(self, index: int) -> ShardLink | None:
        """Return the highest attempt of this index that is connected and could be filled."""
        found = (one for one in self.waiting if one.hello.index == index and one.leaving_since is None)
        return max(found, key=lambda one: one.hello.attempt, default=None)

    def choose_live(self) -> None:
        """Choose the shards that are filled first. Raises ShardLost if an index has none."""
        chosen = [self.newest_waiting(index) for index in range(self.count)]
        if None in chosen:
            raise ShardLost(
                f"shard {chosen.index(None)} disconnected before it received its part of the model's weights"
            )
        self.live = [link for link in chosen if link is not None]

    def set_desired(self, shards: Iterable[DesiredShard]) -> None:
        """Admit only these shards from now on, and dismiss the others."""
        self._desired = frozenset(shards)
        for link in (*self.live, *self.waiting):
            if link.id not in self._desired and not link.lost:
                self.dismiss(link, Leave("fenced", "the job no longer needs this replica of the shard"))

    def dismiss(self, link: ShardLink, leave: Leave) -> None:
        """Tell a shard to exit."""
        self.send(link, leave)
        self.lose(link, leave.detail or "the aggregator told it to exit")

    def dismiss_all(self, leave: Leave) -> None:
        """Tell every shard to exit, after the commands that are still queued."""
        self.flush()
        for link in list(self._admitted.values()):
            self.dismiss(link, leave)

    def lose(self, link: ShardLink, why: str) -> None:
        """Forget a shard's connection; its later messages are refused."""
        link.lost = link.lost or why
        self._admitted.pop(link.route, None)

    def command(self, command: shard.Command, *, urgent: bool = True) -> None:
        """Queue a command for all live shards. One that is not `urgent` waits for the next batch."""
        self._commands.append(command)
        self._urgent = self._urgent or urgent

    def flush_urgent(self) -> None:
        """Send the queued commands if a worker waits for any of them."""
        if self._urgent:
            self.flush()

    def flush(self) -> None:
        """Send the queued commands to all live shards as one message."""
        batch = tuple(self._commands.popleft() for _ in range(len(self._commands)))
        self._urgent, self._flushed_at = False, time.monotonic()
        frames = encode(shard.Commands(batch))
        for link in self.live:
            self._send_frames(link, frames)

    def send(self, link: ShardLink, message: Message, payload: Buffer | None = None) -> None:
        """Send a message to one shard, after the queued commands."""
        if self._commands:
            self.flush()
        self._send_frames(link, encode(message, payload))

    def ask(self, link: ShardLink, question: shard.Question) -> PendingReply:
        """Send a request. Its reply is discarded unless the result is kept."""
        number = next(self._numbers)
        pending = self._pending[number] = PendingReply(link)
        self.send(link, shard.Request(number, question))
        return pending

    def wait(self, pending: PendingReply) -> tuple[shard.Reply, Buffer]:
        """Return a reply and its payload. Raises ShardLost."""
        while pending.result is None:
            self.socket.poll(_POLL_MS)
            self.receive()
            self.check()
            if pending.result is None and pending.link.lost:
                raise _lost(pending.link)
        return pending.result

    def ask_all(self, questions: Iterable[shard.Question]) -> list[shard.Reply]:
        """Ask each live shard its question at the same time, and wait for the replies. Raises ShardLost."""
        pending = [self.ask(link, question) for link, question in zip(self.live, questions, strict=False)]
        return [self.wait(one)[0] for one in pending]

    def receive(self) -> None:
        """Handle every waiting message."""
        while (received := self._link.receive()) is not None:
            route, frames = received
            known = route in self._admitted
            try:
                self._take(route, frames)
            except Rejected as error:
                with suppress(PeerUnreachable):
                    self._link.send(route, encode(Refused(error.code, error.detail[:4096])))
            if not known:
                self._link.limiter.count_message(frames[0], joined=route in self._admitted)

    def check(self) -> None:
        """Find silent and hanging shards; call it after `receive`. Raises ShardLost for a live one."""
        now = time.monotonic()
        if (gap := now - self._checked_at) >= _POLL_MS / 1000:
            self._checked_at = now
            self._link.limiter.enforce_limit()
            for link in list(self._admitted.values()):
                self._count_silence(link, min(gap, _LONGEST_GAP))
            if now - self._flushed_at >= self._wire.heartbeat_seconds:  # a send finds a closed connection
                self.flush()
                for link in self.waiting:
                    self.send(link, shard.Commands())
        if lost := next((link for link in self.live if link.lost), None):
            raise _lost(lost)

    def _count_silence(self, link: ShardLink, seconds: float) -> None:
        link.silent_seconds += seconds
        link.stalled_seconds += seconds
        if link.silent_seconds > self._wire.timeout_seconds:
            self.lose(link, f"it sent no message for {self._wire.timeout_seconds:g} s")
        elif link.stalled_seconds > self._wire.stall_seconds:
            self.lose(link, f"it made no progress for {self._wire.stall_seconds:g} s")

    def _send_frames(self, link: ShardLink, frames: Sequence[Buffer]) -> None:
        if not link.lost:
            try:
                self._link.send(link.route, frames)
            except PeerUnreachable as error:
                self.lose(link, str(error))

    def _take(self, route: bytes, frames: Sequence[zmq.Frame]) -> None:
        link = self._admitted.get(route)
        limit = 0 if link is None else shard.TRANSFER_BYTES
        message, payload = decode([frame.buffer for frame in frames], limit, shard.SHARD_TO_AGGREGATOR)
        if link is None:
            self._handshake(route, message)
            return
        link.silent_seconds = 0.0
        if isinstance(message, shard.Reply):
            if (pending := self._pending.get(message.request)) is not None and pending.link is link:
                pending.result = message, b"" if payload is None else payload
        elif isinstance(message, shard.Report):
            if message.progress != link.progress:
                link.progress, link.stalled_seconds = message.progress, 0.0
            if message.leaving and link.leaving_since is None:
                link.leaving_since = time.monotonic()
            self.on_report(link, message)

    def _handshake(self, route: bytes, message: shard.ShardToAggregator) -> None:
        if isinstance(message, shard.ShardHello):
            self.send(ShardLink(route, message), self._auth.challenge(route, message))
            return
        hello, _, mac = self._auth.verify(route, message if isinstance(message, shard.ShardProof) else None)
        link = ShardLink(route, hello)
        if link.id not in self._desired or link.hello.index >= self.count:
            raise Rejected(RefusalCode.NOT_A_MEMBER, f"{link.name} is not one of the job's current shards")
        for old in [one for one in self._admitted.values() if one.id == link.id]:
            self.lose(old, "it reconnected without its part of the model's weights")
        self._admitted[link.route] = link
        self.send(link, shard.ShardWelcome(mac))
        _log.info(
            "%s has connected to the aggregator, and listens for workers on %s",
            link.name,
            printable(link.hello.endpoint),
        )


def _lost(link: ShardLink) -> ShardLost:
    return ShardLost(f"{link.name} is lost because {link.lost}", link)
