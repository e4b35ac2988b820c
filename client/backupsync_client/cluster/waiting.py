"""Waiting for a job: a watch that outlasts the API server, and what it means to have arrived."""

import json
import time
from collections.abc import Iterator
from typing import Final, Literal, get_args

from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection, Object
from backupsync_client.cluster.errors import ClusterError, Ended, NotFound, NotInstalled
from backupsync_client.cluster.patience import Patience
from backupsync_client.cluster.types import Job

Until = Literal["accepted", "running", "suspended", "succeeded", "failed", "finished", "deleted"]
UNTIL: Final[tuple[Until, ...]] = get_args(Until)

_WATCH_SECONDS: Final = 240.0
"""Length of one watch: shorter than what load balancers in between put up with."""
_SILENT_SECONDS: Final = 75.0
"""A watch that is alive says so every minute, by a bookmark; a dead connection says nothing."""
_PAUSE_SECONDS: Final = 1.0


def verdict(until: Until, job: Job | None, *, gone: bool) -> bool:
    """Whether what is waited for has come; raises Ended where it no longer can.

    What a job has passed counts as reached: a job that succeeded has been running.
    """
    if until == "deleted":
        return gone
    if gone or job is None:
        raise Ended(f"job {job.name if job else ''}: was deleted, so it will not be {until}")
    if until == job.state.lower() or (until == "finished" and job.finished):
        return True
    accepted = job.condition("Accepted")
    judged = job.observed_generation >= job.generation
    if accepted is not None and accepted.status == "False" and job.state == "Pending" and judged:
        raise Ended(
            f"job {job.name}: is not accepted, and will not be {until} before somebody edits it: "
            f"{accepted.reason}: {accepted.message}"
        )
    if until == "accepted":
        return (accepted is not None and accepted.status == "True") or job.state != "Pending"
    if until == "running" and job.state == "Succeeded":
        return True
    suspension = job.condition("Suspended")
    if until == "suspended" and suspension is not None and suspension.reason == "SuspendRefused":
        raise Ended(f"job {job.name}: will not be suspended: {suspension.message}")
    if job.finished:
        raise Ended(f"job {job.name}: {job.state}, so it will not be {until}{why(job)}")
    return False


def why(job: Job) -> str:
    """Return the reason of a failure, in words."""
    failed = job.condition("Failed")
    if failed is None or failed.status != "True":
        return ""
    return f": {failed.reason}: {failed.message}"


def changes(connection: Connection, name: str, deadline: float | None) -> Iterator[Object | None]:
    """Yield the job's object at once and at each change, and None when it is not there; ends at `deadline`.

    An interrupted watch begins anew with a read. Raises what `Patience` does not bear.
    """
    patience = Patience()
    while True:
        try:
            current = _read(connection, name)
            patience.answered()
            yield current
            version = str(current["metadata"]["resourceVersion"]) if current else None
            yield from _watch(connection, name, version, deadline)
        except ClusterError as error:
            patience.bear(error)
        left = _PAUSE_SECONDS if deadline is None else deadline - time.monotonic()
        if left <= 0:
            return
        time.sleep(min(_PAUSE_SECONDS, left))


def _read(connection: Connection, name: str) -> Object | None:
    path = paths.jobs(connection.namespace, name)
    try:
        return connection.request("GET", path, f"job {name} in namespace {connection.namespace}")
    except NotInstalled:
        raise
    except NotFound:
        return None


def _watch(
    connection: Connection, name: str, version: str | None, deadline: float | None
) -> Iterator[Object | None]:
    """Yield what one watch tells; its end, or an error event (410 Gone), is the caller's cue to read anew."""
    left = _WATCH_SECONDS if deadline is None else min(_WATCH_SECONDS, deadline - time.monotonic())
    if left <= 0:
        return
    query = [
        ("watch", "true"),
        ("allowWatchBookmarks", "true"),
        ("fieldSelector", f"metadata.name={name}"),
        ("timeoutSeconds", str(max(1, int(left)))),
    ]
    if version is not None:
        query.append(("resourceVersion", version))
    path = paths.jobs(connection.namespace)
    silence = min(left + 5.0, _SILENT_SECONDS)
    with connection.stream(path, f"job {name}", query=query, silence=silence) as lines:
        for line in lines:
            try:
                told = json.loads(line)
            except ValueError:  # the rest of a line that something in between cut off
                return
            if told["type"] == "ERROR":
                return
            if told["type"] == "DELETED":
                yield None
            elif told["type"] in ("ADDED", "MODIFIED"):
                found: Object = told["object"]
                yield found
