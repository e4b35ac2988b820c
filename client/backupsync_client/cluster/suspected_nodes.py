"""Lists and clears the suspected nodes, which each operator keeps in annotations of its Lease."""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Final

from backupsync.planner.kube.suspicions import (
    CLEARED_ANNOTATION,
    MalformedAnnotation,
    StoredSuspicion,
    encode,
    is_in_force,
    read_cleared,
    read_suspicions,
    with_cleared,
)
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import MERGE_PATCH, Connection, Object
from backupsync_client.cluster.errors import ClusterError, Conflict, Forbidden, NotFound
from backupsync_client.cluster.explain import LEASE_LABEL
from backupsync_client.cluster.types import Suspicion

CLEAR_TRIES: Final = 5
"""A try fails if the operator renews its Lease, every two seconds, between the read and the write."""
_OTHER_NAMESPACE: Final = "pass the operator's namespace, as in `-n backupsync-system`"


def list_suspicions(connection: Connection) -> list[Suspicion]:
    """Return the suspicions of each operator whose Lease the user can see. Raises ClusterError."""
    suspicions = []
    for lease in _operator_leases(connection):
        in_force, _ = _read(lease, connection.now())
        suspicions += in_force
    return _views(suspicions)


def clear_node(connection: Connection, node: str) -> list[Suspicion]:
    """Make every visible operator stop avoiding `node`, and return the cleared suspicions."""
    cleared = []
    for lease in _operator_leases(connection):
        cleared += _clear(connection, lease, node)
    return _views(cleared)


def _operator_leases(connection: Connection) -> list[Object]:
    """Return the Leases of all operators, or those in the namespace if that is all the user may list."""
    try:
        leases = connection.items(paths.leases(), "suspected nodes", LEASE_LABEL)
    except Forbidden:
        return _leases_in_namespace(connection)
    if not leases:
        raise NotFound(
            "suspected nodes: no operator has run on this cluster; install it: helm install backupsync "
            "charts/backupsync"
        )
    return leases


def _leases_in_namespace(connection: Connection) -> list[Object]:
    namespace = connection.namespace
    try:
        leases = connection.items(paths.leases(namespace), "suspected nodes", LEASE_LABEL)
    except Forbidden as error:
        if not _lacks_permission(error):
            raise
        raise Forbidden(
            f"suspected nodes: you may not list Leases in all namespaces or in namespace {namespace}, and "
            f"the operator keeps the nodes in its Lease; {_OTHER_NAMESPACE}, or ask an administrator for the "
            "permission to list leases.coordination.k8s.io there"
        ) from error
    if not leases:
        raise NotFound(
            f"suspected nodes: namespace {namespace} has no operator, and you may not list the Leases of all "
            f"namespaces to find one; {_OTHER_NAMESPACE}"
        )
    return leases


def _lacks_permission(error: Forbidden) -> bool:
    """Whether a Forbidden error is about access to Leases, rather than about login or impersonation."""
    return "leases.coordination.k8s.io" in str(error)


def _read(lease: Object, now: datetime) -> tuple[list[StoredSuspicion], dict[str, float]]:
    """Return a Lease's suspicions in force, and for each cleared node the time of its last evidence."""
    annotations = lease["metadata"].get("annotations") or {}
    try:
        cleared = read_cleared(annotations)
        stored = read_suspicions(annotations)
    except MalformedAnnotation as error:
        raise ClusterError(f"{_name_of(lease)}: {error}; remove it with `kubectl annotate`") from error
    return [suspicion for suspicion in stored if is_in_force(suspicion, cleared, now.timestamp())], cleared


def _clear(connection: Connection, lease: Object, node: str) -> list[StoredSuspicion]:
    path = paths.leases(lease["metadata"]["namespace"], lease["metadata"]["name"])
    for _ in range(CLEAR_TRIES):
        in_force, cleared = _read(lease, connection.now())
        dismissed = [suspicion for suspicion in in_force if suspicion.node == node]
        try:
            if dismissed:
                _write_cleared(connection, path, lease, with_cleared(cleared, dismissed))
        except Conflict:
            lease = connection.request("GET", path, _name_of(lease))
        else:
            return dismissed
    raise Conflict(f"{_name_of(lease)}: it kept changing, so node {node} is not cleared; try again")


def _write_cleared(connection: Connection, path: str, lease: Object, cleared: dict[str, float]) -> None:
    metadata = {
        "resourceVersion": lease["metadata"]["resourceVersion"],
        "annotations": {CLEARED_ANNOTATION: encode(cleared)},
    }
    try:
        connection.request(
            "PATCH", path, _name_of(lease), body={"metadata": metadata}, content_type=MERGE_PATCH
        )
    except Forbidden as error:
        if not _lacks_permission(error):
            raise
        raise Forbidden(
            f"{_name_of(lease)}: clearing a node needs the permission to patch this Lease, because it "
            "affects the jobs of all users; ask an administrator to clear the node"
        ) from error


def _name_of(lease: Object) -> str:
    return f"Lease {lease['metadata']['namespace']}/{lease['metadata']['name']}"


def _views(suspicions: Iterable[StoredSuspicion]) -> list[Suspicion]:
    ordered = sorted(suspicions, key=lambda suspicion: (suspicion.node, suspicion.found_at))
    return [
        Suspicion(
            node=suspicion.node,
            job=suspicion.job,
            evidence=suspicion.evidence,
            found=datetime.fromtimestamp(int(suspicion.found_at), UTC),
            expires=datetime.fromtimestamp(int(suspicion.expires_at), UTC),
        )
        for suspicion in ordered
    ]
