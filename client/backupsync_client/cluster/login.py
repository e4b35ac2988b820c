"""Who we are for which API server: a kubeconfig's context, or this pod's service account.

`kubernetes` is imported on the first login, so that nothing else pays for it.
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
"""Kept open at most: more than the logs that are followed at once."""
_RENEWAL_SECONDS: Final = 10.0
"""Shortest time between two logins: a plugin of a cloud provider takes a second, or asks somebody."""
_SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")


class Login:
    """A client of one API server with our credentials, shared by all who speak to it. Safe for threads."""

    def __init__(self, context: str | None, kubeconfig: str | Path | None) -> None:
        """Find the cluster, and log in. Raises ClusterError; no request is made yet."""
        self._kubeconfig = kubeconfig
        self.configuration, self.context, self.namespace = _log_in(context, kubeconfig)
        self._named = None if self.context == "in-cluster" else self.context
        self._known = _credentials(self.configuration)
        self.client = _client(self.configuration)
        self._lock = threading.Lock()
        self._at = -math.inf

    def renewed(self, refused: Any) -> bool:
        """Log in anew where the API server no longer knows `refused`, a client; whether that may help.

        Tokens last minutes to hours, and whoever waits for a job may wait for days.
        """
        with self._lock:
            if self.client is not refused:
                return True  # another thread was faster
            if time.monotonic() < self._at + _RENEWAL_SECONDS:
                return False
            self._at = time.monotonic()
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

    made: Any = client.ApiClient(configuration)
    made.user_agent = USER_AGENT
    return made


def _credentials(configuration: Any) -> tuple[object, ...]:
    """What the API server knows us by; certificates by what is in their files."""
    files = (configuration.cert_file, configuration.key_file)
    shown = [Path(file).read_bytes() if file else b"" for file in files]
    return (configuration.api_key.get("BearerToken"), configuration.username, configuration.password, *shown)


def _log_in(context: str | None, kubeconfig: str | Path | None) -> tuple[Any, str, str]:
    """Return the configuration of a client, the name of the context, and its namespace."""
    try:
        import urllib3  # noqa: PLC0415
        from kubernetes import client  # noqa: PLC0415
    except ModuleNotFoundError as error:
        if error.name not in ("kubernetes", "urllib3"):
            raise
        raise ClusterError(
            "the cluster's client is not installed: pip install '.[cluster]' in a clone of BackupSync"
        ) from None
    configuration = client.Configuration()
    # Again where the server says when, or where a connection that was kept is dead by now; nothing is written
    # twice. Whoever waits for an API server to come back does so knowingly, in `wait` and `logs`.
    configuration.retries = urllib3.Retry(
        total=4, connect=0, read=1, redirect=0, other=0, allowed_methods=("GET",), raise_on_status=False
    )
    configuration.connection_pool_maxsize = _CONNECTIONS
    configuration.keep_alive = True  # a followed log may be silent for hours, and its connection cut
    name, namespace = _configure(configuration, context, kubeconfig)
    if not configuration.verify_ssl:
        urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)  # the kubeconfig wants it so
    return configuration, name, namespace


def _configure(configuration: Any, context: str | None, kubeconfig: str | Path | None) -> tuple[str, str]:
    """Fill the configuration in; return the context's name and its namespace. Raises ClusterError."""
    import kubernetes.config  # noqa: PLC0415

    config: Any = kubernetes.config
    source = str(kubeconfig or os.environ.get("KUBECONFIG") or "~/.kube/config")
    paths = [Path(part).expanduser() for part in source.split(os.pathsep) if part]
    if not any(path.is_file() for path in paths):
        if context is None and kubeconfig is None and (_SERVICE_ACCOUNT / "token").is_file():
            return _in_cluster(configuration)
        raise ClusterError(
            f"kubeconfig {source}: there is no such file; name one by --kubeconfig FILE or $KUBECONFIG"
        )
    merged = os.pathsep.join(str(path) for path in paths)
    try:
        contexts, active = config.list_kube_config_contexts(merged)
        found = active if context is None else next((c for c in contexts if c["name"] == context), None)
        if found is None:
            names = ", ".join(c["name"] for c in contexts) or "none"
            raise ClusterError(f"kubeconfig {source}: there is no context {context!r}; there are: {names}")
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
