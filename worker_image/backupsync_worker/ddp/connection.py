"""A rank's connection to the aggregator. Training never depends on it: without it, nothing is skipped."""

import os
import secrets
import sys
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Final, NamedTuple

import zmq

from backupsync import reasons
from backupsync.errors import Refused
from backupsync.protocol.connector import Connector
from backupsync.protocol.wire import ddp_messages as wire
from backupsync.protocol.wire.ddp_messages import RankProof
from backupsync.protocol.wire.messages import PROTOCOL, RefusalCode
from backupsync.protocol.zmq_client import SLICE, ConnectionLost, Link
from backupsync.reasons import Remark
from backupsync.spec import WireSpec

_RETRY_SECONDS: Final = 0.25
_ANSWER_SECONDS: Final = 0.5
"""How long a slow rank waits for permission to skip a pass. Without an answer, it computes the pass."""
_LINGER_SECONDS: Final = 2.0  # for queued messages, when closing
_HEARTBEAT_SECONDS: Final = 1.0  # the longest interval
_HEARTBEAT_EARLINESS: Final = 0.9
"""A heartbeat is due after this part of its interval, so that it does not just miss the thread's wake-up."""
_NEVER_ASKS: Final = wire.Pace(slow=False)


class Credentials(NamedTuple):
    """Where a rank connects to, and as whom."""

    endpoint: str
    job: str
    key: bytes
    rank: int
    attempt: int = 1
    wire: WireSpec = WireSpec()
    proof: type[RankProof] = RankProof  # says whether a rank, an agent or a supervisor connects


def say(message: str) -> None:
    """Print a message without `logging`, whose configuration belongs to the script."""
    sys.stderr.write(f"backupsync: {message}\n")


def observation_failed(what: str, error: Exception) -> Remark:
    """Return the warning that the job cannot report `what`, because BackupSync's monitoring has raised."""
    fact = f"the job cannot see {what}, because observing the script failed with {error!r:.300}"
    return Remark(reasons.OBSERVATION_LIMITED, fact, "training is not affected; please report this error")


class _Outage:
    """Decides whether the lack of an aggregator affects a rank's training, and so is worth a message."""

    def __init__(self, started_at: float, timeout_seconds: float) -> None:
        self.is_reported = False
        self._first_connection_due = started_at + timeout_seconds
        self._has_connected = False
        self._progress_at_loss: int | None = None

    def end(self) -> None:
        self.is_reported = False
        self._has_connected = True
        self._progress_at_loss = None

    def check_training(self, progress: int | None, now: float) -> bool:
        """After a failed attempt to connect, return whether the rank trains, so that the outage matters."""
        if not self._has_connected:  # the aggregator may still be starting
            return now > self._first_connection_due
        if progress is None:
            return True
        if self._progress_at_loss is None:
            self._progress_at_loss = progress
        # A rank that is exiting, or hangs at its end, has only outlived the aggregator.
        return progress != self._progress_at_loss


class Connection:
    """A connection to the aggregator of a DDP job from a rank, a torchrun agent or a pod's supervisor.

    Each of them creates its own. A background thread connects, and connects again after a loss. All methods
    are thread-safe, and none raises, because training must go on without an aggregator: messages are then
    dropped, and no backward pass may be skipped.
    """

    def __init__(self, *, has_backups: bool = True) -> None:
        self.has_backups = has_backups  # at any time
        self.pace = _NEVER_ASKS
        """The aggregator's latest word on whether this rank is slow, and should ask before each pass."""
        self.heartbeat: Callable[[], wire.Heartbeat] | None = None
        """The background thread calls this a few times per second, also without a connection."""
        self.read_stack: Callable[[int], wire.Position | None] = lambda _: None
        self.on_command: Callable[[wire.Command], None] = lambda _: None
        """Receives the aggregator's commands to a supervisor, on a background thread."""
        self.version_conflict = ""
        """The error with which the aggregator has refused this process's protocol version; else empty."""
        self.reports_outages = True
        self._credentials: Credentials | None = None
        self._heartbeat_due = 0.0
        self._leaving = False  # so it must not connect again
        self._progress: int | None = None
        """That of the last heartbeat. If it still changes without an aggregator, the rank is training."""
        self._lock = threading.RLock()
        self._link: Link[wire.ToRank] | None = None
        self._decisions: dict[tuple[int, int], bool] = {}
        self._notices: dict[str, wire.RankNotice] = {}
        self._connected = threading.Event()
        self._closing = threading.Event()
        self._thread: threading.Thread | None = None
        self._thread_pid: int | None = None

    def open(self, credentials: Credentials) -> None:
        """Connect, waiting at most `wire.timeoutSeconds`. The attempts then go on in the background."""
        self.start(credentials)
        self._connected.wait(credentials.wire.timeout_seconds)

    def start(self, credentials: Credentials | None) -> None:
        """Connect in the background with new credentials. With None, the thread only builds heartbeats."""
        with self._lock:
            self._disconnect()
            self._credentials = credentials
            self._connected.clear()
            if self._thread is None or not self._thread.is_alive():  # a forked rank has no thread yet
                self._thread = threading.Thread(target=self._run, name="backupsync", daemon=True)
                self._thread_pid = os.getpid()
                self._thread.start()

    @property
    def is_open(self) -> bool:
        """Whether the aggregator is connected now."""
        return self._link is not None

    def send(self, message: wire.FromRank) -> None:
        """Send a message to the aggregator; drop it if there is no connection."""
        if self._is_inherited():
            return
        with self._lock:
            if self._link is None:
                return
            was_sent = self._link.try_send(message)
            if not was_sent:
                self._disconnect()

    def warn(self, warning: Remark) -> None:
        """Send a warning for the user to the aggregator, now or after connecting, once per reason."""
        with nullcontext() if self._is_inherited() else self._lock:
            if warning.reason not in self._notices:
                notice = wire.RankNotice(warning.reason, warning.fact[:4096], warning.remedy)
                self._notices[warning.reason] = notice
                self.send(notice)

    def poll_skip_permission(self, iteration: int, index: int) -> bool:
        """Whether skipping pass `index` is already permitted. Decisions on earlier passes are forgotten."""
        with self._lock:
            self._receive()
            self._decisions = {
                key: skip for key, skip in self._decisions.items() if key >= (iteration, index)
            }
            return self._decisions.get((iteration, index), False)

    def ask(self, ready: wire.Ready) -> bool:
        """Ask whether this rank may skip the backward pass. No answer within `_ANSWER_SECONDS` means no."""
        key = (ready.iteration, ready.index)
        deadline = time.monotonic() + _ANSWER_SECONDS
        with self._lock:
            self.send(ready)
            while self._link is not None and key not in self._decisions:
                if time.monotonic() > deadline:
                    self.pace = _NEVER_ASKS  # do not wait for a frozen aggregator in every pass
                    break
                self._link.wait(SLICE)
                self._receive()
            return self._decisions.get(key, False)

    def say_goodbye(self, *, finished: bool, prints: bool) -> None:
        """Stop reconnecting, and tell the aggregator if `finished`. With `prints`, print unsent warnings."""
        with self._lock:
            self._leaving = True
            if finished:
                self.send(wire.Goodbye())
            if self._link is None and prints:
                for notice in self._notices.values():
                    say(f"warning: {notice.fact}; {notice.remedy}")

    def close(self) -> None:
        """Deliver the queued messages, and end the background thread."""
        with self._lock:
            self._closing.set()
            self._disconnect(linger=_LINGER_SECONDS)
        if self._thread is not None:
            self._thread.join(_LINGER_SECONDS + 1)

    def _is_inherited(self) -> bool:
        """Whether this is a forked child, in which the parent's thread may hold the lock for ever."""
        return self._thread_pid not in (None, os.getpid())

    def _receive(self) -> None:
        try:
            while self._link is not None and (received := self._link.receive()):
                match received[0]:
                    case wire.Decision(iteration, index, skip):
                        self._decisions[iteration, index] = skip
                    case wire.Pace() as pace:
                        self.pace = pace
                        self.has_backups |= pace.has_backups
                    case wire.Stack(rank):
                        self.send(wire.Stack(rank, self.read_stack(rank)))
                    case command if isinstance(command, wire.Command):
                        self.on_command(command)
                    case _:
                        self._disconnect()
        except ConnectionLost:
            self._disconnect()

    def _disconnect(self, linger: float = 0.0) -> None:
        if self._link is not None:
            self._link.close(linger)
        self._link = None
        self.pace = _NEVER_ASKS
        # The next aggregator does not know these permissions.
        self._decisions = {}

    def _run(self) -> None:
        while not self._closing.is_set():
            credentials = self._credentials
            if credentials is None:
                self._send_heartbeat(_HEARTBEAT_SECONDS)
                time.sleep(_RETRY_SECONDS)  # holds no lock, as the script may fork its ranks
                continue
            context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
            self._serve(context, credentials)
            with self._lock:
                self._disconnect(linger=_LINGER_SECONDS)
            context.term()

    def _serve(self, context: "zmq.Context[zmq.Socket[bytes]]", credentials: Credentials) -> None:
        connector = Connector(context, credentials.endpoint, credentials.key, credentials.wire, wire.TO_RANK)
        outage = _Outage(time.monotonic(), credentials.wire.timeout_seconds)
        interval = min(_HEARTBEAT_SECONDS, credentials.wire.heartbeat_seconds)
        while not self._closing.is_set() and credentials is self._credentials:
            if self._link is None and not self._leaving:
                self._try_to_connect(connector, credentials, outage)
            self._send_heartbeat(interval)
            self._closing.wait(min(_RETRY_SECONDS, interval))
            with self._lock:
                self._receive()

    def _try_to_connect(
        self, connector: Connector[wire.ToRank], credentials: Credentials, outage: _Outage
    ) -> None:
        try:
            self._connect(connector, credentials)
        except (ConnectionLost, Refused, zmq.ZMQError) as error:
            if isinstance(error, Refused) and error.code == RefusalCode.PROTOCOL:
                self.version_conflict = error.detail
            if credentials.proof is not wire.RankProof:  # the ranks report the problem
                return
            affects_training = outage.check_training(self._progress, time.monotonic())
            if affects_training and self.reports_outages and not outage.is_reported and not self._leaving:
                outage.is_reported = True
                cause = error.detail if isinstance(error, Refused) else error
                say(
                    f"rank {credentials.rank} trains as plain DDP until it can connect to "
                    f"{credentials.endpoint}: {cause}"
                )
        else:
            if outage.is_reported:
                say(f"rank {credentials.rank} has connected to the aggregator")
            outage.end()

    def _send_heartbeat(self, interval: float) -> None:
        try:
            beat = self.heartbeat() if self.heartbeat else None
        except Exception as error:
            self.warn(observation_failed("where a rank hangs", error))
            beat = wire.Heartbeat(progress=time.monotonic_ns())  # so that nobody is blamed
        self._progress = beat.progress if beat else None
        if beat and self._link and time.monotonic() >= self._heartbeat_due:
            self._heartbeat_due = time.monotonic() + _HEARTBEAT_EARLINESS * interval
            self.send(beat)

    def _connect(self, connector: Connector[wire.ToRank], credentials: Credentials) -> None:
        nonce = secrets.token_bytes(32)
        hello = wire.RankHello(credentials.job, credentials.rank, credentials.attempt, PROTOCOL, nonce)
        check = partial(self._check_wanted, credentials)
        link, _ = connector.connect(hello, credentials.proof, wire.RankWelcome, 0, check)
        with self._lock:
            if credentials is not self._credentials or self._leaving:
                link.close()
                return
            self._link = link
            for notice in self._notices.values():
                self.send(notice)
            self._connected.set()

    def _check_wanted(self, credentials: Credentials) -> None:
        if credentials is not self._credentials:
            raise ConnectionLost("the aggregator has been replaced")
        if self._leaving or self._closing.is_set():
            raise ConnectionLost("the rank is exiting")
