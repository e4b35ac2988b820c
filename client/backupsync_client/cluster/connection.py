"""The one place that speaks HTTP with an API server: kubeconfig in, plain dicts out, domain errors.

Objects travel as plain dicts: the client's models refuse fields that they do not know, and a user's pod
template may hold such.
"""

import copy
import json
import ssl
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from backupsync_client.cluster.errors import ClusterError, Unreachable, answer_of, error_of, unreachable
from backupsync_client.cluster.login import Login

Object = dict[str, Any]
Query = Sequence[tuple[str, str]]

JSON: Final = "application/json"
MERGE_PATCH: Final = "application/merge-patch+json"
APPLY_PATCH: Final = "application/apply-patch+yaml"
"""Server-side apply; JSON is YAML."""
FIELD_MANAGER: Final = "backupsync-cli"

_CONNECT_SECONDS: Final = 10.0


class Connection:
    """A kubeconfig context (or, within a pod, its service account), and requests to its API server."""

    def __init__(
        self,
        *,
        context: str | None = None,
        kubeconfig: str | Path | None = None,
        namespace: str | None = None,
        timeout: float = 30.0,
    ) -> None:
        """Find the cluster: by `kubeconfig`, else $KUBECONFIG, else ~/.kube/config, else this pod's account.

        `context` is the current one by default, `namespace` the context's; `timeout` is the longest silence
        of the API server, in seconds. Raises ClusterError; no request is made yet.
        """
        self.timeout = timeout
        self._login = Login(context, kubeconfig)
        self.context = self._login.context
        self.namespace = namespace or self._login.namespace
        self.host: str = self._login.configuration.host

    def within(self, namespace: str) -> "Connection":
        """Return the same connection to another namespace."""
        other = copy.copy(self)
        other.namespace = namespace
        return other

    def close(self) -> None:
        """Give the connections back."""
        self._login.client.close()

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
        """Return the JSON answer; `what` names the object in errors. Raises ClusterError's kinds."""
        response = self._send(method, path, query, body, content_type, self.timeout)
        with self._reading():
            data: bytes = response.read()
        if not 200 <= response.status <= 299:
            raise error_of(answer_of(response.status, data), what)
        try:
            found: Object = json.loads(data)
        except ValueError as error:
            raise ClusterError(f"{what}: {self.host} is no Kubernetes API server: {data[:80]!r}") from error
        return found

    @contextmanager
    def stream(
        self, path: str, what: str, *, query: Query = (), silence: float | None = None
    ) -> Iterator[Iterator[bytes]]:
        """Lend an endless answer as an iterator of lines; `silence` is the longest one, in seconds."""
        response = self._send("GET", path, query, None, JSON, silence)
        if not 200 <= response.status <= 299:
            with self._reading():
                data = response.read()
            raise error_of(answer_of(response.status, data), what)
        try:
            yield self._lines(response.response)
        finally:
            response.response.close()

    def websocket(self, path: str, what: str, *, query: Query = ()) -> Any:
        """Open a `websocket.WebSocket` of the subprotocol v4.channel.k8s.io. Raises ClusterError's kinds."""
        from kubernetes.stream import ws_client  # noqa: PLC0415
        from websocket import WebSocketBadStatusException, WebSocketException  # noqa: PLC0415

        _, url, headers, _, _ = self._prepare("GET", path, query, None, JSON)
        sockets: Any = ws_client
        headers = {**headers, "sec-websocket-protocol": "v4.channel.k8s.io"}
        try:
            socket = sockets.create_websocket(
                self._login.configuration, sockets.get_websocket_url(url), headers
            )
        except WebSocketBadStatusException as error:
            body = error.resp_body or str(error).encode()
            raise error_of(answer_of(error.status_code, body), what) from error
        except (WebSocketException, OSError, ssl.SSLError) as error:
            raise unreachable(self.host, error) from error
        socket.settimeout(self.timeout)
        return socket

    def _prepare(
        self, method: str, path: str, query: Query, body: Mapping[str, Any] | None, content_type: str
    ) -> Any:
        headers = {"Accept": JSON}
        if body is not None:
            headers["Content-Type"] = content_type
        return self._login.client.param_serialize(
            method,
            path,
            query_params=list(query),
            header_params=headers,
            body=body,
            auth_settings=["BearerToken"],
        )

    def _send(
        self,
        method: str,
        path: str,
        query: Query,
        body: Mapping[str, Any] | None,
        content_type: str,
        silence: float | None,
    ) -> Any:
        while True:
            client = self._login.client
            _, url, headers, sent, _ = self._prepare(method, path, query, body, content_type)
            with self._reading():
                response = client.call_api(
                    method, url, headers, sent, _request_timeout=(_CONNECT_SECONDS, silence)
                )
            if response.status != 401 or not self._login.renewed(client):
                return response
            response.response.close()

    def _lines(self, response: Any) -> Iterator[bytes]:
        rest = b""
        with self._reading():
            for piece in response.stream(64 * 1024, decode_content=True):
                *lines, rest = (rest + piece).split(b"\n")
                yield from lines
        if rest:
            yield rest

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Turn what the transport raises into our errors."""
        from kubernetes.client.exceptions import ApiException  # noqa: PLC0415
        from urllib3.exceptions import HTTPError  # noqa: PLC0415

        try:
            yield
        except (HTTPError, OSError) as error:
            raise unreachable(self.host, getattr(error, "reason", None) or error) from error
        except ApiException as error:
            raise Unreachable(f"{self.host}: {error.reason}") from error
