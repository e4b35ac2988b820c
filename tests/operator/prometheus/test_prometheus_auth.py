"""Authentication, additional headers and TLS for Prometheus queries."""

import asyncio
from pathlib import Path
from ssl import PROTOCOL_TLS_SERVER, SSLContext

import pytest
from aiohttp import web
from monitoring.fake_prometheus import Handler
from monitoring.prometheus_connection import ASKED, HEALTHY, Connection, plain, run
from tools import self_signed

from backupsync_operator.prometheus.client import PrometheusClient
from backupsync_operator.prometheus.poller import SampleSource

# ---- credentials


def guarded(header: str) -> Handler:
    async def handler(request: web.Request) -> web.StreamResponse:
        good = request.headers.get("Authorization") == header
        return await (HEALTHY if good else plain("", "text/plain", 401))(request)

    return handler


def test_a_token_is_sent_and_reloaded_after_rotation(tmp_path: Path) -> None:
    async def body(connection: Connection) -> None:
        samples = await connection.ask()
        assert samples.reason == "CredentialsMissing"
        assert str(tmp_path) in samples.problem
        (tmp_path / "token").write_text("wrong\n")
        while (samples := await connection.ask()).reason == "CredentialsMissing":  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        assert samples.reason == "PrometheusUnauthorized"
        assert "credentials of prometheus.auth" in samples.problem
        assert "wrong" not in samples.problem
        (tmp_path / "token").write_text("right\n")
        await connection.until_well()

    run(body, guarded("Bearer right"), credentials=str(tmp_path))


def test_basic_auth_is_sent(tmp_path: Path) -> None:
    (tmp_path / "username").write_text("operator")
    (tmp_path / "password").write_text("se:same")

    async def body(connection: Connection) -> None:
        assert (await connection.ask()).problem == ""

    run(body, guarded("Basic b3BlcmF0b3I6c2U6c2FtZQ=="), credentials=str(tmp_path))


def test_additional_parameters_and_headers_are_sent() -> None:
    async def body(connection: Connection) -> None:
        assert (await connection.ask()).problem == ""
        (request,) = connection.server.requests
        assert (request.query["dedup"], request.query["timeout"]) == ("true", "500ms")
        assert request.headers["X-Scope-OrgID"] == "team"

    run(body, params={"dedup": "true"}, headers={"X-Scope-OrgID": "team"})


# ---- TLS


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return self_signed(tmp_path_factory.mktemp("tls"))


def secured(certificate: Path) -> SSLContext:
    context = SSLContext(PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate / "cert.pem", certificate / "key.pem")
    return context


def test_an_unknown_ca_is_not_trusted(certificate: Path) -> None:
    async def body(connection: Connection) -> None:
        samples = await connection.ask()
        assert samples.reason == "PrometheusUntrusted"
        assert "certificate verify failed" in samples.problem
        assert connection.server.requests == []

    run(body, tls=secured(certificate))


def test_a_configured_ca_is_trusted(certificate: Path) -> None:
    async def body(connection: Connection) -> None:
        assert (await connection.ask()).problem == ""
        elsewhere = PrometheusClient(
            connection.client.server._replace(url=connection.server.url.replace("localhost", "127.0.0.1"))
        )
        samples = await SampleSource(elsewhere, connection.metrics, interval=0.01).samples(ASKED)
        await elsewhere.close()
        assert samples.reason == "PrometheusUntrusted", "the certificate is for another host name"

    run(body, tls=secured(certificate), ca=str(certificate / "cert.pem"))


def test_skip_verify_accepts_any_certificate(certificate: Path) -> None:
    async def body(connection: Connection) -> None:
        assert (await connection.ask()).problem == ""

    run(body, tls=secured(certificate), skip_verify=True)


@pytest.mark.parametrize("content", [None, "no certificate", "\xff"])
def test_an_unreadable_ca_file_is_reported(certificate: Path, tmp_path: Path, content: str | None) -> None:
    file = tmp_path / "ca.crt"
    if content is not None:
        file.write_text(content, encoding="latin-1")

    async def body(connection: Connection) -> None:
        samples = await connection.ask()
        assert samples.reason == "AuthorityUnreadable"
        assert str(file) in samples.problem
        file.write_bytes((certificate / "cert.pem").read_bytes())
        await connection.until_well()

    run(body, tls=secured(certificate), ca=str(file))
