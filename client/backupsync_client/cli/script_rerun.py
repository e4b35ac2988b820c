"""Decides whether `backupsync run SCRIPT.py` resumes or replaces an earlier run with the same name."""

from pathlib import Path

from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob, JobSpec
from backupsync_client.local.job_kinds import kind_of
from backupsync_client.local.state_directory import JobDirectory


def reason_to_replace(job: BackupSyncJob, directory: JobDirectory) -> str:
    """Return why a script's earlier run is discarded, such as "had other arguments"; or "".

    Like `torchrun`, the command can be repeated: a script's job keeps only logs and a trace, and the script's
    files are never deleted. Raises BackupSyncError if the name belongs to another job.
    """
    if not directory.exists:
        return ""
    directory.require_supported()
    before = directory.read_job().spec
    status = directory.read_status()
    facts = directory.read_settings()
    if reason := kind_of(before).reason_to_discard(status):
        return reason
    is_same_script = _target(before, facts.program_directory) == _target(job.spec, ".")
    if not (before.is_ddp and is_same_script):
        raise BackupSyncError(
            f"the name {directory.name} belongs to another job (`backupsync run {facts.manifest_source}` in "
            f"{facts.program_directory}); pass --name NAME before the script, or delete that job with "
            "--replace"
        )
    if not job.spec.program.resumes:
        return "continues only with --script-resumes"
    return "had other arguments" if before.program.argv != job.spec.program.argv else ""


def _target(spec: JobSpec, directory: str) -> Path:
    return Path(directory, spec.program.target or "").resolve()
