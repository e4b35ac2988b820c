"""Replaces a stopped job by a new one with the same name, which resumes it or only takes over its files."""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import structs
from pydantic import ValidationError

from backupsync import reasons
from backupsync.checkpoints.layout import CLAIMS, ClaimOwner, claim_file, highest_claim
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import (
    checkpoint_location,
    requested_size,
    resume_problem,
    resume_uid,
    run_directory,
    run_uid,
    size_of,
)
from backupsync.planner.kube.template_validation import template_problems
from backupsync.spec import JobSpec
from backupsync.spec.quantities import parse_quantity
from backupsync.spec.resume import FixedSettings, check_fixed_settings, check_same_kind, describe_source
from backupsync_client.cluster import paths
from backupsync_client.cluster.checkpoint_volume import owned_by, parse_job, place_of, submitted_job
from backupsync_client.cluster.connection import MERGE_PATCH, Connection, Object, with_retries
from backupsync_client.cluster.deletion import delete_job
from backupsync_client.cluster.errors import Conflict, Ended, Forbidden, Invalid, NotFound, TimedOut
from backupsync_client.cluster.project_upload.upload import UploadProgress
from backupsync_client.cluster.references import find_object
from backupsync_client.cluster.submission import Submission, check_on_server, send, with_stored_values
from backupsync_client.cluster.types import job_of
from backupsync_client.cluster.watch import describe_job, find_job, wait_for_job
from backupsync_client.job_types import Job
from backupsync_client.retired_jobs import refusal

_REPLACED_RUN: Final = f"{names.GROUP}/replaced-run"
"""Names a script's working directory on the claim, so that an interrupted `submit --replace` finds it."""
_DRY_RUN: Final = (("dryRun", "All"),)
_DELETION_SECONDS: Final = 300
"""How long `submit --replace` and `--resume` wait until the job that they replace and its pods are gone."""
_POD_EXIT_SECONDS: Final = 120.0
"""How much longer than `runPolicy.suspendGraceSeconds` to wait for a suspended job's pods to exit."""


def replace_job(
    connection: Connection,
    submission: Submission,
    progress: UploadProgress | None,
    *,
    resume: bool = False,
    on_wait: Callable[[str], object] | None = None,
) -> tuple[Job, str]:
    """Create a job in place of a stopped one; return it and any sentence about the earlier job's files.

    The earlier job is deleted only once the new one is known to be valid. If it is being suspended, `on_wait`
    gets a message and that is awaited. Raises Conflict if it has not stopped otherwise.
    """
    connection = connection.within(submission.job["metadata"]["namespace"])
    option = "--resume" if resume else "--replace"
    earlier = _stopped_job(connection, submission.name, option, on_wait)
    claim = find_object(
        connection, connection.namespace, "PersistentVolumeClaim", names.claim_name(submission.name)
    )
    if resume:
        submission = _resuming(submission, earlier, claim)
    resumed_uid = submitted_job(submission.job).spec.checkpoint.resume_from
    if earlier is not None and resumed_uid is None:
        _require_own_checkpoints(earlier, submission.job)
    run = _earlier_directory(earlier, claim) if claim else None
    if claim is not None:
        _require_usable_claim(connection, submission, claim, option)
    if run is not None and resumed_uid is None:
        submission = _in_directory(submission, run)
    submission = with_stored_values(connection, submission)
    check_on_server(connection, submission)
    if claim is not None:  # with an owner, it would be deleted with the earlier job
        owners = [
            reference
            for reference in claim["metadata"].get("ownerReferences") or ()
            if reference["kind"] != submission.job["kind"]
        ]
        metadata = {"annotations": {_REPLACED_RUN: run}, "ownerReferences": owners or None}
        _patch(connection, claim, {"metadata": metadata})
    if earlier is not None:
        delete_job(connection, job_of(earlier), checkpoints=False, wait=True, timeout=_DELETION_SECONDS)
    job = send(connection, submission, progress)
    if claim is not None:
        owns = submitted_job(submission.job).spec.checkpoint.retention == "Delete"
        owner = owned_by(submission.job | {"metadata": {"name": job.name, "uid": job.uid}}) if owns else {}
        _patch(connection, claim, {"metadata": {"annotations": {_REPLACED_RUN: None}} | owner})
    if resumed_uid is not None:
        return job, f"resumes from the checkpoints of the job with UID {resumed_uid}"
    if earlier is None:
        return job, ""
    if resume:
        return job, "the earlier job with this name had not trained, so this one starts from the beginning"
    return job, f"deleted the earlier job with this name; {_where_files_stay(earlier, submission.job)}"


def _stopped_job(
    connection: Connection, name: str, option: str, on_wait: Callable[[str], object] | None
) -> Object | None:
    """Return the job to replace, if any, once it has stopped. `option` is for messages."""
    if (document := find_job(connection, name)) is None:
        return None
    job = job_of(document)
    if job.retired:
        _require_replaceable(job, option)
    if job.suspend and not _has_stopped(job) and not _suspension_refusal(job):
        _wait_for_suspension(connection, document, option, on_wait)
        if (document := find_job(connection, name)) is None:
            return None
        job = job_of(document)
    if not _has_stopped(job):
        remedy = f"wait for it, stop it with `backupsync suspend {name}`, or pass another --name"
        raise Conflict(
            f"job {name} in namespace {job.namespace}: is {job.state}, but {option} needs a job that has "
            f"finished or is suspended; {_suspension_refusal(job) or remedy}"
        )
    if _was_refused(job):
        _require_readable_spec(document, option)
    return document


def _require_replaceable(retired: Job, option: str) -> None:
    if not _has_stopped(retired):
        remedy = (
            f"download its files with `backupsync get-files {retired.name}` and delete it, or pass another "
            "--name"
        )
        raise Conflict(refusal(retired.name, remedy))
    if option == "--resume":
        raise Conflict(refusal(retired.name, "submit the new job with --replace, or with another --name"))


def _has_stopped(job: Job) -> bool:
    accepted = job.condition("Accepted")
    if accepted is not None and accepted.reason in (reasons.UPLOAD_PENDING, reasons.UPLOAD_FAILED):
        return True  # it has never started
    return _was_refused(job) or job.finished or job.deleting or (job.suspend and job.state == "Suspended")


def _was_refused(job: Job) -> bool:
    accepted = job.condition("Accepted")
    return accepted is not None and accepted.reason == reasons.INVALID_SPEC and job.start_time is None


def _require_readable_spec(job: Object, option: str) -> None:
    """Raise Conflict unless a refused job's spec tells which checkpoints it would have continued."""
    with suppress(ValidationError):
        if not any(template_problems(parse_job(job))):
            return
    name = job["metadata"]["name"]
    raise Conflict(
        f"{option}: cannot read the invalid spec of job {name}, which has never started; delete it with "
        f"`backupsync delete {name} --cluster -n {job['metadata']['namespace']}`, and submit again"
    )


def _suspension_refusal(job: Job) -> str:
    suspension = job.condition("Suspended")
    if suspension is None or suspension.reason != reasons.SUSPEND_REFUSED:
        return ""
    return suspension.message


def _wait_for_suspension(
    connection: Connection, job: Object, option: str, on_wait: Callable[[str], object] | None
) -> None:
    name = job["metadata"]["name"]
    seconds = parse_job(job).spec.run_policy.suspend_grace_seconds + _POD_EXIT_SECONDS
    if on_wait is not None:
        on_wait(f"job {name}: is being suspended; waiting up to {seconds:g} s for it to stop")
    try:
        with suppress(Ended, NotFound):  # a job that has ended or was deleted meanwhile can be replaced too
            wait_for_job(connection, name, "suspended", seconds, None)
    except TimedOut as error:
        raise TimedOut(
            f"{describe_job(connection, name)}: is still being suspended after {seconds:g} s, so {option} "
            f"has changed nothing; see why with `backupsync explain {name}`, and submit it again"
        ) from error


def _require_own_checkpoints(earlier: Object, new: Object) -> None:
    """Raise Conflict if the `new` job would start over in the `earlier` one's checkpoints, and fail."""
    before = place_of(earlier)
    progress = job_of(earlier).progress
    has_checkpoints = before.role == "aggregator" and before.durable and progress and progress.iteration
    if has_checkpoints and before == checkpoint_location(submitted_job(new), ""):
        raise Conflict(
            f"--replace: {before.directory} holds the earlier job's checkpoints, which are kept; continue "
            "from them with --resume, or give the new job its own directory with --set checkpoint.path=PATH"
        )


def _earlier_directory(earlier: Object | None, claim: Object) -> str | None:
    if earlier is None:
        return (claim["metadata"].get("annotations") or {}).get(_REPLACED_RUN)
    job = parse_job(earlier)
    return run_directory(job, run_uid(earlier)) if job.spec.is_ddp else None


def _require_usable_claim(connection: Connection, submission: Submission, claim: Object, option: str) -> None:
    """Raise Conflict if the operator would not start the new job on the existing claim."""
    job = submitted_job(submission.job)
    if checkpoint_location(job, "").kind != "Claim":
        return
    is_default = job.is_default("checkpoint.storage")
    if is_default and not job.spec.program.resumes:  # it takes the claim as it is
        return
    wanted = job.spec.claim_template or {}
    what = f"{option}: the claim {claim['metadata']['name']}"
    modes = claim["spec"].get("accessModes") or []
    if missing := set((wanted.get("spec") or {}).get("accessModes") or ["ReadWriteOnce"]) - set(modes):
        raise Conflict(
            f"{what} is {' and '.join(modes)}, but the new job needs {min(missing)}; keep the earlier "
            "job's choice of --script-resumes and access modes, or pass another --name"
        )
    size = size_of(claim)
    wanted_size = requested_size(wanted)
    if is_default or parse_quantity(wanted_size) <= parse_quantity(size):
        return
    try:  # only a dry run, because the operator expands it
        _patch(connection, claim, {"spec": {"resources": {"requests": {"storage": wanted_size}}}}, _DRY_RUN)
    except (Forbidden, Invalid) as error:
        raise Conflict(
            f"{what} has {size}, but the new job asks for {wanted_size}, and it cannot be expanded "
            f"({error}); ask for its size (--storage {size}), or pass another --name"
        ) from error


def _in_directory(submission: Submission, run: str) -> Submission:
    job = submitted_job(submission.job)
    if checkpoint_location(job, "").kind != "Claim" or not job.spec.is_ddp:
        return submission
    return _with_checkpoint_fields(submission, {"runDirectory": run})


def _where_files_stay(earlier: Object, new: Object) -> str:
    before = place_of(earlier)
    if not before.durable:
        return "it kept no files"
    if before.directory == checkpoint_location(submitted_job(new), "").directory:
        return "the new job keeps its files"
    starts_over = "the new job starts at iteration 0, whereas --resume continues"
    if before.kind == "Claim":
        return f"its files stay on the claim, where `backupsync checkpoints` lists them; {starts_over}"
    return f"its files stay in {before.directory}; {starts_over}"


def _patch(
    connection: Connection, claim: Object, body: Object, query: tuple[tuple[str, str], ...] = ()
) -> None:
    name = claim["metadata"]["name"]
    path = paths.core(connection.namespace, "persistentvolumeclaims", name)
    request = partial(connection.request, "PATCH", path, f"claim {name}")
    with_retries(partial(request, query=query, body=body, content_type=MERGE_PATCH))


def _resuming(submission: Submission, earlier: Object | None, claim: Object | None) -> Submission:
    """Make the submission resume from the `earlier` job, which is None if it was deleted.

    If that job has not trained, nothing is changed. Raises BackupSyncError if it cannot be resumed.
    """
    named_uid = submitted_job(submission.job).spec.checkpoint.resume_from
    if earlier is not None and named_uid in (None, resume_uid(earlier)):
        submission = _after_existing_job(submission, earlier)
    elif named_uid is None:
        submission = _with_checkpoint_fields(submission, _fields_of_deleted_job(submission, claim))
    if problem := resume_problem(submitted_job(submission.job)):
        raise Conflict(f"--resume: {problem}")
    return submission


def _with_checkpoint_fields(submission: Submission, fields: dict[str, str | None]) -> Submission:
    """Add the `fields` to `spec.checkpoint` that are not empty, and that the manifest does not set."""
    spec = submission.job["spec"]
    checkpoint = dict(spec.get("checkpoint") or {})
    for name, value in fields.items():
        if value and not checkpoint.get(name):
            checkpoint[name] = value
    return structs.replace(submission, job=submission.job | {"spec": spec | {"checkpoint": checkpoint}})


def _after_existing_job(submission: Submission, earlier: Object) -> Submission:
    """Make the submission resume `earlier`, with the same checks as a local `run --resume`."""
    progress = job_of(earlier).progress
    has_trained = bool(progress and progress.iteration)
    # A job that has not started has recorded no defaults, such as its volume.
    before = parse_job(earlier) if has_trained else submitted_job(earlier)
    if not has_trained and not before.spec.checkpoint.resume_from:
        return submission
    fields = {"resumeFrom": resume_uid(earlier), "runDirectory": before.spec.checkpoint.run_directory}
    submission = _with_checkpoint_fields(submission, fields)
    job = submitted_job(submission.job)
    check_same_kind(submission.name, job.spec, before.spec)
    place_before = checkpoint_location(before, run_uid(earlier))
    if not place_before.durable:
        raise Conflict(
            f"--resume: job {submission.name} kept no checkpoints, because it had no volume for them; set "
            "spec.checkpoint.storage, and start over with --replace"
        )
    place = checkpoint_location(job, "")
    if (place.kind, place.directory.rstrip("/")) != (place_before.kind, place_before.directory.rstrip("/")):
        raise Conflict(
            f"--resume: in the earlier job {submission.name}, {place_before.message}, but in the new one "
            f"{place.message}; keep the earlier spec.checkpoint to resume, or start over with --replace"
        )
    if progress and has_trained:  # a job that was refused may itself have had the wrong settings
        check_fixed_settings(submission.name, job.spec, _settings_of(before.spec, job.spec), progress.best)
    return submission


def _settings_of(before: JobSpec, wanted: JobSpec) -> FixedSettings:
    if before.checkpoint.resume_from:
        # Only the checkpoint of a resumed job knows its starting weights, so the aggregator compares those.
        return structs.replace(FixedSettings.of(before), init_from=wanted.training.init_from)
    return FixedSettings.of(before, describe_source(before))


def _fields_of_deleted_job(submission: Submission, claim: Object | None) -> dict[str, str | None]:
    job = submitted_job(submission.job)
    place = checkpoint_location(job, "")
    missing = f"--resume: job {submission.name} does not exist"
    if place.kind == "Store":
        return {"resumeFrom": _uid_in_store(place.directory, missing)}
    if place.kind == "Template" and place.durable:
        if job.spec.is_ddp:
            return {}  # the script finds its files at the same path
        raise NotFound(
            f"{missing}, and its UID cannot be read from the volume at {place.directory}; pass --set "
            "checkpoint.resumeFrom=UID. A job that is submitted without it names the UID when it fails"
        )
    if place.kind != "Claim" or claim is None:
        raise NotFound(
            f"{missing}, and has left no checkpoints where this manifest keeps them; check the name, the "
            "namespace and spec.checkpoint, or submit the job without --resume"
        )
    annotations = claim["metadata"].get("annotations") or {}
    if names.RESUME_ANNOTATION not in annotations:
        raise NotFound(
            f"{missing}, and its claim {claim['metadata']['name']} does not name a job that has trained; "
            f"find the UID with `backupsync checkpoints {submission.name} --image IMAGE`, and pass --set "
            "checkpoint.resumeFrom=UID"
        )
    return {
        "resumeFrom": annotations[names.RESUME_ANNOTATION],
        "runDirectory": annotations.get(names.RUN_DIRECTORY_ANNOTATION),
    }


def _uid_in_store(address: str, missing: str) -> str:
    """Return the UID of the run in an object store. Raises NotFound, which begins with `missing`."""
    try:
        store = ObjectStore(address)
        epoch = highest_claim(name.rpartition("/")[2] for name in store.names(CLAIMS))
        claim = store.read(f"{CLAIMS}/{claim_file(epoch)}") if epoch else b""
    except BackupSyncError as error:
        raise NotFound(
            f"{missing}, and its UID cannot be read with your credentials: {error}; correct that, or pass "
            "--set checkpoint.resumeFrom=UID"
        ) from error
    try:
        return ClaimOwner.of(json.loads(claim)["owner"]).run
    except (ValueError, KeyError, TypeError) as error:
        raise NotFound(
            f"{missing}, and {address} has no checkpoints; check spec.checkpoint.path, or submit the job "
            "without --resume"
        ) from error
