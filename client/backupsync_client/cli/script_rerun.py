"""What `backupsync run` checks about a DDP script: its earlier run, and its tests of the local rank."""

import re
from pathlib import Path
from typing import Final

from backupsync.errors import BackupSyncError
from backupsync.spec import BackupSyncJob, JobSpec
from backupsync_client.local.state_directory import FINISHED, JobDirectory

_FIRST_ON_NODE: Final = re.compile(
    r"""^[^#\n]*local_rank(["'](, *["']?-?\d["']?)?[\])]+)? *([=!<]= *["']?0|(not )?in *[\[({] *(-1|0)\b)""",
    re.IGNORECASE | re.MULTILINE,
)
"""Matches a line of code that compares the local rank with 0, such as `if local_rank == 0:`."""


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
    if before.is_ddp and status.phase in FINISHED:
        return f"has {status.phase.lower()}"
    if before.is_ddp and not status.begun:
        return "did not train"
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


def local_rank_warning(spec: JobSpec, directory: Path) -> str:
    """Warn if the script tests for local rank 0, of which several would share this machine's disk."""
    total = spec.aggregation.total
    if not spec.is_ddp or total == 1:
        return ""
    name = spec.program.script or f"{str(spec.program.module).replace('.', '/')}.py"
    try:
        source = (directory / name).read_text(encoding="utf-8", errors="replace")
    except OSError:  # an installed module
        return ""
    if (match := _FIRST_ON_NODE.search(source)) is None:
        return ""
    line = source.count("\n", 0, match.end()) + 1
    return (
        f"warning: {name}, line {line}: each of the {total} workers is a node with its own local rank 0, but "
        "they share this machine's disk. If that code writes files, test RANK instead, or pass --standalone "
        "to run the script as one node"
    )
