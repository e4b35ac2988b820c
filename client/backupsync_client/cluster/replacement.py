"""Replaces a stopped job by a new one with the same name, which takes over the script's working directory."""

from functools import partial
from typing import Final

from msgspec import structs

from backupsync import reasons
from backupsync.kube import names
from backupsync.kube.checkpoint_storage import checkpoint_location, run_directory, run_uid
from backupsync.spec.quantities import parse_quantity
from backupsync_client.cluster import paths
from backupsync_client.cluster.checkpoint_volume import owned_by, parse_job
from backupsync_client.cluster.connection import MERGE_PATCH, Connection, Object, with_retries
from backupsync_client.cluster.deletion import delete_job
from backupsync_client.cluster.errors import Conflict
from backupsync_client.cluster.references import find_object
from backupsync_client.cluster.submission import Submission, check_on_server, send
from backupsync_client.cluster.types import Job, job_of
from backupsync_client.cluster.upload import UploadProgress
from backupsync_client.cluster.watch import find_job

_REPLACED_RUN: Final = f"{names.GROUP}/replaced-run"
"""Names the working directory on the claim between the two jobs, in case the command is interrupted."""
_DELETION_SECONDS: Final = 300
"""How long to wait until the earlier job and its pods are gone."""


def replace_job(
    connection: Connection, submission: Submission, progress: UploadProgress | None
) -> tuple[Job, str]:
    """Delete the earlier job, if any, once the new one is known to be valid; then send that.

    Also returns a sentence about the earlier job's files. Raises Conflict if that job has not stopped.
    """
    connection = connection.within(submission.job["metadata"]["namespace"])
    earlier = find_job(connection, submission.name)
    if earlier is not None:
        _require_stopped(job_of(earlier))
        _require_own_checkpoints(earlier, submission.job)
    claim = find_object(
        connection, connection.namespace, "PersistentVolumeClaim", names.claim_name(submission.name)
    )
    run = _earlier_directory(earlier, claim) if claim else None
    if claim is not None:
        submission = _on_claim(submission, claim, run)
    check_on_server(connection, submission)
    if claim is not None:  # with an owner, it would be deleted with the earlier job
        owners = [
            reference
            for reference in claim["metadata"].get("ownerReferences") or ()
            if reference["kind"] != submission.job["kind"]
        ]
        _patch(connection, claim, {"annotations": {_REPLACED_RUN: run}, "ownerReferences": owners or None})
    if earlier is not None:
        delete_job(connection, job_of(earlier), checkpoints=False, wait=True, timeout=_DELETION_SECONDS)
    job = send(connection, submission, progress)
    if claim is not None:
        owns = parse_job(submission.job).spec.checkpoint.retention == "Delete"
        owner = owned_by(submission.job | {"metadata": {"name": job.name, "uid": job.uid}}) if owns else {}
        _patch(connection, claim, {"annotations": {_REPLACED_RUN: None}} | owner)
    about_earlier_files = _where_files_stay(earlier, submission.job) if earlier else ""
    return job, about_earlier_files


def _require_stopped(job: Job) -> None:
    accepted = job.condition("Accepted")
    if accepted is not None and accepted.reason in (reasons.UPLOAD_PENDING, reasons.UPLOAD_FAILED):
        return  # it has never started
    if not (job.finished or job.deleting or (job.suspend and job.state == "Suspended")):
        raise Conflict(
            f"job {job.name} in namespace {job.namespace}: is {job.state}, but --replace needs a job that "
            f"has finished or is suspended; wait for it, stop it with `backupsync suspend {job.name}`, or "
            "pass another --name"
        )


def _require_own_checkpoints(earlier: Object, new: Object) -> None:
    """Raise Conflict if the new aggregator would fail on the checkpoints of the earlier one."""
    before = checkpoint_location(parse_job(earlier), run_uid(earlier))
    progress = job_of(earlier).progress
    has_checkpoints = before.role == "aggregator" and before.durable and progress and progress.iteration
    if has_checkpoints and before == checkpoint_location(parse_job(new), ""):
        raise Conflict(
            f"--replace: {before.directory} holds the earlier job's checkpoints, which are kept; give the "
            "new job its own directory with --set checkpoint.path=PATH"
        )


def _earlier_directory(earlier: Object | None, claim: Object) -> str | None:
    """Return the name of the earlier script's working directory on the claim."""
    if earlier is None:
        return (claim["metadata"].get("annotations") or {}).get(_REPLACED_RUN)
    job = parse_job(earlier)
    return run_directory(job, run_uid(earlier)) if job.spec.script_owns_state else None


def _on_claim(submission: Submission, claim: Object, run: str | None) -> Submission:
    """Let the new job use the existing claim. Raises Conflict if the operator would refuse that."""
    job = parse_job(submission.job)
    spec = submission.job["spec"]
    if checkpoint_location(job, "").kind != "Claim":
        return submission
    wanted = (job.spec.claim_template or {}).get("spec") or {}
    actual = claim["spec"]
    what = f"--replace: the claim {claim['metadata']['name']}"
    modes = actual.get("accessModes") or []
    if missing := set(wanted.get("accessModes") or ["ReadWriteOnce"]) - set(modes):
        raise Conflict(
            f"{what} is {' and '.join(modes)}, but the new job needs {min(missing)}; keep the earlier "
            "job's choice of --script-resumes and access modes, or pass another --name"
        )
    capacity = ((claim.get("status") or {}).get("capacity") or {}).get("storage", "0")
    size = max(_storage(actual), capacity, key=parse_quantity)
    if parse_quantity(_storage(wanted)) > parse_quantity(size):
        raise Conflict(
            f"{what} has {size}, but the new job asks for {_storage(wanted)}; ask for that size (--storage "
            f"{size}), expand the claim, or pass another --name"
        )
    if run is None or not job.spec.script_owns_state:
        return submission
    spec = spec | {"checkpoint": {"runDirectory": run} | spec["checkpoint"]}
    return structs.replace(submission, job=submission.job | {"spec": spec})


def _storage(claim_spec: Object) -> str:
    return str(((claim_spec.get("resources") or {}).get("requests") or {}).get("storage", "0"))


def _where_files_stay(earlier: Object, new: Object) -> str:
    before = checkpoint_location(parse_job(earlier), run_uid(earlier))
    if not before.durable:
        return "it kept no files"
    if before.directory == checkpoint_location(parse_job(new), "").directory:
        return "the new job keeps its files"
    if before.kind == "Claim":
        return "its files stay on the claim, where `backupsync checkpoints` lists them"
    return f"its files stay in {before.directory}"


def _patch(connection: Connection, claim: Object, metadata: Object) -> None:
    name = claim["metadata"]["name"]
    path = paths.core(connection.namespace, "persistentvolumeclaims", name)
    body = {"metadata": metadata}
    with_retries(
        partial(connection.request, "PATCH", path, f"claim {name}", body=body, content_type=MERGE_PATCH)
    )
