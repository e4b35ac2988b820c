"""Reads what `explain` shows beyond a job's status: its pods, its events, and whether an operator runs.

When the operator is down, a job's status stops changing and still looks healthy.
"""

from collections.abc import Iterator, Sequence
from datetime import datetime, timedelta
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import structs

from backupsync import reasons
from backupsync.planner.kube import names
from backupsync.planner.lifecycle.types.observed import ReplicaId
from backupsync.runtime.logs import as_text, printable
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection
from backupsync_client.cluster.errors import ClusterError, Forbidden
from backupsync_client.cluster.events import list_events
from backupsync_client.cluster.logs import last_line
from backupsync_client.cluster.pods import Pod, list_pods, state_of
from backupsync_client.explain import first_and_count
from backupsync_client.job_details import JobDetails, Unattended
from backupsync_client.job_types import Job

LEASE_LABEL: Final = "app.kubernetes.io/name=backupsync"
_FIRST_RECONCILE_SECONDS: Final = 15.0
"""How long a new job may wait for its first reconcile before a warning that no operator manages it."""
_DEFAULT_LEASE_SECONDS: Final = 15.0
"""The default of the chart's `operator.leaseSeconds`, for a Lease that states no duration."""
_OLD_STATUS_SECONDS: Final = 30.0
"""A training job's status is old after one expiry of a Lease and one missed progress update."""
_STALE_STATUS_SECONDS: Final = 300.0
"""At this age of the status, the operator counts as down unless a Lease is held. It writes a job's progress
every ten seconds, or less often if there are many jobs.
"""
_HINT: Final = f"kubectl get pods -A -l {names.OPERATOR_SELECTOR}"
_STALE: Final = "so this status is stale; training may continue, but failed pods are not replaced"


class Lease(NamedTuple):
    """The leader-election Lease of one operator installation."""

    name: str
    """The Lease's name, as NAMESPACE/NAME."""
    holder: str
    renewed: datetime | None
    seconds: float = _DEFAULT_LEASE_SECONDS
    """The Lease's `leaseDurationSeconds`: how long after its last renewal it expires."""

    def active(self, now: datetime) -> bool:
        """Whether the Lease is held and has not expired at `now`, which should be the cluster's time."""
        fresh = self.renewed is not None and now < self.renewed + timedelta(seconds=self.seconds)
        return fresh and bool(self.holder)


def list_leases(connection: Connection, namespace: str = "") -> list[Lease] | None:
    """Return the Leases of all operators, or at least those in `namespace`; None if none can be read."""
    for path in (paths.leases(), paths.leases(namespace or connection.namespace)):
        try:
            documents = connection.items(path, "leases", LEASE_LABEL)
        except ClusterError:  # usually Forbidden: users need no access to the operator's namespace
            continue
        return [_parse_lease(document) for document in documents] or None
    return None


def operator_warning(job: Job, leases: Sequence[Lease] | None, now: datetime) -> str:
    """Return a warning if no operator is managing this unfinished job, otherwise an empty string."""
    problem = _operator_problem(job, leases, now)
    return f"{problem} ({_HINT})" if problem else ""


def _operator_problem(job: Job, leases: Sequence[Lease] | None, now: datetime) -> str:
    if job.finished:
        return ""
    active = any(lease.active(now) for lease in leases or ())
    if job.observed_generation <= 0:
        age = (now - job.created).total_seconds() if job.created else 0.0
        if age <= _FIRST_RECONCILE_SECONDS:
            return ""
        check = "the active operator watches" if active else "an operator is installed and watches"
        return (
            f"no operator has reconciled the job in {age:.0f} s: check that {check} namespace {job.namespace}"
        )
    if active:
        return ""
    if leases:
        newest = max(leases, key=lambda lease: lease.renewed.timestamp() if lease.renewed else 0.0)
        if not _was_updated_after(job, newest):
            since = f" since {newest.renewed:%Y-%m-%d %H:%M:%S} UTC" if newest.renewed else ""
            return f"no operator has been active{since} (Lease {newest.name}), {_STALE}"
    updated_at = _last_update_while_training(job)
    if updated_at is not None and (now - updated_at).total_seconds() > _STALE_STATUS_SECONDS:
        return f"no operator has updated the job since {updated_at:%Y-%m-%d %H:%M:%S} UTC, {_STALE}"
    return ""


def _was_updated_after(job: Job, lease: Lease) -> bool:
    """Whether the status was updated after `lease` expired, and so by an operator that is not seen."""
    updated_at = job.progress.last_update_time if job.progress is not None else None
    if updated_at is None or lease.renewed is None:
        return False
    return updated_at > lease.renewed + timedelta(seconds=lease.seconds)


def _last_update_while_training(job: Job) -> datetime | None:
    """Return when the progress was last written; None unless the job trains, as only then it changes."""
    ready = job.condition("Ready")
    trains = job.state == "Running" and ready is not None and ready.status == "True"
    return job.progress.last_update_time if trains and job.progress is not None else None


def _age_warning(job: Job, leases: Sequence[Lease] | None, now: datetime) -> str:
    updated_at = _last_update_while_training(job)
    if updated_at is None or (leases and all(lease.active(now) for lease in leases)):
        return ""
    age = (now - updated_at).total_seconds()
    if age <= _OLD_STATUS_SECONDS:
        return ""
    return f"this status is {age:.0f} s old, so the job's operator may not be running ({_HINT})"


def _parse_lease(document: dict[str, Any]) -> Lease:
    meta = document.get("metadata") or {}
    spec = document.get("spec") or {}
    return Lease(
        name=f"{meta.get('namespace')}/{meta.get('name')}",
        holder=str(spec.get("holderIdentity") or ""),
        renewed=msgspec.convert(spec.get("renewTime"), datetime | None),
        seconds=float(spec.get("leaseDurationSeconds") or _DEFAULT_LEASE_SECONDS),
    )


def read_details(connection: Connection, job: Job, flags: str = "--cluster") -> JobDetails:
    """Collect what `explain` shows. `flags` are the options that suggested commands need for the job."""
    details = status_details(job, connection.now(), list_leases(connection, job.namespace))
    notes = []
    events = []
    try:
        pods = list_pods(connection, job.namespace, job.name, job.uid)
        notes += [*explain_pods(_without_unscheduled(job, pods)), *_init_log(connection, pods)]
    except Forbidden as error:
        notes.append(f"cannot read pods: {error}")
    try:
        events = list_events(connection, job)
    except Forbidden as error:
        notes.append(f"cannot read events: {error}")
    return structs.replace(details, flags=flags, notes=notes, events=events)


def status_details(job: Job, now: datetime, leases: Sequence[Lease] | None = None) -> JobDetails:
    """Build what `explain` shows from the status and the Leases alone, without pods or events."""
    details = JobDetails(job=job, now=now, flags="--cluster")
    if problem := _operator_problem(job, leases, now):
        return structs.replace(
            details, unattended=Unattended(problem, f"start or repair the operator ({_HINT})")
        )
    return structs.replace(details, age_warning=_age_warning(job, leases, now))


def _without_unscheduled(job: Job, pods: Sequence[tuple[ReplicaId, Pod]]) -> Sequence[tuple[ReplicaId, Pod]]:
    """Drop the pods that wait for a node from `pods`, if the job's Ready condition already says why."""
    ready = job.condition("Ready")
    if ready is None or ready.reason != reasons.UNSCHEDULABLE:
        return pods
    waiting = {
        (replica.role, replica.rank) for replica, pod in pods if not (pod.get("spec") or {}).get("nodeName")
    }
    return [(replica, pod) for replica, pod in pods if (replica.role, replica.rank) not in waiting]


def explain_pods(pods: Sequence[tuple[ReplicaId, Pod]]) -> Iterator[str]:
    """Yield the problems of each rank's latest pod, grouping pods with the same problem."""
    newest = {(replica.role, replica.rank): (replica, pod) for replica, pod in pods}
    problems: dict[str, list[str]] = {}
    for replica, pod in newest.values():
        state = state_of(replica, pod)
        if state.problem:
            problems.setdefault(f"{state.phase}: {state.problem}", []).append(pod["metadata"]["name"])
    for problem, pod_names in problems.items():
        yield f"pod {first_and_count(pod_names)}: {problem}"


def _init_log(connection: Connection, pods: Sequence[tuple[ReplicaId, Pod]]) -> Iterator[str]:
    for replica, pod in pods:
        state = state_of(replica, pod)
        if f"init container {state.init_container}:" in state.problem and not state.ended:
            if line := last_line(connection, replica, pod):
                name = pod["metadata"]["name"]
                text = printable(as_text(line))
                yield f"pod {name}: last log line of init container {state.init_container}: {text}"
            return
