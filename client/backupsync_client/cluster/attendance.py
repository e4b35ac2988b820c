"""Whether an operator looks after a job: told by what was written about it, and by the operators' Leases.

An operator that is gone cannot say so: a job's status stays as it was, and looks well.
"""

from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final, NamedTuple

import msgspec

from backupsync.kube import names
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection
from backupsync_client.cluster.errors import ClusterError
from backupsync_client.cluster.types import Job

LEASE_LABEL: Final = "app.kubernetes.io/name=backupsync"
_UNSEEN_SECONDS: Final = 15.0
"""A new job may wait so long for its first look."""
_UNRENEWED_SECONDS: Final = 120.0
"""Operators renew their Lease every few seconds; the clock here may be another than theirs."""
_UNWRITTEN_SECONDS: Final = 300.0
"""The progress of a job in training is written every ten seconds, of many jobs at once less often."""
_LOOK: Final = f"kubectl get pods -A -l {names.OPERATOR_SELECTOR}"


class Holding(NamedTuple):
    """The Lease of the operators of one installation."""

    name: str
    """NAMESPACE/NAME."""
    holder: str
    renewed: datetime | None

    def active(self, now: datetime) -> bool:
        """Whether somebody holds it."""
        fresh = self.renewed is not None and (now - self.renewed).total_seconds() < _UNRENEWED_SECONDS
        return fresh and bool(self.holder)


def holdings(connection: Connection) -> list[Holding] | None:
    """Return the Leases of all operators; None where we may not see them, or there are none to be known."""
    path = paths.leases()
    try:
        found = connection.request("GET", path, "leases", query=(("labelSelector", LEASE_LABEL),))
    except ClusterError:  # mostly forbidden: whoever runs jobs need not see the operator's namespace
        return None
    return [_holding(document) for document in found.get("items") or []] or None


def unattended(job: Job, leases: Sequence[Holding] | None, now: datetime) -> str:
    """Say that no operator looks after a job that has not ended, and since when; empty where one does."""
    if job.finished:
        return ""
    active = any(lease.active(now) for lease in leases or ())
    if job.observed_generation <= 0:
        age = (now - job.created).total_seconds() if job.created else 0.0
        if age <= _UNSEEN_SECONDS:
            return ""
        question = "does the one that is active watch" if active else "is one installed, and does it watch"
        return f"no operator has looked at it in {age:.0f} s: {question} namespace {job.namespace}? ({_LOOK})"
    if active:
        return ""
    if leases:
        newest = max(leases, key=lambda lease: lease.renewed.timestamp() if lease.renewed else 0.0)
        since = f" since {newest.renewed:%Y-%m-%d %H:%M:%S} UTC" if newest.renewed else ""
        return _gone(f"no operator is active{since} (Lease {newest.name})")
    written = job.progress.last_update_time if job.progress is not None else None
    ready = job.condition("Ready")
    trains = job.state == "Running" and ready is not None and ready.status == "True"
    if trains and written is not None and (now - written).total_seconds() > _UNWRITTEN_SECONDS:
        return _gone(f"no operator has written about it since {written:%Y-%m-%d %H:%M:%S} UTC")
    return ""


def _gone(what: str) -> str:
    return f"{what}: what is said here is as old; training may go on, and nothing is replaced ({_LOOK})"


def _holding(document: dict[str, Any]) -> Holding:
    meta, spec = document.get("metadata") or {}, document.get("spec") or {}
    return Holding(
        name=f"{meta.get('namespace')}/{meta.get('name')}",
        holder=str(spec.get("holderIdentity") or ""),
        renewed=msgspec.convert(spec.get("renewTime"), datetime | None),
    )
