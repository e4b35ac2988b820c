"""Kubernetes API client that sends and returns plain dicts and raises typed errors.

kubernetes.aio provides only authentication and transport. Its models reject unknown fields, which a user's
pod template may contain, so request bodies never pass through them.
"""

import json
import math
import os
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any, Final

import aiohttp
from kubernetes.aio.client import ApiClient
from kubernetes.aio.client import Configuration as Configuration  # noqa: PLC0414 -- re-exported
from kubernetes.aio.config import ConfigException, load_incluster_config, load_kube_config

import backupsync
from backupsync.errors import BackupSyncError
from backupsync_operator.k8s.kinds import Kind

REQUEST_SECONDS: Final = 30.0
LOGIN_SECONDS: Final = 60.0
"""Interval at which the operator reloads its kubeconfig, whose token may expire."""
PAGE_SIZE: Final = 500
_MERGE: Final = "application/merge-patch+json"
_JSON: Final = "application/json"
_WEBHOOK: Final = "failed calling webhook"
"""Part of the API server's error message when a required admission webhook does not respond."""
_MAY_NOT_BLOCK: Final = "cannot set blockOwnerDeletion"
"""How the admission plugin OwnerReferencesPermissionEnforcement refuses `blockOwnerDeletion`."""
_METADATA: Final = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1"


Object = dict[str, Any]
RequestCounter = Callable[[str, str, str], None]
"""Takes the verb, resource and HTTP status code of every request; the code is `none` without a response."""


class ApiError(BackupSyncError):
    """A request to the API server failed; the message is the server's own, if it has sent one."""

    def __init__(self, code: int, reason: str, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.reason = reason


class NotFound(ApiError):  # noqa: N818 -- the API's own word
    """404: the object does not exist."""


class AlreadyExists(ApiError):  # noqa: N818
    """409: an object with this name already exists."""


class Conflict(ApiError):  # noqa: N818
    """409: a precondition on resourceVersion or uid failed."""


class Invalid(ApiError):  # noqa: N818
    """400, 403, 413, 422, or 500 from an unreachable admission webhook: the request was rejected."""


class Transient(ApiError):  # noqa: N818
    """An API failure that a retry may resolve, such as a timeout, throttling or a server error."""


class KindNotServed(Transient):
    """404 for a resource type: it is not installed, or the API server is still starting."""


class Api:
    """The operator's asynchronous client of a Kubernetes API server, which takes and returns plain dicts."""

    def __init__(self, configuration: Configuration, count: RequestCounter = lambda *_: None) -> None:
        # The client's retries would hide failures from the workqueue's backoff.
        configuration.retries = None
        # Ignore proxy variables, as the informers do: looking them up sends every request through a thread,
        # which costs a busy event loop milliseconds each time.
        configuration.client_session_kwargs = {"trust_env": False}
        # Python 3.13 demands extensions that the certificates of many clusters lack, and kubectl does not.
        configuration.disable_strict_ssl_verification = True
        self.configuration = configuration
        self._client = ApiClient(configuration)
        self._client.user_agent = f"backupsync-operator/{backupsync.__version__}"
        self._count = count

    async def close(self) -> None:
        """Close every connection."""
        await self._client.close()  # type: ignore[no-untyped-call]

    async def read(self, kind: Kind, namespace: str | None, name: str) -> Object:
        """Read one object. Raises ApiError."""
        return await self._request("GET", kind, kind.path(namespace, name))

    async def find(self, kind: Kind, namespace: str | None, name: str) -> Object:
        """Read one object, or return an empty dict if it does not exist. Raises ApiError."""
        try:
            return await self.read(kind, namespace, name)
        except NotFound:
            return {}

    async def create(
        self, kind: Kind, namespace: str | None, body: Object, *, dry_run: bool = False
    ) -> Object:
        """Create an object, and return it as stored. Raises AlreadyExists, Invalid or another ApiError."""
        query = {"dryRun": "All", "fieldValidation": "Strict"} if dry_run else None
        try:
            return await self._request("POST", kind, kind.path(namespace), body, query=query)
        except Invalid as error:
            if _MAY_NOT_BLOCK not in str(error):
                raise
        # The operator's Role may not set `blockOwnerDeletion`.
        owners = [owner | {"blockOwnerDeletion": False} for owner in body["metadata"]["ownerReferences"]]
        body = body | {"metadata": body["metadata"] | {"ownerReferences": owners}}
        return await self._request("POST", kind, kind.path(namespace), body, query=query)

    async def replace(self, kind: Kind, namespace: str | None, body: Object) -> Object:
        """Replace an object and return it as stored. Raises Conflict if its resourceVersion has changed."""
        return await self._request("PUT", kind, kind.path(namespace, body["metadata"]["name"]), body)

    async def patch(
        self, kind: Kind, namespace: str | None, name: str, body: Object, subresource: str = ""
    ) -> Object:
        """Apply the JSON merge patch `body`, and return the patched object. Raises ApiError."""
        return await self._request("PATCH", kind, kind.path(namespace, name, subresource), body, _MERGE)

    async def delete(
        self, kind: Kind, namespace: str | None, name: str, *, uid: str, grace_seconds: float | None = None
    ) -> Object:
        """Delete an object, and return its last state or a `Status`. Raises Conflict if its uid differs."""
        body: Object = {
            "kind": "DeleteOptions",
            "apiVersion": "v1",
            "preconditions": {"uid": uid},
            "propagationPolicy": "Background",
        }
        if grace_seconds is not None:
            # Round up, because 0 would force the deletion.
            body["gracePeriodSeconds"] = math.ceil(grace_seconds)
        return await self._request("DELETE", kind, kind.path(namespace, name), body)

    async def uids(self, kind: Kind, namespace: str | None, selector: str = "") -> set[str]:
        """Return the uids of the objects that match the label `selector`, fetching only metadata."""
        return {item["metadata"]["uid"] async for item in self._items(kind, namespace, selector, _METADATA)}

    async def read_all(self, kind: Kind, namespace: str | None) -> list[Object]:
        """List all objects of a kind. Raises ApiError."""
        return [item async for item in self._items(kind, namespace, "", _JSON)]

    async def select(self, kind: Kind, namespace: str, fields: str) -> list[Object]:
        """List the objects that match the field selector `fields`. Raises ApiError."""
        listing = await self._request("GET", kind, kind.path(namespace), query={"fieldSelector": fields})
        return list(listing.get("items") or ())

    async def served(self, kind: Kind, namespace: str | None) -> bool:
        """Whether the API server serves this kind. Raises ApiError."""
        try:
            await self._request("GET", kind, kind.path(namespace), accept=_METADATA, query={"limit": "1"})
        except (NotFound, KindNotServed):
            return False
        return True

    async def _items(
        self, kind: Kind, namespace: str | None, selector: str, accept: str
    ) -> AsyncIterator[Object]:
        query = {"limit": str(PAGE_SIZE)}
        if selector:
            query["labelSelector"] = selector
        while True:
            page = await self._request("GET", kind, kind.path(namespace), accept=accept, query=query)
            for item in page.get("items") or []:
                yield item
            token = page.get("metadata", {}).get("continue")
            if not token:
                return
            query["continue"] = token

    async def _request(
        self,
        method: str,
        kind: Kind,
        path: str,
        body: Object | None = None,
        content_type: str = _JSON,
        *,
        accept: str = _JSON,
        query: dict[str, str] | None = None,
    ) -> Object:
        headers = {"Accept": accept, "Content-Type": content_type}
        code = "none"
        try:
            prepared = await self._client.param_serialize(
                method,
                path,
                query_params=list((query or {}).items()),
                header_params=headers,
                body=body,
                auth_settings=["BearerToken"],
            )
            timeout = aiohttp.ClientTimeout(total=REQUEST_SECONDS)
            response = await self._client.call_api(*prepared, _request_timeout=timeout)
            code = str(response.status)
            text = await response.read()  # type: ignore[no-untyped-call]
        except (aiohttp.ClientError, ConfigException, TimeoutError, OSError) as error:
            cause = str(error) or type(error).__name__
            message = f"{method} {path}: the API server did not respond: {cause}"
            raise Transient(0, "NoAnswer", message) from error
        finally:
            self._count(method, kind.plural, code)
        return _parse_response(response.status, text, f"{method} {path}")


def _parse_response(code: int, text: bytes, request: str) -> Object:
    try:
        document = json.loads(text)
    except ValueError:
        document = None
    if 200 <= code < 300 and isinstance(document, dict):
        return document
    status = document if isinstance(document, dict) else {}
    reason = str(status.get("reason") or "")
    message = str(status.get("message") or f"{request}: the API server returned HTTP {code}")
    error_type = _error_of(code, reason, message)
    raise error_type(code, reason, message)


def _error_of(code: int, reason: str, message: str) -> type[ApiError]:
    if code == 404:
        return NotFound if reason else KindNotServed
    if code == 409:
        return AlreadyExists if reason == "AlreadyExists" else Conflict
    refused = code in (400, 403, 413, 422) or (code == 500 and _WEBHOOK in message)
    return Invalid if refused else Transient


async def load_configuration() -> Configuration:
    """Load the in-cluster configuration, or the kubeconfig outside a pod or if $KUBECONFIG is set."""
    config = Configuration()
    try:
        if "KUBERNETES_SERVICE_HOST" in os.environ and "KUBECONFIG" not in os.environ:
            load_incluster_config(client_configuration=config)  # type: ignore[no-untyped-call]
        else:
            await load_kube_config(client_configuration=config)  # type: ignore[no-untyped-call]
            config.refresh_api_key_hook = _renewal()  # type: ignore[assignment]
    except (ConfigException, OSError) as error:
        raise BackupSyncError(f"Kubernetes: no API server is configured: {error}") from error
    return config


def _renewal() -> Callable[[Configuration], Awaitable[None]]:
    """Return a `refresh_api_key_hook` that reloads the token, since those of clouds expire within minutes."""
    due = time.monotonic() + LOGIN_SECONDS

    async def renew(configuration: Configuration) -> None:
        nonlocal due
        if time.monotonic() >= due:
            due = time.monotonic() + LOGIN_SECONDS
            fresh = Configuration()
            await load_kube_config(client_configuration=fresh)  # type: ignore[no-untyped-call]
            configuration.api_key = fresh.api_key

    return renew


def kopf_connection_info(config: Configuration) -> dict[str, Any]:
    """Convert a client configuration into the arguments of `kopf.ConnectionInfo`."""
    header = config.api_key.get("BearerToken") or config.api_key.get("authorization") or ""
    token = re.sub(r"^bearer\s+", "", header, flags=re.IGNORECASE).strip()
    arguments = {
        "server": config.host,
        "ca_path": config.ssl_ca_cert or None,
        "insecure": not config.verify_ssl,
        "token": token or None,
        "username": config.username or None,
        "password": config.password or None,
        "certificate_path": config.cert_file or None,
        "private_key_path": config.key_file or None,
    }
    return {name: value for name, value in arguments.items() if value is not None}
