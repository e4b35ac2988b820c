"""Reads the manifest of a job that has already run, even if such a job can no longer be started."""

from typing import Any, Self

from pydantic import model_validator

from backupsync.spec.ddp import ScriptTrainingSpec
from backupsync.spec.job import BackupSyncJob, JobSpec
from backupsync.spec.program import ProgramSpec
from backupsync.spec.retired import is_retired


def stored_job(document: Any) -> BackupSyncJob:
    """Return the job of a manifest from a trace, a local state directory or the API server.

    If `is_retired(document)`, the job has all its stored values, but must only be shown, never started.
    Raises ValidationError.
    """
    model = _RetiredJob if is_retired(document) else BackupSyncJob
    return model.model_validate(document)


class _RetiredProgram(ProgramSpec):
    @model_validator(mode="after")
    def _is_supported(self) -> Self:
        return self


class _RetiredSpec(JobSpec):
    program: _RetiredProgram
    training: ScriptTrainingSpec = ScriptTrainingSpec()


class _RetiredJob(BackupSyncJob):
    spec: _RetiredSpec
