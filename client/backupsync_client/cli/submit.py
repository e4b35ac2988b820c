"""`backupsync submit` and `wait`: jobs on a cluster, from their manifest to their end."""

from pathlib import Path
from typing import Annotated, Final

import typer

from backupsync.errors import BackupSyncError
from backupsync.folders import folder_of
from backupsync.spec.settings import SaidBeside
from backupsync_client.cli.answers import print_structures
from backupsync_client.cli.boundary import say
from backupsync_client.cli.checks import refuse
from backupsync_client.cli.cluster_view import job_line
from backupsync_client.cli.entrypoints import look_at
from backupsync_client.cli.follow import ENDED, follow_job
from backupsync_client.cli.options import (
    JobName,
    Manifest,
    NameOption,
    Output,
    OutputOption,
    SetOption,
)
from backupsync_client.cli.target import Cluster, on_cluster
from backupsync_client.cluster import Client, Ended, Job, TimedOut
from backupsync_client.cluster.submission import read_submission
from backupsync_client.cluster.waiting import UNTIL, why

TIMED_OUT: Final = 124
"""Exit code: not in time, as timeout(1) has it."""


@on_cluster
def submit(
    target: Cluster,
    manifest: Manifest,
    name: NameOption = None,
    settings: SetOption = None,
    program: Annotated[
        Path | None,
        typer.Option(
            "--program",
            metavar="PATH",
            help="File or directory packed into a ConfigMap and mounted at /program. (default: what "
            "spec.program names, beside the manifest, unless the worker template has an image or a mount of "
            "its own)",
        ),
    ] = None,
    no_program: Annotated[
        bool, typer.Option("--no-program", help="Pack nothing: the program is in the worker's image.")
    ] = False,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            "-f",
            help="Show the job until it ends; exit with 0 if it succeeds, with 1 if it fails. Ctrl-C leaves "
            "it running.",
        ),
    ] = False,
    output: OutputOption = Output.TEXT,
) -> None:
    """Run the job of a manifest on a cluster, with the program beside it.

    The manifest is checked here, all of it at once, and then by the API server, before anything is created.
    """
    if program is not None and no_program:
        raise BackupSyncError("--program and --no-program exclude each other; say one of them")
    changes = SaidBeside.parse(settings, name)
    with target.client() as client:
        submission = read_submission(
            manifest, target.namespace, client.namespace, packed=program, pack=not no_program, changes=changes
        )
        entrypoint = submission.job["spec"]["program"].get("entrypoint")
        if submission.program is not None and entrypoint is not None:
            place = (
                folder_of(manifest) if program is None else program if program.is_dir() else program.parent
            )
            refuse(manifest, look_at(entrypoint, place)[0])
        job = client.send(submission)
        say(f"job {job.name}: submitted to namespace {job.namespace}; program: {submission.said}")
        if submission.note:
            say(f"note: {submission.note}")
        if follow:
            job = _follow(client.within(job.namespace), job, target)
    if output is Output.JSON:
        print_structures(job)
    elif not follow:
        typer.echo(
            f"job {job.name}: follow it with `backupsync logs {job.name} --all -f {_again(target, job)}`"
        )
    if follow and job.state != "Succeeded":
        raise typer.Exit(ENDED)


@on_cluster
def wait(
    target: Cluster,
    job: JobName,
    until: Annotated[
        str, typer.Option("--for", metavar="STATE", help=f"What to wait for: {', '.join(UNTIL)}.")
    ] = "succeeded",
    timeout: Annotated[
        float | None, typer.Option("--timeout", metavar="SECONDS", help="Longest wait; no end without.")
    ] = None,
    output: OutputOption = Output.TEXT,
) -> None:
    """Wait until the job has come to a state.

    Exits with 0 when it has, with 1 when it no longer can (it failed, is gone, or is refused until somebody
    edits it), with 124 at the timeout.
    """
    state = next((known for known in UNTIL if known == until.lower()), None)
    if state is None:
        raise BackupSyncError(f"--for {until!r}: is no state to wait for; there are: {', '.join(UNTIL)}")
    with target.client() as client:
        try:
            found = client.wait(job, state, timeout=timeout)
        except (Ended, TimedOut) as error:
            say(str(error))
            raise typer.Exit(ENDED if isinstance(error, Ended) else TIMED_OUT) from None
    if output is Output.JSON:
        print_structures(found)
    else:
        typer.echo(f"job {job}: deleted" if state == "deleted" else job_line(found))


def _follow(client: Client, job: Job, target: Cluster) -> Job:
    try:
        ended = follow_job(client, job.name)
    except KeyboardInterrupt:
        again = _again(target, job)
        say(f"job {job.name}: goes on; look at it with `backupsync status {job.name} -f {again}`")
        raise
    say(f"{job_line(ended)}{why(ended)}")
    return ended


def _again(target: Cluster, job: Job) -> str:
    """The options that name the job's place again, with its namespace where the manifest named it."""
    said = target.said
    return said if target.namespace else f"{said.replace('--cluster', '').strip()} -n {job.namespace}".strip()
