"""Loads and refreshes credentials from a kubeconfig or the pod's service account.

`kubernetes` is slow to import, so it is imported on the first login.
"""

import math
import os
import threading
import time
from pathlib import Path
from typing import Any, Final

from backupsync_client.cluster.errors import ClusterError

USER_AGENT: Final = "backupsync-cli"
_CONNECTIONS: Final = 80
"""Size of the connection pool. It exceeds the number of logs that can be followed at once."""
_RENEWAL_SECONDS: Final = 10.0
"""Minimum time between logins: a cloud provider's plugin is slow and may prompt the user."""
_SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")


class Login:
    """An authenticated API client that threads can share."""

    def __init__(self, context: str | None, kubeconfig: str | Path | None) -> None:
        self._kubeconfig = kubeconfig
        self.configuration, self.context, self.namespace = _log_in(context, kubeconfig)
        self._named = None if self.context == "in-cluster" else self.context
        self._known = _credentials(self.configuration)
        self.client = _client(self.configuration)
        self._lock = threading.Lock()
        self._last_login = -math.inf

    def renew(self, refused: Any) -> bool:
        """Reload the credentials after the client `refused` got a 401, and return whether a retry may
        succeed.

        Tokens expire within hours, but a wait for a job can take days.
        """
        with self._lock:
            if self.client is not refused:
                return True  # another thread has renewed them
            if time.monotonic() < self._last_login + _RENEWAL_SECONDS:
                return False
            self._last_login = time.monotonic()
            try:
                configuration, _, _ = _log_in(self._named, self._kubeconfig)
                known = _credentials(configuration)
            except (ClusterError, OSError):
                return False
            if known == self._known or configuration.host != self.configuration.host:
                return False
            self.configuration, self._known = configuration, known
            self.client = _client(configuration)
            return True


def _client(configuration: Any) -> Any:
    from kubernetes import client  # noqa: PLC0415

    api_client: Any = client.ApiClient(configuration)
    api_client.user_agent = USER_AGENT
    return api_client


def _credentials(configuration: Any) -> tuple[object, ...]:
    """Return the credentials in comparable form, with certificates by file content."""
    files = (configuration.cert_file, configuration.key_file)
    contents = [Path(file).read_bytes() if file else b"" for file in files]
    return (
        configuration.api_key.get("BearerToken"),
        configuration.username,
        configuration.password,
        *contents,
    )


def _log_in(context: str | None, kubeconfig: str | Path | None) -> tuple[Any, str, str]:
    """Return the client configuration, the context's name and its namespace."""
    try:
        import urllib3  # noqa: PLC0415
        from kubernetes import client  # noqa: PLC0415
    except ModuleNotFoundError as error:
        if error.name not in ("kubernetes", "urllib3"):
            raise
        raise ClusterError(
            "the Kubernetes client is not installed: run pip install '.[cluster]' in a checkout of BackupSync"
        ) from None
    configuration = client.Configuration()
    # Retry only GETs, on Retry-After or a dead pooled connection, so that nothing is written twice. `wait`
    # and `logs` handle API server outages themselves.
    configuration.retries = urllib3.Retry(
        total=4, connect=0, read=1, redirect=0, other=0, allowed_methods=("GET",), raise_on_status=False
    )
    configuration.connection_pool_maxsize = _CONNECTIONS
    configuration.keep_alive = True  # a followed log can be idle for hours
    name, namespace = _configure(configuration, context, kubeconfig)
    if not configuration.verify_ssl:
        urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)  # the kubeconfig asks for it
    return configuration, name, namespace


def _configure(configuration: Any, context: str | None, kubeconfig: str | Path | None) -> tuple[str, str]:
    """Fill in the configuration, and return the context's name and namespace."""
    import kubernetes.config  # noqa: PLC0415

    config: Any = kubernetes.config
    source = str(kubeconfig or os.environ.get("KUBECONFIG") or "~/.kube/config")
    paths = [Path(part).expanduser() for part in source.split(os.pathsep) if part]
    if not any(path.is_file() for path in paths):
        if context is None and kubeconfig is None and (_SERVICE_ACCOUNT / "token").is_file():
            return _in_cluster(configuration)
        raise ClusterError(
            f"kubeconfig {source}: no such file; specify one with --kubeconfig FILE or $KUBECONFIG"
        )
    merged = os.pathsep.join(str(path) for path in paths)
    try:
        contexts, active = config.list_kube_config_contexts(merged)
        found = active if context is None else next((c for c in contexts if c["name"] == context), None)
        if found is None:
            names = ", ".join(c["name"] for c in contexts) or "none"
            raise ClusterError(f"kubeconfig {source}: no context {context!r}; available contexts: {names}")
        config.load_kube_config(merged, context=found["name"], client_configuration=configuration)
    except (config.ConfigException, KeyError, TypeError) as error:
        raise ClusterError(f"kubeconfig {source}: cannot be used: {error}") from error
    return str(found["name"]), str(found["context"].get("namespace") or "default")


def _in_cluster(configuration: Any) -> tuple[str, str]:
    import kubernetes.config  # noqa: PLC0415

    config: Any = kubernetes.config
    try:
        config.load_incluster_config(client_configuration=configuration)
        namespace = (_SERVICE_ACCOUNT / "namespace").read_text(encoding="ascii").strip()
    except (config.ConfigException, OSError) as error:
        raise ClusterError(f"this pod's service account cannot be used: {error}") from error
    return "in-cluster", namespace
