"""HTTP client for the Prometheus query API, with authentication, TLS, a timeout and a size limit."""

import base64
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Final, Literal, NamedTuple

import aiohttp

import backupsync
from backupsync import reasons
from backupsync.errors import BackupSyncError
from backupsync_operator.prometheus.queries import error_message, quote
from backupsync_operator.settings import Settings

MAX_RESPONSE_BYTES: Final = 16 * 1024 * 1024
"""Maximum response size in bytes; the samples of 500 workers take about a sixth of it."""
MAX_ERROR_BYTES: Final = 4096
_JSON: Final = "application/json"
_STREAMED_JSON: Final = "application/stream+json"
"""The content type of VictoriaMetrics's answer to a range selector, which is one JSON document too."""


Outage = Literal["no", "possible", "certain"]
"""Whether the queries of all other jobs would fail too. After a timeout or a refused token, they may not."""


class Server(NamedTuple):
    """The connection settings of a Prometheus server."""

    url: str
    """Base URL, without /api/v1/query."""
    timeout_seconds: float = 10.0
    params: Mapping[str, str] = {}
    headers: Mapping[str, str] = {}
    credentials: str = ""
    """Directory with `token`, or with `username` and `password`; read again for each query."""
    ca: str = ""
    skip_verify: bool = False


def server_of(settings: Settings) -> Server:
    """Return the settings for connecting to Prometheus, taken from the operator's settings."""
    return Server(
        url=settings.prometheus_url,
        timeout_seconds=settings.prometheus_timeout_seconds,
        params=settings.prometheus_params,
        headers=settings.prometheus_headers,
        credentials=settings.prometheus_credentials,
        ca=settings.prometheus_ca,
        skip_verify=settings.prometheus_skip_verify,
    )


class Reply(NamedTuple):
    """Prometheus's unparsed response: a result, or the error for an invalid query (HTTP 400 or 422)."""

    body: bytes
    date: str


class QueryError(BackupSyncError):
    """A query to Prometheus has failed."""

    def __init__(self, reason: reasons.Reason, message: str, outage: Outage = "certain") -> None:
        super().__init__(message)
        self.reason = reason
        self.outage = outage


class PrometheusClient:
    """Sends queries to one Prometheus, without retries. Not thread-safe."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self._session: aiohttp.ClientSession | None = None
        self._trust: tuple[bytes, ssl.SSLContext] | None = None

    async def close(self) -> None:
        """Close every connection."""
        if self._session is not None:
            await self._session.close()

    async def query(self, promql: str) -> Reply:
        """Run an instant query. Raises QueryError for every failure that is not a `Reply`."""
        address = f"{self.server.url.rstrip('/')}/api/v1/query"
        # Prometheus rejects fractional durations such as 2.5s.
        timeout = f"{max(1, round(1000 * self.server.timeout_seconds))}ms"
        params = {**self.server.params, "query": promql, "timeout": timeout}
        try:
            async with self._get_session().get(
                address, params=params, headers=self._headers(), ssl=self._ssl(), allow_redirects=False
            ) as response:
                return await self._reply(response)
        except TimeoutError as error:
            message = f"{self.server.url}: no complete response within {self.server.timeout_seconds:g} s"
            raise QueryError(reasons.PROMETHEUS_TIMEOUT, message, outage="possible") from error
        except (aiohttp.ClientSSLError, ssl.SSLError) as error:
            message = f"{self.server.url}: {quote(str(error))}"
            raise QueryError(reasons.PROMETHEUS_UNTRUSTED, message) from error
        except (aiohttp.ClientError, OSError, ValueError) as error:
            message = f"{self.server.url}: {quote(str(error)) or type(error).__name__}"
            raise QueryError(reasons.PROMETHEUS_UNREACHABLE, message, outage="possible") from error

    async def _reply(self, response: aiohttp.ClientResponse) -> Reply:
        if response.status >= 300 and response.status not in (400, 422):
            body = await response.content.read(MAX_ERROR_BYTES) if response.status >= 500 else b""
            raise self._http_error(response, error_message(body))
        if response.content_type not in (_JSON, _STREAMED_JSON):
            message = (
                f"{self.server.url} returned {quote(response.content_type)} instead of {_JSON}; check that "
                "it is a Prometheus server"
            )
            raise QueryError(reasons.NOT_PROMETHEUS, message)
        received = bytearray()
        async for chunk in response.content.iter_chunked(65536):
            received += chunk
            if len(received) > MAX_RESPONSE_BYTES:
                message = f"{self.server.url}: the response exceeds {MAX_RESPONSE_BYTES} bytes"
                raise QueryError(reasons.ANSWER_TOO_LARGE, message, outage="no")
        return Reply(bytes(received), response.headers.get("Date", ""))

    def _http_error(self, response: aiohttp.ClientResponse, error: str) -> QueryError:
        url = self.server.url
        code = response.status
        if code < 400:
            location = quote(response.headers.get("Location", "nowhere"))
            message = f"{url} redirects with HTTP {code}; prometheus.url may have to be set to {location}"
            return QueryError(reasons.PROMETHEUS_REDIRECTS, message)
        if code in (401, 403):
            reason = reasons.PROMETHEUS_UNAUTHORIZED
            sent = "the credentials of prometheus.auth" if self.server.credentials else "no credentials"
            detail = f" for a request with {sent}"
        elif code in (404, 405):
            reason = reasons.NOT_PROMETHEUS
            detail = "; prometheus.url must be the base URL that precedes /api/v1/query"
        elif code == 429:
            reason = reasons.PROMETHEUS_OVERLOADED
            detail = ": too many requests"
        else:
            reason = reasons.PROMETHEUS_FAILED
            detail = f" {error or quote(response.reason or '')}".rstrip()
        return QueryError(reason, f"{url} returned HTTP {code}{detail}", outage="possible")

    def _get_session(self) -> aiohttp.ClientSession:
        if self._session is None or self._session.closed:
            timeout = aiohttp.ClientTimeout(total=self.server.timeout_seconds)
            # Keep no cookies: they would accumulate until the server rejects the requests.
            jar = aiohttp.DummyCookieJar()
            self._session = aiohttp.ClientSession(timeout=timeout, trust_env=False, cookie_jar=jar)
        return self._session

    def _headers(self) -> dict[str, str]:
        agent = {"User-Agent": f"backupsync-operator/{backupsync.__version__}", "Accept": _JSON}
        headers = {**agent, **self.server.headers}
        if not self.server.credentials:
            return headers
        # Read each time: the kubelet replaces the files when the Secret changes.
        token, user, password = (self._secret(name) for name in ("token", "username", "password"))
        if token:
            return headers | {"Authorization": f"Bearer {token}"}
        if user and password is not None:
            packed = base64.b64encode(f"{user}:{password}".encode()).decode()
            return headers | {"Authorization": f"Basic {packed}"}
        message = (
            f"{self.server.credentials} contains neither a token nor a username and password; check the "
            "Secret named in prometheus.auth.secret"
        )
        raise QueryError(reasons.CREDENTIALS_MISSING, message)

    def _secret(self, name: str) -> str | None:
        try:
            return Path(self.server.credentials, name).read_text(encoding="utf-8").strip()
        except FileNotFoundError:
            return None

    def _ssl(self) -> ssl.SSLContext | bool:
        """Return aiohttp's `ssl` argument: a context, True for the system's CAs, or False to skip checks."""
        if self.server.skip_verify:
            return False
        if not self.server.ca:
            return True
        try:
            text = Path(self.server.ca).read_bytes()
            if self._trust is None or self._trust[0] != text:
                context = ssl.create_default_context(cadata=text.decode("ascii"))
                context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as for the API server, whose CA it may be
                self._trust = (text, context)
        except (OSError, ValueError) as error:
            message = f"{self.server.ca}: {quote(str(error))}"
            raise QueryError(reasons.AUTHORITY_UNREADABLE, message) from error
        return self._trust[1]
