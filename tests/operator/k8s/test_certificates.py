"""The operator trusts the certificates that kubectl does, and no others."""

import asyncio
import ssl
import subprocess
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from kubernetes.aio.client import Configuration
from waiting import until
from web_server import WebServer

from backupsync_operator.controller.informers import Informers, OutageLogFilter
from backupsync_operator.controller.workqueue import WorkQueue, cancel_all
from backupsync_operator.k8s.api import Api, Transient, kopf_connection_info
from backupsync_operator.k8s.informer_cache import InformerCache
from backupsync_operator.k8s.kinds import PODS
from backupsync_operator.prometheus.client import PrometheusClient, QueryError, Server
from backupsync_operator.telemetry.metrics import OperatorMetrics

SERVER = "subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth\nsubjectKeyIdentifier=none\n"
CA = "basicConstraints=critical,CA:TRUE\n"
USAGE = "keyUsage=critical,keyCertSign,digitalSignature\n"
NO_AUTHORITY = "authorityKeyIdentifier=none\n"
EXTENSIONS = {
    "all extensions": (CA + USAGE, SERVER),
    "no key usage, as in MicroK8s": (CA, SERVER),
    "no key identifiers, as in older EKS": (
        CA + USAGE + "subjectKeyIdentifier=none\n" + NO_AUTHORITY,
        SERVER + NO_AUTHORITY,
    ),
}
Client = Callable[[str, str], Awaitable[None]]
"""Sends a request to a URL, trusting a CA file."""


@pytest.fixture(autouse=True)
def strict_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every Python the default of 3.13, which the operator's image has."""
    create = ssl.create_default_context

    def create_strict(*arguments: Any, **options: Any) -> ssl.SSLContext:
        context = create(*arguments, **options)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", create_strict)


@pytest.fixture(autouse=True)
def every_failure_is_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    """The filter would take the failures of consecutive tests for one outage."""
    monkeypatch.setattr(OutageLogFilter, "filter", lambda *_: True)


def certify(folder: Path, of_ca: str, of_server: str) -> Path:
    """Write a CA and a server certificate with these extensions into a new folder, and return it."""
    folder.mkdir()
    for name, extensions, signer in (
        ("ca", of_ca, "-signkey ca.key"),
        ("server", of_server, "-CA ca.crt -CAkey ca.key"),
    ):
        (folder / "extensions").write_text(extensions)
        key = f"-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key"
        for command in (
            f"req {key} -subj /CN={name} -out csr",
            f"x509 -req -in csr {signer} -extfile extensions -out {name}.crt",
        ):
            subprocess.run(["openssl", *command.split()], cwd=folder, check=True, capture_output=True)
    return folder


async def own_client(url: str, ca: str) -> None:
    api = Api(Configuration(host=url, ssl_ca_cert=ca))
    with suppress(Transient):
        await api.read(PODS, "default", "p")
    await api.close()


async def kopf_client(url: str, ca: str) -> None:
    async def login() -> dict[str, Any]:
        return kopf_connection_info(Configuration(host=url, ssl_ca_cert=ca))

    informers = Informers(InformerCache(), WorkQueue(), OperatorMetrics(), login, ())
    watching = asyncio.create_task(informers.run())
    try:
        await asyncio.shield(watching)
    finally:  # only a stop closes kopf's session
        informers.stop()
        await watching


async def prometheus_client(url: str, ca: str) -> None:
    client = PrometheusClient(Server(url, ca=ca))
    with suppress(QueryError):
        await client.query("up")
    await client.close()


CLIENTS = pytest.mark.parametrize("client", [own_client, kopf_client, prometheus_client])


def is_trusted(client: Client, server: Path, ca: Path, caplog: pytest.LogCaptureFixture) -> bool:
    """Whether a request of `client` arrives at a server with the certificate in the folder `server`."""
    paths = []

    async def respond(request: web.Request) -> web.Response:
        paths.append(request.path)
        return web.json_response({})

    async def main() -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(server / "server.crt", server / "server.key")
        async with WebServer(web.get("/{path:.*}", respond), tls=context) as running:
            task = asyncio.ensure_future(client(running.url, str(ca / "ca.crt")))
            if client is kopf_client:  # it never ends, and only logs its failures
                await until(lambda: paths or "certificate verify failed" in caplog.text)
                await cancel_all({task})
            else:
                await task

    asyncio.run(main())
    return bool(paths)


@CLIENTS
@pytest.mark.parametrize("kind", EXTENSIONS)
def test_a_certificate_of_the_configured_ca_is_trusted(
    client: Client, kind: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    own = certify(tmp_path / "own", *EXTENSIONS[kind])
    assert is_trusted(client, own, own, caplog)


@CLIENTS
def test_a_certificate_of_another_ca_with_the_same_name_is_rejected(
    client: Client, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    extensions = EXTENSIONS["no key identifiers, as in older EKS"]
    foreign = certify(tmp_path / "foreign", *extensions)
    assert not is_trusted(client, foreign, certify(tmp_path / "own", *extensions), caplog)


@CLIENTS
def test_a_certificate_for_another_host_is_rejected(
    client: Client, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    own = certify(tmp_path / "own", CA, SERVER.replace("IP:127.0.0.1", "DNS:other.example"))
    assert not is_trusted(client, own, own, caplog)
