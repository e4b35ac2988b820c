"""Commands that change a job: `scale`, `suspend`, `resume` and `delete`."""

from typing import Annotated

import typer

from backupsync.errors import BackupSyncError
from backupsync_client.cli.backend import DeleteOptions
from backupsync_client.cli.backend_selection import Backend, with_backend
from backupsync_client.cli.options import JobName, Output, OutputOption, option_group
from backupsync_client.cli.output import print_result


@with_backend
def scale(
    jobs: Backend,
    job: JobName,
    workers: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            help="New number of workers, not counting backup workers. Each iteration averages this many "
            "gradients.",
        ),
    ] = None,
    backup_workers: Annotated[
        int | None,
        typer.Option(
            metavar="B",
            help="New number of backup workers: extra workers that let each iteration skip the B slowest.",
        ),
    ] = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """Change the number of workers or backup workers of a running job.

    Workers that stay in the job are not restarted. In a running DDP job, N+B must stay the same.
    """
    if workers is None and backup_workers is None:
        raise BackupSyncError("scale: nothing to change; pass --workers N, --backup-workers B, or both")
    print_result(jobs.scale(job, workers=workers, backup_workers=backup_workers), output)


@with_backend
def suspend(jobs: Backend, job: JobName, output: OutputOption = Output.TEXT) -> None:
    """Checkpoint a job and stop its workers until it is resumed."""
    print_result(jobs.suspend(job, wanted=True), output)


@with_backend
def resume(jobs: Backend, job: JobName, output: OutputOption = Output.TEXT) -> None:
    """Resume a suspended job from its checkpoint."""
    print_result(jobs.suspend(job, wanted=False), output)


@with_backend
@option_group("choice", DeleteOptions)
def delete(jobs: Backend, job: JobName, choice: DeleteOptions, output: OutputOption = Output.TEXT) -> None:
    """Delete a job, keeping its checkpoints by default.

    On a cluster, the job's pods are stopped, and files in an object store are always kept. A local job must
    be stopped first.
    """
    if choice.all_runs and not choice.checkpoints:
        raise BackupSyncError("--all-runs applies only with --checkpoints; pass both, or neither")
    print_result(jobs.delete(job, choice), output)
