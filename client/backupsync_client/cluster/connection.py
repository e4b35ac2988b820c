"""HTTP and WebSocket transport to the Kubernetes API server, and the retry policy for its outages.

Objects are plain dicts, because the official client's models reject unknown fields, which a user's pod
template may contain.
"""

import copy
import json
import math
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from http.client import HTTPException
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import quote, urlencode

import msgspec
from tenacity import Retrying, retry_if_exception_type, stop_after_delay, wait_fixed

from backupsync_client.cluster.access.auth import Impersonation, Login
from backupsync_client.cluster.errors import (
    ClusterError,
    Forbidden,
    NotFound,
    NotInstalled,
    Unreachable,
    to_error,
    unreachable,
)

Object = dict[str, Any]
Query = Sequence[tuple[str, str]]
JSON: Final = "application/json"
MERGE_PATCH: Final = "application/merge-patch+json"
APPLY_PATCH: Final = "application/apply-patch+yaml"
"""The content type of a server-side apply request. The body may be JSON, which is valid YAML."""
FIELD_MANAGER: Final = "backupsync-cli"
UNREACHABLE_SECONDS: Final = 120.0
"""How long a command that watches a job retries while the API server does not respond."""
REFUSED_SECONDS: Final = 20.0
"""The same for Forbidden, an unclassified error or a missing CRD, which a restarting server returns."""
RETRY_SECONDS: Final = 15.0
"""How long `with_retries` repeats a single request while the API server is unreachable."""
T = TypeVar("T")


class Connection:
    """A connection to the API server of a kubeconfig context, or of the pod's service account."""

    def __init__(
        self,
        *,
        context: str | None = None,
        kubeconfig: str | Path | None = None,
        namespace: str | None = None,
        timeout: float = 30.0,
        impersonation: Impersonation | None = None,
    ) -> None:
        self.timeout = timeout
        self._login = Login(context, kubeconfig, impersonation)
        self.context = self._login.context
        self.namespace = namespace or self._login.namespace
        self.host = self._login.address
        self._clock_offset = timedelta()

    def now(self) -> datetime:
        """Return the time by the API server's clock, from the `Date` header of its latest response."""
        return datetime.now(UTC) + self._clock_offset

    def within(self, namespace: str) -> "Connection":
        """Return a copy for another namespace that shares the connection pool."""
        other = copy.copy(self)
        other.namespace = namespace
        return other

    def close(self) -> None:
        """Close the connection pool."""
        self._login.close()

    def request(
        self,
        method: str,
        path: str,
        what: str,
        *,
        query: Query = (),
        body: Mapping[str, Any] | None = None,
        content_type: str = JSON,
    ) -> Object:
        """Send a request and return the JSON response. `what` names the object in a ClusterError."""
        response = self._send(method, path, query, body, content_type, self.timeout)
        with suppress(ValueError):  # there is no valid Date header
            server_time = parsedate_to_datetime(response.headers.get("Date", ""))
            self._clock_offset = server_time.replace(tzinfo=UTC) - datetime.now(UTC)
        with self._translate_errors():
            data: bytes = response.read()
        if not 200 <= response.status <= 299:
            raise self._error(response.status, data, what)
        try:
            document: Object = json.loads(data)
        except ValueError as error:
            raise ClusterError(
                f"{what}: {self.host} is not a Kubernetes API server: {data[:80]!r}"
            ) from error
        return document

    def find(self, path: str, what: str) -> Object | None:
        """Return the object at `path`, or None if it does not exist."""
        with suppress(NotFound):
            return self.request("GET", path, what)
        return None

    def items(self, path: str, what: str, selector: str = "") -> list[Object]:
        """Return the objects in the collection at `path`, or those whose labels match a `selector`."""
        query = [("labelSelector", selector)] if selector else []
        return self.request("GET", path, what, query=query).get("items") or []

    @contextmanager
    def stream(
        self, path: str, what: str, *, query: Query = (), read_timeout: float | None = None
    ) -> Iterator[Iterator[bytes]]:
        """Send a GET request, and provide the lines of the response as they arrive."""
        response = self._send("GET", path, query, None, JSON, read_timeout)
        if not 200 <= response.status <= 299:
            with self._translate_errors():
                data = response.read()
            raise self._error(response.status, data, what)
        try:
            yield self._lines(response)
        finally:
            response.close()

    def websocket(self, path: str, what: str, *, query: Query = ()) -> Any:
        """Open a `websocket.WebSocket` to a pod's `exec` path. `what` names the object in a ClusterError."""
        from websocket import WebSocketBadStatusException  # noqa: PLC0415

        while True:
            transport = self._login.transport()
            with self._translate_errors():
                try:
                    return transport.open_websocket(_target(path, query), "v4.channel.k8s.io", self.timeout)
                except WebSocketBadStatusException as error:
                    if error.status_code != 401 or not self._login.renew(transport):
                        raise self._error(error.status_code, error.resp_body or b"", what) from error

    def _send(
        self,
        method: str,
        path: str,
        query: Query,
        body: Mapping[str, Any] | None,
        content_type: str,
        read_timeout: float | None,
    ) -> Any:
        headers = {"Accept": JSON}
        data = None
        if body is not None:
            headers["Content-Type"] = content_type
            data = json.dumps(body, default=msgspec.to_builtins).encode()  # YAML may contain dates
        while True:
            transport = self._login.transport()
            with self._translate_errors():
                response = transport.request(method, _target(path, query), headers, data, read_timeout)
            if response.status != 401 or not self._login.renew(transport):
                return response
            response.close()

    def _error(self, status: int, body: bytes, what: str) -> ClusterError:
        error = to_error(status, body, what)
        if status == 401 and self.host.startswith("http:"):
            return Forbidden(f"{error}; as with kubectl, credentials are sent only to an https:// server")
        return error

    def _lines(self, response: Any) -> Iterator[bytes]:
        rest = b""
        with self._translate_errors():
            for piece in response.stream(64 * 1024, decode_content=True):
                *lines, rest = (rest + piece).split(b"\n")
                yield from lines
        if rest:
            yield rest

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Convert transport exceptions to `Unreachable`, or to `Forbidden` if a proxy refuses the login."""
        from urllib3.exceptions import HTTPError  # noqa: PLC0415
        from websocket import WebSocketException  # noqa: PLC0415

        try:
            yield
        except (HTTPError, HTTPException, WebSocketException, OSError) as error:
            if re.search(r"Tunnel connection failed: 407|SOCKS5 authentication", str(error)):
                raise self._error(407, b"", self.host) from error
            raise unreachable(self.host, getattr(error, "reason", None) or error) from error


def _target(path: str, query: Query) -> str:
    return f"{path}?{urlencode(query, quote_via=quote)}" if query else path


class RetryPolicy:
    """Decides how long to keep retrying, counted from the first failure since the last success."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._since: float | None = None
        self._has_succeeded = False

    def record_success(self) -> None:
        """Record a successful request, so that the time limit for retries starts anew at the next failure."""
        self._since = None
        self._has_succeeded = True

    def raise_if_fatal(self, error: ClusterError) -> None:
        """Re-raise `error` if it is permanent or has lasted too long. Otherwise the caller may retry."""
        if self._since is None:
            self._since = self._clock()
        if self._clock() - self._since > self._time_limit(error):
            raise error

    def _time_limit(self, error: ClusterError) -> float:
        if isinstance(error, Unreachable):
            return UNREACHABLE_SECONDS
        transient = isinstance(error, Forbidden | NotInstalled) or type(error) is ClusterError
        if transient and self._has_succeeded:
            return REFUSED_SECONDS
        return -math.inf  # even the first failure is fatal


def with_retries(request: Callable[[], T]) -> T:
    """Call `request`, which must be safe to repeat, for up to `RETRY_SECONDS` of an outage."""
    return Retrying(
        retry=retry_if_exception_type(Unreachable),
        stop=stop_after_delay(RETRY_SECONDS),
        wait=wait_fixed(0.5),
        reraise=True,
    )(request)
