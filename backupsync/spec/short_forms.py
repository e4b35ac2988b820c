"""Replaces `shards: Auto` by a number of shards."""

from typing import Any

from backupsync.spec import features
from backupsync.spec.aggregation import MAX_SHARDS
from backupsync.spec.job import AUTO_SHARDS_LABEL, BackupSyncJob, JobSpec


def auto_shard_count(spec: JobSpec) -> int:
    """Return the shards for Auto: one per worker, up to `MAX_SHARDS`, or 1 if the job cannot have any."""
    count = min(spec.aggregation.total, MAX_SHARDS)
    return count if features.accepts(spec, {features.SHARDS.path: count}) else 1


def with_shards(job: BackupSyncJob, count: int) -> BackupSyncJob:
    """Put `count` shards in the place of Auto, with mirrors unless they are off, and label the job so."""
    if count <= 1:
        return _with_fields(job, "aggregation", shards=None, mirror_shards=None)
    has_mirrors = job.spec.aggregation.mirror_shards is not False
    job = _with_fields(job, "aggregation", shards=count, mirror_shards=has_mirrors)
    labels = job.metadata.labels | {AUTO_SHARDS_LABEL: "true"}
    return job.model_copy(update={"metadata": job.metadata.model_copy(update={"labels": labels})})


def _with_fields(job: BackupSyncJob, section: str, **fields: Any) -> BackupSyncJob:
    changed = getattr(job.spec, section).model_copy(update=fields)
    return job.model_copy(update={"spec": job.spec.model_copy(update={section: changed})})
