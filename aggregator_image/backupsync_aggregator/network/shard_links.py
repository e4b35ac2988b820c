"""The aggregator's connections to its shards: admission, liveness, batched commands and requests.

They have their own socket, so that the aggregator can wait for a shard's reply without handling workers.
"""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from typing import Final
from weakref import WeakValueDictionary

import zmq
from msgspec import structs

from backupsync.protocol.control_api import DesiredShard, ShardSilence
from backupsync.protocol.silence import SilenceTimer
from backupsync.protocol.wire import shard_messages as shard
from backupsync.protocol.wire.auth import Authenticator
from backupsync.protocol.wire.frames import Buffer, Rejected, decode, encode
from backupsync.protocol.wire.messages import Leave, Message, RefusalCode
from backupsync.runtime.logs import printable
from backupsync.spec import JobSpec, WireSpec
from backupsync_aggregator.network.connection_limits import UNAUTHENTICATED_LIMIT
from backupsync_aggregator.network.transport import Link, PeerUnreachable, send_refusal

_POLL_MS: Final = 50
_MISSED_HEARTBEATS: Final = 2
_MIN_SUSPICION_SECONDS: Final = 1.0
"""The least silence before a shard is suspected, however short its heartbeat interval is."""
_LONGEST_GAP: Final = 0.5
"""The most that the gap between two checks adds to a silence. In a longer one, the loop was busy."""
_DETECTION_SECONDS: Final = 120.0
"""With Kubernetes' defaults, the backend notices an unreachable node or a frozen pod well within this."""
_DETECTION_TIMEOUTS: Final = 6
"""The same in `wire.timeoutSeconds`. With a long timeout, it needs four to give up a frozen shard."""

_log = logging.getLogger(__name__)


def last_copy_seconds(spec: JobSpec) -> float:
    """Return the longest wait for a silent last copy. The backend normally gives it up sooner."""
    timeout_seconds = spec.aggregation.wire.timeout_seconds
    detection_seconds = max(_DETECTION_SECONDS, _DETECTION_TIMEOUTS * timeout_seconds)
    return detection_seconds + spec.run_policy.node_lost_grace_seconds


def link_wire(spec: JobSpec) -> WireSpec:
    """Return the settings of the shards' socket, with which TCP outlasts the wait for a last copy."""
    return spec.aggregation.wire.model_copy(update={"timeout_seconds": last_copy_seconds(spec)})


@dataclass(eq=False, slots=True)
class ShardLink:
    """The aggregator's connection to one parameter server shard, and what it knows of that shard's state."""

    route: bytes
    hello: shard.ShardHello
    silent_seconds: float = 0.0
    stalled_seconds: float = 0.0
    progress: int = -1
    leaving_since: float | None = None
    """The monotonic time at which the shard reported that it had received SIGTERM; None if it has not."""
    write_failed: bool = False
    """Whether the shard could not write its file of a checkpoint."""
    used: bool = False
    """Whether the shard holds or has held an up-to-date copy of some part of the parameters."""
    slow: bool = False
    """Whether the shard has handed its part to another, because it delayed the iterations."""
    retry_at: float = 0.0
    """The monotonic time before which a shard that has failed as a mirror is not made one again."""
    lost: str = ""
    """Why the shard is lost; empty while it is connected."""

    @property
    def id(self) -> DesiredShard:
        """The shard's identity: its index, and its attempt number, which each replacement raises."""
        return DesiredShard(self.hello.index, self.hello.attempt)

    @property
    def name(self) -> str:
        """The shard's name in logs and messages."""
        return f"shard {self.hello.index} (attempt {self.hello.attempt})"


class ShardLost(Exception):  # noqa: N818 -- a state, not a fault
    """Raised when the only up-to-date copy of a part of the parameters is lost with its shard."""


class PendingReply:
    """A request that was sent to a shard; `result` holds the reply and its payload once they arrive."""

    def __init__(self, link: ShardLink) -> None:
        self.link = link
        self.result: tuple[shard.Reply, Buffer] | None = None


class ShardLinks:
    """The aggregator's connections to all of its shards.

    The service creates it, and only the event loop's thread uses it. A shard receives commands and messages
    in the order in which they were given, although commands are sent in batches. Sending never raises, but
    marks the shard as lost.

    A shard is also lost after `wire.timeoutSeconds` of silence. But while a silent shard holds the only copy
    of some parameters, all shards get a longer timeout, because the aggregator itself may be cut off.
    """

    def __init__(
        self, link: Link, spec: JobSpec, uid: str, key: bytes, attempt: int, *, is_auto: bool = False
    ) -> None:
        self.socket = link.socket
        self.count = spec.aggregation.shard_replicas
        self.is_auto = is_auto
        """Whether `shards: Auto` chose their number, which then takes no account of the model's size."""
        self.lost: dict[DesiredShard, ShardLink] = {}
        """The shards that have lost their connection, but still belong to the job."""
        self.on_report: Callable[[ShardLink, shard.Report | shard.MirrorReport], None] = lambda *_: None
        self.awaited: Callable[[], list[ShardLink]] = list
        """Returns the silent shards that training must wait for, because they hold a last copy."""
        self.on_long_wait: Callable[[], None] = lambda: None
        """Called repeatedly while the loop waits for a silent shard, to keep the status published."""
        self.silence: ShardSilence | None = None
        self._first_silent: tuple[tuple[int, int], ...] = ()
        self._link = link
        self._wire = spec.aggregation.wire
        self._auth = Authenticator(shard.ShardHello, uid, key, attempt, UNAUTHENTICATED_LIMIT)
        missed_seconds = max(_MISSED_HEARTBEATS * self._wire.heartbeat_seconds, _MIN_SUSPICION_SECONDS)
        self._suspect_after = min(missed_seconds, self._wire.timeout_seconds)
        self._last_copy_seconds = last_copy_seconds(spec)
        self._keeps_all_until = 0.0
        """Until when, on `_timer`, silent shards get the long timeout. It extends past a network outage,
        because TCP resumes each connection at a different time.
        """
        self._desired: frozenset[DesiredShard] = frozenset()
        self._admitted: dict[bytes, ShardLink] = {}
        self._commands: deque[shard.Command] = deque()
        self._urgent = False
        self._numbers = count()
        self._pending: WeakValueDictionary[int, PendingReply] = WeakValueDictionary()
        self._flushed_at = time.monotonic()
        self._timer = SilenceTimer(self._flushed_at)

    @property
    def connected(self) -> list[ShardLink]:
        """The links of all shards that the aggregator has admitted, and has not lost or dismissed since."""
        return list(self._admitted.values())

    def is_suspected(self, link: ShardLink) -> bool:
        """Whether a shard is lost or has missed two heartbeats."""
        return bool(link.lost) or link.silent_seconds > self._suspect_after

    def is_responsive(self, link: ShardLink) -> bool:
        """Whether a shard has missed no heartbeat. If none is, this host's network may be at fault."""
        return not link.lost and link.silent_seconds <= self._suspect_after / 2

    def shorten_wait(self, seconds: float) -> None:
        """Wait at most `seconds` beyond the normal timeout for a silent shard that has no mirror."""
        self._last_copy_seconds = min(self._last_copy_seconds, self._wire.timeout_seconds + seconds)

    def available(self) -> dict[int, ShardLink]:
        """Return by index the newest connected shard that is neither suspected nor terminating, if any."""
        usable = (
            link for link in self.connected if link.leaving_since is None and not self.is_suspected(link)
        )
        return {link.hello.index: link for link in sorted(usable, key=lambda link: link.hello.attempt)}

    def set_desired(self, shards: Iterable[DesiredShard]) -> None:
        """Let only these shards connect to the aggregator from now on, and tell all others to exit."""
        self._desired = frozenset(shards)
        self.lost = {key: link for key, link in self.lost.items() if key in self._desired}
        for link in self.connected:
            if link.id not in self._desired:
                if self.is_suspected(link):
                    self._lose_silent(link)
                self.dismiss(link, Leave("fenced", "the job no longer needs this replica of the shard"))

    def dismiss(self, link: ShardLink, leave: Leave) -> None:
        """Send a shard the message `leave`, which tells it to exit, and forget its connection."""
        self.send(link, leave)
        self.lose(link, leave.detail or "the aggregator told it to exit")
        self.lost.pop(link.id, None)

    def dismiss_all(self, leave: Leave) -> None:
        """Tell every shard to exit, after the commands that are still queued."""
        self.flush()
        for link in self.connected:
            self.dismiss(link, leave)

    def lose(self, link: ShardLink, why: str) -> None:
        """Mark a shard as lost for the reason `why`; the aggregator refuses its later messages."""
        link.lost = link.lost or why
        if self._admitted.pop(link.route, None) is not None:
            self.lost[link.id] = link

    def command(self, command: shard.Command, *, urgent: bool = True) -> None:
        """Queue a command for all shards. If it is `urgent`, the next `flush_urgent` sends the queue."""
        self._commands.append(command)
        self._urgent = self._urgent or urgent

    def flush_urgent(self) -> None:
        """Send the shards their queued commands if any of them is urgent, because a worker waits for it."""
        if self._urgent:
            self.flush()

    def flush(self) -> None:
        """Send the queued commands to all shards as one message."""
        batch = tuple(self._commands.popleft() for _ in range(len(self._commands)))
        self._urgent = False
        self._flushed_at = time.monotonic()
        frames = encode(shard.Commands(batch))
        for link in self.connected:
            self._send_frames(link, frames)

    def send(self, link: ShardLink, message: Message, payload: Buffer | None = None) -> None:
        """Send a message to one shard, after the queued commands."""
        if self._commands:
            self.flush()
        self._send_frames(link, encode(message, payload))

    def ask(self, link: ShardLink, part: int, question: shard.Question) -> PendingReply:
        """Ask a shard about a part. The reply is discarded unless the caller keeps the result."""
        number = next(self._numbers)
        pending = PendingReply(link)
        self._pending[number] = pending
        self.send(link, shard.ForPart(part, shard.Request(number, question)))
        return pending

    def poll(self, milliseconds: int = _POLL_MS) -> None:
        """Wait up to `milliseconds` for messages from the shards, and handle them."""
        self.socket.poll(milliseconds)
        self.receive()
        if self.silence is not None and not self.silence.has_ended:
            self.on_long_wait()

    def receive(self) -> None:
        """Handle every message from the shards that has already arrived, without blocking."""
        while (received := self._link.receive()) is not None:
            route, frames = received
            was_admitted = route in self._admitted
            try:
                self._take(route, frames)
            except Rejected as error:
                send_refusal(self._link, route, error)
            if not was_admitted:
                self._link.limiter.count_message(frames[0], joined=route in self._admitted)

    def check(self) -> None:
        """Mark shards that have been silent or hanging for too long as lost; call it after `receive`."""
        now = time.monotonic()
        if now - self._timer.checked_at < _POLL_MS / 1000:
            return
        counted_seconds = self._timer.advance(now, _LONGEST_GAP)
        self._link.limiter.enforce_limit()
        for link in self.connected:
            link.silent_seconds += counted_seconds
            link.stalled_seconds += 0.0 if self.is_suspected(link) else counted_seconds
        if awaited := self.awaited():
            self._keeps_all_until = self._timer.seconds + self._wire.timeout_seconds
        self._record_silence(max((link.silent_seconds for link in awaited), default=0.0))
        for link in self.connected:
            self._enforce_limits(link)
        if now - self._flushed_at >= self._wire.heartbeat_seconds:  # a send finds a closed connection
            self.flush()

    def _record_silence(self, awaited_seconds: float) -> None:
        """Update `silence` from the longest silence of a shard with a last copy, or 0."""
        latest = self.silence
        is_ongoing = latest is not None and not latest.has_ended
        if awaited_seconds <= self._wire.timeout_seconds:
            if latest is not None and is_ongoing:
                _log.info("the aggregator no longer waits for silent shards")
                self.silence = structs.replace(latest, shards=self._first_silent, has_ended=True)
            return
        silent = [link for link in self.connected if self.is_suspected(link)]
        shards = tuple(sorted((link.hello.index, link.hello.attempt) for link in silent))
        number = 0 if latest is None else latest.number
        if not is_ongoing:
            number += 1
            self._first_silent = shards
            names = ", ".join(link.name for link in silent)
            _log.warning("training waits, as the last copy of a part is on a silent shard: %s", names)
        self.silence = ShardSilence(number=number, shards=shards, seconds=awaited_seconds)

    def _enforce_limits(self, link: ShardLink) -> None:
        keeps_all = self._timer.seconds < self._keeps_all_until
        if link.silent_seconds > (self._last_copy_seconds if keeps_all else self._wire.timeout_seconds):
            self._lose_silent(link)
        elif link.stalled_seconds > self._wire.stall_seconds:
            self.lose(link, f"it made no progress for {self._wire.stall_seconds:g} s")

    def _lose_silent(self, link: ShardLink) -> None:
        self.lose(link, f"it sent no message for {link.silent_seconds:.0f} s")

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
                pending.result = (message, b"" if payload is None else payload)
        elif isinstance(message, shard.Report):
            if message.progress != link.progress:
                link.progress = message.progress
                link.stalled_seconds = 0.0
            if message.leaving and link.leaving_since is None:
                link.leaving_since = time.monotonic()
            self.on_report(link, message)
        elif isinstance(message, shard.MirrorReport):
            self.on_report(link, message)

    def _handshake(self, route: bytes, message: shard.ShardToAggregator) -> None:
        if isinstance(message, shard.ShardHello):
            self.send(ShardLink(route, message), self._auth.challenge(route, message))
            return
        hello, _, mac = self._auth.verify(route, message if isinstance(message, shard.ShardProof) else None)
        link = ShardLink(route, hello)
        if link.id not in self._desired or link.hello.index >= self.count:
            raise Rejected(RefusalCode.NOT_A_MEMBER, f"{link.name} is not one of the job's current shards")
        for old in [other for other in self._admitted.values() if other.id == link.id]:
            self.lose(old, "it reconnected without its part of the model's weights")
        self._admitted[link.route] = link
        self.lost.pop(link.id, None)
        self.send(link, shard.ShardWelcome(mac))
        _log.info(
            "%s has connected to the aggregator, and listens for workers on %s",
            link.name,
            printable(link.hello.endpoint),
        )
