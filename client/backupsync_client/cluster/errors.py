"""Errors of the cluster client, and how API server responses map to them."""

import json
from contextlib import suppress
from http.client import responses
from typing import Any

from backupsync.errors import BackupSyncError


class ClusterError(BackupSyncError):
    """A cluster operation failed. The message gives the cause and a remedy."""


class NotFound(ClusterError):  # noqa: N818 -- the Kubernetes name
    """The object does not exist."""


class NotInstalled(NotFound):
    """The BackupSyncJob CRD is not installed. The operator's Helm chart installs it."""


class Conflict(ClusterError):  # noqa: N818 -- the Kubernetes name
    """The object already exists, or was modified concurrently."""


class Invalid(ClusterError):  # noqa: N818 -- the Kubernetes name
    """The API server rejected the object. The message lists every cause."""


class Forbidden(ClusterError):  # noqa: N818 -- the Kubernetes name
    """The user is not authenticated, or lacks permission."""


class Unreachable(ClusterError):  # noqa: N818 -- a state, not a fault
    """The API server cannot be reached, does not respond, or answers with status 429 or 5xx."""


class TimedOut(ClusterError):  # noqa: N818 -- a state, not a fault
    """The timeout expired before the awaited state was reached."""


class Ended(ClusterError):  # noqa: N818 -- a state, not a fault
    """The awaited state can no longer be reached, because the job ended differently or was deleted."""


_ERRORS: dict[int, type[ClusterError]] = {
    400: Invalid,
    401: Forbidden,
    403: Forbidden,
    404: NotFound,
    407: Forbidden,
    409: Conflict,
    410: NotFound,
    413: Invalid,
    415: Invalid,
    422: Invalid,
}
_REMEDIES = {
    401: "log in again, or check the user of this context (`kubectl auth whoami`)",
    403: "ask for the `edit` role in this namespace, which the operator's chart extends to BackupSyncJobs "
    "(`kubectl auth can-i --list` shows your permissions)",
    407: "put the proxy's user and password into proxy-url or $HTTPS_PROXY: SCHEME://USER:PASSWORD@HOST:PORT",
}


def to_error(status: int, body: bytes, what: str) -> ClusterError:
    """Convert the response to a failed request to an exception. `what` names the object or the request."""
    failure = _parse_status(status, body)
    message = str(failure.get("message") or f"HTTP {status}")
    # Only a path that the API server does not serve at all gets a 404 without a reason or a name.
    unserved = not failure.get("reason") or "could not find the requested resource" in message
    if status == 404 and unserved:
        return NotInstalled(
            f"{what}: the BackupSyncJob CRD is not installed on this cluster; install the operator: helm "
            "install backupsync charts/backupsync"
        )
    causes = list(map(_describe_cause, (failure.get("details") or {}).get("causes") or ()))
    text = "".join(f"\n  {line}" for line in causes) if causes else f" {message}"
    if status == 429 or status >= 500:
        return Unreachable(f"{what}: the API server returned {status}:{text}; try again in a moment")
    remedy = f"; {_REMEDIES[status]}" if status in _REMEDIES else ""
    if status == 403 and "cannot impersonate" in message:
        remedy = "; ask for the `impersonate` permission, or remove --as or the kubeconfig user's `as`"
    return _ERRORS.get(status, ClusterError)(f"{what}:{text}{remedy}")


def _parse_status(status: int, body: bytes) -> dict[str, Any]:
    with suppress(ValueError):
        if isinstance(document := json.loads(body), dict):
            return document
    text = body.decode("utf-8", "replace").strip()
    is_error_page = text.startswith("<")  # of a load balancer
    return {"message": responses.get(status) if is_error_page or not text else text}


def _describe_cause(cause: dict[str, Any]) -> str:
    message = str(cause.get("message") or "")
    return f"{cause['field']}: {message}" if cause.get("field") else message


def unreachable(where: str, cause: object) -> Unreachable:
    """Return the error for an API server that does not respond.

    The message starts with `where`, which names the server, and quotes `cause`, such as a socket error.
    """
    return Unreachable(
        f"{where}: no response ({cause}); check that the cluster is up and that this is the right context "
        "(`kubectl config current-context`, --context CONTEXT)"
    )
