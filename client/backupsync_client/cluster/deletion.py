"""Deletes a job and, if asked, its checkpoint claim."""

import time
from contextlib import suppress

from backupsync.kube import names
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection, Object, RetryPolicy, with_retries
from backupsync_client.cluster.errors import ClusterError, Forbidden, NotFound, TimedOut
from backupsync_client.cluster.types import job_of
from backupsync_client.cluster.watch import describe_job, find_job
from backupsync_client.job_types import Job


def delete_job(
    connection: Connection, job: Job, *, checkpoints: bool, wait: bool, timeout: float | None
) -> str | None:
    """Delete a job, and with `checkpoints` also the PersistentVolumeClaim of its checkpoints.

    With `wait`, this blocks until the job and its pods are gone, and raises TimedOut after `timeout` seconds
    (None for no limit). Returns the claim's name if it is kept, or else None. See `Client.delete`.
    """
    request_deletion(connection, job)
    if wait:
        _wait_until_deleted(connection, job, None if timeout is None else time.monotonic() + timeout)
    return _delete_or_keep_claim(connection, job.name, job.uid, checkpoints)


def request_deletion(connection: Connection, job: Job) -> None:
    """Ask the API server to delete this job, but not a later one with its name. This does not wait."""
    body = {"propagationPolicy": "Background", "preconditions": {"uid": job.uid}}
    path = paths.jobs(connection.namespace, job.name)
    what = describe_job(connection, job.name)
    with suppress(NotFound):  # already gone, perhaps by a request whose response was lost
        with_retries(lambda: connection.request("DELETE", path, what, body=body))


def _wait_until_deleted(connection: Connection, job: Job, deadline: float | None) -> None:
    pods = paths.core(connection.namespace, "pods")
    query = (("labelSelector", f"{names.UID_LABEL}={job.uid}"),)
    retry = RetryPolicy()
    remaining_pods: list[Object] = []
    while True:
        try:
            remaining_pods = connection.request("GET", pods, "pods", query=query).get("items") or []
            if not remaining_pods and _is_gone(connection, job):
                return
            retry.record_success()
        except ClusterError as error:
            retry.raise_if_fatal(error)
        if deadline is not None and time.monotonic() > deadline:
            remaining = ", ".join(pod["metadata"]["name"] for pod in remaining_pods[:5]) or "the job"
            raise TimedOut(
                f"{describe_job(connection, job.name)}: timed out waiting for the deletion of {remaining}"
            )
        time.sleep(0.5)


def _is_gone(connection: Connection, job: Job) -> bool:
    document = find_job(connection, job.name)
    return document is None or job_of(document).uid != job.uid


def _delete_or_keep_claim(connection: Connection, name: str, uid: str, delete: bool) -> str | None:
    """Delete a job's checkpoint PersistentVolumeClaim if `delete` is set, and return its name if it stays.

    `name` and `uid` are the job's. Returns None if the claim is deleted, does not exist, or is owned by the
    job and so will be garbage-collected. A claim that the user may not read is assumed to stay.
    """
    claim = names.claim_name(name)
    path = paths.core(connection.namespace, "persistentvolumeclaims", claim)
    what = f"claim {claim}"
    try:
        if delete:
            with_retries(lambda: connection.request("DELETE", path, what))
            return None
        meta = connection.request("GET", path, what)["metadata"]
    except NotFound:
        return None
    except Forbidden:
        if delete:
            raise
        return claim
    owned = any(owner.get("uid") == uid for owner in meta.get("ownerReferences") or [])
    return None if owned else claim
