"""Joins a worker to its job, or fetches the starting weights."""

import logging
import math
import os
import random
import secrets
import time
from collections.abc import Callable
from contextlib import closing
from typing import Final, NamedTuple, TypeVar

import zmq

from backupsync.errors import Refused as RefusedError
from backupsync.protocol.connector import Connector, expect
from backupsync.protocol.launch_config import WorkerLaunch
from backupsync.protocol.wire.frames import FROM_AGGREGATOR
from backupsync.protocol.wire.messages import (
    PROTOCOL,
    WEIGHTS_CHUNK_BYTES,
    FetchWeights,
    FromAggregator,
    Hello,
    Proof,
    RefusalCode,
    WeightsChunk,
    WeightsHeader,
    Welcome,
)
from backupsync.protocol.wire.schema import ITEM_BYTES, Schema, chunks, elements
from backupsync.protocol.wire.shard_messages import SHARD_TO_WORKER, ShardToWorker
from backupsync.protocol.zmq_client import Address, ConnectionLost, Link
from backupsync.runtime.cgroup import cpu_limit
from backupsync.spec import JobSpec

_FIRST_PAUSE_SECONDS = 0.05
_LONGEST_PAUSE_SECONDS = 2.0
_MAX_IO_THREADS: Final = 4
"""Each moves 30 to 50 Gbit/s without encryption, so four fill a link of 100 Gbit."""
T = TypeVar("T")

_log = logging.getLogger(__name__)


class JoinedConnection(NamedTuple):
    """A connection on which the handshake has succeeded."""

    link: Link[FromAggregator]
    welcome: Welcome


class FetchedWeights(NamedTuple):
    """The job's starting weights, as read by the aggregator."""

    header: WeightsHeader
    data: list[bytearray]
    """The raw bytes of each tensor, in the order of `header`."""


def _count_io_threads(shards: int) -> int:
    """Return how many I/O threads a worker can use. A single thread carries each connection.

    Threads that wait for each other's CPU would make the machine seem contended.
    """
    cpus = min(cpu_limit(), os.cpu_count() or 1)
    return max(1, min(_MAX_IO_THREADS, shards, math.ceil(cpus)))


class Joiner:
    """Connects a worker to the aggregator, retrying with backoff until it succeeds or is refused for good."""

    def __init__(self, launch: WorkerLaunch, spec: JobSpec) -> None:
        self._launch = launch
        self._wire = spec.aggregation.wire
        self._incarnation = secrets.token_bytes(32)
        # The global `random` state belongs to the program and its ticket.
        self._jitter = random.Random(self._incarnation)
        self._backoff_seconds = _FIRST_PAUSE_SECONDS
        self._has_joined = False
        self.device = ""
        """The model's devices for the job's status, such as `cuda:0 (NVIDIA L4)`."""
        self._io_threads = _count_io_threads(spec.aggregation.shard_replicas)
        key = launch.key()  # may raise, so before there is a context to close
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context(self._io_threads)
        self._connector = Connector(
            self._context,
            launch.endpoint,
            key,
            self._wire,
            FROM_AGGREGATOR,
            spec.security.encryption,
        )

    def close(self) -> None:
        """Terminate the ZeroMQ context. All links must be closed first."""
        self._context.term()

    def join(self, schema: Schema, max_payload: int, check: Callable[[], None]) -> JoinedConnection:
        """Connect and authenticate to the aggregator, with retries, and return the connection.

        `schema` describes the model's tensors, and `max_payload` limits the payload bytes of a received
        message. `check` is called often and may raise to cancel. Raises errors.Refused if the aggregator
        refuses this worker for good.
        """
        return self._until_done(lambda: self._attempt(schema, max_payload, check), check)

    def fetch_weights(self, check: Callable[[], None]) -> FetchedWeights:
        """Fetch any starting weights before joining, since loading them may change the model's shapes.

        `check` is called often, and may raise to cancel. Raises errors.Refused.
        """
        return self._until_done(lambda: self._fetch(check), check)

    def _until_done(self, attempt: Callable[[], T], check: Callable[[], None]) -> T:
        began = time.monotonic()
        self._backoff_seconds = _FIRST_PAUSE_SECONDS

        def try_once() -> T:
            try:
                return attempt()
            except RefusedError as error:
                if self._may_retry(error, time.monotonic() - began):
                    raise ConnectionLost(str(error)) from error
                raise

        return self._connector.retry(try_once, check, pause=lambda: self._pause(check))

    def hello(self, schema: Schema) -> Hello:
        """Build the HELLO that opens the handshake, and later serves as a liveness probe."""
        launch = self._launch
        return Hello(
            job=launch.uid,
            rank=launch.rank,
            attempt=launch.attempt,
            start=launch.start,
            incarnation=self._incarnation,
            protocol=PROTOCOL,
            schema_hash=schema.hash,
            nonce=secrets.token_bytes(32),
        )

    def _may_retry(self, error: RefusedError, waited: float) -> bool:
        # A worker can connect before the aggregator has been told to expect it.
        may_be_early = not self._has_joined and waited < self._wire.timeout_seconds
        return error.code == RefusalCode.NOT_A_MEMBER and may_be_early

    def connect_to_shard(self, index: int, endpoint: str, max_payload: int) -> Link[ShardToWorker]:
        """Open a connection to a shard, which the caller must authenticate and close."""
        address = Address(endpoint, self._connector.server_key, f"shard {index} at {endpoint}")
        # ZeroMQ's own choice goes by a load that lags behind connections that are opened in quick succession.
        io_thread = index % self._io_threads
        return Link(self._context, address, self._wire, max_payload, SHARD_TO_WORKER, io_thread)

    def _attempt(self, schema: Schema, max_payload: int, check: Callable[[], None]) -> JoinedConnection:
        link, welcome = self._connector.connect(
            self.hello(schema),
            lambda mac: Proof(mac, schema.entries, self.device),
            Welcome,
            max_payload,
            check,
        )
        self._has_joined = True
        return JoinedConnection(link, welcome)

    def _fetch(self, check: Callable[[], None]) -> FetchedWeights:
        hello = self.hello(Schema(()))
        link, header = self._connector.connect(hello, FetchWeights, WeightsHeader, WEIGHTS_CHUNK_BYTES, check)
        with closing(link):
            data = [bytearray(elements(entry) * ITEM_BYTES[entry.dtype]) for entry in header.tensors]
            for index, tensor in enumerate(data):
                for offset, size in chunks(len(tensor), WEIGHTS_CHUNK_BYTES):
                    message, payload = expect(link, WeightsChunk, self._wire.timeout_seconds / 2, check)
                    if message != WeightsChunk(index, offset) or payload is None or len(payload) != size:
                        raise ConnectionLost("the parts of the model's starting weights arrived out of order")
                    tensor[offset : offset + size] = payload
        return FetchedWeights(header, data)

    def _pause(self, check: Callable[[], None]) -> None:
        end = time.monotonic() + self._backoff_seconds * self._jitter.uniform(0.5, 1.0)
        self._backoff_seconds = min(2 * self._backoff_seconds, _LONGEST_PAUSE_SECONDS)
        while (left := end - time.monotonic()) > 0:
            check()
            time.sleep(min(left, 0.1))
