"""HTTP client of the aggregator. It polls status and metrics in threads, so the engine need not wait."""

import http.client
import json
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from prometheus_client.parser import text_string_to_metric_families

from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync.planner.stragglers.samples import (
    HEARTBEAT,
    METRICS,
    Samples,
    Series,
    samples_of,
    unusable_samples,
)
from backupsync.protocol.control_api import AggregatorStatus, Desired
from backupsync.spec import StragglerSpec

POLL_SECONDS = 0.2
MAX_RESPONSE_BYTES = 16 * 1024 * 1024
"""The largest HTTP response that is accepted from the aggregator. The operator has the same limit."""
_STATUS = msgspec.json.Decoder(AggregatorStatus)
MIN_SCRAPE_SECONDS: Final = 0.25
MAX_SCRAPE_SECONDS: Final = 15.0
"""A typical scrape interval of Prometheus."""
SCRAPES_PER_WINDOW: Final = 4
"""With several scrapes per window, one or two can fail."""
_NAMES: Final = frozenset({HEARTBEAT, *METRICS})


class UnreachableError(BackupSyncError):
    """The aggregator did not respond, or its response is invalid."""


class AggregatorClient:
    """HTTP client of one aggregator on this machine."""

    def __init__(self, port: int, token: str, timeout_seconds: float = 2.0) -> None:
        self._port = port
        self._token = token
        self._timeout = timeout_seconds

    def status(self) -> AggregatorStatus:
        """`GET /status`. Raises UnreachableError."""
        try:
            return _STATUS.decode(self._get("/status"))
        except msgspec.MsgspecError as error:
            raise UnreachableError(f"GET /status: invalid response: {error}") from error

    def control(self, desired: Desired) -> bool:
        """`POST /control`. Returns False if the aggregator has a newer state. Raises UnreachableError."""
        code, body = self._request("POST", "/control", msgspec.json.encode(desired))
        if code == 409:
            return False
        if code >= 300:
            detail = body.decode(errors="replace")[:200]
            raise UnreachableError(
                f"the aggregator rejected the job's new worker list with HTTP {code}: {detail}"
            )
        return True

    def metrics(self) -> str:
        """`GET /metrics`, in the text format of Prometheus. Raises UnreachableError."""
        return self._get("/metrics").decode(errors="replace")

    def _get(self, path: str) -> bytes:
        code, body = self._request("GET", path)
        if code != 200:
            raise UnreachableError(f"GET {path}: the aggregator returned HTTP {code}")
        return body

    def _request(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=self._timeout)
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        try:
            connection.request(method, path, body=body, headers=headers)
            with connection.getresponse() as response:
                return response.status, self._read_body(response)
        except (OSError, http.client.HTTPException) as error:
            raise UnreachableError(f"{method} {path}: {error}") from error
        finally:
            connection.close()

    def _read_body(self, response: http.client.HTTPResponse) -> bytes:
        """Read the body within the timeout. The socket's timeout alone would let a trickle block forever."""
        body = bytearray()
        deadline = time.monotonic() + self._timeout
        length = response.length
        while length is None or len(body) < length:
            piece = response.read1(65536)
            if not piece:
                break
            body += piece
            if len(body) > MAX_RESPONSE_BYTES:
                raise http.client.HTTPException(f"the response is larger than {MAX_RESPONSE_BYTES} bytes")
            if time.monotonic() > deadline:
                raise TimeoutError(f"no complete response within {self._timeout:g} s")
        if length is not None and len(body) < length:
            raise http.client.IncompleteRead(bytes(body), length - len(body))
        return bytes(body)


class _Follower(ABC):
    """A thread that follows one aggregator until it is closed, and calls `changed` with any news."""

    def __init__(self, http_file: Path, epoch: int, token: str, changed: Callable[[], None]) -> None:
        self.epoch = epoch
        self._http_file = http_file
        self._token = token
        self._changed = changed
        self._port: int | None = None
        self._closed = threading.Event()
        self._wake = threading.Event()
        threading.Thread(target=self._run, name=f"{type(self).__name__}-{epoch}", daemon=True).start()

    def close(self) -> None:
        """End the thread, without waiting for a pending response."""
        self._closed.set()
        self._wake.set()

    @abstractmethod
    def _run(self) -> None: ...

    def _connect(self) -> AggregatorClient | None:
        # Keep the known port if the file was deleted.
        self._port = read_port(self._http_file, self.epoch) or self._port
        return None if self._port is None else AggregatorClient(self._port, self._token)


class StatusPoller(_Follower):
    """A thread that polls a local aggregator's status, and sends it the desired state."""

    def __init__(self, http_file: Path, epoch: int, token: str, changed: Callable[[], None]) -> None:
        self._desired: Desired | None = None
        self.latest: AggregatorStatus | None = None
        self._asked_at: float | None = None
        """The monotonic time of the oldest unanswered request."""
        super().__init__(http_file, epoch, token, changed)

    @property
    def unanswered_seconds(self) -> float:
        """For how long the aggregator has not answered the status requests; 0 if it answered the latest."""
        asked_at = self._asked_at
        return 0.0 if asked_at is None else time.monotonic() - asked_at

    def set_desired(self, desired: Desired) -> None:
        """Keep sending the desired state until the aggregator has applied it."""
        if desired != self._desired:
            self._desired = desired
            self._wake.set()

    def fetch_status(self) -> AggregatorStatus | None:
        """Ask for the status now, in the caller's thread. Return None if the aggregator does not answer."""
        client = self._connect()
        if client is None:
            return None
        try:
            status = client.status()
        except UnreachableError:
            return None
        return status if status.epoch == self.epoch else None

    def _run(self) -> None:
        sent: Desired | None = None
        while not self._closed.is_set():
            self._wake.clear()
            client = self._connect()
            if client is not None:
                sent = self._exchange(client, sent)
            self._wake.wait(POLL_SECONDS)

    def _exchange(self, client: AggregatorClient, sent: Desired | None) -> Desired | None:
        desired = self._desired
        self._asked_at = self._asked_at or time.monotonic()
        try:
            if desired is not None and desired != sent:
                client.control(desired)
                sent = desired
            status = client.status()
        except UnreachableError:
            # It is starting or has exited; the process table knows which.
            return None
        if status.epoch != self.epoch:
            return None
        self._asked_at = None
        if desired is not None and status.applied < desired.order:
            sent = None
        if status != self.latest:
            self.latest = status
            self._changed()
        return sent


def read_port(http_file: Path, epoch: int | None = None) -> int | None:
    """Return the port in `http_file`; None if that is missing, invalid, or of another `epoch`."""
    try:
        document = json.loads(http_file.read_bytes())
    except (OSError, ValueError):
        return None
    if isinstance(document, int):
        return document
    if not isinstance(document, dict) or (epoch is not None and document.get("epoch") != epoch):
        return None
    port = document.get("port")
    return port if isinstance(port, int) else None


class SampleReader(_Follower):
    """Scrapes one aggregator's metrics for detecting slow workers, in a thread, until it is closed."""

    def __init__(self, http_file: Path, epoch: int, rule: StragglerSpec, changed: Callable[[], None]) -> None:
        self._rule = rule
        self._series: tuple[Series, ...] = ()
        self._latest: Samples | None = None
        super().__init__(http_file, epoch, "", changed)

    @property
    def latest(self) -> Samples:
        """The workers' latest metrics for straggler detection, or the reason why there are none."""
        message = "the aggregator's metrics have not been read yet"
        return self._latest or unusable_samples(reasons.NOT_ASKED_YET, message, epoch=self.epoch)

    def _run(self) -> None:
        pause_seconds = self._rule.window.seconds / SCRAPES_PER_WINDOW
        pause_seconds = min(max(MIN_SCRAPE_SECONDS, pause_seconds), MAX_SCRAPE_SECONDS)
        while not self._closed.wait(pause_seconds):
            if client := self._connect():
                self._read(client)

    def _read(self, client: AggregatorClient) -> None:
        now = time.time()
        with suppress(UnreachableError, ValueError):  # the previous samples are eventually reported as stale
            self._series = tuple(parse_series(client.metrics(), now))
        samples = samples_of(self._series, epoch=self.epoch, now=now, stale_after=self._rule.stale_seconds)
        changed = self._latest is None or samples.version != self._latest.version
        self._latest = samples
        if changed:
            self._changed()


def parse_series(text: str, at: float) -> Iterator[Series]:
    """Yield the samples that straggler detection needs, as of `at`. Raises ValueError if malformed."""
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            if sample.name in _NAMES:
                yield Series(name=sample.name, labels=sample.labels, value=float(sample.value), at=at)
