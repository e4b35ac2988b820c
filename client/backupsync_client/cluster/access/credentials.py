"""Obtains a kubeconfig user's token and client certificate, from the same source as kubectl."""

import base64
import json
import math
import os
import shutil
import subprocess
import time
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import msgspec
import yaml
from msgspec import Struct

from backupsync.runtime.bounded_reading import read_bounded
from backupsync_client.cluster.access.kubeconfig import (
    MAX_FILE_BYTES,
    Cluster,
    Context,
    ExecPlugin,
    User,
    read_document,
)
from backupsync_client.cluster.errors import ClusterError

_TOKEN_FILE_SECONDS: Final = 60.0
"""Seconds after which a bearer token file is read again, because the kubelet rotates such tokens."""


class Credentials(Struct, frozen=True):
    """The Authorization header, and the client's certificate and key in PEM. Either may be empty."""

    authorization: str = ""
    certificate: bytes = b""
    expires: float = math.inf


class _ExecStatus(Struct, rename="camel"):
    token: str | None = None
    client_certificate_data: str | None = None
    client_key_data: str | None = None
    expiration_timestamp: datetime | None = None


class _ExecCredential(Struct, rename="camel"):
    api_version: str
    status: _ExecStatus


def load_credentials(context: Context) -> Credentials:
    """Return the credentials of a kubeconfig context's user; empty without TLS. Raises ClusterError."""
    user = context.user
    if not context.cluster.uses_tls:
        return Credentials()
    if user.plugin and user.auth_provider:
        raise ClusterError("exec and auth-provider are both set; remove one")
    authorization = _authorization(user)
    certificate = _certificate(user)
    if user.plugin and not (authorization or certificate):
        return _run_plugin(user.plugin, context)
    if user.auth_provider and not authorization:
        authorization = _oidc_authorization(context)
    expires = time.time() + _TOKEN_FILE_SECONDS if user.token_file else math.inf
    return Credentials(authorization, certificate, expires)


def certificate_authority(cluster: Cluster) -> bytes:
    """Return the PEM CA certificates that verify a cluster's API server; empty if the system's CAs apply."""
    return _content(
        "certificate-authority", cluster.certificate_authority, cluster.certificate_authority_data
    )


def _content(field: str, path: str, data: str = "") -> bytes:
    if path and data:
        raise ClusterError(f"{field} and {field}-data are both set; remove one")
    try:
        if path:
            return read_bounded(Path(path), MAX_FILE_BYTES, "it cannot hold credentials")
        return base64.b64decode("".join(data.split()), validate=True)
    except OSError as error:
        raise ClusterError(f"{field} {path}: {error.strerror}; correct the path") from error
    except ValueError:
        raise ClusterError(f"{field}-data is not valid base64; get a new kubeconfig") from None


def _certificate(user: User) -> bytes:
    certificate = _content("client-certificate", user.client_certificate, user.client_certificate_data)
    if not certificate:
        return b""
    return certificate + b"\n" + _content("client-key", user.client_key, user.client_key_data)


def _authorization(user: User) -> str:
    token = user.token
    if user.token_file and (not token or os.access(user.token_file, os.R_OK)):
        token = _content("tokenFile", user.token_file).decode(errors="replace").strip() or token
        if not token:
            raise ClusterError(f"tokenFile {user.token_file} is empty; log in again")
    if token and (user.username or user.password):
        raise ClusterError("a token and a username or password are both set; remove one")
    if user.username:
        return "Basic " + base64.b64encode(f"{user.username}:{user.password}".encode()).decode()
    return f"Bearer {token}" if token else ""


def _run_plugin(plugin: ExecPlugin, context: Context) -> Credentials:
    """Run an exec plugin. It shares stderr with this process, where it may ask the user to log in."""
    what = f"exec plugin {plugin.command}"
    has_directory = Path(plugin.command).name != plugin.command
    command = os.path.normpath(context.user_file.parent / plugin.command) if has_directory else plugin.command
    interactive = plugin.interactive_mode != "Never" and os.isatty(0)
    if plugin.interactive_mode == "Always" and not interactive:
        raise ClusterError(f"{what} has interactiveMode: Always; run this command in a terminal")
    if (program := shutil.which(command)) is None:
        hint = plugin.install_hint or "install it, or correct the user's exec.command in the kubeconfig"
        raise ClusterError(f"exec plugin {command} was not found or is not executable; {hint.strip()}")
    try:
        process = subprocess.run(  # noqa: S603 -- the user's own kubeconfig names the program
            [program, *(plugin.args or ())],
            env=_plugin_environment(plugin, context.cluster, interactive),
            stdin=None if interactive else subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            check=False,
        )
    except (OSError, ValueError) as error:
        raise ClusterError(f"{what} cannot be started: {error}") from error
    if process.returncode:
        raise ClusterError(
            f"{what} failed with exit code {process.returncode}; see its output, and log in again"
        )
    return _parse_output(process.stdout, plugin.api_version, what)


def _plugin_environment(plugin: ExecPlugin, cluster: Cluster, interactive: bool) -> dict[str, str]:
    spec: dict[str, Any] = {"interactive": interactive}
    if plugin.provide_cluster_info:
        info = msgspec.to_builtins(cluster)
        spec["cluster"] = info
        extensions = {
            extension.get("name"): extension.get("extension") for extension in info.pop("extensions", ())
        }
        info["config"] = extensions.get("client.authentication.k8s.io/exec")
        if info.pop("certificate-authority", None):
            info["certificate-authority-data"] = base64.b64encode(certificate_authority(cluster)).decode()
    request = {"apiVersion": plugin.api_version, "kind": "ExecCredential", "spec": spec}
    variables = {variable.name: variable.value or "" for variable in plugin.env or ()}
    return {**os.environ, **variables, "KUBERNETES_EXEC_INFO": json.dumps(request)}


def _parse_output(output: bytes, api_version: str, what: str) -> Credentials:
    decode: Any = msgspec.json.decode if output.lstrip().startswith(b"{") else msgspec.yaml.decode
    try:
        printed = decode(output, type=_ExecCredential)
    except (msgspec.MsgspecError, ValueError):  # the error might quote a secret
        raise ClusterError(f"{what} printed no valid ExecCredential; run it yourself to see why") from None
    if printed.api_version != api_version:
        raise ClusterError(
            f"{what} returned {printed.api_version}, not {api_version}; correct its apiVersion"
        )
    status = printed.status
    certificate = "\n".join(filter(None, (status.client_certificate_data, status.client_key_data)))
    if not (status.token or certificate):
        raise ClusterError(f"{what} returned neither a token nor a certificate; log in again")
    expires = status.expiration_timestamp.timestamp() if status.expiration_timestamp else math.inf
    return Credentials(f"Bearer {status.token}" if status.token else "", certificate.encode(), expires)


def _oidc_authorization(context: Context) -> str:
    provider = context.user.auth_provider
    assert provider is not None
    if provider.name != "oidc":
        raise ClusterError(
            f"auth-provider {provider.name} is not supported; use an exec plugin, such as "
            "gke-gcloud-auth-plugin or kubelogin"
        )
    settings = {"client-secret": ""} | {key: value for key, value in (provider.config or {}).items() if value}
    remedy = "run `kubectl auth whoami` to get a new one"
    if "id-token" not in settings:
        raise ClusterError(f"auth-provider oidc has no id-token; {remedy}")
    try:
        if "refresh-token" in settings:
            _refresh_if_expired(settings, context)
    except Exception as error:  # of any of four libraries
        raise ClusterError(f"auth-provider oidc cannot refresh its id-token: {error}; {remedy}") from error
    return f"Bearer {settings['id-token']}"


def _refresh_if_expired(settings: dict[str, str], context: Context) -> None:
    from kubernetes import client, config  # noqa: PLC0415 -- slow

    before = dict(settings)
    minimal = {
        "contexts": [{"name": "", "context": {"cluster": "", "user": "oidc"}}],
        "clusters": [{"name": "", "cluster": {}}],
        "users": [{"name": "oidc", "user": {"auth-provider": {"name": "oidc", "config": settings}}}],
    }
    load: Any = config.load_kube_config_from_dict
    load(minimal, "", client.Configuration())
    if changed := settings.items() - before.items():
        # The file must be updated too, because a refresh token may work only once.
        document = read_document(context.user_file)
        user = next(entry["user"] for entry in document["users"] if entry["name"] == context.user_name)
        user["auth-provider"]["config"].update(changed)
        context.user_file.write_text(yaml.safe_dump(document), encoding="utf-8")
