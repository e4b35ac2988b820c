"""Finds the cluster, user and namespace that kubectl would use.

The official Python client merges files in another order, and ignores impersonation and failed plugins.
"""

import json
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Literal, TypeVar

import msgspec
import yaml
from msgspec import Struct, field

from backupsync.runtime.bounded_reading import read_bounded
from backupsync_client.cluster.errors import ClusterError

MAX_FILE_BYTES: Final = 16 << 20
"""The limit for a kubeconfig and for each file that it names. It fits 2,000 clusters with certificates."""
_SERVICE_ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_PATH_FIELDS: Final = ("certificate-authority", "client-certificate", "client-key", "tokenFile")
T = TypeVar("T")


class Cluster(Struct, frozen=True, rename="kebab", forbid_unknown_fields=True, omit_defaults=True):
    """An entry of a kubeconfig's `clusters`: an API server's address, TLS settings and proxy."""

    server: str
    tls_server_name: str = ""
    insecure_skip_tls_verify: bool = False
    certificate_authority: str = ""
    certificate_authority_data: str = ""
    proxy_url: str = ""
    disable_compression: bool = False
    """It has no effect, because this client never asks for compressed responses."""
    extensions: list[dict[str, Any]] = []

    @property
    def uses_tls(self) -> bool:
        """Whether the connection is encrypted. Otherwise kubectl sends no credentials."""
        return self.server.lower().startswith("https://")


class _Variable(Struct, frozen=True):
    name: str
    value: str | None = None


class ExecPlugin(Struct, frozen=True, rename="camel", forbid_unknown_fields=True):
    """A kubeconfig user's `exec` entry: a program that prints the user's credentials."""

    command: str
    api_version: Literal["client.authentication.k8s.io/v1", "client.authentication.k8s.io/v1beta1"]
    args: list[str] | None = None
    env: list[_Variable] | None = None
    install_hint: str | None = None
    provide_cluster_info: bool | None = None
    interactive_mode: Literal["Never", "IfAvailable", "Always", ""] | None = None


class AuthProvider(Struct, frozen=True):
    """A kubeconfig user's `auth-provider`, which predates exec plugins. Only `oidc` is supported."""

    name: str
    config: dict[str, str | None] | None = None


class User(Struct, frozen=True, rename="kebab", forbid_unknown_fields=True):
    """An entry of a kubeconfig's `users`: credentials, or how to obtain them, and whom to impersonate."""

    client_certificate: str = ""
    client_certificate_data: str = ""
    client_key: str = ""
    client_key_data: str = ""
    token: str = ""
    token_file: str = field(default="", name="tokenFile")
    username: str = ""
    password: str = ""
    as_user: str = field(default="", name="as")
    as_uid: str = ""
    as_groups: Sequence[str] = ()
    as_user_extra: dict[str, list[str]] = {}
    auth_provider: AuthProvider | None = None
    plugin: ExecPlugin | None = field(default=None, name="exec")
    extensions: list[dict[str, Any]] = []


class Context(Struct, frozen=True, kw_only=True):
    """A kubeconfig context together with its cluster and user entries. Their file paths are absolute."""

    name: str
    """The context's name; empty for a pod's service account."""
    namespace: str
    cluster: Cluster
    user: User
    user_name: str = ""
    user_file: Path = Path()


class _ContextEntry(Struct, frozen=True):
    cluster: str
    user: str = ""
    namespace: str = ""


class _Named(Struct, frozen=True):
    name: str = ""
    cluster: dict[str, Any] | None = None
    user: dict[str, Any] | None = None
    context: dict[str, Any] | None = None


class _File(Struct, frozen=True, rename="kebab"):
    kind: Literal["Config", ""] | None = None
    current_context: str | None = None
    clusters: list[_Named] | None = None
    users: list[_Named] | None = None
    contexts: list[_Named] | None = None


class _Loader(yaml.SafeLoader):
    """A YAML loader for kubeconfigs that keeps dates as strings, as kubectl does."""


_Loader.add_constructor("tag:yaml.org,2002:timestamp", lambda _, node: node.value)


class _Merged:
    """Several kubeconfig files. As with kubectl, the first to set the current context or a name wins."""

    def __init__(self, source: str, paths: Sequence[Path]) -> None:
        self.source = source
        self.current = ""
        self.entries: dict[tuple[str, str], tuple[Path, dict[str, Any]]] = {}
        for path in paths:
            file = _convert(read_document(path), _File, f"kubeconfig {path}")
            self.current = self.current or file.current_context or ""
            file_entries = {}
            for kind in ("cluster", "user", "context"):
                for entry in getattr(file, f"{kind}s") or ():
                    if (kind, entry.name) in file_entries:
                        raise ClusterError(f"kubeconfig {path}: has two {kind}s {entry.name!r}; remove one")
                    file_entries[kind, entry.name] = (path, getattr(entry, kind) or {})
            self.entries = file_entries | self.entries

    def available(self, kind: str) -> str:
        names = ", ".join(name for entry_kind, name in self.entries if entry_kind == kind)
        return f"available {kind}s: {names or 'none'}"

    def get(self, kind: str, name: str, struct: type[T]) -> tuple[T, Path]:
        """Return an entry and its file. It is validated only here, so an unused one may be invalid."""
        if (kind, name) not in self.entries:
            raise ClusterError(f"kubeconfig {self.source}: no {kind} {name!r}; {self.available(kind)}")
        path, fields = self.entries[kind, name]
        given = {key: value for key, value in fields.items() if value not in (None, "")}
        for key in _PATH_FIELDS & given.keys():
            given[key] = os.path.normpath(path.parent / str(given[key]))
        return _convert(given, struct, f"kubeconfig {path}, {kind} {name!r}"), path


def load_context(name: str | None, kubeconfig: str | Path | None) -> Context:
    """Return the named or current context, or else one for the pod's service account.

    `kubeconfig` is a path or a list of paths, and defaults to $KUBECONFIG, then ~/.kube/config.
    """
    source = str(kubeconfig or os.environ.get("KUBECONFIG") or _default_path())
    paths = _existing(source)
    merged = _Merged(source, paths)
    service_account = _service_account()
    name = name or merged.current
    if not name and service_account and (paths or not kubeconfig):
        return service_account
    if not paths:
        raise ClusterError(
            f"kubeconfig {source}: no such file; specify one with --kubeconfig FILE or $KUBECONFIG"
        )
    if not name:
        raise ClusterError(
            f"kubeconfig {source}: has no current-context; pass --context CONTEXT, or run `kubectl config "
            f"use-context CONTEXT`; {merged.available('context')}"
        )
    entry, _ = merged.get("context", name, _ContextEntry)
    cluster, _ = merged.get("cluster", entry.cluster, Cluster)
    has_user = ("user", entry.user) in merged.entries or (entry.user and cluster.uses_tls)
    user = User()
    file = Path()
    if has_user:
        user, file = merged.get("user", entry.user, User)
    namespace = entry.namespace or (service_account.namespace if service_account else "default")
    return Context(
        name=name, namespace=namespace, cluster=cluster, user=user, user_name=entry.user, user_file=file
    )


def read_document(path: Path) -> Any:
    """Parse one kubeconfig. Its ClusterError never quotes the file, because that holds secrets."""
    remedy = "name the file that kubectl uses"
    try:
        data = read_bounded(path, MAX_FILE_BYTES, remedy)
        with suppress(ValueError):  # PyYAML rejects JSON that is indented with tabs
            return json.loads(data) or {}
        return next(yaml.load_all(data, _Loader), None) or {}
    except OSError as error:
        raise ClusterError(f"kubeconfig {path}: cannot be read: {error.strerror}") from error
    except RecursionError:
        raise ClusterError(f"kubeconfig {path}: is nested too deeply; {remedy}") from None
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        where = f"line {mark.line + 1}" if mark else "its encoding"
        raise ClusterError(f"kubeconfig {path}: is not valid YAML; correct {where}") from None


def _convert(fields: Mapping[str, Any], struct: type[T], what: str) -> T:
    try:
        return msgspec.convert(fields, struct)
    except msgspec.ValidationError as error:
        problem = str(error).replace("Object contains unknown", "unsupported").replace("`$.", "`")
        problem = problem.replace("Invalid enum", "unsupported").replace("Object missing", "missing")
        raise ClusterError(f"{what}: cannot be used: {problem}; correct the file") from None


def _default_path() -> Path:
    """Return ~/.kube/config. Like kubectl on Windows, prefer one in %HOME% or %HOMEDRIVE%%HOMEPATH%."""
    homes = [os.getenv("HOME"), os.getenv("HOMEDRIVE", "") + os.getenv("HOMEPATH", "")]
    files = [Path(home, ".kube/config") for home in homes if home and sys.platform == "win32"]
    return next(filter(os.path.exists, files), Path("~/.kube/config"))


def _existing(source: str) -> list[Path]:
    parts = source.split(os.pathsep)
    # kubectl does not expand `~`, so that is tried only if no file is found without it.
    for names in ([source], parts, [*map(os.path.expanduser, parts)]):
        files = [Path(name).absolute() for name in dict.fromkeys(names) if name and _may_exist(name)]
        if files:
            return files
    return []


def _may_exist(name: str) -> bool:
    """Whether a file exists or is hidden by permissions. Skipping it then might select another cluster."""
    try:
        Path(name).stat()
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def _service_account() -> Context | None:
    host = os.getenv("KUBERNETES_SERVICE_HOST")
    port = os.getenv("KUBERNETES_SERVICE_PORT")
    token = str(_SERVICE_ACCOUNT / "token")
    if not (host and port and _may_exist(token)):
        return None
    namespace = os.getenv("POD_NAMESPACE")
    with suppress(OSError):
        namespace = namespace or (_SERVICE_ACCOUNT / "namespace").read_text(encoding="utf-8").strip()
    server = f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"
    cluster = Cluster(server, certificate_authority=str(_SERVICE_ACCOUNT / "ca.crt"))
    return Context(name="", namespace=namespace or "default", cluster=cluster, user=User(token_file=token))
