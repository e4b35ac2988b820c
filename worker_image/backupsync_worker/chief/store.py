"""The job's key-value store, like torch's TCPStore. The chief writes, and the workers' processes read.

The aggregator serves the values. The chief keeps a copy, from which it fills the next aggregator.
"""

import math
import os
import secrets
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

import zmq

from backupsync.connector import Connector, expect
from backupsync.errors import BackupSyncError, Refused
from backupsync.launch_config import WorkerLaunch
from backupsync.runtime.exit_codes import Exit
from backupsync.spec import JobSpec
from backupsync.wire import store_messages as store
from backupsync.wire.chief_messages import CHUNK_BYTES
from backupsync.wire.messages import CHIEF_STATE, RefusalCode
from backupsync.zmq_client import ConnectionLost, Link
from backupsync_worker.chief.connection import ChiefConnection
from backupsync_worker.chief.process import current_job
from backupsync_worker.connection.membership import RestartRequired
from backupsync_worker.multiprocess.supervisor import SUPERVISOR
from backupsync_worker.runtime.signals_and_restart import STOP

_FIRST_PAUSE_SECONDS: Final = 0.01
_PAUSE_GROWTH: Final = 1.2
_LONGEST_PAUSE_SECONDS: Final = 0.5
"""The longest pause between a worker's polls for a value that is not yet in the job's key-value store. The
pauses start short and grow."""
_CONNECT_SECONDS: Final = 2.0
"""How long the chief (the process that runs the script's optimizer) waits for the aggregator if it sets a
value in the key-value store before it has ever connected. It waits at most once in `_RETRY_SECONDS`."""
_RETRY_SECONDS: Final = 30.0
_LEADER_SECONDS: Final = 30.0
"""In a worker with several processes, how long one that must exit waits for process 0 to end the whole
worker, before it exits by itself."""


class StoreUnavailableError(BackupSyncError):
    """The script cannot send values to its workers, as a process of the job runs too old a BackupSync."""

    def __init__(self) -> None:
        super().__init__(
            "the chief cannot send a value to the workers, because the aggregator or the chief runs an older "
            "version of BackupSync; install the same version in all images of the job"
        )


class StoreReader:
    """A worker process's connection for reading the job's key-value store, which the aggregator serves.

    While it waits it calls `check`, which may raise to cancel.
    """

    def __init__(self, launch: WorkerLaunch, spec: JobSpec, check: Callable[[], None]) -> None:
        self._uid = launch.uid
        self._wire = spec.aggregation.wire
        self._check = check
        key = launch.key()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._connector = Connector(
            self._context, launch.endpoint, key, self._wire, store.TO_READER, spec.security.encryption
        )
        self._link: Link[store.ToReader] | None = None
        self._supported = True
        self._lock = threading.Lock()

    def ask(self, key: str) -> tuple[store.Value, bytes]:
        """Look up `key` in the job's key-value store; return the status (such as found or pending) and value.

        This reconnects until an aggregator answers. Raises errors.Refused.
        """
        try:
            if self._supported:
                with self._lock:
                    return self._connector.retry(lambda: self._ask_once(key), self._check)
        except Refused as error:
            if error.code != RefusalCode.MALFORMED:  # an older aggregator cannot decode the HELLO
                raise
            self._supported = False
        return store.Value("unsupported"), b""

    def close(self) -> None:
        """Close this connection to the aggregator's key-value store."""
        if self._link is not None:
            self._link.close()
        self._context.term()

    def _ask_once(self, key: str) -> tuple[store.Value, bytes]:
        if self._link is None:
            hello = store.ReaderHello(self._uid, CHIEF_STATE, secrets.token_bytes(32))
            self._link, _ = self._connector.connect(
                hello, store.ReaderProof, store.ReaderWelcome, CHUNK_BYTES, self._check
            )
        parts = []
        try:
            self._link.send(store.GetValue(key))
            while True:
                answer, part = expect(self._link, store.Value, self._wire.stall_seconds, self._check)
                parts.append(part or b"")
                if not answer.more:
                    return answer, b"".join(parts)
        except BaseException:  # the rest of this answer must not be read as the next one
            self._link.close()
            self._link = None
            raise


class Store:
    """A process's access to the job's key-value store, which is like torch's TCPStore.

    Only the chief, the copy of the script that runs the optimizer, writes to it. The workers read it, and the
    aggregator serves it.
    """

    def __init__(self) -> None:
        self.on_wait: Callable[[], None] = lambda: None
        """Called repeatedly while a worker waits for a value in the job's key-value store, so that it does
        not count as hung."""
        self.exit_code: Exit | None = None
        """The code with which the worker must exit, if the job ended or SIGTERM arrived while it waited for a
        value in the key-value store; else None."""
        self.chief: int | None = None
        """Which run of the chief (the copy of the script that runs the optimizer) this worker has received
        values from, as a number that each restart raises; None before the first value. If it changes, the
        worker must restart too."""
        self._tried_at = -math.inf
        self._writers: dict[int, ChiefConnection] = {}
        self._readers: dict[int, StoreReader] = {}
        """The connections for reading the key-value store, by process ID, because a forked child cannot use
        its parent's sockets."""

    @property
    def connection(self) -> ChiefConnection:
        """The connection to the aggregator over which this process writes to the key-value store.

        Only the chief, which runs the optimizer, has one. Its training steps use it too, so a value arrives
        before the step that follows it.
        """
        return self._writers[os.getpid()]

    @property
    def writable(self) -> bool:
        """Whether this process may write to the job's key-value store.

        Only the chief, the copy of the script that runs the optimizer, may. Its child processes may not.
        """
        return os.getpid() in self._writers

    @property
    def available(self) -> bool:
        """Whether this process can send values to the workers through the job's key-value store.

        It must be the chief, which runs the optimizer, and its aggregator must be new enough. This blocks
        until the chief has first connected.
        """
        return self.writable and self._protocol(math.inf) >= CHIEF_STATE

    def write_to(self, connection: ChiefConnection) -> None:
        """Make this process the writer of the job's key-value store, over `connection` to the aggregator.

        The chief, the copy of the script that runs the optimizer, calls this.
        """
        self._writers[os.getpid()] = connection

    def set(self, key: str, value: bytes) -> None:
        """Set `key` in the job's key-value store, for the workers to read. It is sent in the background.

        Only the chief, the copy of the script that runs the optimizer, may call this. Raises
        StoreUnavailableError if the aggregator is too old.
        """
        may_wait = time.monotonic() - self._tried_at > _RETRY_SECONDS
        if self._protocol(_CONNECT_SECONDS if may_wait else 0) < CHIEF_STATE:
            raise StoreUnavailableError
        self.connection.set_value(key, value)

    def delete(self, key: str) -> None:
        """Delete `key`, if it is set, from the job's key-value store that the workers read.

        Only the chief, the copy of the script that runs the optimizer, may call this.
        """
        if key in self.connection.values:
            self.connection.set_value(key, None)

    def get(self, key: str) -> bytes | None:
        """On a worker, wait until `key` is set in the job's key-value store, and return its value.

        Keys are set by the chief, the copy of the script that runs the optimizer. Returns None if it has
        begun to train without setting this one. From its first step on, the chief is ahead of every worker,
        so the value would never come.

        Raises:
            StoreUnavailableError: The aggregator or the chief is too old.
            RestartRequired: The chief has been replaced.
            SystemExit: The job has ended, or the worker has received SIGTERM.
        """
        pause = _FIRST_PAUSE_SECONDS
        while True:
            answer, value = self._reader().ask(key)
            if answer.status != "pending":
                break
            if answer.leave is not None:
                self._exit()
            time.sleep(pause)
            pause = min(_PAUSE_GROWTH * pause, _LONGEST_PAUSE_SECONDS)
        if answer.status == "unsupported":
            raise StoreUnavailableError
        self.follow(answer.chief)
        return value if answer.status == "found" else None

    def follow(self, chief: int) -> None:
        """On a worker, record which run of the chief a value or mini-batch came from, to detect its restart.

        The chief is the copy of the script that runs the optimizer, and `chief` is a number that each of its
        restarts raises. Raises RestartRequired if that number has changed, because this worker must then
        restart too.
        """
        if self.chief not in (None, chief):
            _wait_for_leader()
            raise RestartRequired("the chief has restarted its script, so this worker restarts too")
        self.chief = chief

    def _protocol(self, seconds: float) -> int:
        """Return the aggregator's protocol version, waiting up to `seconds` if it was never connected.

        Without a connection, assume a version that has the key-value store.
        """

        def check() -> None:
            if STOP.requested or time.monotonic() - self._tried_at > seconds:
                raise TimeoutError

        if self.connection.protocol is None and seconds:
            self._tried_at = time.monotonic()
            with suppress(TimeoutError, ConnectionLost):  # the next step connects, or exits
                self.connection.connect(check)
        return self.connection.protocol or CHIEF_STATE

    def _reader(self) -> StoreReader:
        if (pid := os.getpid()) not in self._readers:
            job = current_job()
            assert job is not None, "there is no store outside a job"
            self._readers[pid] = StoreReader(*job, self._check)
        return self._readers[pid]

    def _check(self) -> None:
        self.on_wait()
        if STOP.requested:
            self._exit()

    def _exit(self) -> NoReturn:
        _wait_for_leader()
        self.exit_code = Exit.SUCCESS
        raise SystemExit(self.exit_code)


def _wait_for_leader() -> None:
    """In a worker's processes other than process 0, sleep before exiting, so that process 0 exits first.

    Process 0 will notice the same cause, such as the job's end, and end the whole worker. It would report an
    earlier exit of another process as a failure.
    """
    if SUPERVISOR.group is not None and SUPERVISOR.group.local_rank.process:
        time.sleep(_LEADER_SECONDS)


STORE: Final = Store()
