"""Streams a project's archive into the upload pod that the operator starts for a new job."""

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from backupsync import reasons
from backupsync.planner.kube import names, pod_status
from backupsync.spec.pods import value_at
from backupsync_client.cluster import paths
from backupsync_client.cluster.connection import Connection, Object, with_retries
from backupsync_client.cluster.deletion import request_deletion
from backupsync_client.cluster.errors import ClusterError, Ended, Forbidden, TimedOut
from backupsync_client.cluster.pod_exec import CommandOutput, Container
from backupsync_client.cluster.references import find_object
from backupsync_client.cluster.types import job_of
from backupsync_client.cluster.watch import find_job
from backupsync_client.job_types import Job

UploadProgress = Callable[[int, str], None]
"""Takes the number of bytes sent, and a message about what the upload is waiting for, or ""."""

BINDING_SECONDS: Final = 20.0
"""A claim without a StorageClass is bound within this time, if a matching volume exists."""
RETRY_SECONDS: Final = 10.0
"""The pause before a retry. The pod exits once it has the archive, which can briefly look like a failure."""
WAIT_SECONDS: Final = 600.0
"""How long to wait for the operator, or for the pod that receives the archive, whose image may be pulled."""
_TRIES: Final = 3
_CHUNK: Final = 1 << 18
_SMALLER: Final = "make the project smaller than 1 MiB with --exclude PATTERN"


class UploadFailed(ClusterError):  # noqa: N818 -- the condition's reason
    """The cluster did not accept a project's archive. No job was left behind."""


def check_permissions(connection: Connection, namespace: str, name: str) -> None:
    """Raise UploadFailed unless the user may upload the archive, and delete the job if that fails."""
    job = {"group": names.GROUP, "resource": names.PLURAL, "name": name}
    pod = {"resource": "pods", "name": names.upload_name(name)}
    needed = {
        f"get {names.PLURAL}": job,
        f"delete {names.PLURAL}": job,
        "get pods": pod,
        "get pods/exec": pod | {"subresource": "exec"},  # a WebSocket is opened with GET
        "create pods/exec": pod | {"subresource": "exec"},
    }
    missing = [
        permission
        for permission, target in needed.items()
        if _is_denied(connection, target | {"namespace": namespace, "verb": permission.split()[0]})
    ]
    if missing:
        raise UploadFailed(
            f"job {name}: a project above 1 MiB needs permissions that you lack in namespace {namespace}: "
            f"{', '.join(missing)}; ask for the `edit` role, or {_SMALLER}"
        )


def _is_denied(connection: Connection, attributes: Object) -> bool:
    version = "authorization.k8s.io/v1"
    path = paths.of_kind(version, "selfsubjectaccessreviews", None, "")
    body = {
        "apiVersion": version,
        "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": attributes},
    }
    with suppress(ClusterError):  # a missing permission then makes the upload itself fail
        return not connection.request("POST", path, "permissions", body=body)["status"]["allowed"]
    return False


def upload(connection: Connection, job: Object, archive: bytes, progress: UploadProgress | None) -> Object:
    """Send the archive to a new job's upload pod, and return the updated job. A failure deletes it."""
    created = job_of(job)
    connection = connection.within(created.namespace)
    try:
        return _upload(connection, job, archive, progress or (lambda _sent, _waiting: None))
    except Ended:
        raise
    except ClusterError as error:
        if _delete(connection, created):
            raise UploadFailed(
                f"job {created.name}: {error}; the job was deleted; correct that, or {_SMALLER}"
            ) from error
        remedy = "the job cannot start without its project, so submit it again with --replace"
        error.args = (f"job {created.name}: {error}; {remedy}",)
        raise
    except BaseException:
        _delete(connection, created)
        raise


def _upload(connection: Connection, job: Object, archive: bytes, progress: UploadProgress) -> Object:
    failures: list[ClusterError] = []
    sent = 0
    due = time.monotonic()
    while waiting := _waiting_for(job):
        may_send = not sent and time.monotonic() >= due
        pod = _running_pod(connection, job) if may_send else None
        if pod:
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
            if time.monotonic() > due + BINDING_SECONDS:
                _check_claim(connection, job)
        time.sleep(0.5)
        job = _read_again(connection, job["metadata"])
    return job


def _read_again(connection: Connection, meta: Object) -> Object:
    job = with_retries(lambda: find_job(connection, meta["name"]))
    if job is None or job["metadata"]["uid"] != meta["uid"]:
        raise Ended(f"job {meta['name']}: was deleted during its upload")
    return job


def _waiting_for(job: Object) -> str:
    """Return what the upload is waiting for, or "" once it is complete. Raises ClusterError."""
    parsed = job_of(job)
    accepted = parsed.condition("Accepted")
    if parsed.images:  # the operator has planned the job
        return ""
    if accepted is None:
        return "waiting for the operator"
    if accepted.reason != reasons.UPLOAD_PENDING:
        raise ClusterError(accepted.message)
    return accepted.message


def _check_claim(connection: Connection, job: Object) -> None:
    name = names.upload_name(job["metadata"]["name"])
    with suppress(Forbidden):
        claim = find_object(connection, connection.namespace, "PersistentVolumeClaim", name)
        if claim and not (claim["spec"].get("storageClassName") or claim["spec"].get("volumeName")):
            raise ClusterError(
                f"a project above 1 MiB needs a volume, but the claim {name} has no StorageClass; ask for a "
                "default one, or set spec.checkpoint.volumeClaimTemplate.spec.storageClassName (a "
                "template replaces checkpoint.storage)"
            )


def _running_pod(connection: Connection, job: Object) -> Object | None:
    name = names.upload_name(job["metadata"]["name"])
    pod = find_object(connection, connection.namespace, "pod", name)
    if pod is None or value_at(pod, "metadata", "labels", names.UID_LABEL) != job["metadata"]["uid"]:
        return None
    return pod if pod_status.runs(pod.get("status") or {}, names.UPLOAD_CONTAINER) else None


def _send(connection: Connection, job: Object, pod: Object, archive: bytes, progress: UploadProgress) -> None:
    container = next(
        candidate for candidate in pod["spec"]["containers"] if candidate["name"] == names.UPLOAD_CONTAINER
    )
    file = container["command"][-1]
    sha256 = job["spec"]["program"]["archive"]["sha256"]
    command = [*names.UPLOAD_COMMAND, "receive", file, sha256, str(len(archive))]
    receiver = Container(connection, pod["metadata"]["name"], names.UPLOAD_CONTAINER)
    with CommandOutput(receiver, command, stdin=True) as running:
        for start in range(0, len(archive), _CHUNK):
            running.send(archive[start : start + _CHUNK])
            progress(min(start + _CHUNK, len(archive)), "")
        running.finish()


def _delete(connection: Connection, job: Job) -> bool:
    with suppress(ClusterError):
        request_deletion(connection, job)
        return True
    return False
