"""The chief's connection to its aggregator, which it replaces whenever the aggregator is replaced."""

import logging
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import zmq
from msgspec import UNSET, structs

from backupsync.connector import Connector
from backupsync.errors import Refused as RefusedError
from backupsync.launch_config import WorkerLaunch
from backupsync.spec import JobSpec
from backupsync.wire import chief_messages as chief
from backupsync.wire.frames import Buffer
from backupsync.wire.messages import CHIEF_STATE, Heartbeat, Leave, Message, RefusalCode, Refused
from backupsync.wire.schema import chunks
from backupsync.wire.shared_memory import map_writable
from backupsync.zmq_client import ConnectionLost, Link

_LINGER_SECONDS: Final = 1.0

_log = logging.getLogger(__name__)


class ChiefConnection:
    """The connection to the aggregator from the chief, the copy of the script that runs the optimizer.

    It sends heartbeats from a thread while the script runs, and `poll` collects the aggregator's messages.
    """

    def __init__(self, launch: WorkerLaunch, spec: JobSpec) -> None:
        self._launch = launch
        self._wire = spec.aggregation.wire
        key = launch.key()  # may raise, so before there is a context to close
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._link: Link[chief.ToChief] | None = None
        self._connector = Connector(
            self._context, launch.endpoint, key, self._wire, chief.TO_CHIEF, spec.security.encryption
        )
        self.protocol: int | None = None
        """The wire protocol version of the latest connection to the aggregator; None before the first."""
        self.values: dict[str, bytes] = {}
        """The key-value store that this process, the script's rank 0, writes and the aggregator serves to the
        workers. This copy is sent again on every new connection."""
        self.maps = False
        """Whether this process can map the aggregator's shared memory, as on the same host, and exchange
        tensors through it."""
        self.chunks: list[tuple[chief.MeanChunk, Buffer]] = []
        self.mean: chief.Mean | None = None
        self.leave: Leave | None = None
        self.polls = 0
        """The number of `poll` calls, from which the stall monitor sees that this process, which runs the
        script's optimizer, is making progress. It rises with every step, and while waiting for the
        workers."""
        self.busy_at = ""
        """The file and line at which the script is busy in this process, which runs its optimizer, if it has
        taken no step for some seconds; else empty. Heartbeats carry it to the job's status."""
        self._script_connects = False
        self._connecting = threading.Lock()
        self._closed = threading.Event()
        self._heartbeats = threading.Thread(target=self._run_heartbeats, name="heartbeat", daemon=True)

    @property
    def connected(self) -> bool:
        """Whether this process is connected to the aggregator, as far as it knows."""
        return self._link is not None

    def connect(self, check: Callable[[], None]) -> None:
        """Retry until an aggregator admits this process, then send it everything stored with `set_value`.

        The aggregator serves these values to the workers. `check` is called while this waits, and may raise
        to cancel. Raises ConnectionLost, errors.Refused.
        """
        self._script_connects = True
        with self._connecting:
            self._connect(check)

    def connect_early(self, cancelled: threading.Event) -> None:
        """Connect to the aggregator from a background thread, so that heartbeats begin before the first step.

        This gives up silently if the script's own thread starts to connect, or `cancelled` is set.
        """

        def check() -> None:
            if self._script_connects or cancelled.is_set():
                raise InterruptedError

        with suppress(InterruptedError, ConnectionLost, RefusedError):
            check()
            with self._connecting:
                check()
                self._connect(check)

    def set_value(self, key: str, value: bytes | None) -> None:
        """Set a key in the store that the workers read, or delete it if `value` is None.

        The change goes to the aggregator now or, without a connection, on the next one.
        """
        if value is None:
            del self.values[key]
        else:
            self.values[key] = value
        with suppress(ConnectionLost):  # the next step reconnects
            self._send_value(key)

    def send(self, message: Message, payload: Buffer | None = None) -> None:
        """Send a message to the aggregator. Raises ConnectionLost.

        Fields and messages that an older aggregator cannot read are left out.
        """
        if self.protocol is not None and self.protocol < CHIEF_STATE:
            if isinstance(message, chief.SetValue | chief.DeleteValue):
                return
            if isinstance(message, chief.Publish):
                message = structs.replace(message, state=UNSET, restart_at=UNSET)
        self._connected().send(message, payload)

    def poll(self, seconds: float = 0.0) -> None:
        """Wait up to `seconds` for the aggregator's messages, and store them in this object.

        The mean gradient goes into `chunks` and `mean`, and an order to exit into `leave`. Raises
        ConnectionLost, errors.Refused.
        """
        self.polls += 1
        self.busy_at = ""
        link = self._connected()
        if seconds:
            link.wait(seconds)
        while self.leave is None:
            received = link.receive()
            if received is None:
                break
            message, payload = received
            match message:
                case chief.MeanChunk():
                    self.chunks.append((message, payload or b""))
                case chief.Mean():
                    self.mean = message
                case Leave():
                    self.leave = message
                case Refused() if message.code is RefusalCode.NOT_JOINED:
                    raise ConnectionLost("the aggregator no longer lists the chief as connected")
                case Refused():
                    raise RefusedError(message.code, message.detail)
                case _:  # the aggregator tests the connection
                    pass

    def lose(self, why: ConnectionLost) -> None:
        """Close the failed connection to the aggregator, so that the next training step reconnects.

        It first reads the remaining messages, in case the aggregator told this process to exit before the
        failure. If it did not, the error `why` is logged.
        """
        with suppress(ConnectionLost):
            self.poll()
        link = self._link
        self._link = None
        self.chunks = []
        self.mean = None
        if link is not None:
            link.close()
            if self.leave is None:
                _log.warning("the chief lost its connection and will reconnect: %s", why)

    def close(self) -> None:
        """Stop the heartbeats, and close the connection to the aggregator."""
        self._closed.set()
        if self._heartbeats.is_alive():
            self._heartbeats.join()
        link = self._link
        self._link = None
        if link is not None:
            link.close(_LINGER_SECONDS)
        self._context.term()

    def _connect(self, check: Callable[[], None]) -> None:
        if self._link is None:
            # Only a new chief can connect before the aggregator's desired state lists it.
            seconds = 0.0 if self._connector.epoch else self._wire.stall_seconds
            self._link = self._connector.retry(lambda: self._join(check), check, unlisted_seconds=seconds)
            if self._heartbeats.ident is None:
                self._heartbeats.start()
            for key in self.values:
                self._send_value(key)

    def _connected(self) -> Link[chief.ToChief]:
        if self._link is None:
            raise ConnectionLost("the chief is not connected to the aggregator")
        return self._link

    def _send_value(self, key: str) -> None:
        if key not in self.values:
            self.send(chief.DeleteValue(key))
            return
        data = memoryview(self.values[key])
        ranges = list(chunks(len(data), chief.CHUNK_BYTES)) or [(0, 0)]  # an empty value needs a message too
        for offset, size in ranges:
            self.send(chief.SetValue(key, more=offset + size < len(data)), data[offset : offset + size])

    def _join(self, check: Callable[[], None]) -> Link[chief.ToChief]:
        oldest, *newer = chief.SUPPORTED_CHIEF_PROTOCOLS
        for protocol in reversed(newer):
            try:
                return self._join_with(protocol, check)
            except RefusedError as error:
                if error.code != RefusalCode.PROTOCOL:
                    raise
        return self._join_with(oldest, check)

    def _join_with(self, protocol: int, check: Callable[[], None]) -> Link[chief.ToChief]:
        hello = chief.ChiefHello(self._launch.uid, self._launch.attempt, protocol, secrets.token_bytes(32))
        link, welcome = self._connector.connect(
            hello, chief.ChiefProof, chief.ChiefWelcome, chief.CHUNK_BYTES, check
        )
        self.protocol = protocol
        self.maps = False
        if welcome.probe is not None:
            with suppress(OSError), map_writable(welcome.probe):
                self.maps = True
        return link

    def _run_heartbeats(self) -> None:
        while not self._closed.wait(self._wire.heartbeat_seconds):
            if (link := self._link) is not None:
                link.try_send(Heartbeat(0, f"chief {self.busy_at}".strip()))
