"""Logs in to the cluster of a kubeconfig context, and renews the credentials when they expire."""

import math
import threading
import time
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import quote

from msgspec import Struct

from backupsync_client.cluster.access.credentials import load_credentials
from backupsync_client.cluster.access.kubeconfig import Context, User, load_context
from backupsync_client.cluster.errors import ClusterError

if TYPE_CHECKING:
    from backupsync_client.cluster.access.transport import Transport

USER_AGENT: Final = "backupsync-cli"
_RENEWAL_SECONDS: Final = 10.0
"""Minimum time between logins after a 401: a cloud provider's plugin is slow and may prompt the user."""
_INSTALL: Final = "run pip install '.[cluster]' in a checkout of BackupSync"


class Impersonation(Struct, frozen=True):
    """kubectl's --as, --as-group and --as-uid. Each one overrides only its own field of the kubeconfig."""

    user: str | None = None
    groups: Sequence[str] = ()
    uid: str | None = None

    def headers(self, configured: User) -> list[tuple[str, str]]:
        """Return the `Impersonate-*` headers, with the kubeconfig's values for unset fields."""
        headers = [("Impersonate-Group", group) for group in self.groups or configured.as_groups]
        if uid := self.uid or configured.as_uid:
            headers.append(("Impersonate-Uid", uid))
        for key, values in configured.as_user_extra.items():
            headers += [(f"Impersonate-Extra-{quote(key, safe='')}", value) for value in values]
        if user := self.user or configured.as_user:
            return [("Impersonate-User", user), *headers]
        if headers:
            raise ClusterError("impersonating groups, a UID or extra fields requires a user; pass --as USER")
        return []


class Login:
    """Holds the authenticated connection pool to one cluster, and renews its credentials. Thread-safe."""

    def __init__(
        self, context: str | None, kubeconfig: str | Path | None, impersonation: Impersonation | None = None
    ) -> None:
        if find_spec("kubernetes") is None:
            raise ClusterError(f"the Kubernetes client is not installed: {_INSTALL}")
        self._kubeconfig = kubeconfig
        self._loaded = load_context(context, kubeconfig)
        self.context = self._loaded.name or "in-cluster"
        self.namespace = self._loaded.namespace
        self._impersonation = impersonation or Impersonation()
        self._transport, self._expires = self._log_in(self._loaded)
        self.address = self._transport.address
        self._lock = threading.Lock()
        self._last_renewal = -math.inf

    def transport(self) -> "Transport":
        """Return the connection pool, after logging in again if the credentials have expired."""
        with self._lock:
            if time.time() >= self._expires:
                self._log_in_again(self._loaded)
            return self._transport

    def renew(self, refused: "Transport") -> bool:
        """Log in again after `refused` got a 401, and return whether a retry may succeed."""
        with self._lock:
            if self._transport is refused and time.monotonic() >= self._last_renewal + _RENEWAL_SECONDS:
                try:
                    # Tokens expire within hours, but a wait for a job can take days.
                    reloaded = load_context(self._loaded.name, self._kubeconfig)
                    if (reloaded.name, reloaded.cluster.server) == (
                        self._loaded.name,
                        self._loaded.cluster.server,
                    ):
                        self._log_in_again(reloaded)
                except ClusterError:
                    return False
                finally:
                    self._last_renewal = time.monotonic()
            return self._transport is not refused

    def close(self) -> None:
        """Close the idle connections to the cluster's API server."""
        self._transport.close()

    def _log_in_again(self, context: Context) -> None:
        transport, self._expires = self._log_in(context)
        self._loaded = context
        if transport.identity != self._transport.identity:
            self._transport = transport

    def _log_in(self, context: Context) -> tuple["Transport", float]:
        try:
            from backupsync_client.cluster.access.transport import Transport  # noqa: PLC0415

            headers = [("User-Agent", USER_AGENT), *self._impersonation.headers(context.user)]
            credentials = load_credentials(context)
            if credentials.authorization:
                headers.append(("Authorization", credentials.authorization))
            _check_headers(headers)
            return Transport(context.cluster, credentials.certificate, headers), credentials.expires
        except ModuleNotFoundError as error:
            raise ClusterError(f"the module {error.name} is not installed: {_INSTALL}") from None
        except ClusterError as error:
            raise ClusterError(f"context {self.context}: {error}") from error


def _check_headers(headers: Sequence[tuple[str, str]]) -> None:
    for name, value in headers:
        if not value.isprintable():
            what = "the token" if name == "Authorization" else f"the impersonated name {value!r}"
            raise ClusterError(f"{what} contains a line break or control character; remove it")
