"""Finds the earlier job that `submit --resume` continues, and sets `checkpoint.resumeFrom` to its UID."""

import json

from msgspec import structs

from backupsync.checkpoints.layout import CLAIMS, ClaimOwner, claim_file, highest_claim
from backupsync.checkpoints.object_store import ObjectStore
from backupsync.errors import BackupSyncError
from backupsync.planner.kube import names
from backupsync.planner.kube.checkpoint_storage import (
    checkpoint_location,
    resume_problem,
    resume_uid,
    run_uid,
)
from backupsync.spec import JobSpec
from backupsync.spec.resume import FixedSettings, check_fixed_settings, check_same_kind, describe_source
from backupsync_client.cluster.checkpoint_volume import parse_job, submitted_job
from backupsync_client.cluster.connection import Object
from backupsync_client.cluster.errors import Conflict, NotFound
from backupsync_client.cluster.submission import Submission
from backupsync_client.cluster.types import job_of


def resuming(submission: Submission, earlier: Object | None, claim: Object | None) -> Submission:
    """Make the submission resume from the `earlier` job, which is None if it was deleted.

    If that job has not trained, nothing is changed. Raises BackupSyncError if it cannot be resumed.
    """
    named_uid = submitted_job(submission.job).spec.checkpoint.resume_from
    if earlier is not None and named_uid in (None, resume_uid(earlier)):
        submission = _after_existing_job(submission, earlier)
    elif named_uid is None:
        submission = with_checkpoint_fields(submission, _fields_of_deleted_job(submission, claim))
    if problem := resume_problem(submitted_job(submission.job)):
        raise Conflict(f"--resume: {problem}")
    return submission


def with_checkpoint_fields(submission: Submission, fields: dict[str, str | None]) -> Submission:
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
    submission = with_checkpoint_fields(submission, fields)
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
