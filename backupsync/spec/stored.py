"""Reads the manifest of a job that has already run, even if such a job can no longer be started."""

from typing import Any, Self

from pydantic import model_validator

from backupsync.spec.ddp import ScriptTrainingSpec
from backupsync.spec.defaults import with_defaults
from backupsync.spec.job import BackupSyncJob, JobSpec
from backupsync.spec.pods import value_at
from backupsync.spec.program import ProgramSpec
from backupsync.spec.retired import is_retired


def stored_job(document: Any) -> BackupSyncJob:
    """Return the job of a manifest from a trace, a local state directory or the API server.

    It has the defaults that its status records. If `is_retired(document)`, the job has all its stored values,
    but must only be shown, never started. Raises ValidationError.
    """
    if is_retired(document):
        return _RetiredJob.model_validate(document)
    job = BackupSyncJob.model_validate(document)
    recorded = value_at(document, "status", "defaults")
    return with_defaults(job, recorded) if recorded else job


class _RetiredProgram(ProgramSpec):
    @model_validator(mode="after")
    def _is_supported(self) -> Self:
        return self


class _RetiredSpec(JobSpec):
    program: _RetiredProgram
    training: ScriptTrainingSpec = ScriptTrainingSpec()


class _RetiredJob(BackupSyncJob):
    spec: _RetiredSpec
