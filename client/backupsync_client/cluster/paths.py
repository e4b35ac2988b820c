"""URL paths of the Kubernetes API."""

from typing import Final
from urllib.parse import quote

from backupsync.planner.kube import names

JOBS: Final = f"/apis/{names.GROUP}/{names.VERSION}"


def jobs(namespace: str | None, name: str = "") -> str:
    """Path of a namespace's jobs (None: of all namespaces), or of one job."""
    return _path(JOBS, namespace, names.PLURAL, name)


def core(namespace: str | None, plural: str, name: str = "", sub: str = "") -> str:
    """Path of core resources such as pods (None: of all namespaces), of one, or of its subresource."""
    return _path("/api/v1", namespace, plural, name, sub)


def leases(namespace: str | None = None, name: str = "") -> str:
    """Path of a namespace's Leases (None: of all namespaces), or of one Lease."""
    return _path("/apis/coordination.k8s.io/v1", namespace, "leases", name)


def of_kind(api_version: str, plural: str, namespace: str | None, name: str) -> str:
    """Path of an object of any kind; `namespace` is None for a cluster-scoped one."""
    return _path(discovery(api_version), namespace, plural, name)


def discovery(api_version: str) -> str:
    """Path under which the API server lists the resources of a group and version."""
    return f"/apis/{api_version}" if "/" in api_version else f"/api/{api_version}"


def _path(prefix: str, namespace: str | None, plural: str, name: str, sub: str = "") -> str:
    parts = [prefix]
    if namespace:
        parts += ["namespaces", quote(namespace, safe="")]
    parts.append(plural)
    parts += [quote(part, safe="") for part in (name, sub) if part]
    return "/".join(parts)
