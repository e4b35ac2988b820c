"""The HTTP server that receives the desired state and serves status and metrics, in its own thread."""

import contextlib
import hmac
import json
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from http import HTTPStatus
from pathlib import Path
from socketserver import ThreadingMixIn
from typing import Any, Final, NamedTuple
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

import msgspec

from backupsync.protocol.control_api import SHARD_LOST, AggregatorStatus, Desired, LiveSettings
from backupsync.runtime.atomic_files import write_atomically
from backupsync.runtime.file_status import is_file
from backupsync.upload import archive
from backupsync_aggregator.network.connection_limits import CONNECTION_LIMIT
from backupsync_aggregator.network.transport import CannotBind, has_dual_stack
from backupsync_aggregator.public_status import public_status

MAX_BODY_BYTES: Final = 1024 * 1024
MAX_DOWNLOADS: Final = 8
"""The most pods that download the project at once; others get a 503. More could exceed the server's
connection limit, and close each other's connections.
"""
_FILE_CHUNK: Final = 1 << 18
_STALL_SECONDS: Final = 60.0
_ENDS: Final = ("Succeeded", "Failed", "Suspended")
_decoder = msgspec.json.Decoder(Desired)

StartResponse = Callable[[str, list[tuple[str, str]]], Any]
_Response = tuple[HTTPStatus, str, bytes | Path]


class Mailbox:
    """Passes the desired state from the HTTP thread to the event loop, and the status back. Thread-safe."""

    def __init__(self, first: Desired, wake: Callable[[], None]) -> None:
        self._lock = threading.Lock()
        self._latest = first
        self._fresh = False
        self._wake = wake
        self._heartbeat_at = time.monotonic()
        self._writing = False
        self._status: AggregatorStatus | None = None
        self._read_at = float("-inf")
        self.end_seen = False
        """Whether the status has been read since the job ended."""

    def submit(self, desired: Desired) -> tuple[bool, tuple[int, int]]:
        """Store `desired` unless it is outdated. Return whether it was accepted, and the latest `order`."""
        with self._lock:
            if desired.order < self._latest.order:
                return False, self._latest.order
            if desired.order > self._latest.order:
                self._latest = desired
                self._fresh = True
            order = self._latest.order
        self._wake()
        return True, order

    def take(self) -> Desired | None:
        """Return the job's latest desired state if it was posted since the last call, and otherwise None."""
        with self._lock:
            fresh = self._fresh
            self._fresh = False
            return self._latest if fresh else None

    @property
    def latest(self) -> Desired:
        """The job's latest desired state, whether or not the event loop has fetched it with `take`."""
        return self._latest

    def publish(self, status: AggregatorStatus) -> None:
        """Set the aggregator's status for `/status`, and show `/healthz` that the event loop is alive."""
        self._status = status
        self._heartbeat_at = time.monotonic()

    @property
    def unread_seconds(self) -> float:
        """Seconds since an HTTP client, such as the operator, last read the aggregator's status."""
        return time.monotonic() - self._read_at

    def read(self) -> AggregatorStatus | None:
        """Return the aggregator's latest status (None before the first); note that a client has read it."""
        status = self._status
        self._read_at = time.monotonic()
        self.end_seen = self.end_seen or (status is not None and status.phase in _ENDS)
        if status is not None and self._is_saving(status):
            return msgspec.structs.replace(status, is_saving=True)
        return status

    def _is_saving(self, status: AggregatorStatus) -> bool:
        """Whether the loop, which publishes nothing while it writes, is at work on a stop's checkpoint."""
        if not (self._latest.suspend or self._latest.stop) or status.phase in _ENDS:
            return False
        return self._writing or (self.alive and status.phase == "Training" and status.reason != SHARD_LOST)

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Return a context in which `/healthz` passes while a write to storage blocks the event loop."""
        self._writing = True
        try:
            yield
        finally:
            self._heartbeat_at = time.monotonic()  # first, or `alive` could see only the old heartbeat
            self._writing = False

    @property
    def alive(self) -> bool:
        """Whether the event loop has recently published a status or is writing to storage, for `/healthz`."""
        return self._writing or time.monotonic() - self._heartbeat_at < _STALL_SECONDS


class ServedProject(NamedTuple):
    """The archive of an uploaded project, and the token with which the job's pods download it."""

    file: Path
    token: str


class ControlServer:
    """Serves GET /status, /metrics, /healthz, /project and POST /control until closed."""

    def __init__(
        self,
        host: str,
        port: int,
        token: str,
        mailbox: Mailbox,
        metrics: Callable[[], bytes],
        project: ServedProject | None = None,
    ) -> None:
        application = _Application(token, mailbox, metrics, project)
        is_dual_stack = host == "*" and has_dual_stack()
        server_class = _DualStackServer if is_dual_stack else _Server
        host = "::" if is_dual_stack else host.replace("*", "")
        try:
            self._server = make_server(host, port, application, server_class, _Handler)
        except (OSError, OverflowError) as error:
            raise CannotBind(
                f"http {host}:{port}: cannot listen on this address: {error}; choose another port"
            ) from error
        self.port: int = self._server.server_port
        self._thread = threading.Thread(
            target=self._server.serve_forever, kwargs={"poll_interval": 0.1}, name="http", daemon=True
        )
        self._thread.start()

    def announce(self, path: Path, attempt: int) -> None:
        """Atomically write the server's port and the aggregator's `attempt` to a JSON file."""
        try:
            write_atomically(path, json.dumps({"port": self.port, "epoch": attempt}).encode())
        except OSError as error:
            raise CannotBind(f"cannot write the HTTP port file {path}: {error}") from error

    def close(self) -> None:
        """Stop serving."""
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


class _Server(ThreadingMixIn, WSGIServer):
    """Serves each connection in a thread, and closes the oldest when there are too many."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        self._open: dict[socket.socket, None] = {}
        self._lock = threading.Lock()
        super().__init__(*arguments, **keywords)

    def process_request(self, request: Any, client_address: Any) -> None:
        with self._lock:
            self._open[request] = None
            if len(self._open) > CONNECTION_LIMIT:
                oldest = next(iter(self._open))
                del self._open[oldest]
                with contextlib.suppress(OSError):
                    oldest.shutdown(socket.SHUT_RDWR)
        super().process_request(request, client_address)

    def shutdown_request(self, request: Any) -> None:
        with self._lock:
            self._open.pop(request, None)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)

    def server_bind(self) -> None:
        """Bind without a reverse DNS lookup, which can take seconds."""
        self.socket.bind(self.server_address)  # type: ignore[arg-type, unused-ignore]
        self.server_address = self.socket.getsockname()
        self.server_name = str(self.server_address[0])
        self.server_port = int(self.server_address[1])
        self.setup_environ()


class _DualStackServer(_Server):
    address_family = socket.AF_INET6

    def server_bind(self) -> None:
        """Accept IPv4 too, regardless of the system default."""
        self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        super().server_bind()


class _Handler(WSGIRequestHandler):
    timeout = 10

    def log_message(self, format: str, *_: Any) -> None:  # noqa: A002 -- the base class's name
        """Log nothing: the server is polled every second."""


class _Application:
    def __init__(
        self, token: str, mailbox: Mailbox, metrics: Callable[[], bytes], project: ServedProject | None
    ) -> None:
        self._token = token
        self._project = project
        self._downloads = threading.Semaphore(MAX_DOWNLOADS)
        self._mailbox = mailbox
        self._metrics = metrics
        self._routes: dict[tuple[str, str], Callable[[dict[str, Any]], _Response]] = {
            ("GET", "/status"): self._status,
            ("GET", "/metrics"): self._exposition,
            ("GET", "/healthz"): self._health,
            ("GET", archive.ROUTE): self._archive,
            ("POST", "/control"): self._control,
        }

    def __call__(self, environ: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        route = self._routes.get((environ["REQUEST_METHOD"], environ.get("PATH_INFO", "")))
        status, content_type, body = (
            route(environ) if route else _error(HTTPStatus.NOT_FOUND, "page not found; try /status")
        )
        if isinstance(body, Path):
            return self._download(body, content_type, start_response)
        _start(start_response, status, content_type, len(body))
        return [body]

    def _download(self, path: Path, content_type: str, start_response: StartResponse) -> Iterator[bytes]:
        if not self._downloads.acquire(blocking=False):
            _start(start_response, HTTPStatus.SERVICE_UNAVAILABLE, content_type, 0)
            return
        try:
            with path.open("rb") as file:
                _start(start_response, HTTPStatus.OK, content_type, path.stat().st_size)
                while chunk := file.read(_FILE_CHUNK):
                    yield chunk
        finally:
            self._downloads.release()

    def _archive(self, environ: dict[str, Any]) -> _Response:
        if self._project is not None and not _has_token(environ, self._project.token):
            return _error(HTTPStatus.UNAUTHORIZED, "the job's project token is required as a Bearer token")
        if self._project is None or not is_file(self._project.file):
            return _error(HTTPStatus.NOT_FOUND, "the job has no project on a volume")
        return HTTPStatus.OK, "application/gzip", self._project.file

    def _status(self, environ: dict[str, Any]) -> _Response:
        status = self._mailbox.read()
        if status is None:
            return _error(HTTPStatus.SERVICE_UNAVAILABLE, "the aggregator is starting")
        if not _has_token(environ, self._token):
            status = public_status(status)
        return HTTPStatus.OK, "application/json", msgspec.json.encode(status)

    def _exposition(self, _: dict[str, Any]) -> _Response:
        return HTTPStatus.OK, "text/plain; version=0.0.4; charset=utf-8", self._metrics()

    def _health(self, _: dict[str, Any]) -> _Response:
        if not self._mailbox.alive:
            return _error(HTTPStatus.SERVICE_UNAVAILABLE, "the training loop is stuck")
        return HTTPStatus.OK, "text/plain", b"ok\n"

    def _control(self, environ: dict[str, Any]) -> _Response:
        if not _has_token(environ, self._token):
            return _error(HTTPStatus.UNAUTHORIZED, "the job's control token is required as a Bearer token")
        length = environ.get("CONTENT_LENGTH") or "0"
        if not length.isdecimal() or int(length) > MAX_BODY_BYTES:
            return _error(
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                f"Content-Length must be a number of at most {MAX_BODY_BYTES} bytes",
            )
        try:
            desired = _decoder.decode(environ["wsgi.input"].read(int(length)))
        except OSError:
            return _error(HTTPStatus.REQUEST_TIMEOUT, f"timed out reading the request body of {length} bytes")
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            return _error(
                HTTPStatus.BAD_REQUEST, f"the request body is not a valid desired state for the job: {error}"
            )
        if problem := _problem(desired):
            return _error(HTTPStatus.BAD_REQUEST, problem)
        accepted, (term, generation) = self._mailbox.submit(desired)
        answer = json.dumps({"applied": [term, generation]}).encode()
        return (HTTPStatus.OK if accepted else HTTPStatus.CONFLICT), "application/json", answer


def _start(start_response: StartResponse, status: HTTPStatus, content_type: str, size: int) -> None:
    headers = [("Content-Type", content_type), ("Content-Length", str(size)), ("Cache-Control", "no-store")]
    start_response(f"{status.value} {status.phrase}", headers)


def _has_token(environ: dict[str, Any], token: str) -> bool:
    return hmac.compare_digest(environ.get("HTTP_AUTHORIZATION", "").encode(), f"Bearer {token}".encode())


def _problem(desired: Desired) -> str | None:
    pairs = [(member.rank, member.attempt) for member in desired.members]
    if desired.workers < 1 or desired.backup_workers < 0:
        return (
            f"workers ({desired.workers}) must be >= 1 and backup_workers ({desired.backup_workers}) must "
            "be >= 0"
        )
    if len(set(pairs)) != len(pairs) or any(not 0 <= rank < 2000 or attempt < 0 for rank, attempt in pairs):
        return (
            "members: each worker must be listed once, as a (rank, attempt) pair with a rank from 0 to 1999"
        )
    return None if desired.settings is None else _settings_problem(desired.settings)


def _settings_problem(settings: LiveSettings) -> str | None:
    values = [settings.window_iterations, settings.window_seconds, settings.suspend_grace_seconds]
    if (intervals := settings.checkpoint_intervals) is not None:
        given = [value for value in (intervals.iterations, intervals.seconds) if value is not None]
        if not given:
            return "settings.checkpoint_intervals: is empty; set iterations, seconds or both"
        values += given
    if min(values) <= 0:
        return f"settings: every value must be positive, but they are {settings}"
    return None


def _error(status: HTTPStatus, message: str) -> _Response:
    return status, "application/json", json.dumps({"error": message}).encode()
