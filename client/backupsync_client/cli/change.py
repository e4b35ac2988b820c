"""Commands that change a job: its size, its suspension, its existence.

They write the manifest of the job; a running engine takes it up, so that the same change twice is one change.
"""

from typing import Annotated

import typer

from backupsync.errors import BackupSyncError
from backupsync_client.cli.answers import give
from backupsync_client.cli.jobs import Jobs
from backupsync_client.cli.options import JobName, Output, OutputOption
from backupsync_client.cli.target import targeted


@targeted
def scale(
    jobs: Jobs,
    job: JobName,
    workers: Annotated[int | None, typer.Option("--workers", metavar="N", help="Gradients averaged.")] = None,
    backup_workers: Annotated[
        int | None, typer.Option("--backup-workers", metavar="B", help="Workers beyond N.")
    ] = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """Change N and b of a running job; no other worker is restarted."""
    if workers is None and backup_workers is None:
        raise BackupSyncError("scale: say what to change: --workers N, --backup-workers B, or both")
    give(jobs.scale(job, workers=workers, backup_workers=backup_workers), output)


@targeted
def suspend(jobs: Jobs, job: JobName, output: OutputOption = Output.TEXT) -> None:
    """Write a checkpoint and let every worker go; the engine waits for `resume`."""
    give(jobs.suspend(job, wanted=True), output)


@targeted
def resume(jobs: Jobs, job: JobName, output: OutputOption = Output.TEXT) -> None:
    """Go on with a suspended job from its checkpoint."""
    give(jobs.suspend(job, wanted=False), output)


@targeted
def delete(
    jobs: Jobs,
    job: JobName,
    checkpoints: Annotated[
        bool, typer.Option("--checkpoints", help="Delete the job's checkpoints and models too.")
    ] = False,
    wait: Annotated[
        bool, typer.Option("--wait", help="On a cluster: until the job and every pod of it are gone.")
    ] = False,
    timeout: Annotated[
        float | None, typer.Option("--timeout", metavar="SECONDS", help="Longest wait; no end without.")
    ] = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """Delete a job; its checkpoints stay. A local one must not be running, on a cluster its pods end."""
    give(jobs.delete(job, checkpoints=checkpoints, wait=wait, timeout=timeout), output)
