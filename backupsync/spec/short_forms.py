"""Replaces the short forms of a cluster job by their long forms, which is all that pods need to know."""

from typing import Any

from backupsync.spec.job import BackupSyncJob


def with_claim_template(job: BackupSyncJob) -> BackupSyncJob:
    """Return the job with a volumeClaimTemplate in the place of `checkpoint.storage`."""
    if job.spec.checkpoint.storage is None:
        return job
    return _with_fields(job, "checkpoint", storage=None, volume_claim_template=job.spec.claim_template)


def _with_fields(job: BackupSyncJob, section: str, **fields: Any) -> BackupSyncJob:
    changed = getattr(job.spec, section).model_copy(update=fields)
    return job.model_copy(update={"spec": job.spec.model_copy(update={section: changed})})
