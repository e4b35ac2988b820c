"""Sends warnings from a process that has no connection to the aggregator."""

import logging
import secrets
import threading
import time
from collections import deque
from contextlib import closing, suppress
from typing import Final

import zmq
from msgspec import structs

from backupsync import reasons
from backupsync.errors import Refused
from backupsync.protocol.connector import expect
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.wire.auth import peer_proof
from backupsync.protocol.wire.frames import FROM_AGGREGATOR
from backupsync.protocol.wire.messages import PROTOCOL, Challenge, Hello, Note
from backupsync.protocol.zmq_client import Address, ConnectionLost, Link, curve_key, resolve
from backupsync.spec import JobSpec

_RETRY_SECONDS: Final = 1.0
_FLUSH_SECONDS: Final = 3.0
_UNSIGNED: Final = bytes(32)
_MAX_TEXT_LENGTH: Final = 4096

_log = logging.getLogger(__name__)


class NoteSender:
    """Sends warnings to the aggregator from a process that has no connection to it.

    That is so before joining, after the training loop, and in all but the first of a worker's processes.

    A background thread sends each one in order, over a short authenticated connection, so the program never
    waits for the aggregator. Nothing is sent until `configure` is called.
    """

    def __init__(self) -> None:
        self._job: tuple[WorkerLaunch, JobSpec] | None = None
        self._queue: deque[Note] = deque()
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None

    def configure(self, launch: WorkerLaunch, spec: JobSpec) -> None:
        """Set the job whose aggregator gets the warnings."""
        self._job = (launch, spec)

    def send(self, reason: reasons.Reason, fact: str, remedy: str, *, until_joined: bool = False) -> None:
        """Queue a warning. With `until_joined`, the job reports it only while no worker has joined."""
        if self._job is None:
            return
        fact = fact[:_MAX_TEXT_LENGTH]
        remedy = remedy[:_MAX_TEXT_LENGTH]
        with self._lock:
            self._queue.append(Note(_UNSIGNED, reason, fact, remedy, until_joined))
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="notes", daemon=True)
                self._thread.start()

    def flush(self) -> None:
        """Wait up to a few seconds for the queued warnings to be sent."""
        if (thread := self._thread) is not None:
            thread.join(_FLUSH_SECONDS)

    def _run(self) -> None:
        turn = 0
        while True:
            with self._lock:
                job = self._job
                if job is None or not self._queue:
                    self._thread = None
                    return
            try:
                _deliver(self._queue[0], *job, turn)
                self._queue.popleft()
            except ConnectionLost as error:  # the aggregator may start later than its workers
                _log.debug("cannot send a warning about the program to the aggregator yet: %s", error)
                turn += 1
                time.sleep(_RETRY_SECONDS)


def _deliver(note: Note, launch: WorkerLaunch, spec: JobSpec, turn: int) -> None:
    """Send a warning over a new connection. `turn` selects one of the aggregator's addresses."""
    key = launch.key()
    wire = spec.aggregation.wire
    server_key = curve_key(key) if spec.security.encryption == "Curve" else None
    address = Address(resolve(launch.endpoint, turn), server_key)
    hello = Hello(
        job=launch.uid,
        rank=launch.rank,
        attempt=launch.attempt,
        start=launch.start,
        incarnation=secrets.token_bytes(32),
        protocol=PROTOCOL,
        schema_hash=_UNSIGNED,
        nonce=secrets.token_bytes(32),
    )
    with zmq.Context() as context, closing(Link(context, address, wire, 0, FROM_AGGREGATOR)) as link:
        link.send(hello)
        with suppress(Refused):
            challenge, _ = expect(link, Challenge, wire.timeout_seconds)
            link.send(structs.replace(note, mac=peer_proof(key, hello, challenge)))
            link.close(_FLUSH_SECONDS)


NOTE_SENDER: Final = NoteSender()
