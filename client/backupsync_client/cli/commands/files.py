"""`backupsync files` and `backupsync get-files`."""

import signal
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import typer

from backupsync.runtime.formatting import format_size
from backupsync_client.cli.backend import CommandResult
from backupsync_client.cli.backend_selection import with_cluster
from backupsync_client.cli.cluster_backend import ClusterBackend
from backupsync_client.cli.options import JobName, Output, OutputOption, Overwrite, ReaderImage
from backupsync_client.cli.output import print_message, print_result
from backupsync_client.cluster import Client, NotFound

Paths = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="PATH",
        help="Files, directories or patterns such as '*.json', relative to the script's working directory. "
        "(default: all files)",
    ),
]


@with_cluster
def files(
    target: ClusterBackend,
    job: JobName,
    paths: Paths = None,
    image: ReaderImage = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """List the files that a job's script has written on a cluster.

    In a DDP job, they are in the working directory of worker 0, which gets the other workers' files at the
    end. For other jobs, this lists the checkpoint directory.
    """
    # Handle SIGTERM like Ctrl-C, so that the temporary pod is deleted.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with target.client() as client:
        _note_checkpoints_only(client, job)
        listed = client.files(job, paths or (), image=image)
    text = [
        f"{file.written.astimezone():%Y-%m-%d %H:%M}  {format_size(file.size):>8}  {file.path}"
        for file in listed
    ]
    print_result(CommandResult(text=text, data=listed, note="" if listed else _no_files(job)), output)


@with_cluster
def get_files(
    target: ClusterBackend,
    job: JobName,
    paths: Paths = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="DIRECTORY",
            help="Directory to save the files in. (default: the job's name)",
        ),
    ] = None,
    overwrite: Overwrite = False,
    image: ReaderImage = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """Download the files that a job's script has written on a cluster.

    This works during and after the job. The files are read from the pod that writes them, or through a
    temporary pod that mounts their volume. `backupsync files` lists them. A different file is replaced only
    if it was downloaded from the same run, as .backupsync-downloads in the directory records.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    out = out or Path(job)
    with target.client() as client:
        _note_checkpoints_only(client, job)
        downloaded = client.get_files(job, out, paths or (), image=image, overwrite=overwrite)
    text = [f"{out / file.path}  ({format_size(file.size)})" for file in downloaded]
    note = "" if downloaded else _no_files(job)
    if changed := [file.path for file in downloaded if file.changed]:
        note = f"warning: these files changed during the download and may be incomplete: {', '.join(changed)}"
    print_result(CommandResult(text=text, data=downloaded, note=note), output)


def _note_checkpoints_only(client: Client, name: str) -> None:
    with suppress(NotFound):  # only its volume may remain
        job = client.get(name)
        if job.start_time and not job.script_saves:
            print_message(
                f"note: job {name} is not a DDP job, so only its checkpoints are available; to keep "
                "the files that its workers write, mount a volume (`submit --mount CLAIM:/PATH`)"
            )


def _no_files(job: str) -> str:
    return f"job {job}: has written no files"
