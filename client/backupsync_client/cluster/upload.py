"""Streams a project's archive into the upload pod that the operator starts for a new job."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from backupsync import reasons
from backupsync.kube import names, pod_status
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection, Object, with_retries
from backupsync_client.cluster.errors import ClusterError, Ended, Forbidden, NotFound, TimedOut
from backupsync_client.cluster.pod_exec import CommandOutput
from backupsync_client.cluster.types import job_of
from backupsync_client.cluster.watch import find_job

UploadProgress = Callable[[int, str], None]
"""Receives the number of bytes sent, and what the upload is waiting for, if anything."""

WAIT_SECONDS: Final = 600.0
RETRY_SECONDS: Final = 10.0
"""The pod exits when it has the archive, which can look like a failure until its status says so."""
_TRIES: Final = 3
_CHUNK: Final = 1 << 18


def upload(connection: Connection, job: Object, archive: bytes, progress: UploadProgress | None) -> Object:
    """Upload the archive of a new job, and return the job. If that fails, the job is deleted."""
    meta = job["metadata"]
    connection = connection.within(meta["namespace"])
    try:
        return _upload(connection, job, archive, progress or (lambda _sent, _waiting: None))
    except ClusterError as error:
        error.args = (f"job {meta['name']}: {error}; {_delete(connection, meta)}",)
        raise
    except BaseException:
        _delete(connection, meta)
        raise


def _upload(connection: Connection, job: Object, archive: bytes, progress: UploadProgress) -> Object:
    failures: list[ClusterError] = []
    sent, due = 0, time.monotonic()
    while waiting := _waiting_for(job):
        if not sent and time.monotonic() >= due and (pod := _running_pod(connection, job)):
            if len(failures) == _TRIES:
                raise failures[-1]
            try:
                _send(connection, job, pod, archive, progress)
                sent = len(archive)
            except Forbidden:
                raise
            except ClusterError as error:
                failures.append(error)
            due = time.monotonic() + RETRY_SECONDS
        elif time.monotonic() > due + WAIT_SECONDS:
            raise TimedOut(f"gave up after {WAIT_SECONDS:.0f} s of {waiting}")
        elif not (sent or failures):
            progress(0, waiting)
        time.sleep(0.5)
        job = _read_again(connection, job["metadata"])
    return job


def _read_again(connection: Connection, meta: Object) -> Object:
    job = with_retries(lambda: find_job(connection, meta["name"]))
    if job is None or job["metadata"]["uid"] != meta["uid"]:
        raise Ended("the upload was cancelled")
    return job


def _waiting_for(job: Object) -> str:
    """Return why the upload is not complete, or an empty string. Raises Ended if it has failed."""
    found = job_of(job)
    accepted = found.condition("Accepted")
    if found.images:  # the operator has planned the job
        return ""
    if accepted is None:
        return "waiting for the operator"
    if accepted.reason != reasons.UPLOAD_PENDING:
        raise Ended(accepted.message)
    return accepted.message


def _running_pod(connection: Connection, job: Object) -> Object | None:
    name = names.upload_name(job["metadata"]["name"])
    path = paths.core(connection.namespace, "pods", name)
    with suppress(NotFound):
        pod = with_retries(lambda: connection.request("GET", path, f"pod {name}"))
        ours = (pod["metadata"].get("labels") or {}).get(names.UID_LABEL) == job["metadata"]["uid"]
        if ours and pod_status.runs(pod.get("status") or {}, names.UPLOAD_CONTAINER):
            return pod
    return None


def _send(connection: Connection, job: Object, pod: Object, archive: bytes, progress: UploadProgress) -> None:
    container = next(one for one in pod["spec"]["containers"] if one["name"] == names.UPLOAD_CONTAINER)
    file, sha256 = container["command"][-1], job["spec"]["program"]["archive"]["sha256"]
    command = [*names.UPLOAD_COMMAND, "receive", file, sha256, str(len(archive))]
    where = connection.namespace, pod["metadata"]["name"], names.UPLOAD_CONTAINER
    with CommandOutput(connection, *where, command, stdin=True) as running:
        for start in range(0, len(archive), _CHUNK):
            running.send(archive[start : start + _CHUNK])
            progress(min(start + _CHUNK, len(archive)), "")
        running.finish()


def _delete(connection: Connection, meta: Object) -> str:
    """Delete the job, and describe the result."""
    path, body = paths.jobs(meta["namespace"], meta["name"]), {"preconditions": {"uid": meta["uid"]}}
    try:
        with suppress(NotFound):
            connection.request("DELETE", path, f"job {meta['name']}", body=body)
    except ClusterError:
        return "the job cannot start without its project, so delete it and submit it again"
    return "the job was deleted"
