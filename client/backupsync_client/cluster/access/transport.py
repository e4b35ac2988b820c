"""Connects to an API server with a kubeconfig's TLS settings and proxy, for requests and WebSockets alike.

It needs the extra `cluster`, so it is imported on the first login.
"""

import ipaddress
import os
import socket
import ssl
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

import certifi
import urllib3
import websocket
from urllib3.util import Url, parse_url

from backupsync_client.cluster.access.credentials import certificate_authority
from backupsync_client.cluster.access.kubeconfig import Cluster
from backupsync_client.cluster.errors import ClusterError

_CONNECT_SECONDS: Final = 10.0
_CONNECTIONS: Final = 80
"""Size of the connection pool. It exceeds the number of logs that can be followed at once."""
_PORTS: Final = {"http": 80, "https": 443, "socks5": 1080, "socks5h": 1080}
_RETRIES: Final = urllib3.Retry(
    total=4, connect=0, read=1, redirect=0, other=0, allowed_methods=("GET",), raise_on_status=False
)
"""Only GETs are retried, on Retry-After or a dead pooled connection, so that nothing is written twice. `wait`
and `logs` handle longer outages themselves.
"""
_TCP_OPTIONS: Final = {"TCP_NODELAY": 1, "TCP_KEEPIDLE": 30, "TCP_KEEPALIVE": 30, "TCP_KEEPINTVL": 15}
"""Keepalives, because a followed log can be idle for hours. TCP_KEEPALIVE is TCP_KEEPIDLE on macOS."""


class _WebSocket(websocket.WebSocket):
    def shutdown(self) -> None:
        """Close the socket. The base class would leave it open if it goes through an HTTPS proxy."""
        sock = self.sock
        self.sock = None
        self.connected = False
        if sock:
            with suppress(OSError):
                sock.close()


class Transport:
    """A pool of connections to one API server, which sends the same identity with every request."""

    def __init__(self, cluster: Cluster, certificate: bytes, headers: Sequence[tuple[str, str]]) -> None:
        self.identity = (certificate, headers)
        self._headers = headers
        self._server = _parse("server", cluster.server.rstrip("/"), ("https", "http"))
        if self._server.auth or self._server.query:
            raise ClusterError("server: a user or a query in the URL is not supported; remove it")
        proxy = select_proxy(cluster, os.environ)
        self.address = self._server.url + (f" through the proxy {proxy._replace(auth=None)}" if proxy else "")
        self._manager = _pool_manager(cluster, certificate, proxy)

    def close(self) -> None:
        """Close the idle connections."""
        self._manager.clear()

    def request(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes | None, timeout: float | None
    ) -> Any:
        """Return urllib3's unread response for the path and query `target`. `timeout` is per read."""
        fields = urllib3.HTTPHeaderDict(headers)
        for name, value in self._headers:
            fields.add(name, value.encode().decode("latin-1"))  # http.client then sends UTF-8
        # ProxyManager.urlopen would join repeated headers, and so turn two groups into one.
        pool = self._manager.connection_from_url(self._server.url)
        forwarded = pool.proxy and self._server.scheme == "http"
        prefix = self._server.url if forwarded else self._server.path
        return pool.urlopen(
            method,
            (prefix or "") + target,
            body,
            fields,
            retries=_RETRIES,
            redirect=False,
            assert_same_host=False,
            timeout=urllib3.Timeout(connect=_CONNECT_SECONDS, read=timeout),
            preload_content=False,
        )

    def open_websocket(self, target: str, protocol: str, timeout: float) -> Any:
        """Open a `websocket.WebSocket` with this pool's TLS, proxy and identity. `timeout` is per read."""
        pool: Any = self._manager.connection_from_url(self._server.url)
        peer = pool.proxy or pool
        connection = pool.ConnectionCls(
            host=peer.host, port=peer.port, timeout=_CONNECT_SECONDS, **pool.conn_kw
        )
        headers = [*self._headers, ("Sec-WebSocket-Protocol", protocol)]
        try:
            if pool.proxy:
                connection.set_tunnel(self._server.host, _port(self._server), pool.proxy_headers, peer.scheme)
            connection.connect()
            connection.sock.settimeout(timeout)
            return websocket.create_connection(
                f"ws{self._server.url.removeprefix('http')}{target}",
                timeout,
                class_=_WebSocket,
                socket=connection.sock,
                header=[f"{name}: {value}" for name, value in headers],
                redirect_limit=0,
            )
        except BaseException:
            connection.close()
            raise


def select_proxy(cluster: Cluster, environment: Mapping[str, str]) -> Url | None:
    """Return the kubeconfig's `proxy-url`, which ignores $NO_PROXY, or else the environment's proxy."""
    if cluster.proxy_url:
        return _parse("proxy-url", cluster.proxy_url, [*_PORTS])
    name = "HTTPS_PROXY" if cluster.uses_tls else "HTTP_PROXY"
    proxy = environment.get(name) or environment.get(name.lower(), "")
    exceptions = environment.get("NO_PROXY") or environment.get("no_proxy", "")
    server = _parse("server", cluster.server, [*_PORTS])
    rules = ["127.0.0.0/8", "::1", *exceptions.lower().split(",")]
    if not proxy or server.host == "localhost" or any(_matches(rule.strip(), server) for rule in rules):
        return None
    return _parse(f"${name}", proxy, [*_PORTS])


def _matches(rule: str, server: Url) -> bool:
    """Whether an item of NO_PROXY covers the server. `.example.com` covers only subdomains."""
    if rule in ("", "*"):
        return rule == "*"
    host = (server.host or "").strip("[]")
    rule = rule.removesuffix(f":{_port(server)}").strip("[]")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == rule or host.endswith("." + rule.removeprefix("*.").removeprefix("."))
    with suppress(ValueError):
        return address in ipaddress.ip_network(rule, strict=False)
    return False


def _parse(field: str, text: str, schemes: Sequence[str]) -> Url:
    if "://" not in text:
        text = f"http://{text}"
    scheme, _, rest = text.partition("://")
    with suppress(ValueError):
        url = parse_url(f"{scheme}://{rest}")
        if url.host and url.scheme in schemes:
            return url
    raise ClusterError(
        f"{field} {scheme}://{rest.rpartition('@')[2]} is not supported; use a URL of the form "
        f"SCHEME://HOST:PORT with one of these schemes: {', '.join(schemes)}"
    )


def _port(url: Url) -> int:
    return url.port or _PORTS[url.scheme or "http"]


def _pool_manager(cluster: Cluster, certificate: bytes, proxy: Url | None) -> urllib3.PoolManager:
    tcp = [(socket.IPPROTO_TCP, getattr(socket, k), v) for k, v in _TCP_OPTIONS.items() if hasattr(socket, k)]
    keepalive = (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options: dict[str, Any] = {"maxsize": _CONNECTIONS, "socket_options": [keepalive, *tcp]}
    if cluster.uses_tls:
        options["ssl_context"] = _tls_context(cluster, certificate)
        options["server_hostname"] = cluster.tls_server_name or None
    if proxy is None:
        return urllib3.PoolManager(**options)
    user, _, password = map(unquote, (proxy.auth or "").partition(":"))
    address = f"{proxy.host}:{_port(proxy)}"
    if proxy.scheme not in ("http", "https"):
        from urllib3.contrib.socks import SOCKSProxyManager  # noqa: PLC0415 -- only this needs PySocks

        # As with kubectl, the proxy resolves the server's name.
        return SOCKSProxyManager(f"socks5h://{address}", user or None, password or None, **options)
    if proxy.scheme == "https":
        options["proxy_ssl_context"] = _tls_context(cluster, certificate)
        options["proxy_ssl_context"].load_default_certs()
    login = f"{user}:{password}".encode().decode("latin-1") if proxy.auth else None
    headers = urllib3.make_headers(proxy_basic_auth=login)
    return urllib3.ProxyManager(f"{proxy.scheme}://{address}", proxy_headers=headers, **options)


def _tls_context(cluster: Cluster, certificate: bytes) -> ssl.SSLContext:
    # The default context of Python 3.13 rejects the certificates of many older clusters.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    authority = certificate_authority(cluster)
    if cluster.insecure_skip_tls_verify:
        if authority:
            raise ClusterError("insecure-skip-tls-verify and certificate-authority are both set; remove one")
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)
    elif authority:
        try:
            context.load_verify_locations(cadata=authority.decode("ascii", "ignore"))
        except (ssl.SSLError, ValueError) as error:
            raise ClusterError(
                "certificate-authority has no PEM certificate; get a new kubeconfig"
            ) from error
    else:
        context.load_default_certs()
        if sys.platform == "darwin":  # Python cannot read the keychain
            context.load_verify_locations(certifi.where())
    if certificate:
        _load_client_certificate(context, certificate)
    return context


def _load_client_certificate(context: ssl.SSLContext, certificate: bytes) -> None:
    try:
        with tempfile.TemporaryDirectory(prefix="backupsync-") as private:  # ssl reads keys only from files
            file = Path(private, "client.pem")
            file.write_bytes(certificate)
            context.load_cert_chain(file, password="")
    except OSError as error:
        raise ClusterError(
            f"the client-certificate cannot be loaded: {error}; it needs a matching, unencrypted client-key"
        ) from error
