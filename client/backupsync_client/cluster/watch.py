"""Watches a job across API server outages, and decides when it has reached a state."""

import json
import time
from collections.abc import Callable, Iterator
from typing import Final, Literal, get_args

from backupsync import reasons
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection, Object, RetryPolicy
from backupsync_client.cluster.errors import ClusterError, Ended, NotFound, NotInstalled, TimedOut
from backupsync_client.cluster.types import job_of
from backupsync_client.job_types import Job

Until = Literal["accepted", "running", "suspended", "succeeded", "failed", "finished", "deleted"]
UNTIL: Final[tuple[Until, ...]] = get_args(Until)

_WATCH_SECONDS: Final = 240.0
"""Duration of one watch request, shorter than typical load balancer timeouts."""
_READ_TIMEOUT_SECONDS: Final = 75.0
"""A live watch sends a bookmark every minute, so a longer silence means a dead connection."""
_PAUSE_SECONDS: Final = 1.0


def wait_for_job(
    connection: Connection,
    name: str,
    until: Until,
    timeout: float | None,
    on_change: Callable[[Job], object] | None,
) -> Job:
    """Wait until a job reaches `until`, and return it. Raises NotFound, Ended or TimedOut."""
    deadline = None if timeout is None else time.monotonic() + timeout
    job: Job | None = None
    for document in watch_job(connection, name, deadline):
        if document is None and job is None and until != "deleted":
            raise NotFound(
                f"{describe_job(connection, name)}: not found; `backupsync list --cluster` lists the jobs"
            )
        if document is not None:
            job = job_of(document)
            if on_change is not None:
                on_change(job)
        if has_reached(until, job, gone=document is None):
            return job or job_of({"metadata": {"name": name, "namespace": connection.namespace}})
    state = f"it is {job.state}" if job else "the job could not be read in that time"
    raise TimedOut(
        f"{describe_job(connection, name)}: did not reach the state {until} within {timeout:g} s; {state}"
    )


def has_reached(until: Until, job: Job | None, *, gone: bool) -> bool:
    """Whether the job, which may be `gone`, has reached `until`. Raises Ended if it no longer can."""
    if until == "deleted":
        return gone
    if gone or job is None:
        raise Ended(f"job {job.name if job else ''}: was deleted, so it will not reach the state {until}")
    if until == job.state.lower() or (until == "finished" and job.finished):
        return True
    accepted = job.condition("Accepted")
    if accepted is not None and accepted.reason == reasons.UPLOAD_PENDING:
        return False
    reconciled = job.observed_generation >= job.generation
    if accepted is not None and accepted.status == "False" and job.state == "Pending" and reconciled:
        raise Ended(
            f"job {job.name}: is not accepted ({accepted.reason}), and cannot reach the state {until} until "
            f"its spec is fixed: {accepted.message}"
        )
    if until == "accepted":
        return (accepted is not None and accepted.status == "True") or job.state != "Pending"
    if until == "running" and job.state == "Succeeded":
        return True
    suspension = job.condition("Suspended")
    if until == "suspended" and suspension is not None and suspension.reason == reasons.SUSPEND_REFUSED:
        raise Ended(f"job {job.name}: will not be suspended: {suspension.message}")
    if job.finished:
        raise Ended(
            f"job {job.name}: has {job.state}, so it will not reach the state {until}{failure_reason(job)}"
        )
    return False


def failure_reason(job: Job) -> str:
    """Return ": REASON: MESSAGE" from a job's Failed condition, to append to a line; else ""."""
    failed = job.condition("Failed")
    if failed is None or failed.status != "True":
        return ""
    return f": {failed.reason}: {failed.message}"


def watch_job(connection: Connection, name: str, deadline: float | None) -> Iterator[Object | None]:
    """Yield the job now and after each change, or None while it does not exist, until `deadline`.

    That is a `time.monotonic()` value. Raises errors that are permanent or last too long.
    """
    retry = RetryPolicy()
    while True:
        try:
            current = find_job(connection, name)
            retry.record_success()
            yield current
            version = str(current["metadata"]["resourceVersion"]) if current else None
            yield from _watch(connection, name, version, deadline)
        except ClusterError as error:
            retry.raise_if_fatal(error)
        seconds_left = _PAUSE_SECONDS if deadline is None else deadline - time.monotonic()
        if seconds_left <= 0:
            return
        time.sleep(min(_PAUSE_SECONDS, seconds_left))


def describe_job(connection: Connection, name: str) -> str:
    """Return "job NAME in namespace NAMESPACE", for an error message."""
    return f"job {name} in namespace {connection.namespace}"


def get_job(connection: Connection, name: str) -> Object:
    """Read the BackupSyncJob resource `name` from the API server, as a dict. Raises NotFound."""
    if (job := find_job(connection, name)) is None:
        remedy = "`backupsync list --cluster` lists the jobs, and -n NAMESPACE selects another namespace"
        raise NotFound(f"{describe_job(connection, name)}: not found; {remedy}")
    return job


def find_job(connection: Connection, name: str) -> Object | None:
    """Read the BackupSyncJob resource `name` from the API server, as a dict; None if it does not exist."""
    path = paths.jobs(connection.namespace, name)
    try:
        return connection.request("GET", path, describe_job(connection, name))
    except NotInstalled:
        raise
    except NotFound:
        return None


def _watch(
    connection: Connection, name: str, version: str | None, deadline: float | None
) -> Iterator[Object | None]:
    """Yield the changes of one watch request. After it, as on 410 Gone, the job must be read again."""
    seconds_left = _WATCH_SECONDS if deadline is None else min(_WATCH_SECONDS, deadline - time.monotonic())
    if seconds_left <= 0:
        return
    query = [
        ("watch", "true"),
        ("allowWatchBookmarks", "true"),
        ("fieldSelector", f"metadata.name={name}"),
        ("timeoutSeconds", str(max(1, int(seconds_left)))),
    ]
    if version is not None:
        query.append(("resourceVersion", version))
    path = paths.jobs(connection.namespace)
    read_timeout = min(seconds_left + 5.0, _READ_TIMEOUT_SECONDS)
    with connection.stream(path, f"job {name}", query=query, read_timeout=read_timeout) as lines:
        for line in lines:
            try:
                event = json.loads(line)
            except ValueError:  # a line truncated by a proxy
                return
            if event["type"] == "ERROR":
                return
            if event["type"] == "DELETED":
                yield None
            elif event["type"] in ("ADDED", "MODIFIED"):
                document: Object = event["object"]
                yield document
