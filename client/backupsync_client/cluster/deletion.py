"""Deletes a job and, if asked, its checkpoint claim."""

import time
from contextlib import suppress
from typing import Final

from backupsync.planner.kube import names
from backupsync_client.cluster import paths
from backupsync_client.cluster.checkpoint_volume import deleted_job, list_runs, place_of
from backupsync_client.cluster.connection import Connection, Object, RetryPolicy, with_retries
from backupsync_client.cluster.errors import ClusterError, Conflict, Forbidden, NotFound, TimedOut
from backupsync_client.cluster.types import job_of
from backupsync_client.cluster.watch import describe_job, find_job, get_job
from backupsync_client.job_types import Job

_ALL_RUNS: Final = "--all-runs (in Python, all_runs=True)"


def delete_by_name(
    connection: Connection, name: str, *, checkpoints: bool, all_runs: bool, wait: bool, timeout: float | None
) -> str | None:
    """Delete a job, or the claim that is left of it, but other runs' results only with `all_runs`."""
    try:
        document = get_job(connection, name)
    except NotFound as error:
        claim = None
        with suppress(Forbidden):
            claim = _find_claim(connection, name)
        if claim is None or _creator(claim) is None:
            raise
        if checkpoints and all_runs:
            return _delete_or_keep_claim(connection, name, "", delete=True)
        raise NotFound(
            f"{describe_job(connection, name)}: not found, but PersistentVolumeClaim "
            f"{names.claim_name(name)} still holds the results of deleted jobs with this name; `backupsync "
            f"checkpoints {name} -n {connection.namespace} --image IMAGE` lists them; to delete them all, "
            f"pass --checkpoints and {_ALL_RUNS}"
        ) from error
    if checkpoints and not all_runs:
        _require_no_other_runs(connection, document)
    return delete_job(connection, job_of(document), checkpoints=checkpoints, wait=wait, timeout=timeout)


def delete_job(
    connection: Connection, job: Job, *, checkpoints: bool, wait: bool, timeout: float | None
) -> str | None:
    """Delete a job, and with `checkpoints` also its claim, whatever that holds. See `Client.delete`."""
    request_deletion(connection, job)
    if wait:
        _wait_until_deleted(connection, job, None if timeout is None else time.monotonic() + timeout)
    return _delete_or_keep_claim(connection, job.name, job.uid, checkpoints)


def _find_claim(connection: Connection, job: str) -> Object | None:
    """Return the checkpoint claim of the jobs with this name, unless it is gone or is being deleted."""
    name = names.claim_name(job)
    path = paths.core(connection.namespace, "persistentvolumeclaims", name)
    claim = connection.find(path, f"claim {name}")
    return None if claim is None or claim["metadata"].get("deletionTimestamp") else claim


def _creator(claim: Object) -> str | None:
    labels: dict[str, str] = claim["metadata"].get("labels") or {}
    return labels.get(names.UID_LABEL)


def _require_no_other_runs(connection: Connection, document: Object) -> None:
    """Raise Conflict unless a job's claim is known to hold no results but those of its own run."""
    job = job_of(document)
    claim = _find_claim(connection, job.name)
    if claim is None or _creator(claim) == job.uid or (claim.get("status") or {}).get("phase") == "Pending":
        return
    refusal = (
        f"{describe_job(connection, job.name)}: nothing was deleted, because PVC {names.claim_name(job.name)}"
    )
    try:
        image = job.images.get("aggregator")
        if place_of(document).kind != "Claim":  # the job itself does not mount the claim
            document = deleted_job(connection, job.name, image)
        runs = list_runs(connection, document, (), image)
    except ClusterError as error:
        raise Conflict(
            f"{refusal} may hold the results of earlier jobs, and cannot be read ({error}); to delete it "
            f"anyway, pass {_ALL_RUNS}"
        ) from error
    others = [run.uid for run in runs if not run.current and (run.model or run.iteration or run.script_files)]
    if others:
        raise Conflict(
            f"{refusal} also holds the results of other runs ({', '.join(others)}); omit --checkpoints to "
            f"keep the volume, or delete them too with {_ALL_RUNS}"
        )


def request_deletion(connection: Connection, job: Job) -> None:
    """Ask the API server to delete this job, but not a later one with its name. This does not wait."""
    body = {"propagationPolicy": "Background", "preconditions": {"uid": job.uid}}
    path = paths.jobs(connection.namespace, job.name)
    what = describe_job(connection, job.name)
    with suppress(NotFound):  # already gone, perhaps by a request whose response was lost
        with_retries(lambda: connection.request("DELETE", path, what, body=body))


def _wait_until_deleted(connection: Connection, job: Job, deadline: float | None) -> None:
    pods = paths.core(connection.namespace, "pods")
    retry = RetryPolicy()
    remaining_pods: list[Object] = []
    while True:
        try:
            remaining_pods = connection.items(pods, "pods", f"{names.UID_LABEL}={job.uid}")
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
    """Delete a job's checkpoint claim if asked. Return its name if it stays, or may not be read."""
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
